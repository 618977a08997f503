//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
)

const reasonKeyState = "KEY_ACTION_INVALID_STATE_ERR"

// canary has two keys that the workload does not know: one to unwrap with, and one to disable.
type canary struct {
	wrappedData
	spare string
}

// newCanary creates the keys. Afterwards the client of each operational node has signed in.
func (r *run) newCanary(ctx context.Context) (c canary, err error) {
	err = r.retryUnanswered(ctx, func(ctx context.Context) error {
		for _, id := range []*string{&c.key, &c.spare} {
			key, err := r.cluster.nodes[0].kms.Create(ctx, client.CreateKeyRequest{Name: "canary"})
			if err != nil {
				return err
			}
			*id = key.ID
		}
		for _, n := range r.cluster.nodes[:operational] {
			w, err := n.kms.Wrap(ctx, c.key, nil)
			if err != nil {
				return err
			}
			c.ciphertext, c.data = w.Ciphertext, w.Plaintext
		}
		return nil
	})
	return c, err
}

// disableSpare repeats the call until the node answers that the key is disabled.
func (c canary) disableSpare(ctx context.Context, n *node) error {
	return retry(ctx, "no key could be disabled", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		if err := n.kms.Disable(ctx, c.spare); !client.HasReason(err, reasonKeyState) {
			return err
		}
		return nil
	})
}

// unwrap repeats the call until it succeeds, and compares the data key.
func (c canary) unwrap(ctx context.Context, kms *client.KMS) error {
	var got client.WrapResult
	var last error
	if err := waitUntil(ctx, "an unwrap", func() bool {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		got, last = kms.Unwrap(ctx, c.key, c.ciphertext)
		return last == nil
	}); err != nil {
		return errors.Join(err, last)
	}
	if !bytes.Equal(got.Plaintext, c.data) {
		return fmt.Errorf("key %s unwraps to another data key than it wrapped", c.key)
	}
	return nil
}

// watch unwraps at the operational ones of nodes while do runs, and once more afterwards. It
// returns the longest wait for a success. The first success after a fault says nothing, because a
// lease outlasts the fault.
func (c canary) watch(ctx context.Context, nodes []*node, do func() error) (time.Duration, error) {
	group, ctx := errgroup.WithContext(ctx)
	running, done := context.WithCancel(ctx)
	longest := make([]time.Duration, len(nodes))
	for i, n := range nodes {
		if n.Number > operational {
			continue
		}
		group.Go(func() error {
			for isLast := false; !isLast; sleep(running, 20*time.Millisecond) {
				isLast = running.Err() != nil
				began := time.Now()
				if err := c.unwrap(ctx, n.kms); err != nil {
					return fmt.Errorf("node %d: %w", n.Number, err)
				}
				longest[i] = max(longest[i], time.Since(began))
			}
			return nil
		})
	}
	group.Go(func() error {
		defer done()
		return do()
	})
	err := group.Wait()
	return slices.Max(longest), err
}

// checkDisabled returns an error unless each operational node answers that a key is disabled.
func (r *run) checkDisabled(ctx context.Context, key string) error {
	return r.retryUnanswered(ctx, func(ctx context.Context) error {
		for _, n := range r.cluster.nodes[:operational] {
			_, err := n.kms.Wrap(ctx, key, nil)
			if err == nil {
				return fmt.Errorf("%w: node %d wraps with key %s, which is disabled", errInvariant, n.Number, key)
			} else if !client.HasReason(err, reasonKeyState) {
				return err
			}
		}
		return nil
	})
}

// mustNotWrap returns an error if a node wraps with a key. A node without a leader does not answer.
func mustNotWrap(ctx context.Context, n *node, key string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if _, err := n.kms.Wrap(ctx, key, nil); err == nil {
		return fmt.Errorf("node %d wraps with key %s, which is disabled", n.Number, key)
	}
	return nil
}
