package cluster

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/internal/beat"
)

// idleAfter is how long after its last entry a leader begins to pace its heartbeats.
const idleAfter = time.Second

// heartbeatPacer slows down the heartbeats of a leader whose log does not grow. Raft sends each
// follower about seven of them in a HeartbeatTimeout, at random times, and each wakes two nodes.
// With pacing they are five in two such times, and go to all followers at the same moment. Its methods are safe for
// concurrent use.
type heartbeatPacer struct {
	interval       time.Duration
	lastEntry      atomicTime
	lastHeartbeats sync.Map // for each raft.ServerID, the time.Time of its last heartbeat
}

func newHeartbeatPacer(timeout time.Duration) *heartbeatPacer {
	return &heartbeatPacer{interval: timeout * 2 / 5}
}

// delay returns how long a message to a follower must wait. Only heartbeats wait, and Raft sends
// those from a goroutine of their own. None waits beyond one interval after the previous one, so a
// follower that answers slowly gets them as often as without pacing.
func (p *heartbeatPacer) delay(to raft.ServerID, request *raft.AppendEntriesRequest) (delay time.Duration) {
	now := time.Now()
	if len(request.Entries) > 0 {
		p.lastEntry.set(now)
		return 0
	}
	if request.PrevLogEntry != 0 || request.LeaderCommitIndex != 0 {
		return 0
	}
	if last, ok := p.lastHeartbeats.Load(to); ok && !p.lastEntry.within(idleAfter) {
		delay = max(0, min(beat.Until(p.interval), p.interval-now.Sub(last.(time.Time))))
	}
	p.lastHeartbeats.Store(to, now.Add(delay))
	return delay
}
