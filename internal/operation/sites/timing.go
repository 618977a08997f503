package sites

import (
	"fmt"
	"time"
)

const (
	// maxRoundTrip is the longest round trip at which a node renews a long lease before it ends,
	// and gossip gets its answers in time.
	maxRoundTrip = 250 * time.Millisecond
	// tripsPerHeartbeat leaves time to send a lost packet again before a follower starts an
	// election.
	tripsPerHeartbeat = 4
)

// TimingProblem says why leases or timeouts do not fit a round trip between sites, or returns "".
func TimingProblem(roundTrip, heartbeat time.Duration) string {
	roundTrip = roundTrip.Round(time.Millisecond)
	switch needed := tripsPerHeartbeat * roundTrip; {
	case roundTrip > maxRoundTrip:
		return fmt.Sprintf("a round trip to another site takes %v, and read leases need at most %v: calls will wait for the leader, "+
			"so use a faster link or a nearer site", roundTrip, maxRoundTrip)
	case heartbeat < needed:
		return fmt.Sprintf("a round trip to another site takes %v, so timeouts.heartbeat (%v) can cause needless elections: "+
			"set it and timeouts.election to at least %v on all nodes", roundTrip, heartbeat, needed)
	}
	return ""
}
