package main

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/command"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) {
	command.Serve(main)
	os.Exit(harness.Main(m))
}

// TestShortForm makes every attempt, with small floods. Its long form has the whole floods, the
// time limits for honest clients, and the released program.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	port, err := harness.FreeBasePort(removedNumber)
	require.NoError(t, err)
	args := []string{"-base-port", fmt.Sprint(port)}
	if level.IsLong() {
		args = append(args, "-binary", filepath.Join(harness.Make(t, "build"), "tumbler"))
	} else {
		args = append(args, "-binary", harness.Program(t), "-short", "-flood", "100ms")
	}
	out := command.Outcome[outcome](t, args...)
	require.Greater(t, out.Attempts, len(attempts()), "all attempts, and those of the break-in")
	require.Equal(t, out.Attempts, out.Rejected+out.Withstood+out.Granted)
	require.Positive(t, out.Calls)
}
