package readsim

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"time"

	"tumbler/cluster/reads"
)

// The callers of the functions in this file do not hold the lock.

func (p *process) apply() {
	n, w := p.n, p.n.w
	for isDone := false; !isDone; p.reads.Applied() {
		var index int
		time.Sleep(get(w, func() time.Duration { index = n.commit; return n.applyDelay + w.upTo(ms/5) }))
		p.yield()
		w.locked(func() {
			if isDone = n.process != p; !isDone {
				n.applied, isDone = index, index == n.commit
				p.isApplying, w.newest = !isDone, max(w.newest, n.newestCommand(index, false))
				n.notify()
			}
		})
	}
}

// yield is a moment at which a goroutine may get no processor.
func (p *process) yield() {
	n, w := p.n, p.n.w
	time.Sleep(get(w, func() time.Duration {
		if n.stalls > 0 && w.random.Float64() < n.stalls && p.ctx.Err() == nil {
			return w.upTo(600 * ms)
		}
		return time.Until(n.pausedUntil)
	}))
}

// look returns a value of the node. The goroutine may stall before and after that.
func look[T any](p *process, f func() T) T {
	p.yield()
	defer p.yield()
	return get(p.n.w, f)
}

func (p *process) clock() time.Duration {
	return look(p, func() time.Duration { return time.Hour + time.Duration(p.n.rate*float64(time.Since(p.n.w.start))) })
}

func (p *process) Term() (term uint64, isLeader bool) {
	p.n.w.locked(func() { term, isLeader = p.n.term, p.n.leads() && p.n.process == p }) // no yield: package reads calls it with a lock
	return term, isLeader
}

func (p *process) Voters() []string { return look(p, p.n.voters) }

func (p *process) NewestCommitted() (uint64, error) {
	return look(p, func() uint64 { return p.n.newestCommand(p.n.commit, false) }), nil
}

func (p *process) AppliedIndex() uint64 {
	return look(p, func() uint64 { return p.n.newestCommand(p.n.applied, false) })
}

func (p *process) VisibleIndex() uint64 { return look(p, p.view).VisibleIndex() }

// view implements reads.View.
type view struct{ applied, visible, startedAt uint64 }

func (v view) VisibleIndex() uint64 { return max(v.visible, v.startedAt) }
func (view) Close() error           { return nil }

func (p *process) view() view {
	return view{p.n.newestCommand(p.n.applied, false), p.n.newestCommand(p.n.applied, true), p.startedAt}
}

