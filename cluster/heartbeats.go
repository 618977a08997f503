package cluster

import (
	"time"

	"github.com/hashicorp/raft"
)

// restAfter is how long after its last entry a leader begins to pace its heartbeats.
const restAfter = time.Second

// heartbeatPacer slows down the heartbeats of a leader whose log does not grow. Raft sends each
// follower about seven of them in a HeartbeatTimeout, at random times, and each wakes two nodes.
// Paced, they are four, and go to all followers at the same moment. Its methods are safe for
// concurrent use.
type heartbeatPacer struct {
	origin    time.Time // beats are multiples of interval after it
	interval  time.Duration
	lastEntry atomicTime
}

func newHeartbeatPacer(timeout time.Duration) *heartbeatPacer {
	// Raft waits for up to a fifth of the timeout after each answer, and so misses no beat.
	return &heartbeatPacer{origin: time.Now(), interval: timeout / 4}
}

// delay returns how long a message must wait. Only heartbeats wait, and Raft sends those from a
// goroutine of their own.
func (p *heartbeatPacer) delay(request *raft.AppendEntriesRequest) time.Duration {
	if len(request.Entries) > 0 {
		p.lastEntry.set(time.Now())
	}
	if request.PrevLogEntry != 0 || request.LeaderCommitIndex != 0 || p.lastEntry.within(restAfter) {
		return 0
	}
	return p.interval - time.Since(p.origin)%p.interval
}
