package readsim

import (
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"tumbler/cluster/reads"
)

const ms = time.Millisecond

// world is one simulated cluster.
type world struct {
	t     *testing.T
	ctx   context.Context
	start time.Time

	mu     sync.Mutex // guards everything in the world and its nodes. Nobody sleeps with it
	random *rand.Rand
	nodes  []*node
	seen   uint64 // the newest visible command that a read or a write has shown
	newest uint64 // the newest command that any node has applied
	counts
}

type counts struct{ reads, local, writes, elections int }

// entry is an entry of the log. Its index is its position, and entry 0 has only the first voters.
type entry struct {
	term      uint64
	isCommand bool
	isVisible bool
	voters    []string // the configuration from this entry on
}

type node struct {
	w  *world
	id string

	term     uint64
	votedFor *node
	log      []entry // shared between nodes, so never changed in place
	commit   int
	applied  int
	leader   *node
	match    map[*node]int // on a leader
	changed  chan struct{} // closed when applied or leader changes

	*process // nil while the node is down

	rate        float64 // of its clock
	usesLeases  bool
	keepsLease  bool
	sites       sites
	pausedUntil time.Time
	stalls      float64                 // the probability with which a goroutine gets no processor for a long time
	applyDelay  time.Duration           // for each batch of entries
	raftDelay   map[*node]time.Duration // of messages to other nodes; lost: they do not arrive
	callDelay   map[*node]time.Duration
}

const lost = time.Hour

// process is one run of a node. It implements the interfaces of package reads.
type process struct {
	n          *node
	ctx        context.Context
	kill       context.CancelFunc
	reads      *reads.Protocol
	startedAt  uint64 // the applied index at the start. As in package fsm, it counts as visible
	isApplying bool
}

// newWorld starts nodes, the first of which are voters. The first one is the leader.
func newWorld(t *testing.T, seed uint64, nodes, voters int, prepare func(*node)) *world {
	ctx, cancel := context.WithCancel(context.Background())
	w := &world{t: t, ctx: ctx, start: time.Now(), random: rand.New(rand.NewPCG(seed, 0))}
	t.Cleanup(func() {
		cancel()
		time.Sleep(time.Minute) // in simulated time: all goroutines end
	})
	var first entry
	for i := range nodes {
		n := &node{w: w, id: strconv.Itoa(i), rate: 1, usesLeases: true, changed: make(chan struct{})}
		n.raftDelay, n.callDelay = map[*node]time.Duration{}, map[*node]time.Duration{}
		if w.nodes = append(w.nodes, n); i < voters {
			first.voters = append(first.voters, n.id)
		}
	}
	for _, n := range w.nodes {
		n.log = []entry{first}
		prepare(n)
		n.restart()
	}
	w.locked(w.nodes[0].campaign)
	go func() {
		for ; ctx.Err() == nil; time.Sleep(40 * ms) {
			w.locked(func() {
				for _, n := range w.nodes {
					n.replicate()
				}
			})
		}
	}()
	time.Sleep(2 * reads.WaitTime)
	return w
}

func (w *world) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func get[T any](w *world, f func() T) T {
	w.mu.Lock()
	defer w.mu.Unlock()
	return f()
}

func (w *world) upTo(most time.Duration) time.Duration {
	return time.Duration(w.random.Int64N(int64(most)))
}

// restart starts a node that is down. The caller does not hold the lock.
func (n *node) restart() {
	p := &process{n: n}
	p.ctx, p.kill = context.WithCancel(n.w.ctx)
	p.reads = reads.New(p.ctx, reads.Config{ID: n.id, Raft: p, State: p, Network: p, Leases: n.usesLeases, Timeout: time.Second, Clock: p.clock, Sites: &n.sites})
	n.w.locked(func() { n.process, p.startedAt = p, n.newestCommand(n.applied, false) })
	if n.keepsLease {
		go p.reads.KeepLease(p.ctx)
	}
}