func (p *process) WaitApplied(ctx context.Context, index uint64) error {
	for {
		var changed chan struct{}
		if get(p.n.w, func() bool { changed = p.n.changed; return p.n.applied >= int(index) }) {
			return p.ctx.Err()
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// propose returns when this leader has applied an entry.
func (p *process) propose(ctx context.Context, e entry) (index uint64, err error) {
	n, w := p.n, p.n.w
	p.yield()
	w.locked(func() {
		if n.process == p && n.leads() {
			index, e.term = uint64(n.append(e)), n.term
		}
	})
	if index == 0 || p.WaitApplied(ctx, index) != nil || get(w, func() bool { return n.process != p || n.log[index].term != e.term }) {
		return 0, reads.ErrNotLeader
	}
	return index, nil
}

func (p *process) Barrier(ctx context.Context) error {
	_, err := p.propose(ctx, entry{})
	return err
}

var errNoAnswer = errors.New("no answer")

// call runs a handler on another node, and returns its answer.
func (p *process) call(ctx context.Context, to *node, handle func(*process) ([]byte, error)) ([]byte, error) {
	type result struct {
		body []byte
		err  error
	}
	n, w, results := p.n, p.n.w, make(chan result, 1)
	p.yield()
	w.locked(func() {
		if n.process != p {
			return
		}
		n.send(n.callDelay, to, func() {
			go func(callee *process) {
				body, err := handle(callee)
				w.locked(func() {
					if to.process == callee {
						to.send(to.callDelay, n, func() { results <- result{body, err} })
					}
				})
			}(to.process)
		})
	})
	select {
	case r := <-results:
		return r.body, r.err
	case <-ctx.Done():
		return nil, errNoAnswer
	}
}

func (p *process) CallVoter(ctx context.Context, id string, question []byte) ([]byte, error) {
	number, _ := strconv.Atoi(id)
	return p.call(ctx, p.n.w.nodes[number], func(voter *process) ([]byte, error) { return voter.reads.HandleQuestion(question) })
}

func (p *process) CallLeader(ctx context.Context, request []byte) ([]byte, error) {
	for ; ctx.Err() == nil; time.Sleep(10 * ms) {
		leader := get(p.n.w, func() *node { return p.n.leader })
		if leader == nil {
			continue
		}
		answer, err := p.call(ctx, leader, func(leader *process) ([]byte, error) {
			ctx, cancel := context.WithTimeout(leader.ctx, time.Second)
			defer cancel()
			return leader.reads.HandleRequest(ctx, p.n.id, request)
		})
		if err == nil {
			return answer, nil
		}
	}
	return nil, ctx.Err()
}

// The next functions are what clients and operators do. They report whether that has worked within
// two seconds.

func (n *node) with(do func(context.Context, *process) error) bool {
	p := get(n.w, func() *process { return n.process })
	if p == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(p.ctx, 2*time.Second)
	defer cancel()
	return do(ctx, p) == nil
}

func (n *node) read() bool    { return n.readWith(readForClient, false) }
func (n *node) readAll() bool { return n.readWith(reads.ReadAll[view], true) }

// readForClient takes the same steps as a node.
func readForClient(ctx context.Context, p *reads.Protocol, open func() (view, error)) (view, error) {
	if v, ok := reads.TryRead(p, open); ok {
		return v, nil
	}
	return reads.Read(ctx, p, open)
}

func (n *node) readWith(read func(context.Context, *reads.Protocol, func() (view, error)) (view, error), needsAll bool) bool {
	w, began := n.w, time.Now()
	var seen, newest uint64
	w.locked(func() { seen, newest = w.seen, w.newest })
	return n.with(func(ctx context.Context, p *process) error {
		v, err := read(ctx, p.reads, func() (view, error) { return look(p, p.view), nil })
		w.locked(func() {
			if err != nil || n.process != p {
				return
			}
			if v.visible < seen || needsAll && v.applied < newest {
				w.t.Errorf("at %v a read on node %s shows command %d, but command %d was shown and %d applied before it began at %v",
					time.Since(w.start), n.id, v.applied, seen, newest, began.Sub(w.start))
			}
			if w.seen, w.reads = max(w.seen, v.visible), w.reads+1; time.Since(began) == 0 {
				w.local++
			}
		})
		return err
	})
}

func (n *node) write() bool { return n.writeEntry(entry{isCommand: true, isVisible: true}) }

func (n *node) writeEntry(e entry) bool {
	return n.with(func(ctx context.Context, p *process) error {
		index, err := p.propose(ctx, e)
		if err == nil {
			err = p.reads.WaitSettled(ctx, min(index, p.VisibleIndex()))
		}
		n.w.locked(func() {
			if err == nil && n.process == p {
				n.w.seen, n.w.writes = max(n.w.seen, n.newestCommand(int(index), true)), n.w.writes+1
			}
		})
		return err
	})
}

func (n *node) withoutLeases(do func(context.Context, *process) error) bool {
	return n.with(func(ctx context.Context, p *process) error {
		resume, err := p.reads.SuspendLeases(ctx)
		defer resume()
		if err != nil {
			return err
		}
		return do(ctx, p)
	})
}

// toggleVoter lets this leader make another node a voter, or take its vote.
func (n *node) toggleVoter(other *node) bool {
	return n.withoutLeases(func(ctx context.Context, p *process) error {
		var voters []string
		n.w.locked(func() {
			// As in Raft, the last change and an entry of this term must be committed.
			if committed := n.log[n.commit]; committed.term == n.term && slices.Equal(committed.voters, n.voters()) && other != n {
				if voters = slices.DeleteFunc(slices.Clone(n.voters()), func(id string) bool { return id == other.id }); len(voters) == len(n.voters()) {
					voters = append(voters, other.id)
				}
			}
		})
		if voters == nil {
			return errNoAnswer
		}
		_, err := p.propose(ctx, entry{voters: voters})
		return err
	})
}

func (n *node) handOver(to *node) bool {
	return n.withoutLeases(func(context.Context, *process) error {
		n.w.locked(to.campaign)
		time.Sleep(5 * ms)
		return nil
	})
}
