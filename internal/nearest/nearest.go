// Package nearest chooses the node to which a client sends a call. The Go client, the PKCS #11
// module and the Kubernetes plugin share it. It knows neither sites nor protocols.
//
// [Nodes] measures the round trip to each node with a TCP connection that carries no data, and puts
// near nodes first. Among equally near nodes, a client stays with the one that answered last.
// [Hedge] and [Race] also ask other nodes if one does not answer.
//
// Only calls start measurements, so an idle client sends nothing and there is nothing to close.
package nearest

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"
)

const (
	// margin is how much longer a round trip must be to count as farther, beyond a quarter more.
	margin = 5 * time.Millisecond

	measureInterval = time.Minute
	retryInterval   = time.Second // between measurements of a node that is unreachable or silent

	// After a failure, a node loses the advantage of being near for a pause. Each further failure
	// doubles the pause, since a call that tries the node may wait.
	firstPause   = 2 * time.Second
	longestPause = 30 * time.Second
)

// Nodes is what a client knows about its nodes, which it names by their index in its list of
// addresses. It is safe for concurrent use.
type Nodes struct {
	measure Measure

	mu    sync.Mutex
	nodes []node
	first int // the node that answered last
	worst int // the highest rank
}

type node struct {
	address string

	measuredAt  time.Time     // when the last measurement began
	measured    chan struct{} // closed when it has ended
	roundTrip   time.Duration // 0: unknown
	unreachable bool          // the last measurement failed, and the node has not answered since
	rank        int           // how many nodes are clearly nearer

	answeredAt  time.Time
	pause       time.Duration
	pausedUntil time.Time
}

// New returns the Nodes for a list of host:port. It connects to none yet.
func New(addresses []string, measure Measure) *Nodes {
	s := &Nodes{measure: measure}
	for _, address := range addresses {
		s.nodes = append(s.nodes, node{address: address})
	}
	return s
}

// Order returns all nodes in the order in which to try them: by rank, and within a rank in a circle
// from the node that answered last. The first call waits for a measurement, which takes one round
// trip, and at most half a second.
func (s *Nodes) Order(ctx context.Context) []int {
	for {
		order, measured := s.order()
		if measured == nil {
			return order
		}
		select {
		case <-measured:
		case <-ctx.Done():
			return order
		}
	}
}

// order returns the present order. If nothing is known about its first node yet, it also returns
// the end of that node's measurement. By then the measurements of all nearer nodes have ended too.
func (s *Nodes) order() (order []int, measured <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	order = make([]int, len(s.nodes))
	for i := range order {
		order[i] = (s.first + i) % len(order)
		s.refresh(i, now, measureInterval)
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(s.rank(a, now), s.rank(b, now)) })
	if n := &s.nodes[order[0]]; n.roundTrip == 0 && !n.unreachable && n.answeredAt.IsZero() {
		measured = n.measured
	}
	return order, measured
}

// Rank is for a client that spreads calls over the nodes with the lowest rank. A node that is
// unreachable or has just failed has a higher rank than all others. Rank never waits.
func (s *Nodes) Rank(i int, now time.Time) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refresh(i, now, measureInterval)
	if now.Before(s.nodes[i].pausedUntil) {
		return s.worst + 1
	}
	return s.rank(i, now)
}

func (s *Nodes) rank(i int, now time.Time) int {
	switch n := &s.nodes[i]; {
	case n.unreachable:
		return s.worst + 1
	case n.roundTrip == 0 || now.Before(n.pausedUntil):
		return s.worst
	default:
		return n.rank
	}
}

// Answered notes that a node has served a call.
func (s *Nodes) Answered(i int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := &s.nodes[i]
	s.first, n.answeredAt, n.unreachable, n.pause, n.pausedUntil = i, time.Now(), false, 0, time.Time{}
}

// refused notes that a node has answered a call with an error, and so is not silent.
func (s *Nodes) refused(i int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nodes[i].answeredAt, s.nodes[i].unreachable = time.Now(), false
}

// IsUnreachable reports whether a node accepts no connection. It waits for a measurement that is
// running, which takes at most half a second.
func (s *Nodes) IsUnreachable(i int) bool {
	s.mu.Lock()
	measured := s.nodes[i].measured
	s.mu.Unlock()
	if measured != nil {
		<-measured
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.nodes[i].unreachable
}

// Failed notes that a node has not served a call that another node might serve.
func (s *Nodes) Failed(i int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n, now := &s.nodes[i], time.Now(); !now.Before(n.pausedUntil) {
		n.pause = min(max(2*n.pause, firstPause), longestPause)
		n.pausedUntil = now.Add(n.pause)
	}
}

// Leave is Failed for a call that cannot go to another node. The next call begins at another one.
func (s *Nodes) Leave(i int) {
	s.Failed(i)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.first = (i + 1) % len(s.nodes)
}

// refresh starts a measurement if the last one is older than maxAge. The caller holds mu.
func (s *Nodes) refresh(i int, now time.Time, maxAge time.Duration) {
	n := &s.nodes[i]
	if n.unreachable || n.roundTrip == 0 {
		maxAge = retryInterval
	}
	if len(s.nodes) == 1 || now.Sub(n.measuredAt) < maxAge {
		return
	}
	measured := make(chan struct{})
	n.measuredAt, n.measured = now, measured
	go func() {
		defer close(measured)
		roundTrip, err := s.measure(n.address)
		s.mu.Lock()
		defer s.mu.Unlock()
		if n.unreachable = err != nil; err == nil {
			n.roundTrip = max(roundTrip, 1)
			s.updateRanks()
		}
	}()
}

func (s *Nodes) updateRanks() {
	s.worst = 0
	for i := range s.nodes {
		n := &s.nodes[i]
		n.rank = 0
		for _, other := range s.nodes {
			if other.roundTrip != 0 && other.roundTrip*5/4+margin < n.roundTrip {
				n.rank++
			}
		}
		s.worst = max(s.worst, n.rank)
	}
}
