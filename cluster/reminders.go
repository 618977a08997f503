package cluster

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/internal/beat"
)

// reminderInterval is the longest time for which reminderPacer holds a message.
const reminderInterval = 2 * time.Second

// reminderPacer holds back messages that tell a follower nothing new. Raft reminds each follower of
// the commit index about three times a second, even if the follower has accepted that very message.
// The reminders cannot be dropped, since they also show that a follower has lost the end of its
// log. Its methods are safe for concurrent use.
type reminderPacer struct {
	mu       sync.Mutex
	accepted map[raft.ServerID]reminder // the last reminder that each follower has accepted. A failed message removes it
	logEnd   uint64                     // index of the last entry that this node has begun to store
	released chan struct{}              // closed to end all waits; nil: no message waits
}

// reminder says that the whole log of a leader is committed, up to index.
type reminder struct{ term, index uint64 }

func asReminder(r *raft.AppendEntriesRequest) (_ reminder, ok bool) {
	return reminder{r.Term, r.PrevLogEntry}, len(r.Entries) == 0 && r.PrevLogEntry != 0 && r.PrevLogEntry == r.LeaderCommitIndex
}

// wait returns when a message may be sent, or when stop is closed. Raft sends a follower no entry
// while a reminder waits, so a new entry ends the wait: see noteEntry.
func (p *reminderPacer) wait(to raft.ServerID, request *raft.AppendEntriesRequest, stop <-chan struct{}) (hasWaited bool) {
	r, ok := asReminder(request)
	if !ok {
		return false
	}
	p.mu.Lock()
	if p.accepted[to] != r || p.logEnd != r.index {
		p.mu.Unlock()
		return false
	}
	if p.released == nil {
		p.released = make(chan struct{})
	}
	released := p.released
	p.mu.Unlock()
	select {
	case <-beat.After(reminderInterval):
	case <-released:
	case <-stop:
	}
	return true
}

// noteAnswer records whether a follower has accepted a message. After any failure the follower may
// be starting again, and then needs the commit index at once.
func (p *reminderPacer) noteAnswer(from raft.ServerID, request *raft.AppendEntriesRequest, isAccepted bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r, isReminder := asReminder(request)
	if _, mayWait := p.accepted[from]; mayWait && !isAccepted {
		delete(p.accepted, from)
		p.release()
	}
	if isReminder && isAccepted {
		if p.accepted == nil {
			p.accepted = map[raft.ServerID]reminder{}
		}
		p.accepted[from] = r
	}
}

// noteEntry ends all waits. Call it before this node stores the entries up to index: the reminders
// then travel while the disk syncs.
func (p *reminderPacer) noteEntry(index uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.logEnd = index
	p.release()
}

// release ends all waits. The caller holds mu.
func (p *reminderPacer) release() {
	if p.released != nil {
		close(p.released)
		p.released = nil
	}
}
