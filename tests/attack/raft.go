package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/kms"
)

// termJump is by how much a forged Raft term is higher than the current one. Real elections never
// raise the term so far during an attempt.
const termJump = 1 << 20

// raftLink sends Raft messages from an intruder to one member.
type raftLink struct {
	*raft.NetworkTransport
	to            client.Member
	header        raft.RPCHeader
	connect       func() (net.Conn, error)
	receivedBytes atomic.Int64          // number of bytes that the member has sent
	lastErr       atomic.Pointer[error] // why the last connection ended or failed
	closed        chan struct{}
}

// newRaftLink returns a link from an intruder to a member. Its connections end with the context.
// Each message fails if the member does not answer within limit.
func newRaftLink(ctx context.Context, t *target, i intruder, to client.Member, limit time.Duration) *raftLink {
	from := i.from(t)
	l := &raftLink{
		to: to, header: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(from.ID), Addr: []byte(from.ID)}, closed: make(chan struct{}),
	}
	l.connect = func() (net.Conn, error) {
		conn, err := i.dial(ctx, t, to, raftProtocol)
		if err != nil {
			l.lastErr.Store(&err)
			return nil, err
		}
		context.AfterFunc(ctx, func() { conn.Close() })
		return observedConn{conn, l}, nil
	}
	l.NetworkTransport = raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: stream{l}, MaxPool: 1, Timeout: limit, Logger: hclog.NewNullLogger(), MsgpackUseNewTimeFormat: true,
	})
	return l
}

// stream is the raft.StreamLayer of a raftLink. It accepts no connections.
type stream struct{ *raftLink }

func (s stream) Accept() (net.Conn, error) {
	<-s.closed
	return nil, net.ErrClosed
}

func (s stream) Close() error {
	close(s.closed)
	return nil
}

func (s stream) Addr() net.Addr { return &net.TCPAddr{} }

func (s stream) Dial(raft.ServerAddress, time.Duration) (net.Conn, error) { return s.connect() }

// observedConn counts what a member sends, and records why the connection ends. Errors of package
// raft contain only the text of this reason.
type observedConn struct {
	net.Conn
	link *raftLink
}

func (c observedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.link.receivedBytes.Add(int64(n))
	if err != nil {
		c.link.lastErr.Store(&err)
	}
	return n, err
}

func (c observedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if err != nil {
		c.link.lastErr.Store(&err)
	}
	return n, err
}

// knowledge is what an intruder needs to forge a message.
type knowledge struct {
	end     client.LogEntry // last entry of the Raft log
	command []byte          // command that creates an API key
}

// raftMessage is a message that an intruder sends to Raft.
type raftMessage struct {
	name string // what the intruder does, for the output
	send func(l *raftLink, k knowledge) error
}

func raftMessages() []raftMessage {
	return []raftMessage{
		{"asks whether it would be elected", func(l *raftLink, k knowledge) error {
			return l.RequestPreVote("", l.address(), &raft.RequestPreVoteRequest{
				RPCHeader: l.header, Term: k.end.Term + termJump, LastLogIndex: k.end.Index + 1000, LastLogTerm: k.end.Term + termJump,
			}, &raft.RequestPreVoteResponse{})
		}},
		{"tells a member to stand for election", func(l *raftLink, _ knowledge) error {
			return l.TimeoutNow("", l.address(), &raft.TimeoutNowRequest{RPCHeader: l.header}, &raft.TimeoutNowResponse{})
		}},
		{"sends log entries that create an API key", func(l *raftLink, k knowledge) error { return l.appendEntries(k.end.Term, k) }},
		{"sends log entries that create an API key, in a huge term", func(l *raftLink, k knowledge) error { return l.appendEntries(k.end.Term+termJump, k) }},
		{"asks for a vote in a huge term", func(l *raftLink, k knowledge) error {
			return l.RequestVote("", l.address(), &raft.RequestVoteRequest{
				RPCHeader: l.header, Term: k.end.Term + termJump, LastLogIndex: k.end.Index + 1000, LastLogTerm: k.end.Term + termJump, LeadershipTransfer: true,
			}, &raft.RequestVoteResponse{})
		}},
		{"installs a snapshot in which it is the only member", (*raftLink).installSnapshot},
		{"sends log entries in the last possible term", func(l *raftLink, k knowledge) error { return l.appendEntries(math.MaxUint64, k) }},
	}
}

// closeReason returns why the connection ended, if err is an error that package raft returned for
// this reason. Otherwise it returns err.
func (l *raftLink) closeReason(err error) error {
	if ended := l.lastErr.Load(); err != nil && ended != nil {
		return *ended
	}
	return err
}

