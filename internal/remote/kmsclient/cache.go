package kmsclient

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"tumbler/keystore"
)

// Cache has a token that all calls share. Only one call at a time gets a new one.
type Cache[T any] struct {
	fetching chan struct{}
	current  atomic.Pointer[Cached[T]]
}

// Cached is a token in a Cache.
type Cached[T any] struct {
	Value T
	until time.Time
}

// NewCache returns an empty cache.
func NewCache[T any]() *Cache[T] { return &Cache[T]{fetching: make(chan struct{}, 1)} }

// Get returns the token. If there is none, fetch returns a new one, and for how long to use it.
func (c *Cache[T]) Get(ctx context.Context, fetch func(context.Context) (T, time.Duration, error)) (*Cached[T], error) {
	select {
	case c.fetching <- struct{}{}:
		defer func() { <-c.fetching }()
	case <-ctx.Done():
		return nil, fmt.Errorf("%w: waiting for a token: %w", keystore.ErrUnreachable, ctx.Err())
	}
	if token := c.current.Load(); token != nil && time.Now().Before(token.until) {
		return token, nil
	}
	value, lifetime, err := fetch(ctx)
	if err != nil {
		return nil, err
	}
	token := &Cached[T]{value, time.Now().Add(lifetime)}
	c.current.Store(token)
	return token, nil
}

// Drop forgets a token that the service has rejected, unless another call has replaced it already.
func (c *Cache[T]) Drop(token *Cached[T]) { c.current.CompareAndSwap(token, nil) }
