package reads

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"
)

// renewAfter is the age of a short lease at which a read asks for the next one. So a node without
// readers soon has none, unless KeepLease runs.
const renewAfter = LeaseTime / 3

// holder is what a node knows about its own lease.
type holder struct {
	indexRounds  batcher // for ReadIndex
	clientRounds batcher // for Read. They also bring the leases
	reports      batcher // tell the leader what this node has applied, and bring back what is settled

	mu         sync.Mutex
	until      time.Duration // end of the lease
	granted    lease         // the newest lease. It counts once the node has applied its index
	askedAt    time.Duration // when the node last asked for a lease; 0: never
	isReleased bool
}

type lease struct {
	index uint64
	until time.Duration
	kind  leaseKind
}

// View is a snapshot of the state.
type View interface {
	// VisibleIndex returns what State.VisibleIndex was when the view was opened.
	VisibleIndex() uint64
	Close() error
}

// Read returns a view for a client. It calls open when this node has every command that a client
// can tell. Under a lease that is at once.
//
// Read tries again until the context ends. Then it returns the error of the context, wrapped with
// ErrNoLeader if no leader has answered.
func Read[V View](ctx context.Context, p *Protocol, open func() (V, error)) (V, error) {
	if p.hasLease() { // rule 6: the view comes after this look at the clock
		return ReadOwn(ctx, p, open)
	}
	if err := p.catchUp(ctx, &p.holder.clientRounds); err != nil {
		return *new(V), err
	}
	return ReadOwn(ctx, p, open)
}

// TryRead is like Read, but never waits. If it reports false, the caller must use Read.
func TryRead[V View](p *Protocol, open func() (V, error)) (none V, ok bool) {
	if !p.hasLease() { // rule 6
		return none, false
	}
	view, err := open()
	if err != nil {
		return none, false
	}
	if settled, _ := p.settled.get(); settled < view.VisibleIndex() { // rule 7
		_ = view.Close() // if the state has failed, Read returns that error
		return none, false
	}
	return view, true
}

// ReadAll is like Read, but the view has every command that was committed before the call, whatever
// the clocks do.
func ReadAll[V View](ctx context.Context, p *Protocol, open func() (V, error)) (V, error) {
	if err := p.ReadIndex(ctx); err != nil {
		return *new(V), err
	}
	return ReadOwn(ctx, p, open)
}

// ReadIndex waits until this node has applied every command that was committed before the call. It
// has the errors of Read.
func (p *Protocol) ReadIndex(ctx context.Context) error {
	return p.catchUp(ctx, &p.holder.indexRounds)
}

// ReadOwn opens a view of what this node has applied so far. It is also the last step of Read and
// ReadAll.
//
// It returns the view when its commands are settled. Otherwise the next read, at a holder that is
// behind, could show less (rule 7).
func ReadOwn[V View](ctx context.Context, p *Protocol, open func() (V, error)) (V, error) {
	view, err := open()
	if err != nil {
		return view, err
	}
	if err := p.WaitSettled(ctx, view.VisibleIndex()); err != nil {
		return *new(V), errors.Join(err, view.Close())
	}
	return view, nil
}

// catchUp gets an index in a round that starts after the call, and waits until this node has
// applied it.
func (p *Protocol) catchUp(ctx context.Context, rounds *batcher) error {
	var last error
	for {
		index, err := rounds.join(ctx)
		switch {
		case err == nil:
			return p.cfg.State.WaitApplied(ctx, index)
		case ctx.Err() != nil:
			return noAnswer(ctx, last)
		case !errors.Is(err, context.DeadlineExceeded):
			return err
		}
		last = err
	}
}

// noAnswer returns the error for a context that has ended before the leader answered. last is the
// error of the last round, or nil.
func noAnswer(ctx context.Context, last error) error {
	if last != nil {
		return fmt.Errorf("%w (%w; last error: %v)", ErrNoLeader, context.Cause(ctx), last) //nolint:errorlint // errors.Is must not find the error of one round
	}
	return fmt.Errorf("%w (%w)", ErrNoLeader, context.Cause(ctx))
}

