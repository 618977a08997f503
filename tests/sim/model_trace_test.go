package main

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/model"
)

var whole = flag.Bool("whole", level.IsLong(), "compare many runs with the model, with any number of units")

// recordSeed runs a seed, and returns its trace for the model. It returns false if the model cannot
// describe the run, or if no order is in it.
func recordSeed(t *testing.T, seed uint64, withFaults bool) (model.Trace, bool) {
	t.Helper()
	c, err := newClusterForSeed(seed)
	if err != nil {
		t.Fatal(err)
	}
	c.recorder = newTraceRecorder(c)
	if c.recorder == nil {
		c.close()
		return model.Trace{}, false
	}
	if !withFaults {
		c.faultRate = 0
	}
	if _, err := c.runRandomEvents(50 + c.rng.IntN(130)); err != nil {
		t.Fatalf("seed %d: %v", seed, err)
	}
	return c.recorder.trace, len(c.recorder.orderNumbers) > 0
}

// replayers has a model for each number of units.
type replayers map[int]*model.Replayer

// replay returns an error if the model does not allow a trace.
func (r replayers) replay(t *testing.T, trace model.Trace) error {
	t.Helper()
	need.Programs(t, "spin", "tcc")
	units := len(trace.Units)
	if r[units] == nil {
		var err error
		if r[units], err = model.NewReplayer(t.Context(), t.TempDir(), units); err != nil {
			t.Fatal(err)
		}
	}
	return r[units].Replay(t.Context(), t.TempDir(), trace)
}

func TestModelAllowsSimulatedRuns(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	models, seeds, runs, steps := replayers{}, uint64(24), 0, 0
	if *whole {
		seeds = 300
	}
	for seed := uint64(1); seed <= seeds; seed++ {
		trace, ok := recordSeed(t, seed, true)
		if !ok || len(trace.Units) != 3 && !*whole {
			continue
		}
		if err := models.replay(t, trace); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
		runs++
		steps += trace.Steps()
	}
	if runs < int(seeds)/4 {
		t.Errorf("the model can describe only %d runs of %d", runs, seeds)
	}
	t.Logf("%d runs, %d steps", runs, steps)
}

// TestModelRejectsInvalidRuns changes a valid trace: it removes a log entry, or swaps two of them.
func TestModelRejectsInvalidRuns(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	models, seed := replayers{}, uint64(1)
	trace, ok := recordSeed(t, seed, false)
	for !ok || len(trace.Units) != 3 || !slices.ContainsFunc(trace.Log, func(s model.Step) bool { return s.Kind == model.Activated }) {
		seed++
		trace, ok = recordSeed(t, seed, false)
	}
	trace = trace.Relaxed(3) // otherwise the model could reject a trace only because of its times
	if err := models.replay(t, trace); err != nil {
		t.Fatal(err)
	}
	mustReject := func(trace model.Trace, format string, args ...any) {
		t.Helper()
		var rejected *model.Rejected
		if err := models.replay(t, trace); !errors.As(err, &rejected) {
			t.Errorf("the model does not reject the trace %s: %v", fmt.Sprintf(format, args...), err)
		}
	}
	swapped := 0
	for i, s := range trace.Log {
		if s.Kind >= model.Activated {
			continue // no later entry depends on these
		}
		mustReject(trace.Without(i), "without entry %d, %+v", i, s)
		if s.Kind > model.Ready && s.Kind < model.Verified && trace.Log[i-1].Kind == s.Kind-1 {
			swapped++
			mustReject(trace.Swapped(i), "with entry %d, %+v, before %+v", i, s, trace.Log[i-1])
		}
	}
	if swapped == 0 {
		t.Error("the trace has no two entries to swap")
	}
}
