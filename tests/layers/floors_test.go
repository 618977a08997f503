package layers_test

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
)

// floors lists the groups below internal, from the bottom up. A package depends on no later group,
// and on none of the packages that its own group or a later one lies below.
var floors = []struct {
	group string // "": the small tools, directly below internal
	below []string
}{
	{"", []string{"cryptounit/order", "api/client"}},
	{"format", nil},
	{"remote", []string{"fsm", "cryptounit"}},
	{"service", nil},
	{"api", []string{"cluster", "reconcile", "rewrap"}},
	{"operation", []string{"node", "cli/command"}},
	{"command", nil},
}

// floorOf returns the index in floors of a package, or -1 if it is on none.
func floorOf(pkg string) int {
	parts := strings.Split(pkg, "/")
	if parts[0] != "internal" {
		return -1
	}
	for i, f := range floors {
		if f.group == parts[1] {
			return i
		}
	}
	return 0
}

// reachable returns the packages that the map lets pkg import, directly or not.
func reachable(rules map[string]rule, pkg string) []string {
	found := slices.Clone(rules[pkg].ours)
	for i := 0; i < len(found); i++ {
		for _, imported := range rules[found[i]].ours {
			if !slices.Contains(found, imported) {
				found = append(found, imported)
			}
		}
	}
	return found
}

func misplaced(rules map[string]rule) (found []string) {
	for _, pkg := range slices.Sorted(maps.Keys(rules)) {
		floor := floorOf(pkg)
		if floor < 0 {
			continue
		}
		var above []string
		for _, f := range floors[floor:] {
			above = append(above, f.below...)
		}
		for _, imported := range reachable(rules, pkg) {
			if floorOf(imported) > floor || slices.Contains(above, imported) {
				found = append(found, pkg+" depends on "+imported)
			}
		}
	}
	return found
}

// TestInternalPackagesStayOnTheirFloor checks that the first two parts of a path say what the
// package may import.
func TestInternalPackagesStayOnTheirFloor(t *testing.T) {
	for _, found := range misplaced(readMap(t)) {
		t.Errorf("%s: move it to a higher group below internal (ARCHITECTURE.md)", found)
	}
	got := misplaced(map[string]rule{
		"internal/tool":        {ours: []string{"label", "kms"}},
		"kms":                  {ours: []string{"fsm"}},
		"internal/service/a":   {ours: []string{"kms", "internal/operation/b"}},
		"internal/operation/b": {ours: []string{"kms"}},
	})
	if want := []string{"internal/service/a depends on internal/operation/b", "internal/tool depends on fsm"}; !slices.Equal(got, want) {
		t.Errorf("found %q in the example, not %q", got, want)
	}
}

// TestNoNewPackageIsImportable compares the packages that other modules can import with
// testdata/importable.txt, because each exported name in them is a promise.
func TestNoNewPackageIsImportable(t *testing.T) {
	text, err := os.ReadFile("testdata/importable.txt")
	if err != nil {
		t.Fatal(err)
	}
	known := strings.Fields(string(text))
	for _, f := range sources(t) {
		isImportable := f.isProduct() && f.syntax.Name.Name != "main" && !strings.Contains("/"+f.name, "/internal/")
		if isImportable && !slices.Contains(known, f.pkg) {
			t.Errorf("other programs could import %s: move it below a directory named internal", f.pkg)
			known = append(known, f.pkg)
		}
	}
}
