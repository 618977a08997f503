package client

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
)

// maxBatchedSize is the largest size of an operation that shares a call with others, in bytes.
const maxBatchedSize = wire.MaxMessageSize / wire.MaxBatch / 2

// queue has the operations that wait for a call. A batch is sent when it has as many operations as
// are in flight. So a single thread never waits. Of many threads, about half fill the next batch
// while the others wait for an answer.
type queue struct {
	mu   sync.Mutex
	next *batch // nil while nothing waits
	// inFlight counts an operation until its thread has woken up. Otherwise the first thread that
	// comes back would be sent alone.
	inFlight int
}

// batch has the operations of one call.
type batch struct {
	steps []*step
	done  event
}

// step is an operation and its outcome.
type step struct {
	operation *wire.Operation
	result    *wire.Result
	err       error
}

// Operate does one step of an operation.
func (c *Caller) Operate(o *wire.Operation) (*wire.Result, error) {
	s := &step{operation: o}
	if len(o.Key)+len(o.State)+len(o.Data)+len(o.Signature)+len(o.Mech.Cryptoki().Data) > maxBatchedSize {
		c.send([]*step{s})
		return s.result, s.err
	}
	q := &c.queue
	q.mu.Lock()
	if q.next == nil {
		q.next = new(batch)
	}
	b := q.next
	b.steps = append(b.steps, s)
	c.sendIfReady()
	q.mu.Unlock()

	b.done.wait()

	q.mu.Lock()
	q.inFlight--
	c.sendIfReady()
	q.mu.Unlock()
	return s.result, s.err
}

// sendIfReady starts the call for the next batch, if that is large enough. The caller holds the
// queue's lock.
func (c *Caller) sendIfReady() {
	q := &c.queue
	b := q.next
	if b == nil || len(b.steps) < min(q.inFlight, wire.MaxBatch) {
		return
	}
	q.next, q.inFlight = nil, q.inFlight+len(b.steps)
	go func() {
		c.send(b.steps)
		b.done.set()
	}()
}

// send completes steps. Those that a node could not serve go to the next node.
func (c *Caller) send(steps []*step) {
	err := c.authenticated(func(ctx context.Context) error {
		return c.client.try(func(n *node, timeout time.Duration) (err error) {
			in, out := &wire.Operations{Operations: make([]*wire.Operation, len(steps))}, new(wire.Results)
			for i, s := range steps {
				in.Operations[i] = s.operation
			}
			if err := c.client.invokeAt(ctx, n, Tokens+"Batch", in, out, timeout); err != nil {
				return err
			}
			if len(out.Results) != len(steps) {
				return status.Error(codes.Internal, "the answer lacks results")
			}
			steps, err = complete(steps, out.Results)
			return err
		})
	})
	for _, s := range steps {
		s.err = err
	}
}

// complete gives steps their results. It returns those that must be sent again, and the reason as
// an error of gRPC.
func complete(steps []*step, results []*wire.Result) (rest []*step, err error) {
	for i, s := range steps {
		switch e := results[i].GetError(); {
		case ck.Code(e.GetCode()) == ck.CKR_DEVICE_ERROR:
			rest, err = append(rest, s), e.Status(codes.Unavailable)
		case ck.Code(e.GetCode()) == ck.CKR_IBM_GREP11_NOT_AUTHENTICATED:
			rest, err = append(rest, s), e.Status(codes.Unauthenticated)
		case e == nil:
			s.result = results[i]
		default:
			s.err = e.Err()
		}
	}
	return rest, err
}
