package call

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"tumbler/kms"
)

// TestErrorAdvice checks that the first matching entry of errorTable counts, also for wrapped
// errors, and that clients do not see the cause.
func TestErrorAdvice(t *testing.T) {
	for _, test := range []struct {
		err    error
		status int
		says   string
	}{
		{fmt.Errorf("%w: %w: %w", io.EOF, kms.ErrOutcomeUnknown, kms.ErrUnavailable), 503, "the call may have been done; send the same request again"},
		{kms.ErrUnavailable.WithDetail("this node is stopping"), 503, "this node is stopping: nothing was done; retry"},
		{kms.ErrNoLeader.WithCause(io.EOF), 503, "the cluster has no leader: nothing was done; start the nodes that are down"},
		{kms.ErrSecondSite, 503, "this attempt did nothing; retry when the link is back"}, // it wraps ErrUnavailable
		{kms.ErrNoMasterKey, 409, "the instance has no master key yet: run `tumbler tke auto-init`"},
		{kms.ErrOldServiceAway.WithDetail("no answer"), 503, "no answer: nothing was done; retry later"}, // a declared one
		{io.EOF, 500, "unexpected error; this node's log has the details"},
	} {
		if got, _ := Explain(test.err); got.Status != test.status || !strings.HasPrefix(got.Message(), test.says) ||
			strings.Contains(got.Message(), io.EOF.Error()) {
			t.Errorf("for the error %v, the client gets %d %s", test.err, got.Status, got.Message())
		}
	}
}
