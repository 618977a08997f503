package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/command"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) {
	command.Serve(main)
	os.Exit(harness.Main(m))
}

// bench runs the command with the nodes of program, and returns its outcome.
func bench[T any](t *testing.T, program string, args ...string) T {
	t.Helper()
	port, err := harness.FreeBasePort(2*(operational+recovery) + 2*outsideKeystores) // as many nodes as -vault has
	require.NoError(t, err)
	return command.Outcome[T](t, append(args, "-binary", program, "-base-port", fmt.Sprint(port))...)
}

func mustBeMeasured(t *testing.T, figures ...float64) {
	t.Helper()
	require.NotContains(t, figures, 0.0)
}

// TestShortForm checks that the measurements of a rotation, of calls and of growth end, and have
// figures. It asserts no speed. Its long form measures a rotation of the released program in all
// rounds.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	t.Run("rotation", func(t *testing.T) {
		program, keys := harness.Program(t), level.Pick(500, 20_000)
		if level.IsLong() {
			program = filepath.Join(harness.Make(t, "build"), "tumbler")
		}
		out := bench[outcome](t, program, fmt.Sprint("-keys=", keys), fmt.Sprint("-once=", !level.IsLong()))
		require.Equal(t, keys, out.Keys)
		require.Len(t, out.PeakMiB, out.Nodes)
		mustBeMeasured(t, out.RotationRate, out.RewrapRate, out.PipelineRate, out.Restart, out.PagesRatio, out.SlowestPage)
	})
	t.Run("calls", func(t *testing.T) {
		out := bench[callsOutcome](t, harness.Program(t), "-once", "-calls", fmt.Sprint("-sink=", level.IsLong()), "-keys=100")
		for _, name := range []string{"trivial", "wrap", "unwrap", "create", "wrap_on_all_nodes"} {
			mustBeMeasured(t, out.Quiet[name], out.InRotations[name])
		}
		mustBeMeasured(t, out.QuietWrap.Median, out.RotatingWrap.Median, out.RotationSeconds)
	})
	t.Run("growth", func(t *testing.T) { // the command checks the answers
		parts := level.Pick("fairness,lists,all-keys", "fairness,lists,all-keys,limits,huge")
		out := bench[growthOutcome](t, harness.Program(t), "-once", "-growth", parts, "-keys=300", "-huge-keys=300", "-records=100", "-limits=0.002")
		var measured []string
		for _, row := range out.Rows {
			if row.Grown > 0 && row.NodeMiB > 0 {
				measured = append(measured, row.Part)
			}
		}
		require.Equal(t, parts, strings.Join(slices.Compact(measured), ","))
	})
}

// TestTheOtherMeasurementsWork runs each of them once. They need several clusters, or the module.
func TestTheOtherMeasurementsWork(t *testing.T) {
	level.Long(t)
	level.Alone(t)
	program := harness.Program(t)
	t.Run("beside", func(t *testing.T) {
		out := bench[comparisonOutcome](t, program, "-beside", program, "-keys=100", "-turns=1", "-duration=100ms")
		for _, name := range guarded {
			mustBeMeasured(t, out.Ratios[name])
		}
	})
	t.Run("vault", func(t *testing.T) {
		out := bench[vaultOutcome](t, program, "-once", "-vault", "-keys=40")
		mustBeMeasured(t, out.RotationRatio, out.Near.Ratio, out.Far.Ratio, out.Limited.Ratio)
	})
	t.Run("crypto", func(t *testing.T) {
		need.Programs(t, "gcc", "softhsm2-util")
		module, signers := filepath.Join(harness.Make(t, "module"), "libtumbler-pkcs11.so"), filepath.Join(t.TempDir(), "signers")
		printed, err := exec.CommandContext(t.Context(), "gcc", "-O2", "-o", signers, "testdata/signers.c").CombinedOutput()
		require.NoError(t, err, "%s", printed)
		out := bench[cryptoOutcome](t, program, "-once", "-crypto", module, "-signers", signers)
		mustBeMeasured(t, out.P256Ratio, out.P256SessionRatio, out.RSARatio, out.EncryptRatio)
	})
}
