package cluster

import (
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// followerPause is the shortest time between two messages with entries to a follower for which
	// nobody waits. That follower then syncs its log once for many entries.
	followerPause = 25 * time.Millisecond
	// activeTime is how long a follower gets its entries without a pause after it has read or
	// proposed.
	activeTime = time.Second
)

// activeFollowers knows which members have lately read or proposed through this leader. Its methods
// are safe for concurrent use.
type activeFollowers struct{ members sync.Map } // an *activity for each raft.ServerID

type activity struct {
	last atomicTime
	wake chan struct{} // gets an element when last is set
}

func (a *activeFollowers) of(id raft.ServerID) *activity {
	known, ok := a.members.Load(id)
	if !ok {
		known, _ = a.members.LoadOrStore(id, &activity{wake: make(chan struct{}, 1)})
	}
	return known.(*activity)
}

// add records that a member has read or proposed now, and ends its current pause.
func (a *activeFollowers) add(id raft.ServerID) {
	member := a.of(id)
	member.last.set(time.Now())
	select {
	case member.wake <- struct{}{}:
	default:
	}
}

func (a *activeFollowers) has(id raft.ServerID) bool { return a.of(id).last.within(activeTime) }

// pauseFollower delays Raft's next message to a follower that has accepted a request, if mayPause
// allows it.
func (t *transport) pauseFollower(id raft.ServerID, request *raft.AppendEntriesRequest, sentAt time.Time) {
	c := t.cluster
	if len(request.Entries) == 0 || c.atomicRaft.Load() == nil || c.active.has(id) {
		return
	}
	if mayPause(request.Entries, append(c.reads.Holders(), string(c.id)), c.servers()) {
		select {
		case <-time.After(time.Until(sentAt.Add(followerPause))):
		case <-c.active.of(id).wake:
		case <-t.done:
		}
	}
}

// mayPause reports whether the followers that do not read can wait after these entries. awaited has
// the leader and the holders of read leases. Every change of a client waits for these nodes anyway,
// so if they are a majority, no such change takes longer. A follower that gets tables or full
// messages must not fall behind.
func mayPause(entries []*raft.Log, awaited []string, servers []server) bool {
	hasTable := func(entry *raft.Log) bool { return len(entry.Extensions) > 0 }
	if len(entries) >= maxAppendEntries || slices.ContainsFunc(entries, hasTable) {
		return false
	}
	voters, votes := 0, 0
	for _, s := range servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		if voters++; slices.Contains(awaited, string(s.ID)) {
			votes++
		}
	}
	return votes > voters/2
}
