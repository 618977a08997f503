package overload

import (
	"context"
	"time"
)

// WithTimeout calls context.WithTimeout.
//
// Deprecated: Use context.WithTimeout.
func WithTimeout(parent context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(parent, timeout)
}
