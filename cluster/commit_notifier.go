package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/internal/retry"
)

// commitNotice tells a follower which entry is committed. Without it, the follower would learn that
// only from Raft's next message, up to twice Config.commitTimeout later. The leader appends a
// notice to its answers to callLeader, and sends one to the other members soon after. The follower
// passes it to its own Raft as a message of the leader.
type commitNotice struct {
	term  uint64 // current term of the leader, or 0 if the notice is empty
	entry entryID
}

// entryID identifies an entry of the log.
type entryID struct{ index, term uint64 }

const commitNoticeSize = 3 * 8

func (n commitNotice) appendTo(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(b, n.term)
	b = binary.BigEndian.AppendUint64(b, n.entry.index)
	return binary.BigEndian.AppendUint64(b, n.entry.term)
}

var errCommitNotice = errors.New("invalid commit notice")

// cutCommitNotice splits an answer of the leader into the answer itself and the commit notice.
func cutCommitNotice(b []byte) ([]byte, commitNotice, error) {
	at := len(b) - commitNoticeSize
	if at < 0 {
		return nil, commitNotice{}, fmt.Errorf("%w: %d bytes", errCommitNotice, len(b))
	}
	n := func(i int) uint64 { return binary.BigEndian.Uint64(b[at+8*i:]) }
	return b[:at:at], commitNotice{n(0), entryID{n(1), n(2)}}, nil
}

// withCommitNotice returns a Handler that calls handler, and appends a commit notice to the answer.
func (c *Cluster) withCommitNotice(handler leaderHandler) Handler {
	return func(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
		answer, err := handler(ctx, body)
		if err != nil {
			return nil, err
		}
		return c.commitNotice().appendTo(slices.Clip(answer)), nil
	}
}

// lastApplied is the newest command or configuration that this node has applied. Its methods are
// safe for concurrent use.
type lastApplied struct {
	entry   atomic.Pointer[entryID]
	changed chan struct{} // gets an element after a change
}

func newLastApplied() *lastApplied { return &lastApplied{changed: make(chan struct{}, 1)} }

func (l *lastApplied) set(e *raft.Log) {
	l.entry.Store(&entryID{e.Index, e.Term})
	select {
	case l.changed <- struct{}{}:
	default:
	}
}

func (l *lastApplied) get() entryID {
	if e := l.entry.Load(); e != nil {
		return *e
	}
	return entryID{}
}

// commitNotice returns a notice of the newest applied entry. It is empty if this node is not the
// leader, or if the term has changed during the call.
func (c *Cluster) commitNotice() commitNotice {
	term := c.raft.CurrentTerm()
	entry := c.lastApplied.get()
	if entry.index == 0 || c.raft.State() != raft.Leader || c.raft.CurrentTerm() != term {
		return commitNotice{}
	}
	return commitNotice{term, entry}
}

// deliverCommitNotice passes a notice to Raft, unless Raft already knows that the entry is
// committed, or does not have it. As for every message, the transport checks the sender and the
// term, and Raft checks that it has the same entry.
func (c *Cluster) deliverCommitNotice(ctx context.Context, leader uint32, notice commitNotice) {
	if notice.term == 0 || notice.entry.index <= c.raft.CommitIndex() || notice.entry.index > c.raft.LastIndex() {
		return
	}
	id, ok := c.memberIDByNumber(leader)
	if !ok {
		return
	}
	c.transport.inject(id, &raft.AppendEntriesRequest{
		RPCHeader:    raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(id), Addr: c.transport.EncodePeer(id, "")},
		Term:         notice.term,
		PrevLogEntry: notice.entry.index, PrevLogTerm: notice.entry.term, LeaderCommitIndex: notice.entry.index,
	}, ctx.Done())
}

const (
	methodCommitted           = "committed"
	commitNoticeDelay         = 3 * time.Millisecond  // from the last entry to the notice for all members. followerPause replaces it while members have leases
	commitNoticeRetryInterval = 10 * time.Millisecond // until a member that did not have the entry gets the notice again. It doubles each time
	entryPollInterval         = 250 * time.Microsecond
)

