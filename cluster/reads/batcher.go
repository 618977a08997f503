package reads

import (
	"context"
	"sync"
)

// maxRounds is how many rounds of one kind may run at the same time. With only one, a slow round
// would delay every later read.
const maxRounds = 4

// batcher lets many callers share one round of calls to other nodes. A caller joins the open batch.
// The batch closes before its round starts, so the result is never older than a caller that uses
// it.
type batcher struct {
	round func() (uint64, error) // calls other nodes, and returns the result for a whole batch
	limit int                    // of the rounds that run at the same time

	mu      sync.Mutex
	open    *batch
	running int
}

type batch struct {
	done   chan struct{} // closed when the other fields are set
	result uint64
	err    error
}

// start returns a batch whose round starts after the call.
func (b *batcher) start() *batch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.open == nil {
		b.open = &batch{done: make(chan struct{})}
		if b.running < b.limit {
			b.running++
			go b.run()
		}
	}
	return b.open
}

// join returns the result of a round that starts after the call.
func (b *batcher) join(ctx context.Context) (uint64, error) {
	own := b.start()
	select {
	case <-own.done:
		return own.result, own.err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

func (b *batcher) run() {
	for {
		b.mu.Lock()
		next := b.open
		b.open = nil
		if next == nil {
			b.running--
			b.mu.Unlock()
			return
		}
		b.mu.Unlock()
		next.result, next.err = b.round()
		close(next.done)
	}
}
