package cluster_test

import (
	"debug/buildinfo"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime/debug"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/harness"
)

// A node ignores a failure to set the timer slack, and then only needs more processor time.
func TestAllThreadsOfANodeHaveTheTimerSlack(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	harness.WithoutRaceDetector(t)
	process := fmt.Sprint("/proc/", harness.NewCluster(t, 1, 1).Node(1).PID())
	build, err := buildinfo.ReadFile(process + "/exe")
	require.NoError(t, err)
	if slices.Contains(build.Settings, debug.BuildSetting{Key: "CGO_ENABLED", Value: "1"}) {
		t.Skip("a program that links C keeps the slack of its parent")
	}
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
