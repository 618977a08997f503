package reads

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"sync"
	"time"
)

const (
	overdueAfter = 50 * time.Millisecond // a node that has not applied a command after this time gets no lease (rule 14)
	overdueTrips = 4                     // so many round trips between sites are added to overdueAfter
	pollInterval = 5 * time.Millisecond  // how often a leader that waits looks whether a lease is over
	lateVoteTime = time.Second           // how long the other voters may answer after a majority has. An abandoned call would cost its connection
	maxProcesses = 4                     // how many processes of one node a leader remembers
)

// leader is what a node knows as the leader.
type leader struct {
	rounds [longLease + 1]batcher // by leaseKind. They ask the voters, and return the term that they have confirmed

	mu        sync.Mutex
	suspended int // number of callers of SuspendLeases that have not resumed yet
	leadership
}

// leadership is the part of leader that applies to one term. Times are those of Config.Clock.
type leadership struct {
	term          uint64
	hasBarrier    bool          // the node has applied an entry of this term
	hasAskedAges  bool          // a majority has said when it last confirmed a lease of an earlier leader
	earlierLeases time.Duration // when the leases of all earlier leaders are over
	ownLeases     time.Duration // when all leases of this term are over
	holders       map[process]*holding

	overdue uint64    // the newest visible command that this node applied at least overdueAfter ago
	recent  []applied // the later ones, oldest first
}

// applied says when the leader saw a command applied.
type applied struct {
	index uint64
	at    time.Duration
}

// age notes that the commands up to visible are applied, and updates overdue.
func (l *leadership) age(visible uint64, now, roundTrip time.Duration) {
	if last := len(l.recent) - 1; visible > l.overdue && (last < 0 || visible > l.recent[last].index) {
		l.recent = append(l.recent, applied{visible, now})
	}
	for len(l.recent) > 0 && now-l.recent[0].at >= overdueAfter+overdueTrips*roundTrip {
		l.overdue, l.recent = l.recent[0].index, l.recent[1:]
	}
}

// process is one run of the program on a node. A restarted node may have lost the end of its state,
// so what an earlier process has applied does not count (rule 9).
type process struct {
	node   string
	number uint64
}

// holding is what the leader knows about a process that has asked for a lease, or has sent a
// report.
type holding struct {
	applied    uint64
	leaseUntil time.Duration
	keepUntil  time.Duration // a report can arrive before the request for the lease, so the leader keeps it for a while
}

// inTerm calls f with the lock held, unless this node has led a later term already. The node must
// have been the leader of term before now.
func (l *leader) inTerm(term uint64, now time.Duration, f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term < term {
		l.leadership = leadership{term: term, earlierLeases: now + WaitTime + longExtra, holders: map[process]*holding{}}
	}
	if l.term == term {
		f()
	}
}

// whileLeading calls inTerm for the current term, if this node is its leader.
func (p *Protocol) whileLeading(f func(l *leader, now time.Duration)) (term uint64, isLeader bool) {
	if term, isLeader = p.cfg.Raft.Term(); isLeader {
		now := p.cfg.Clock()
		p.leader.inTerm(term, now, func() { f(&p.leader, now) })
	}
	return term, isLeader
}

// HandleRequest answers a request of the node with the id from. It returns ErrNotLeader unless this
// node is the leader.
func (p *Protocol) HandleRequest(ctx context.Context, from string, body []byte) ([]byte, error) {
	r, err := decode[request](body)
	if err != nil {
		return nil, err
	}
	var a answer
	term, isLeader := p.whileLeading(func(l *leader, now time.Duration) { // rule 2: this comes before the index is read
		a.Granted = l.note(process{from, r.Process}, r, now, p.cfg.Sites.RoundTrip(), r.Process == p.process)
	})
	switch {
	case !isLeader:
		err = ErrNotLeader
	case r.Purpose == forReport:
		p.settle()
		err = p.waitAsLeader(ctx, r.Visible)
	default:
		a.Index, err = p.confirmedIndex(ctx, term, r.Purpose, a.Granted)
		p.settle()
	}
	if err != nil {
		return nil, err
	}
	a.Settled = p.Settled()
	return encode(a), nil
}

