package overload_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"tumbler/overload"
)

// TestWithTimeoutEndsLikeThatOfPackageContext ends the context in each way, before and after
// somebody has begun to wait for it.
func TestWithTimeoutEndsLikeThatOfPackageContext(t *testing.T) {
	type key struct{}
	gone := errors.New("the client is gone")
	for _, want := range []error{context.DeadlineExceeded, context.Canceled, gone} {
		for _, waitsFirst := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				parent, endParent := context.WithCancelCause(context.WithValue(t.Context(), key{}, 1))
				defer endParent(nil)
				ctx, cancel := overload.WithTimeout(parent, time.Second)
				defer cancel()
				if waitsFirst {
					var endChild context.CancelFunc
					ctx, endChild = context.WithCancel(ctx)
					defer endChild()
				}
				map[error]func(){context.DeadlineExceeded: func() { time.Sleep(time.Second) }, context.Canceled: cancel, gone: func() { endParent(gone) }}[want]()
				synctest.Wait()
				if got := context.Cause(ctx); !errors.Is(got, want) || ctx.Value(key{}) != 1 {
					t.Errorf("the context has ended with %v, want %v", got, want)
				}
			})
		}
	}
}

// BenchmarkWithTimeout measures the context of a request that does not wait.
func BenchmarkWithTimeout(b *testing.B) {
	for name, withTimeout := range map[string]func(context.Context, time.Duration) (context.Context, context.CancelFunc){
		"context": context.WithTimeout, "overload": overload.WithTimeout,
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				request, endRequest := context.WithCancel(b.Context())
				_, cancel := withTimeout(request, time.Minute)
				cancel()
				endRequest()
			}
		})
	}
}
