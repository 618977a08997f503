package operations_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestAStopEndsAProfileAndRecordsIt(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 1, 1)
	ended := make(chan error, 2)
	for range cap(ended) {
		go func() {
			_, err := c.Admin(1).Profile(t.Context(), client.MaxProfileSeconds)
			ended <- err
		}()
	}
	require.ErrorContains(t, <-ended, "already taking a profile")
	c.Stop(1)
	require.ErrorContains(t, <-ended, "this node is stopping")
	c.Start(1)
	c.WaitReady()
	require.Regexp(t, `(?s)profile.*profile`, c.MustRun("audit", "show", "--cluster", "--wide", "--outcome", "rejected"))
}
