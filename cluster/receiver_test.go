package cluster

import (
	"bufio"
	"bytes"
	"io"
	"net"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/raft"
)

// recordingConn keeps what is written to it, and never answers.
type recordingConn struct {
	net.Conn
	written *bytes.Buffer
}

func (c recordingConn) Write(b []byte) (int, error) { return c.written.Write(b) }
func (recordingConn) Read([]byte) (int, error)      { return 0, io.EOF }
func (recordingConn) Close() error                  { return nil }

// sentByRaft returns the bytes that Raft's own transport sends for a request.
func sentByRaft(request any, snapshot string) []byte {
	conn := recordingConn{written: new(bytes.Buffer)}
	dial := func(raft.ServerID, time.Duration) (net.Conn, error) { return conn, nil }
	t := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: dialOnlyLayer{newChanListener(""), dial}, MsgpackUseNewTimeFormat: true, Logger: hclog.NewNullLogger(),
	})
	defer t.Close()
	switch r := request.(type) {
	case *raft.AppendEntriesRequest:
		_ = t.AppendEntries("", "", r, nil)
	case *raft.RequestVoteRequest:
		_ = t.RequestVote("", "", r, nil)
	case *raft.RequestPreVoteRequest:
		_ = t.RequestPreVote("", "", r, nil)
	case *raft.TimeoutNowRequest:
		_ = t.TimeoutNow("", "", r, nil)
	case *raft.InstallSnapshotRequest:
		_ = t.InstallSnapshot("", "", r, nil, strings.NewReader(snapshot))
	}
	return conn.written.Bytes()
}

func sampleRaftRequests(table []byte) []any {
	entry := &raft.Log{Index: 3, Data: []byte("command"), Extensions: table, AppendedAt: time.Unix(1e9, 7).UTC()}
	return []any{
		&raft.AppendEntriesRequest{Term: 2}, // the only heartbeat
		&raft.AppendEntriesRequest{Term: 2, Entries: []*raft.Log{entry}},
		&raft.AppendEntriesRequest{Term: 2, LeaderCommitIndex: 3},
		&raft.AppendEntriesRequest{Term: 2, PrevLogEntry: 3, PrevLogTerm: 2},
		&raft.InstallSnapshotRequest{Term: 2, Size: int64(len("state"))},
		&raft.RequestVoteRequest{Term: 3},
		&raft.RequestPreVoteRequest{Term: 4},
		&raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ID: []byte("1")}},
	}
}

func TestEveryRequestOfRaftIsReadFromOneConnection(t *testing.T) {
	requests := sampleRaftRequests(bytes.Repeat([]byte("table"), maxPreallocation/2))
	var stream bytes.Buffer
	for _, request := range requests {
		stream.Write(sentByRaft(request, "state"))
	}
	in := bufio.NewReader(&stream)
	decoder := codec.NewDecoder(in, newRaftFormat())
	for i, want := range requests {
		got, err := readRaftRequest(in, decoder)
		if err != nil || !reflect.DeepEqual(got.Command, want) || isHeartbeat(got.Command) != (i == 0) {
			t.Fatalf("request %d, a %T, is read wrongly: %v", i, want, err)
		}
		if got.Reader != nil && string(must(io.ReadAll(got.Reader))) != "state" {
			t.Error("the snapshot is read wrongly")
		}
	}
}

func TestTheEntriesOfARequestAreLimited(t *testing.T) {
	for count, isValid := range map[int]bool{maxAppendEntries: true, maxAppendEntries + 1: false} {
		want := &raft.AppendEntriesRequest{Entries: slices.Repeat([]*raft.Log{{Index: 1}}, count)}
		in := bufio.NewReader(bytes.NewReader(sentByRaft(want, "")))
		got, err := readRaftRequest(in, codec.NewDecoder(in, newRaftFormat()))
		if (err == nil) != isValid || isValid && !reflect.DeepEqual(got.Command, want) {
			t.Errorf("%d entries: %v", count, err)
		}
	}
}

// FuzzRaftRequest checks that no input crashes a node. MessagePack has several encodings of a
// value, so the bytes need not come out the same again.
func FuzzRaftRequest(f *testing.F) {
	for _, request := range sampleRaftRequests([]byte("table")) {
		f.Add(sentByRaft(request, "state"))
	}
	f.Add([]byte{byte(len(raftRequests))})
	f.Add(sentByRaft(&raft.AppendEntriesRequest{Entries: []*raft.Log{nil}}, ""))
	f.Fuzz(func(t *testing.T, b []byte) {
		in := bufio.NewReader(bytes.NewReader(b))
		message, err := readRaftRequest(in, codec.NewDecoder(in, newRaftFormat()))
		if r, ok := message.Command.(*raft.AppendEntriesRequest); ok && err == nil {
			for _, entry := range r.Entries {
				if entry == nil {
					t.Error("Raft would get an entry that is nil")
				}
			}
		}
	})
}