// crash ends the process of a node. Its state loses the last entries, which were not on the disk.
func (n *node) crash(lostEntries int) {
	n.kill()
	n.process, n.leader, n.pausedUntil = nil, nil, time.Time{}
	n.applied = max(0, n.applied-lostEntries)
	n.commit = n.applied
}

// The next functions are Raft. Their callers hold the lock.

func (n *node) leads() bool      { return n.leader == n }
func (n *node) voters() []string { return n.log[len(n.log)-1].voters }

func (n *node) notify() {
	close(n.changed)
	n.changed = make(chan struct{})
}

// send calls deliver with the lock when a message has arrived, and its receiver runs.
func (n *node) send(delays map[*node]time.Duration, to *node, deliver func()) {
	w := n.w
	if delays[to] == lost || w.ctx.Err() != nil {
		return
	}
	var arrive func()
	arrive = func() {
		w.locked(func() {
			if pause := time.Until(to.pausedUntil); pause > 0 {
				time.AfterFunc(pause+w.upTo(ms), arrive)
			} else if to.process != nil {
				deliver()
			}
		})
	}
	time.AfterFunc(delays[to]+ms/10+w.upTo(ms/2), arrive)
}

func (n *node) learnTerm(term uint64) {
	if term > n.term {
		n.term, n.votedFor, n.leader = term, nil, nil
		n.notify()
	}
}

func (n *node) campaign() {
	if n.process == nil || !slices.Contains(n.voters(), n.id) {
		return
	}
	n.learnTerm(n.term + 1)
	term, log, p, votes := n.term, n.log, n.process, 0
	for _, voter := range n.w.nodes {
		n.send(n.raftDelay, voter, func() {
			voter.learnTerm(term)
			theirs, own := log[len(log)-1].term, voter.log[len(voter.log)-1].term
			if voter.term != term || voter.votedFor != nil || theirs < own || theirs == own && len(log) < len(voter.log) {
				return
			}
			voter.votedFor = n
			voter.send(voter.raftDelay, n, func() {
				if n.term != term || n.process != p || !slices.Contains(n.voters(), voter.id) {
					return
				}
				if votes++; votes > len(n.voters())/2 && n.leader == nil {
					n.leader, n.match = n, map[*node]int{}
					n.w.elections++
					n.notify()
					n.append(entry{})
				}
			})
		})
	}
}

// append adds an entry to the log of a leader, and returns its index.
func (n *node) append(e entry) int {
	if e.term = n.term; e.voters == nil {
		e.voters = n.voters()
	}
	n.log = append(slices.Clip(n.log), e)
	n.replicate()
	return len(n.log) - 1
}

func (n *node) replicate() {
	if !n.leads() || time.Now().Before(n.pausedUntil) {
		return
	}
	term, log, commit := n.term, n.log, n.commit
	for _, to := range n.w.nodes {
		n.send(n.raftDelay, to, func() {
			if to.learnTerm(term); to.term == term && to != n {
				if to.leader != n {
					to.leader = n
					to.notify()
				}
				if len(to.log) < len(log) || to.log[len(to.log)-1].term != term { // otherwise this is an old message
					to.log = log
				}
				to.commitUpTo(commit)
			}
			answer := to.term
			to.send(to.raftDelay, n, func() {
				if n.learnTerm(answer); n.leads() && n.term == term {
					n.acknowledge(to, len(log)-1)
				}
			})
		})
	}
}

func (n *node) acknowledge(from *node, index int) {
	n.match[from] = max(n.match[from], index)
	have := 0
	for other, match := range n.match {
		if match >= index && slices.Contains(n.voters(), other.id) {
			have++
		}
	}
	if index > n.commit && have > len(n.voters())/2 {
		n.commitUpTo(index)
		n.replicate()
	}
}

func (n *node) commitUpTo(index int) {
	if n.commit = max(n.commit, index); n.commit > n.applied && !n.isApplying {
		n.isApplying = true
		go n.process.apply()
	}
}

func (n *node) newestCommand(index int, onlyVisible bool) uint64 {
	for index > 0 && !(n.log[index].isCommand && (n.log[index].isVisible || !onlyVisible)) {
		index--
	}
	return uint64(index)
}
