// Package backupsim_test checks the promise of the backups: whatever the status has called saved is
// there after the loss of all nodes, in that state.
//
// A seed chooses a plan of events for a real cluster with a real bucket, and the changes between
// them. After each change the simulation notes what callers see. A restored cluster must show one
// of these states, and none from before the last one that the status has called saved. A seed
// repeats the plan, but not the timing of the nodes.
package backupsim_test

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// shortSeed has a plan with all hardCases.
const shortSeed = 10078

var (
	seed   = flag.Uint64("seed", shortSeed, "seed of the first run")
	runs   = flag.Uint64("runs", level.Pick[uint64](1, 3), "number of runs, each with the next seed")
	rounds = flag.Int("rounds", level.Pick(1, 2), "how often each event happens in a run")
)

func TestMain(m *testing.M) {
	if flag.Parse(); testing.Short() {
		os.Exit(m.Run()) // without building a program
	}
	os.Exit(harness.Main(m))
}

var events = map[string]func(*world){
	"administrators": (*world).replaceAdministrators,
	"bucket":         (*world).breakBucket,
	"disaster":       (*world).loseAllNodes,
	"drill":          (*world).practice,
	"mistake":        (*world).practiceWithLost,
	"past":           (*world).restoreToATime,
	"restart":        (*world).restart,
	"rotation":       (*world).rotateMasterKey,
	"sealing":        (*world).replaceSealingKey,
	"set-back":       (*world).setBack,
	"snapshot":       (*world).takeSnapshot,
}

// planOf returns the events of a run. More rounds leave the earlier ones as they are.
func planOf(seed uint64, rounds int) (plan []string) {
	random := rand.New(rand.NewPCG(seed, 0))
	for range rounds {
		round := slices.Sorted(maps.Keys(events))
		random.Shuffle(len(round), func(i, j int) { round[i], round[j] = round[j], round[i] })
		plan = append(plan, round...)
	}
	return append(plan, "disaster")
}

func TestWhatTheStatusCallsSavedIsRestored(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	for run := range *runs {
		t.Run(fmt.Sprint("seed ", *seed+run), func(t *testing.T) {
			plan := planOf(*seed+run, *rounds)
			t.Logf("go test ./tests/backupsim -seed %d -runs 1 -rounds %d repeats this plan: %v", *seed+run, *rounds, plan)
			w := newWorld(t, *seed+run)
			for _, event := range plan {
				w.makeChanges()
				w.logf("EVENT %s", event)
				events[event](w)
				w.mustKeepLostHistories()
			}
			w.restoreLostHistories()
		})
	}
}

// hardCases match the plans in which one event does not repair what another one has broken.
var hardCases = []string{
	`snapshot set-back rotation .*drill`, // a whole backup makes the node delete old ones
	`administrators (drill|disaster)`,
	`mistake disaster`,
	`bucket (restart )?disaster`,
}

func TestTheShortFormMeetsTheHardCases(t *testing.T) {
	for _, pattern := range hardCases {
		require.Regexp(t, pattern, strings.Join(planOf(shortSeed, 1), " "), "choose another shortSeed")
	}
}
