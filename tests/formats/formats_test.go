// Package formats_test fails if something that Tumbler stores, logs or signs has changed, or is new
// and has no new feature level. docs/reference/formats.md says how to change a format.
//
// The test finds formats in the source. testdata/catalog.txt gives each a name that never changes.
// testdata/level-N.txt records what is new at feature level N, with one fact in each line.
package formats_test

import (
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/release"
)

var update = flag.Bool("update", false, "write the record of fsm.FeatureLevel, unless that level is frozen")

// frozen has the SHA-256 of the record of each level that a release has. Never change a line: if
// the test fails, restore the record from Git.
var frozen = map[uint32]string{
	1: "7ddc383deb555baa7f8aaca229905effa010dd8b152935e6d4fd804406ea479c",
	2: "84e09940e68aa7713650a5ec9104ed493e3b70fa6b51664b7d3230d2fab40884",
	3: "95ec8a2de7e9622c8bcbfd1f757ddd0d6709c8c104e78e41ba0cbeda89b2e3e8",
	4: "01f1faf829bea9565876273680187fcbe43942576cf2b75e88ce229e95b8a1af",
	5: "31588c13b1d5f7e569dba31b0cfde16feb37976a9cff55811d834b02a430a64d",
	6: "2c5572e667a1974b475aa70b766d51fed5e386a955e5ca4be0b35206d1b65c90",
	7: "a77361a59e6feb9e9de75da349ced64c540619f0a7569dc901e3c3621dd17297",
	8: "7fa677bc23e61eef9dd795da15383bd08aa16c18b10dfccf7215d511aaed0da6",
	9: "edee17ccd07c27653ba4cb72afabf40dfe9651f9b1feec3732d40816014b044b",

	10: "5e07f9851b3f07b6766842c052a99a8f1827e4e3375509a7198f2f6fd05c4469",
	11: "331ca0af55f91ee66da2f4cea5cdfcf67cb13f49c5fea0071f869d796c4f604d",
	12: "ab4b3c96ed1e5126291b3eac855651cdeda701d01aa72aa6722217e16d693c4c",
}

// readFrozen returns the facts of all frozen levels, and the highest of these levels.
func readFrozen(t *testing.T) (facts []fact, last uint32) {
	last = max(release.Newest().FeatureLevel, uint32(len(frozen)))
	for level := uint32(1); level <= last; level++ {
		text, err := os.ReadFile(recordFile(level))
		check(t, err)
		switch sum := fmt.Sprintf("%x", sha256.Sum256(text)); frozen[level] {
		case sum:
		case "":
			t.Fatalf("A release has feature level %d. Freeze its record: add `%[1]d: %q,` to frozen in formats_test.go.", level, sum)
		default:
			t.Fatalf("%s is frozen, and has changed. Restore it from Git. What is new belongs to a higher level.", recordFile(level))
		}
		facts = append(facts, decodeRecord(string(text))...)
	}
	return facts, last
}

func TestNewFormatsHaveANewFeatureLevel(t *testing.T) {
	level.WithoutRace(t)
	recorded, last := readFrozen(t)
	if fsm.FeatureLevel != last && fsm.FeatureLevel != last+1 {
		t.Fatalf("fsm.FeatureLevel is %d. The last frozen level is %d, so it must be %[2]d or %d.", fsm.FeatureLevel, last, last+1)
	}
	if files, _ := filepath.Glob("testdata/level-*"); len(files) > fsm.FeatureLevel {
		t.Fatalf("fsm.FeatureLevel is %d, but there are the records %q. Raise it, or delete the last record.", fsm.FeatureLevel, files)
	}
	found := find(loadSource(t), readCatalog(t))
	now, wrong := found.describeAll()
	if len(wrong) > 0 {
		t.Fatalf("tests/formats/%s must list all that may be stored:\n%s", catalogFile, list(wrong))
	}
	added, broken := compare(recorded, now, found.allTexts)
	if len(broken) > 0 {
		t.Fatalf("Released data would no longer be read, or earlier releases could not read ours:\n%s\n"+
			"Keep what is recorded as it is. Add a new field, value, command or format beside it.", list(broken))
	}

	level, record := last+1, encodeRecord(added)
	wrong = commandsWithoutLevel(added, level)
	if fsm.FeatureLevel < level && len(added) > 0 {
		wrong = append(wrong, fmt.Sprintf("set FeatureLevel in fsm/cluster.go to %d, since level %d is frozen", level, last))
	}
	advice := fmt.Sprintf("Nodes may write it only if Cluster.FeatureLevel is at least %d. `go test ./tests/formats -update` records it.\n"+
		"If it is neither stored nor signed, say so in tests/formats/%s instead.", level, catalogFile)
	if len(wrong) > 0 {
		t.Fatalf("This is new, and has no new feature level:\n%s\nTo do:\n%s\n%s", list(lines(record)), list(wrong), advice)
	}
	if fsm.FeatureLevel < level {
		return
	}
	if *update {
		check(t, os.WriteFile(recordFile(level), []byte(record), 0o644))
	}
	text, err := os.ReadFile(recordFile(level))
	if errors.Is(err, fs.ErrNotExist) {
		t.Fatalf("Feature level %d has no record. This is new:\n%s\n%s", level, list(lines(record)), advice)
	}
	check(t, err)
	if added, broken = compare(decodeRecord(string(text)), withoutRequired(added), found.allTexts); len(added)+len(broken) > 0 {
		t.Fatalf("%s differs from the source:\n%s\n%s", recordFile(level), list(append(lines(encodeRecord(added)), broken...)), advice)
	}
}

// withoutRequired clears isRequired, because a level that is not frozen may get any new field.
func withoutRequired(facts []fact) []fact {
	for i := range facts {
		facts[i].isRequired = false
	}
	return facts
}

func lines(text string) []string { return slices.Collect(strings.Lines(text)) }

// list returns an indented line for each item.
func list(items []string) string {
	var text []string
	for _, item := range items {
		text = append(text, "  "+strings.TrimSpace(item))
	}
	return strings.Join(text, "\n")
}
