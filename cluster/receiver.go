package cluster

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/raft"
)

// This file receives what raft.NetworkTransport sends: a byte for the kind of a request, and the
// request in MessagePack. The answer is the text of an error or "", followed by the response.
// That type's own receiver does not say on which connection a request came, and copies each table
// several times while it reads it.

// raftRequests has a constructor for each kind of request, in the order of Raft's numbers.
var raftRequests = []func() any{
	func() any { return new(raft.AppendEntriesRequest) },
	func() any { return new(raft.RequestVoteRequest) },
	func() any { return new(raft.InstallSnapshotRequest) },
	func() any { return new(raft.TimeoutNowRequest) },
	func() any { return new(raft.RequestPreVoteRequest) },
}

// maxPreallocation is how many elements of a slice get memory before they have arrived. It is the
// size of a table. All slices that this file decodes are bytes: see decodeEntries.
const maxPreallocation = 1 << 20

func newRaftFormat() *codec.MsgpackHandle {
	format := new(codec.MsgpackHandle)
	format.MaxInitLen, format.ErrorIfNoArrayExpand = maxPreallocation, true
	return format
}

// acceptRaft receives Raft's messages on a connection, and closes it if the sender is not a member:
// messages can be large, and are decoded before they are checked.
func (c *Cluster) acceptRaft(sender raft.ServerID, conn net.Conn) {
	if !c.isMember(sender) || c.authorize(sender) != nil { // without isMember, every connection of a non-member would make this node ask the other members
		conn.Close()
		return
	}
	go func() {
		defer conn.Close()
		if err := c.transport.receive(sender, conn); err != nil && !errors.Is(err, io.EOF) {
			c.transport.logger.Error(receiveFailed, "error", err)
		}
	}()
}

const receiveFailed = "cannot receive or answer a message"

// receive passes the requests on a connection to Raft, and sends its answers. It returns when the
// connection fails or the transport is closed.
func (t *transport) receive(sender raft.ServerID, conn net.Conn) error {
	format := newRaftFormat()
	in, out := bufio.NewReader(conn), bufio.NewWriter(conn)
	decoder, encoder := codec.NewDecoder(in, format), codec.NewEncoder(out, format)
	for {
		message, err := readRaftRequest(in, decoder)
		if err != nil {
			return err
		}
		responses := make(chan raft.RPCResponse, 1)
		message.RespChan = responses
		t.passToRaft(sender, message, isHeartbeat(message.Command), nil)
		select {
		case <-t.done:
			return nil
		case r := <-responses:
			failure := ""
			if r.Error != nil {
				failure = r.Error.Error()
			}
			if err := errors.Join(encoder.Encode(failure), encoder.Encode(r.Response), out.Flush()); err != nil {
				return err
			}
		}
	}
}

// readRaftRequest reads one request. decoder must read from in. The data of a snapshot follows its
// request, and Raft reads it.
func readRaftRequest(in *bufio.Reader, decoder *codec.Decoder) (message raft.RPC, err error) {
	kind, err := in.ReadByte()
	if err != nil {
		return message, err
	}
	if int(kind) >= len(raftRequests) {
		return message, fmt.Errorf("unknown kind of request %d", kind)
	}
	message.Command = raftRequests[kind]()
	if request, ok := message.Command.(*raft.AppendEntriesRequest); ok {
		return message, decodeEntries(decoder, request)
	}
	err = decoder.Decode(message.Command)
	if request, ok := message.Command.(*raft.InstallSnapshotRequest); ok {
		message.Reader = io.LimitReader(in, request.Size)
	}
	return message, err
}

// decodeEntries decodes a request with at most maxAppendEntries entries. It drops entries that are
// nil, for which Raft would panic. No honest member sends one.
func decodeEntries(decoder *codec.Decoder, into *raft.AppendEntriesRequest) error {
	var limited struct {
		raft.AppendEntriesRequest
		Entries [maxAppendEntries]*raft.Log // a slice would get memory for as many as the sender announces
	}
	if err := decoder.Decode(&limited); err != nil {
		return err
	}
	*into = limited.AppendEntriesRequest
	for _, entry := range limited.Entries {
		if entry != nil {
			into.Entries = append(into.Entries, entry)
		}
	}
	return nil
}

// isHeartbeat reports whether a request only says that its sender leads.
func isHeartbeat(request any) bool {
	r, ok := request.(*raft.AppendEntriesRequest)
	return ok && r.Term != 0 && len(r.Entries) == 0 && r.PrevLogEntry == 0 && r.PrevLogTerm == 0 && r.LeaderCommitIndex == 0
}
