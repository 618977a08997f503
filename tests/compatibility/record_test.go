// Package compatibility_test checks that Tumbler keeps the interface of each release: commands,
// flags, environment variables, exit codes, JSON fields, routes, configuration keys, metrics and
// exported Go names.
//
// The record in testdata has one fact about the interface in each line. It has a file for each
// release, with what that release added, and unreleased.txt for what was added since. A test fails
// if a recorded fact is no longer true, or if a new fact is not recorded.
//
//	go test ./tests/compatibility -update    # adds the new facts; it never removes one
//	go test ./tests/compatibility -releases  # also compares with the releases in the Git history
package compatibility_test

import (
	"crypto/sha256"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"

	"tumbler/tests/compatibility/dryrun"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/release"
)

var update = flag.Bool("update", false, "add the new facts to "+unreleased)

const unreleased = "testdata/unreleased.txt"

// checksums has the SHA-256 of the record of each release. Never change or remove a row.
var checksums = map[string]string{
	"0.1.0": "96497cfeb8d50052af83f3fe1c9a3ba2fab391be1b30d2f632204a71b8f36312",
	"0.2.0": "8358984d3fb17aab4e3da1a1de7e8c989b7b8afe3ababc24f49b2752ffcb8614",
	"0.3.0": "1245d7665d0601f9175b61838e896de89d72ac2030d254d103f573c46578d0d4",
	"0.4.0": "b407f8d53eccc311eac49bd26702cf7d9dd8aab6e8ac7ef91725004567857aa0",
	"0.5.0": "45ee261110c3c528f8059abb703996595306529e042d16ef0a0404e75b88c18f",
	"0.6.0": "c89f56b7edcc99e43d5d42c1c4355b2867181afe9382040df96b34e27e0e85ff",
	"0.7.0": "508cd6538e6c8122731a31fc8e6e9793244efad63adfc01ab4b8b9df9917a2af",
	"0.8.0": "5af6aefa313e3c36ea772c7b6fccd429cd9e52b6d7225e2fd9eccc90e974adbb",

	"0.9.0-alpha.1": "89704ca83ea86c8ea92dd18876ebd4153a0b58303a9632a9713272e903af06ac",
	"0.9.0-alpha.2": "8f92080af75d2b656fe1e2e02ae3177647591579c9daf25fef2cb583b9a760a2",
	"0.9.0-alpha.3": "9ff46128ad5f4133b264654b3e5851b87710e2d7d8ad8f7a0e68a03a83fbdc8e",
	"0.9.0-alpha.4": "99831cc7aa169a64b5826cb4400ff9f8974b6e6fff57d9cb3d5104529b43e0c7",
}

// facts has what is true of the interface. A fact is a line "subject: statement". Its value is
// false if it need not be recorded, because it follows from another fact.
type facts map[string]bool

func (f facts) add(format string, args ...any) { f[fmt.Sprintf(format, args...)] = true }

func (f facts) imply(fact string) { f[fact] = f[fact] || false }

// A reader adds the facts about one part of the interface. It fails the test if it does not
// understand the code.
type reader func(testing.TB, *dryrun.Source, facts)

var readers = []reader{
	readCommandLine, readEnvironment, readRoutes, readGRPC, readConfigurations, readMetrics, readGoNames,
}

var loadSource = sync.OnceValues(func() (*dryrun.Source, error) { return dryrun.Load("../..") })

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the syntax trees stay, and the collector would visit them again and again
	m.Run()
}

func source(t testing.TB) *dryrun.Source {
	t.Helper()
	s, err := loadSource()
	must(t, err)
	return s
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func read(t testing.TB, s *dryrun.Source, readers ...reader) facts {
	t.Helper()
	all := facts{}
	for _, read := range readers {
		read(t, s, all)
	}
	if t.Failed() {
		t.FailNow()
	}
	return all
}

// recorded returns the facts in some files.
func recorded(t testing.TB, pattern string) (lines []string) {
	t.Helper()
	files, err := filepath.Glob(pattern)
	must(t, err)
	for _, file := range files {
		text, err := os.ReadFile(file)
		must(t, err)
		lines = append(lines, strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' })...)
	}
	return lines
}

// compare returns the recorded facts that are not true, and the true ones that are not recorded.
func compare(s *dryrun.Source, record []string, now facts) (broken, added []string) {
	resolve := typeResolver(s)
	isRecorded, isTrue := map[string]bool{}, map[string]bool{}
	for fact := range now {
		isTrue[resolve(fact)] = true
	}
	for _, fact := range record {
		if isRecorded[resolve(fact)] = true; !isTrue[resolve(fact)] {
			broken = append(broken, fact)
		}
	}
	for _, fact := range slices.Sorted(maps.Keys(now)) {
		if now[fact] && !isRecorded[resolve(fact)] {
			added = append(added, fact)
		}
	}
	return broken, added
}

// listed returns the first lines of a list, for a message.
func listed(lines []string) string {
	const most = 40
	if len(lines) > most {
		lines = append(lines[:most:most], fmt.Sprintf("and %d more", len(lines)-most))
	}
	return "\n    " + strings.Join(lines, "\n    ") + "\n"
}

func TestTheInterfaceIsAsRecorded(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	s := source(t)
	broken, added := compare(s, recorded(t, "testdata/*.txt"), read(t, s, readers...))
	switch {
	case len(broken) > 0:
		t.Errorf("Users rely on these facts, and they are no longer true:%s"+
			"Bring them back. To replace a name, keep the old one as an alias (docs/reference/compatibility.md). In Go,\n"+
			"keep a type alias or a function that calls the new one. Delete a line of the record only if it\n"+
			"has never been on main. If users see no change, teach this package to read the new code.", listed(broken))
		if len(added) > 0 {
			t.Logf("These facts are new:%s", listed(added))
		}
	case len(added) > 0 && *update:
		lines := slices.Sorted(slices.Values(append(recorded(t, unreleased), added...)))
		must(t, os.WriteFile(unreleased, []byte(strings.Join(lines, "\n")+"\n"), 0o644))
	case len(added) > 0:
		t.Errorf("These facts are new:%s"+
			"Once they are on main, they must stay true in every release. If you want that, run\n"+
			"`go test ./tests/compatibility -update`, and commit %s.", listed(added), unreleased)
	}
}

func TestTheRecordsOfReleasesAreUnchanged(t *testing.T) {
	for _, r := range release.All {
		file := "testdata/" + r.Version + ".txt"
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatalf("%v\nFor a new release, rename %s to %s.", err, unreleased, file)
		}
		switch sum := fmt.Sprintf("%x", sha256.Sum256(text)); checksums[r.Version] {
		case sum:
		case "":
			t.Errorf("add this row to checksums:\n\t%q: %q,", r.Version, sum)
		default:
			t.Errorf("%s was changed: restore it from Git. What a release has promised never changes.", file)
		}
	}
}
