//go:build linux

package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/command"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/fixtures/rsyslog"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) {
	command.Serve(main)
	os.Exit(harness.Main(m))
}

// TestShortForm injects a few faults, also into rsyslog, and then a disaster. The command has its
// own namespaces, so no other test sees its ports, its mounts and its rules of iptables.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	if os.Geteuid() != 0 {
		t.Skip("only root can create namespaces")
	}
	need.Programs(t, "ip", "iptables", "strace", rsyslog.Program)
	size := level.Pick([]string{"-kills=2", "-faults=4", "-disasters=1"}, []string{"-kills=10"})
	out := command.Outcome[outcome](t, append(size, "-rsyslog", "-binary", harness.ProgramLikeRelease(t))...)
	require.Zero(t, out.Lost)
	require.Equal(t, "linearizable", out.History)
	require.GreaterOrEqual(t, out.Kills, level.Pick(2, 10))
	require.Equal(t, level.Pick(1, 2), out.Disasters)
	require.Positive(t, out.Keys)
	require.Positive(t, out.Collector.Acknowledged)
}
