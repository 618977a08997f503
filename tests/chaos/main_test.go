//go:build linux

package main

import (
	"os"
	"strings"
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

func needNamespaces(t *testing.T) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("only root can create namespaces")
	}
	need.Programs(t, "ip")
}

// TestShortForm injects a few faults, also into rsyslog, and then a disaster. The command has its
// own namespaces, so no other test sees its ports, its mounts and its rules of iptables.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	needNamespaces(t)
	need.Programs(t, "iptables", "strace", rsyslog.Program)
	size := level.Pick([]string{"-kills=2", "-faults=4", "-disasters=1"}, []string{"-kills=10", "-sites=3"})
	out := command.Outcome[outcome](t, append(size, "-rsyslog", "-binary", harness.ProgramLikeRelease(t))...)
	require.Zero(t, out.Lost)
	require.Equal(t, "linearizable", out.History)
	require.GreaterOrEqual(t, out.Kills, level.Pick(2, 10))
	require.Equal(t, level.Pick(1, 2), out.Disasters)
	require.Positive(t, out.Keys)
	require.Positive(t, out.Collector.Acknowledged)
}

// TestSitesFail runs a few of the scenarios of `make test-sites`.
func TestSitesFail(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	needNamespaces(t)
	for name, test := range map[string]struct {
		flags     string
		scenarios int
	}{
		"three": {"-sites 3 -states rewrapping -site-faults " + level.Pick("destroy", "destroy,cut"), level.Pick(1, 2)},
		"two":   {"-sites 2 -states activating -site-faults " + level.Pick("required,destroy", "required,preferred,destroy,cut"), level.Pick(2, 4)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			out := command.Outcome[outcome](t, append(strings.Fields(test.flags), "-at=a", "-round-trips=30ms", "-binary", harness.ProgramLikeRelease(t))...)
			require.Len(t, out.SiteFaults, test.scenarios)
			require.Zero(t, out.Lost)
			require.Equal(t, "linearizable", out.History)
			require.Positive(t, out.Rotated)
			require.Positive(t, out.Disabled)
			require.Positive(t, out.Replaced)
		})
	}
}

// TestTheBenchmarkOfSites uses sizes for which the benchmark has no goals.
func TestTheBenchmarkOfSites(t *testing.T) {
	level.Long(t)
	level.Alone(t)
	needNamespaces(t)
	flags := strings.Fields("-sites 2 -bench calls,rotation -round-trips 2ms,30ms -keys 1000 -calls 3 -pause 1s -binary")
	out := command.Outcome[outcome](t, append(flags, harness.ProgramLikeRelease(t))...)
	require.Len(t, out.Figures, 24)
	for _, f := range out.Figures {
		if strings.HasPrefix(f.Name, "create") {
			require.Greater(t, f.Value, 1.0, "%v: a change must reach the second site", f)
		}
	}
}
