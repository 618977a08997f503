package nearest

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

const (
	patience      = time.Second            // a node that answers no call for this long is silent
	nextNodeAfter = 250 * time.Millisecond // how long a race waits before it also asks the next node
)

// ErrUnreachable is the cause with which Hedge ends the context of a call that it gives up.
var ErrUnreachable = errors.New("the node does not answer, and accepts no connection")

// Kind says when a call may go to a second node while the first has not answered.
type Kind int

// The kinds of calls.
const (
	Once  Kind = iota // never: a repetition could make a change twice
	Long              // if the node is unreachable. The call is safe to repeat, but may take long
	Quick             // if the node is silent. The call is safe to repeat, and takes milliseconds
)

// Call is a call that any node can serve.
type Call[T any] struct {
	// Send sends the call to a node. It can run for several nodes at once, and must return soon
	// after ctx has ended.
	Send func(ctx context.Context, node int) (T, error)
	// IsFinal reports whether every other node would answer with this error too.
	IsFinal func(error) bool

	// IsResponse reports whether an error came from the node, and IsLeaderless whether it says that
	// the node has no leader. Only Hedge needs them.
	IsResponse, IsLeaderless func(error) bool
}

// Answer is the result of Call.Send at a node.
type Answer[T any] struct {
	Node  int
	Value T
	Err   error
}

// Hedge sends a call to one node. If that node stays silent and the kind of call allows it, Hedge
// also asks the other nodes in turn. It returns the result of the first node, whatever that is,
// unless another node has given a final answer before. No Send runs any more when it returns.
//
// Hedge must not add to an overload. So a node that serves or refuses other calls is not silent,
// and a node is asked again only after a pause that doubles. Neither applies to a node without
// a leader: it may be cut off, or an election may be running.
func Hedge[T any](ctx context.Context, s *Nodes, first int, kind Kind, call Call[T]) Answer[T] {
	own := Answer[T]{Node: first}
	if len(s.nodes) == 1 {
		own.Value, own.Err = call.Send(ctx, first)
		return own
	}
	send := call.Send
	call.Send = func(ctx context.Context, i int) (T, error) {
		value, err := send(ctx, i)
		if err != nil && call.IsResponse(err) && !call.IsLeaderless(err) {
			s.refused(i)
		}
		return value, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var running sync.WaitGroup
	var other *Answer[T]
	running.Add(1)
	late := time.AfterFunc(patience, func() { // so a call that is answered in time needs no goroutine
		defer running.Done()
		if !s.waitUntilLost(ctx, first, kind) || kind == Once {
			return
		}
		others := slices.DeleteFunc(s.Order(ctx), func(i int) bool { return i == first })
		h := hedge{nodes: s, first: first, others: slices.Clone(others), kind: kind, isLeaderless: call.IsLeaderless,
			began: time.Now(), notBefore: map[int]time.Time{}}
		other, _ = race(ctx, s, others, call, h.next, &running)
		cancel(ErrUnreachable)
	})
	own.Value, own.Err = call.Send(ctx, first)
	cancel(nil)
	if !late.Stop() {
		running.Wait()
	}
	if own.Err == nil {
		s.Answered(first)
	} else if other != nil {
		s.Failed(first)
		return *other
	}
	return own
}

// A chooser returns the node that a race asks now, or askNobody, or giveUp. For each node, it gets
// whether that still works on the call, and its last error.
type chooser func(working []bool, problems []error) int

const askNobody, giveUp = -1, -2

// hedge chooses the further nodes for one call of Hedge.
type hedge struct {
	nodes        *Nodes
	first        int
	others       []int // the node that was asked last is at the end
	kind         Kind
	isLeaderless func(error) bool
	began        time.Time
	notBefore    map[int]time.Time // when each node may be asked again
}

// next is a chooser.
func (h *hedge) next(working []bool, problems []error) int {
	now := time.Now()
	afterPause := now.Add(2*patience + now.Sub(h.began))
	for _, i := range h.others {
		if working[i] { // the pause begins when the node has answered
			h.notBefore[i] = afterPause
		}
	}
	isReachable := func(i int) bool { return !h.nodes.isLost(i, Long) }
	mayAnswer := slices.ContainsFunc(h.others, func(i int) bool { return working[i] && isReachable(i) })
	if !h.nodes.isLost(h.first, h.kind) || h.kind == Long && mayAnswer {
		return askNobody
	}
	for at, i := range h.others {
		if !working[i] && (!now.Before(h.notBefore[i]) || h.isLeaderless(problems[i])) {
			h.notBefore[i] = afterPause
			h.others = append(slices.Delete(h.others, at, at+1), i)
			return i
		}
	}
	// The caller's own retries are better than waiting for the timeout at an unreachable node.
	if !mayAnswer && !isReachable(h.first) && slices.ContainsFunc(h.others, isReachable) {
		return giveUp
	}
	return askNobody
}

// waitUntilLost returns true when a call of this kind should no longer count on a node, or false
// when ctx ends.
func (s *Nodes) waitUntilLost(ctx context.Context, i int, kind Kind) bool {
	again := time.NewTicker(nextNodeAfter)
	defer again.Stop()
	for ctx.Err() == nil {
		if s.isLost(i, kind) {
			return true
		}
		select {
		case <-again.C:
		case <-ctx.Done():
		}
	}
	return false
}

func (s *Nodes) isLost(i int, kind Kind) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	if now.Sub(s.nodes[i].answeredAt) < patience {
		return false
	}
	s.refresh(i, now, retryInterval)
	// A node that was never measured may only have a name that is slow to look up.
	if kind != Quick && (!s.nodes[i].unreachable || s.nodes[i].roundTrip == 0) {
		return false
	}
	for other := range s.nodes { // the whole site may be lost
		s.refresh(other, now, retryInterval)
	}
	return true
}