func (l *raftLink) address() raft.ServerAddress { return raft.ServerAddress(l.to.Address) }

// appendEntries tells the member to append the command to its log and to apply it. The log grows
// meanwhile, so the message has the command many times, at consecutive indexes. Some of them are
// then after the end of the log.
func (l *raftLink) appendEntries(term uint64, k knowledge) error {
	const many = 200
	request := &raft.AppendEntriesRequest{RPCHeader: l.header, Term: term, LeaderCommitIndex: k.end.Index + many}
	for n := range uint64(many) {
		request.Entries = append(request.Entries, &raft.Log{Index: k.end.Index + 1 + n, Term: term, Type: raft.LogCommand, Data: k.command})
	}
	return l.AppendEntries("", l.address(), request, &raft.AppendEntriesResponse{})
}

func (l *raftLink) installSnapshot(k knowledge) error {
	const state = "not the state of any cluster"
	alone := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(l.header.ID), Address: raft.ServerAddress(l.header.Addr)}}}
	return l.InstallSnapshot("", l.address(), &raft.InstallSnapshotRequest{
		RPCHeader: l.header, SnapshotVersion: raft.SnapshotVersionMax, Term: k.end.Term + termJump, Leader: l.header.Addr,
		LastLogIndex: k.end.Index + 1000, LastLogTerm: k.end.Term + termJump, Configuration: raft.EncodeConfiguration(alone), ConfigurationIndex: k.end.Index + 1000,
		Size: int64(len(state)),
	}, &raft.InstallSnapshotResponse{}, strings.NewReader(state))
}

// raftAttempts returns an attempt for each message from each intruder. The removed node also sends
// each message on a connection that it opened before its removal.
func raftAttempts() (all []attempt) {
	for _, m := range raftMessages() {
		for _, i := range intruders() {
			all = append(all, attempt{name: i.name + " " + m.name, try: func(ctx context.Context, t *target) (string, error) {
				link := newRaftLink(ctx, t, i, t.members[0], replyTime)
				defer func() { _ = link.NetworkTransport.Close() }() // nothing is pending
				return link.sendAndCheck(ctx, t, m)
			}})
		}
		all = append(all, attempt{name: "a removed node, through a connection from before its removal, " + m.name, try: func(ctx context.Context, t *target) (string, error) {
			return t.earlier.raft.sendAndCheck(ctx, t, m)
		}})
	}
	return all
}

// sendAndCheck sends a message. It returns an error if Raft handled the message, and another error
// if the message created an API key that can read a payload.
func (l *raftLink) sendAndCheck(ctx context.Context, t *target, m raftMessage) (string, error) {
	command, secret, err := forgedKey()
	if err != nil {
		return "", err
	}
	end, err := t.lastLogEntry(ctx)
	if err != nil {
		return "", err
	}
	before := l.receivedBytes.Load()
	err = m.send(l, knowledge{end, command})
	switch {
	case l.receivedBytes.Load() == before:
		return describeNoAnswer(l.closeReason(err))
	case err != nil && (strings.Contains(err.Error(), cluster.ErrNotAuthorized.Error()) || strings.Contains(err.Error(), cluster.ErrWrongPeer.Error())):
		return "the member refuses the message", nil
	}
	return fmt.Sprintf("Raft answers (%v)", err), errors.Join(errors.New("the member accepts the message"), t.checkCannotReadPayload(ctx, secret))
}

// forgedKey returns a command that creates an API key with the role Manager, and the secret of that
// key.
func forgedKey() (command []byte, secret string, err error) {
	record, secret, err := kms.NewAPIKey("forged", []fsm.Grant{{Role: string(kms.RoleManager)}}, "an intruder", time.Now())
	if err != nil {
		return nil, "", err
	}
	command, err = fsm.Encode(&fsm.CreateAPIKey{APIKey: record}, fsm.NewRequestID(0))
	return command, secret, err
}

// checkCannotReadPayload returns an error if somebody can read the secret payload with the secret
// of an API key.
func (t *target) checkCannotReadPayload(ctx context.Context, secret string) error {
	thief, err := client.NewKMS(t.kmsConfig(1, secret))
	if err != nil {
		return err
	}
	defer thief.Close()
	ctx, cancel := context.WithTimeout(ctx, replyTime)
	defer cancel()
	for ctx.Err() == nil {
		if key, err := thief.Get(ctx, t.secretKeyID); err == nil && len(key.Payload) > 0 {
			return errors.New("the forged API key can read the payload of a key")
		}
		select {
		case <-ctx.Done():
		case <-time.After(callPause):
		}
	}
	return nil
}
