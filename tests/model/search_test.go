package model

import (
	"flag"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
)

var whole = flag.Bool("whole", level.IsLong(), "also run the large searches, which take many minutes")

// searches returns the searches that must find no error, by a description of the faults.
// The large ones run only with -whole, and in `make ci`.
func searches() map[string]Search {
	large := func(liveness bool, defines ...string) Search {
		return Search{Defines: defines, Liveness: liveness, Large: true}
	}
	return map[string]Search{
		"a crash":                    {Defines: []string{"CHANGES=0"}},
		"another leader":             {Defines: []string{"CRASHES=0"}},
		"a crash, another leader":    large(false),
		"two crashes":                large(false, "CRASHES=2", "CHANGES=0"),
		"a unit is lost":             {Defines: []string{"CHANGES=0", "GONE=1"}},
		"a batch is damaged":         large(false, "CHANGES=0", "CREATES=0", "SPOILS=1"),
		"activation waits":           {Defines: []string{"CHANGES=0", "CREATES=0", "HOLD=1"}},
		"two orders, a crash":        large(false, "ORDERS=2", "CREATES=0", "CHANGES=0"),
		"two orders, another leader": large(false, "ORDERS=2", "CREATES=0", "CRASHES=0"),
		"a crash, every unit returns: the rotation completes": {
			Liveness: true, Defines: []string{"ALL_RETURN", "CANCELS=0", "CREATES=0", "CHANGES=0"},
		},
		"a crash, another leader, every unit returns: the rotation completes": large(true, "ALL_RETURN", "CANCELS=0"),
		"all have committed, a majority returns: the rotation completes":      large(true, "MAJORITY_RETURNS", "CANCELS=0", "GONE=1", "CREATES=0"),
		"a majority returns: a cancel ends the rotation":                      large(true, "CANCEL_ENDS", "GONE=1", "CREATES=0"),
	}
}

// TestSearches checks that no state of the model, and no run, violates a condition.
func TestSearches(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "spin", "tcc")
	for name, search := range searches() {
		if search.Large && !*whole {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			found, err := search.Run(t.Context(), t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			if found.Broken != "" {
				t.Fatalf("the search visited %d states, and found a violation: %s", found.States, found.Broken)
			}
			t.Logf("%s: %d states, errors: 0", name, found.States)
		})
	}
}

// bugs returns the bugs that can be planted in the model. For each bug it has a search with the
// faults that make the bug visible.
func bugs() map[string]Search {
	crash, cancelled := []string{"CHANGES=0"}, []string{"CHANGES=0", "CRASHES=0"}
	in := func(faults ...string) Search { return Search{Defines: faults} }
	return map[string]Search{
		"FLIP_EARLY": in(cancelled...), "SELF_VERIFY": in(cancelled...), "DROP_OLD_AT_FLIP": in(cancelled...), "CLEAR_RACES_FLIP": in(cancelled...),
		"STALE_LOADED":   in("ORDERS=2", "CREATES=0", "CRASHES=0"),
		"TWO_PATTERNS":   in(crash...),
		"COMPLETE_EARLY": in(cancelled...), "CANCEL_FORGETS": in(cancelled...), "SINGLE_IN_REWRAP": in(cancelled...),
		"SAY_BEFORE_DURABLE": in(crash...), "DROP_OLD_AT_COMMIT": in(cancelled...),
		"NOBODY_TAKES_OVER": {Liveness: true, Defines: []string{"MAJORITY_RETURNS", "CANCELS=0", "GONE=1", "CREATES=0", "CHANGES=0"}},
		"NOBODY_IS_FENCED":  {Liveness: true, Defines: []string{"CANCEL_ENDS", "GONE=1", "CREATES=0", "CHANGES=0"}},
	}
}

// TestPlantedBugsAreFound plants one bug in the model at a time, and checks that a search finds it.
func TestPlantedBugsAreFound(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "spin", "tcc")
	for bug, search := range bugs() {
		t.Run(bug, func(t *testing.T) {
			t.Parallel()
			search.Defines = append(search.Defines, "PLANTED="+bug)
			found, err := search.Run(t.Context(), t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			if found.Broken == "" {
				t.Fatalf("the search visited %d states without finding the planted bug", found.States)
			}
			t.Logf("%s: found after %d states: %s", bug, found.States, found.Broken)
		})
	}
}
