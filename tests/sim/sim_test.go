package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"tumbler/tests/fixtures/command"
	"tumbler/tests/fixtures/level"
)

func TestMain(m *testing.M) {
	command.Serve(main)
	os.Exit(m.Run())
}

// TestShortForm runs the command with many faults, on other seeds than TestRotationsWithFaults.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	seeds := level.Pick[uint64](10, 100)
	out := command.Outcome[outcome](t, "-storm", "-seed=51", fmt.Sprint("-seeds=", seeds), "-failures", t.TempDir())
	if out.Seeds != seeds || out.Violations > 0 || out.Faults == 0 || out.Rotations == 0 || out.Compromised == 0 {
		t.Errorf("the outcome is %+v", out)
	}
}

// TestRotationsWithFaults runs the first seeds of `make sim`.
func TestRotationsWithFaults(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	out, _, err := run(1, 50, false)
	if err != nil || out.Violations > 0 {
		t.Fatalf("%d violations, with the seeds %v: %v", out.Violations, out.Failed, err)
	}
	if out.Faults == 0 || out.Rotations == 0 || out.ManagedKeys == 0 {
		t.Errorf("the simulation had %d faults, %d rotations and %d managed keys", out.Faults, out.Rotations, out.ManagedKeys)
	}
}

// TestRunsAreDeterministic runs some seeds twice, and replays their events.
func TestRunsAreDeterministic(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	for seed := uint64(100); seed < 104; seed++ {
		first, err := runSeed(seed, false)
		if err != nil {
			t.Fatal(err)
		}
		second, err := runSeed(seed, false)
		if err != nil {
			t.Fatal(err)
		}
		replayed, err := replay(seed, first.trace)
		if err != nil {
			t.Fatal(err)
		}
		if first.eventHash != second.eventHash || first.eventHash != replayed.eventHash {
			t.Errorf("seed %d: the runs have the hashes %x and %x, and the replay %x", seed, first.eventHash, second.eventHash, replayed.eventHash)
		}
	}
}

// TestRegressions replays the events of earlier failures. The bugs are fixed, so no check may fail.
func TestRegressions(t *testing.T) {
	level.WithoutRace(t)
	paths, err := filepath.Glob("testdata/*.json")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		t.Run(filepath.Base(path), func(t *testing.T) {
			f, err := readFailure(path)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := replay(f.Seed, f.Trace); err != nil {
				t.Error(err)
			}
		})
	}
}

// TestSimulationFindsVoterWithoutLog plants a bug: a node that lost its log can still vote. It then
// helps to elect a leader that lacks acknowledged entries, and the simulation must report that.
func TestSimulationFindsVoterWithoutLog(t *testing.T) {
	level.WithoutRace(t)
	const seeds = 100
	for seed := range uint64(seeds) {
		c, err := newClusterForSeed(seed)
		if err != nil {
			t.Fatal(err)
		}
		c.votesByNumber = true
		_, err = c.runRandomEvents(150)
		if v, ok := errors.AsType[*Violation](err); ok && v.Rule == leaderIsComplete {
			t.Logf("seed %d, %d nodes: %v", seed, len(c.nodes), v)
			return
		}
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
	t.Errorf("no leader without an acknowledged entry was elected with %d seeds", seeds)
}

func TestProgress(t *testing.T) {
	out := &outcome{Seeds: 100, counts: counts{FaultsByKind: map[string]int{}}}
	for range 25 {
		out.add(counts{Faults: 2})
	}
	const want = "25 of 100 seeds, 0.4 per second, 3m0s left, 50 faults, 0 violations"
	if got := out.progress(time.Minute); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
