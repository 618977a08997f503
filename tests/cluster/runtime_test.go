package cluster_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// A node ignores a failure to set the timer slack, and then only needs more processor time.
func TestAllThreadsOfANodeHaveTheTimerSlack(t *testing.T) {
	level.CI(t)
	t.Setenv("GOMAXPROCS", "")
	released := filepath.Join(harness.Make(t, "build"), "tumbler") // a program that links C keeps the slack of its parent
	process := fmt.Sprint("/proc/", harness.NewCluster(t, 1, 1, harness.WithProgram(released)).Node(1).PID())
	threads, err := os.ReadDir(process + "/task")
	require.NoError(t, err)
	for _, thread := range threads {
		slack, err := os.ReadFile("/proc/" + thread.Name() + "/timerslack_ns")
		if errors.Is(err, fs.ErrPermission) {
			t.Skip("only root may read the timer slack of another process")
		}
		require.NoError(t, err)
		require.Equal(t, "1000000\n", string(slack), "thread %s", thread.Name())
	}
}