// note remembers what a process has applied. It returns the lease that the process gets. isOwn
// says that it is the leader itself, for which nobody need wait: only what it has applied can be
// settled.
func (l *leader) note(who process, r request, now, roundTrip time.Duration, isOwn bool) leaseKind {
	kind := leaseFor(roundTrip)
	until := now + kind.scale(WaitTime)
	granted := r.Purpose == forLease && l.suspended == 0
	if !isOwn && (granted || r.Purpose == forReport) {
		h := l.holdingOf(who, now)
		if h == nil {
			return noLease
		}
		l.age(0, now, roundTrip)
		h.applied, h.keepUntil = max(h.applied, r.Applied), max(h.keepUntil, until)
		if granted = granted && h.applied >= l.overdue; granted {
			h.leaseUntil = max(h.leaseUntil, until)
		}
	}
	if !granted {
		return noLease
	}
	l.ownLeases = max(l.ownLeases, until)
	return kind
}

// holdingOf returns the entry of a process, or nil if its node has too many.
func (l *leader) holdingOf(who process, now time.Duration) *holding {
	maps.DeleteFunc(l.holders, func(_ process, h *holding) bool { return h.keepUntil < now })
	processes := 0
	for other := range l.holders {
		if other.node == who.node {
			processes++
		}
	}
	if l.holders[who] == nil && processes < maxProcesses {
		l.holders[who] = new(holding)
	}
	return l.holders[who]
}

