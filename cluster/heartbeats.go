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
// With pacing, all followers get one at the same moment, by default every 200 ms. Its methods are
// safe for concurrent use.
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
		// If the next beat is too late, the heartbeat leaves at once, and a later one meets a beat.
		untilBeat, longest := beat.Until(p.interval), p.interval-now.Sub(last.(time.Time))
		if untilBeat <= longest+time.Millisecond { // the two are measured with different clocks
			delay = max(0, min(untilBeat, longest))
		}
	}
	p.lastHeartbeats.Store(to, now.Add(delay))
	return delay
}

// noteFailure lets the next heartbeat to a follower leave at once, since it may have missed one.
func (p *heartbeatPacer) noteFailure(to raft.ServerID) { p.lastHeartbeats.Delete(to) }
