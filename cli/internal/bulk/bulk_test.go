package bulk

import (
	"context"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cli/command"
)

func TestAnInterruptedJobDoesNotCountAsDone(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	succeeds := Job{Do: func(context.Context) error { return nil }}
	waitsForItsRate := Job{Do: func(context.Context) error {
		interrupt()
		return &client.KMSError{Status: http.StatusTooManyRequests, Reasons: []client.KMSReason{{Code: client.ReasonKeyRingRate}}}
	}}
	var r Result
	err := r.Run(ctx, &command.Invocation{JSON: true}, 1, []Job{succeeds, waitsForItsRate})
	require.ErrorIs(t, err, command.ErrInterrupted)
	require.ErrorContains(t, err, "after 1 of 2 keys")
	require.Zero(t, r.Failed)
}
