package bulk

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"tumbler/api/client"
	"tumbler/internal/retry"
)

// patience is how long Retry waits for the cluster. An election or a restart takes less.
const patience = time.Minute

// Retry calls do until it succeeds, or fails for another reason than a busy or unavailable cluster.
// It gives up a minute after the first failure. An attempt that has failed may have made its
// change, so do must check that if isRepeat is true.
func Retry(ctx context.Context, do func(isRepeat bool) error) error {
	backoff := retry.Backoff{First: 250 * time.Millisecond, Longest: 2 * time.Second, Jitter: 0.5}
	err := do(false)
	for failures, since := 1, time.Now(); isTemporary(err) && time.Since(since) < patience; failures++ {
		if !retry.Sleep(ctx, backoff.Pause(failures)) {
			break
		}
		err = do(true)
	}
	return err
}

// Resume calls walk, which reads a list from *cursor on, and advances *cursor. If walk fails after
// the first page, Resume calls it again as Retry does. Each further page renews the minute.
func Resume(ctx context.Context, cursor *string, walk func() error) error {
	err := walk()
	for failedAt := ""; isTemporary(err) && *cursor != failedAt; {
		failedAt = *cursor
		_ = Retry(ctx, func(bool) error {
			if err = walk(); *cursor != failedAt {
				return nil
			}
			return err
		})
	}
	return cmp.Or(ctx.Err(), err)
}

func isTemporary(err error) bool {
	status := 0
	if e, ok := errors.AsType[*client.KMSError](err); ok {
		status = e.Status
	} else if e, ok := errors.AsType[*client.Error](err); ok {
		status = e.Status
	}
	switch status {
	case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		return true
	}
	return errors.Is(err, client.ErrOutcomeUnknown) ||
		errors.As(err, new(*client.UnreachableError)) && !errors.Is(err, client.ErrCertificateRejected)
}