// Race returns the first final answer to a call, which must be safe to repeat. If a node fails or
// does not answer soon, Race asks the next one too, and so on in a circle: during an election no
// node can answer. It skips a node that still works on the call.
//
// If ctx ends first, Race returns nil and the last error of each node. It does not wait for Send.
func Race[T any](ctx context.Context, s *Nodes, call Call[T]) (_ *Answer[T], problems []error) {
	measuring, cancel := context.WithTimeout(ctx, nextNodeAfter)
	defer cancel()
	order, turn := s.Order(measuring), 0
	inACircle := func(working []bool, _ []error) int {
		i := order[turn%len(order)]
		if turn++; working[i] {
			return askNobody
		}
		return i
	}
	return race(ctx, s, order, call, inACircle, new(sync.WaitGroup))
}

func race[T any](ctx context.Context, s *Nodes, order []int, call Call[T], choose chooser, running *sync.WaitGroup) (*Answer[T], []error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers := make(chan Answer[T], len(order))
	problems, working := make([]error, len(s.nodes)), make([]bool, len(s.nodes))
	next := time.NewTimer(0)
	defer next.Stop()
	for asked := 0; ; {
		select {
		case <-next.C:
			next.Reset(nextNodeAfter)
			i := choose(working, problems)
			switch i {
			case askNobody:
				continue
			case giveUp:
				return nil, problems
			}
			asked++
			working[i] = true
			running.Go(func() {
				if value, err := call.Send(ctx, i); ctx.Err() == nil {
					answers <- Answer[T]{i, value, err}
				}
			})
		case a := <-answers:
			if a.Err == nil || call.IsFinal(a.Err) {
				for _, overtaken := range order[:slices.Index(order, a.Node)] {
					s.Failed(overtaken)
				}
				s.Answered(a.Node)
				return &a, nil
			}
			if problems[a.Node], working[a.Node] = a.Err, false; asked < len(order) {
				next.Reset(0)
			}
		case <-ctx.Done():
			return nil, problems
		}
	}
}