// confirmedIndex returns the index that a reader must have applied. It returns ErrNotLeader unless
// a majority confirms that this node still leads in term.
func (p *Protocol) confirmedIndex(ctx context.Context, term uint64, why purpose, kind leaseKind) (index uint64, err error) {
	if err := p.applyOwnEntry(ctx, term); err != nil {
		return 0, fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	// A client can only have seen what is settled, and this node has applied that. Callers of
	// ReadIndex need all that is committed, even if only a follower has applied it so far.
	if index = p.cfg.State.VisibleIndex(); why == forReadIndex {
		if index, err = p.cfg.Raft.NewestCommitted(); err != nil {
			return 0, err
		}
	}
	rounds := &p.leader.rounds[kind]
	confirmed, err := rounds.join(ctx) // rule 4
	if err != nil {
		return 0, fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	if confirmed != term {
		return 0, ErrNotLeader
	}
	return index, nil
}

// applyOwnEntry waits until this node has applied an entry of this term or a later one. Then it has
// every command that earlier leaders have answered (rule 3).
func (p *Protocol) applyOwnEntry(ctx context.Context, term uint64) error {
	l, isDone := &p.leader, false
	if l.inTerm(term, p.cfg.Clock(), func() { isDone = l.hasBarrier }); isDone {
		return nil
	}
	if err := p.cfg.Raft.Barrier(ctx); err != nil {
		return err
	}
	l.inTerm(term, p.cfg.Clock(), func() { l.hasBarrier = true })
	return nil
}

// askVoters returns the term of this leader as soon as a majority of the voters is in it, and an
// error as soon as that is impossible. Then no other leader had been elected when the call began.
// Raft's VerifyLeader is not enough: it also counts acknowledgements from before the call.
func (p *Protocol) askVoters(kind leaseKind) (uint64, error) {
	term, isLeader := p.cfg.Raft.Term()
	if !isLeader {
		return 0, ErrNotLeader
	}
	type result struct {
		vote
		err error
	}
	voters := p.cfg.Raft.Voters()
	results := make(chan result, len(voters))
	ctx, cancel := context.WithTimeout(p.ctx, p.cfg.Timeout)
	defer func() { time.AfterFunc(lateVoteTime, cancel) }()
	for _, id := range voters {
		go func() {
			v, err := p.askVoter(ctx, id, question{term, kind})
			results <- result{v, err}
		}()
	}
	var failures []error
	youngest := time.Duration(math.MaxInt64)
	for confirmed := 0; confirmed <= len(voters)/2; {
		if len(voters)-len(failures) <= len(voters)/2 {
			return 0, fmt.Errorf("no majority confirms that %s is the leader: %w", p.cfg.ID, errors.Join(failures...))
		}
		if r := <-results; r.err != nil {
			failures = append(failures, r.err)
		} else {
			confirmed, youngest = confirmed+1, min(youngest, max(r.Age, -longExtra))
		}
	}
	// Each earlier lease was confirmed by a majority, and so by one of these voters (rule 11).
	l, now := &p.leader, p.cfg.Clock()
	l.inTerm(term, now, func() { l.hasAskedAges, l.earlierLeases = true, min(l.earlierLeases, now+WaitTime-youngest) })
	p.settle()
	return term, nil
}

// askVoter returns an error unless a voter is in the term of the question.
func (p *Protocol) askVoter(ctx context.Context, id string, q question) (v vote, err error) {
	if id == p.cfg.ID {
		v = p.answerQuestion(q)
	} else {
		var body []byte
		if body, err = p.cfg.Network.CallVoter(ctx, id, encode(q)); err == nil {
			v, err = decode[vote](body)
		}
	}
	if err == nil && v.Term != q.Term {
		err = fmt.Errorf("%s is in term %d, not %d", id, v.Term, q.Term)
	}
	return v, err
}

// settle finds out which commands are settled, if this node leads. It reports whether the leases of
// earlier leaders are over.
func (p *Protocol) settle() (earlierAreOver, isLeader bool) {
	// The state comes before the term. So it has no command of a later leader, whose holders this
	// node does not know.
	visible, settled := p.cfg.State.VisibleIndex(), p.cfg.State.AppliedIndex()
	_, isLeader = p.whileLeading(func(l *leader, now time.Duration) {
		l.age(visible, now, p.cfg.Sites.RoundTrip())
		for _, h := range l.holders {
			if now < h.leaseUntil { // rule 8
				settled = min(settled, h.applied)
			}
		}
		if earlierAreOver = now >= l.earlierLeases; !earlierAreOver && !l.hasAskedAges {
			l.rounds[noLease].start()
		}
	})
	if earlierAreOver {
		p.settled.raise(p.cfg.Sites.Settleable(settled))
	}
	return earlierAreOver, isLeader
}

// waitAsLeader waits until the command at index is settled. If it is not, and this node does not
// lead, it returns ErrNotLeader.
func (p *Protocol) waitAsLeader(ctx context.Context, index uint64) error {
	for {
		settled, changed := p.settled.get()
		if settled >= index {
			return nil
		}
		if _, isLeader := p.settle(); !isLeader {
			return ErrNotLeader
		}
		if err := p.pause(ctx, changed); err != nil {
			return err
		}
	}
}

// pause waits for pollInterval, or until wake is closed.
func (p *Protocol) pause(ctx context.Context, wake <-chan struct{}) error {
	select {
	case <-wake:
	case <-time.After(pollInterval):
	case <-p.ctx.Done():
		return ErrNotLeader
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}

// Awaited returns the ids of the nodes for whose reports this leader waits. They should learn at
// once what is committed.
func (p *Protocol) Awaited() (ids []string) { return p.holdersBelow(p.cfg.State.VisibleIndex()) }

// Holders returns the ids of the other nodes for which this leader will wait after the next change.
func (p *Protocol) Holders() (ids []string) { return p.holdersBelow(math.MaxUint64) }

// holdersBelow returns the ids of the nodes that have a lease, and have not applied an index.
func (p *Protocol) holdersBelow(index uint64) (ids []string) {
	p.whileLeading(func(l *leader, now time.Duration) {
		for who, h := range l.holders {
			if now < h.leaseUntil && h.applied < index {
				ids = append(ids, who.node)
			}
		}
	})
	return ids
}

// SuspendLeases grants no lease until resume is called, and waits until all leases are over. Reads
// and writes go on. The caller must call resume, also after an error. The error is ErrNotLeader, or
// that of the context.
//
// A leader must call it before it changes the voters: the next leader learns of a lease only from a
// voter that has confirmed it (rule 12). It should call it before it hands over, so that the next
// leader need not wait (rule 13).
func (p *Protocol) SuspendLeases(ctx context.Context) (resume func(), err error) {
	suspend := func(change int) {
		p.leader.mu.Lock()
		defer p.leader.mu.Unlock()
		p.leader.suspended += change
	}
	suspend(+1)
	for isOver := false; err == nil; err = p.pause(ctx, nil) {
		earlierAreOver, isLeader := p.settle()
		p.whileLeading(func(l *leader, now time.Duration) { isOver = earlierAreOver && now >= l.ownLeases })
		if !isLeader {
			err = ErrNotLeader
		}
		if isOver || err != nil {
			break
		}
	}
	return sync.OnceFunc(func() { suspend(-1) }), err
}
