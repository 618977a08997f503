package client

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/internal/nearest"
	"tumbler/tests/fixtures/level"
)

func TestOnlySafeCallsLeaveALostNode(t *testing.T) {
	level.CI(t)
	unwrap := func(ctx context.Context, k *KMS) error { _, err := k.Unwrap(ctx, "k1", "text"); return err }
	list := func(ctx context.Context, k *KMS) error { _, err := k.List(ctx, ListOptions{}); return err }
	create := func(ctx context.Context, k *KMS) error {
		_, err := k.Create(ctx, CreateKeyRequest{Name: "orders"})
		return err
	}
	for name, c := range map[string]struct {
		call     func(context.Context, *KMS) error
		vanishes bool // otherwise the node is cut off from the majority
		farCalls int32
		err      error
	}{"unwrap": {unwrap, false, 1, nil}, "list": {list, true, 1, nil}, "create": {create, true, 0, ErrOutcomeUnknown}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var isLost atomic.Bool
			var farCalls atomic.Int32
			ca, sound := newCA(t), &fakeKMS{handle: respondWithKey}
			far := ca.serveNode(respondWith(&farCalls, 200, struct{}{}))
			near := ca.serveNode(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if !isLost.Load() {
					sound.ServeHTTP(w, r)
					return
				}
				_, _ = io.Copy(io.Discard, r.Body)
				<-r.Context().Done()
			}))
			k, err := NewKMS(KMSConfig{Config: ca.config(far, near), APIKey: "secret", Instance: "instance"})
			if err != nil {
				t.Fatal(err)
			}
			defer k.Close()
			k.transport.nodes = nearest.New(k.transport.addresses, func(address string) (time.Duration, error) {
				if address == far {
					<-time.After(200 * time.Millisecond)
					return 200 * time.Millisecond, nil
				}
				if isLost.Load() && c.vanishes {
					return 0, errSlow
				}
				return time.Millisecond, nil
			})
			if err := c.call(t.Context(), k); err != nil || farCalls.Load() != 0 {
				t.Fatalf("the far node had %d calls: %v", farCalls.Load(), err)
			}
			isLost.Store(true)
			ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
			defer cancel()
			if err := c.call(ctx, k); !errors.Is(err, c.err) || farCalls.Load() != c.farCalls {
				t.Errorf("after the loss, the far node had %d calls: %v", farCalls.Load(), err)
			}
		})
	}
}

func TestASitePolicyGoesToOneNode(t *testing.T) {
	var calls atomic.Int32
	ca := newCA(t)
	c, err := New(ca.config(ca.serveNode(hangUp(&calls)), ca.serveNode(hangUp(&calls))))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.SetSitePolicy(t.Context(), SetSitePolicyRequest{}); !errors.Is(err, ErrOutcomeUnknown) || calls.Load() != 1 {
		t.Errorf("the nodes had %d calls: %v", calls.Load(), err)
	}
}