// memberNotifier is the state of the notices to one member.
type memberNotifier struct {
	last    commitNotice // the notice that was current when commitNoticeLoop last turned to the member
	pending atomic.Bool  // a notice must be sent
	running atomic.Bool  // a goroutine is sending notices
}

// commitNoticeLoop sends commit notices to the other members after this node has applied an entry
// as the leader. Members with a read lease get them at once, since the answer to a command waits
// for these members. The others get one only when no further entry follows: the message with that
// entry would tell them too.
func (c *Cluster) commitNoticeLoop() {
	members := map[uint32]*memberNotifier{}
	var pause <-chan time.Time // nil: no member waits for a notice
	for {
		var awaited []string
		isForAll := false
		select {
		case <-c.lastApplied.changed:
			if awaited = c.reads.Awaited(); len(awaited) > 0 {
				pause = time.After(followerPause)
			} else if c.raft.State() == raft.Leader {
				pause = time.After(commitNoticeDelay)
			}
		case <-pause:
			isForAll, pause = true, nil
		case <-c.ctx.Done():
			return
		}
		notice := c.commitNotice()
		if notice.term == 0 || !isForAll && len(awaited) == 0 {
			continue
		}
		for _, server := range c.servers() {
			if members[server.number] == nil {
				members[server.number] = new(memberNotifier)
			}
			isDue := isForAll || slices.Contains(awaited, string(server.ID)) || c.active.has(server.ID)
			if member := members[server.number]; server.ID != c.id && member.last != notice && isDue {
				member.last = notice
				c.notifyMember(server.number, member)
			}
		}
	}
}

// notifyMember sends the current notice to a member in the background. If an earlier notice to that
// member is still on its way, the current one follows it.
func (c *Cluster) notifyMember(number uint32, member *memberNotifier) {
	member.pending.Store(true)
	if !member.running.CompareAndSwap(false, true) {
		return
	}
	c.wg.Go(func() {
		for again := true; again; again = member.pending.Load() && member.running.CompareAndSwap(false, true) {
			for member.pending.Swap(false) {
				c.sendCommitNotice(number)
			}
			member.running.Store(false)
		}
	})
}

// sendCommitNotice sends the current notice to a member, and repeats that while the member answers
// that it does not have the entry yet.
func (c *Cluster) sendCommitNotice(number uint32) {
	ctx, cancel := context.WithTimeout(c.ctx, c.cfg.callTimeout)
	defer cancel()
	backoff, tries := retry.Backoff{First: commitNoticeRetryInterval, Longest: c.cfg.callTimeout}, 0
	for notice := c.commitNotice(); notice.term != 0; notice = c.commitNotice() {
		answer, err := c.calls.call(ctx, number, methodCommitted, notice.appendTo(nil))
		if err != nil || !bytes.Equal(answer, lacksEntry) {
			return // after an error, the member will learn it from Raft
		}
		tries++
		if !retry.Sleep(ctx, backoff.Pause(tries)-backoff.First) { // the member has waited too
			return
		}
	}
}

// lacksEntry is the answer to a notice if this node does not have the entry yet.
var lacksEntry = []byte("lacks entry")

// handleCommitted handles a notice of the leader.
func (c *Cluster) handleCommitted(ctx context.Context, peer Peer, body []byte) ([]byte, error) {
	rest, notice, err := cutCommitNotice(body)
	if err != nil {
		return nil, err
	}
	if len(rest) > 0 {
		return nil, fmt.Errorf("%w: %d bytes", errCommitNotice, len(body))
	}
	// A member that is not part of the first majority is usually just writing the entry. Raft has
	// no way to wait for that.
	for start := time.Now(); notice.entry.index > c.raft.LastIndex(); time.Sleep(max(entryPollInterval, time.Since(start)/4)) {
		if time.Since(start) >= commitNoticeRetryInterval {
			return lacksEntry, nil
		}
	}
	c.deliverCommitNotice(ctx, peer.Number, notice)
	return nil, nil
}