// hasLease reports whether this node has a lease now. If that is old, hasLease asks for the next
// one in the background.
func (p *Protocol) hasLease() bool {
	if !p.cfg.Leases {
		return false
	}
	h, now, applied := &p.holder, p.cfg.Clock(), p.cfg.State.AppliedIndex()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.beginLease(applied)
	if now >= h.until || h.isReleased {
		return false
	}
	if now-h.askedAt >= h.granted.kind.scale(renewAfter) {
		h.askedAt = now
		h.clientRounds.start()
	}
	return true
}

// KeepLease renews this node's lease also while nobody reads, until ctx ends. Then no read waits
// for a lease, but every change waits for this node.
func (p *Protocol) KeepLease(ctx context.Context) {
	for h := &p.holder; ctx.Err() == nil; {
		now := p.cfg.Clock()
		h.mu.Lock()
		interval := h.granted.kind.scale(renewAfter)
		if now-h.askedAt >= interval {
			h.askedAt = now
			h.clientRounds.start()
		}
		pause := h.askedAt + interval - now
		h.mu.Unlock()
		select {
		case <-time.After(max(pause, time.Millisecond)):
		case <-ctx.Done():
		}
	}
}

// beginLease lets the granted lease count, if the node has applied its index (rule 5). The caller
// holds mu.
func (h *holder) beginLease(applied uint64) {
	if applied >= h.granted.index {
		h.until = max(h.until, h.granted.until)
	}
}

// mayHoldLease reports whether a leader may be waiting for this node.
func (p *Protocol) mayHoldLease() bool {
	h, now := &p.holder, p.cfg.Clock()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.askedAt != 0 && now-h.askedAt < 2*h.granted.kind.scale(WaitTime) // the request may have been slow
}

// askForClients is one round for clients. It returns the index that they must see.
func (p *Protocol) askForClients() (uint64, error) {
	h, askedAt := &p.holder, p.cfg.Clock() // rule 1: the lease counts from before the request
	h.mu.Lock()
	wantsLease := p.cfg.Leases && !h.isReleased
	if wantsLease {
		h.askedAt = askedAt
	}
	h.mu.Unlock()
	if !wantsLease {
		return p.askLeader(forClients)
	}
	a, err := p.call(p.ctx, request{Purpose: forLease, Applied: p.cfg.State.AppliedIndex()})
	if err != nil || a.Granted == noLease {
		return a.Index, err
	}
	applied := p.cfg.State.AppliedIndex()
	h.mu.Lock()
	h.beginLease(applied)
	h.granted = lease{a.Index, askedAt + a.Granted.scale(LeaseTime), a.Granted}
	h.askedAt = max(h.askedAt, askedAt)
	h.mu.Unlock()
	h.reports.start() // if the request was slow, the node has not reported what it applied meanwhile
	return a.Index, nil
}

func (p *Protocol) askLeader(why purpose) (index uint64, err error) {
	a, err := p.call(p.ctx, request{Purpose: why})
	return a.Index, err
}

// report tells the leader which commands the readers of this node see (rule 9). It returns when the
// visible ones are settled.
func (p *Protocol) report() (uint64, error) {
	r := request{Purpose: forReport, Visible: p.cfg.State.VisibleIndex()}
	r.Applied = p.cfg.State.AppliedIndex()
	if settled, _ := p.settled.get(); settled >= r.Applied { // not Visible: a node that has just started takes any command for visible, and waits for it
		return settled, nil
	}
	a, err := p.call(p.ctx, r)
	return a.Settled, err
}

// Release gives up the lease of this node for good, so that no write waits for a node that stops.
// If the leader does not get the news, the lease ends by itself.
func (p *Protocol) Release(ctx context.Context) {
	p.holder.mu.Lock()
	p.holder.isReleased = true
	p.holder.mu.Unlock()
	if p.mayHoldLease() {
		ctx, cancel := context.WithTimeout(ctx, WaitTime)
		defer cancel()
		_, _ = p.call(ctx, request{Purpose: forReport, Applied: math.MaxUint64}) // as if it had every future command
	}
}

// call sends a request to the leader, and notes what its answer says is settled.
func (p *Protocol) call(ctx context.Context, r request) (answer, error) {
	ctx, cancel := context.WithTimeout(ctx, p.cfg.Timeout)
	defer cancel()
	r.Process = p.process
	body, err := p.cfg.Network.CallLeader(ctx, encode(r))
	if err != nil {
		return answer{}, err
	}
	a, err := decode[answer](body)
	if err == nil {
		p.settled.raise(a.Settled)
	}
	return a, err
}
