package overload

import (
	"context"
	"sync"
	"time"
)

// WithTimeout is like context.WithTimeout, but starts its timer only at the first call of Done, Err
// or Deadline. A request that never waits makes no such call, and so needs no timer: see
// BenchmarkWithTimeout. If the context has several reasons to end before that call, Err may return
// any of them.
func WithTimeout(parent context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	c := &lazyTimeout{current: parent, deadline: time.Now().Add(timeout)}
	return c, c.end
}

type lazyTimeout struct {
	deadline time.Time

	mu      sync.Mutex
	current context.Context    // the parent, until the timer is started
	cancel  context.CancelFunc // nil: it is not started
	isEnded bool
}

func (c *lazyTimeout) started() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cancel == nil {
		if c.current, c.cancel = context.WithDeadline(c.current, c.deadline); c.isEnded {
			c.cancel()
		}
	}
	return c.current
}

func (c *lazyTimeout) end() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isEnded = true; c.cancel != nil {
		c.cancel()
	}
}

func (c *lazyTimeout) Deadline() (time.Time, bool) { return c.started().Deadline() }
func (c *lazyTimeout) Done() <-chan struct{}       { return c.started().Done() }
func (c *lazyTimeout) Err() error                  { return c.started().Err() }

func (c *lazyTimeout) Value(key any) any {
	c.mu.Lock()
	current := c.current
	c.mu.Unlock()
	return current.Value(key)
}
