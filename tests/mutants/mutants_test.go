package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/command"
	"tumbler/tests/fixtures/level"
)

const root = "../.."

func TestMain(m *testing.M) {
	command.Serve(main)
	os.Exit(m.Run())
}

// TestShortForm plants a few bugs whose tests compile fast. Its long form plants those that are
// marked `short: yes`.
func TestShortForm(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	choice := level.Pick("-only=^(signature_counted_twice|equal_parts_taken|lease_04_unconfirmed)$", "-short")
	chosen := strings.Count(string(command.Run(t, choice, "-list")), "\n")
	if chosen < 3 {
		t.Fatalf("%s chooses only %d bugs", choice, chosen)
	}
	if want := fmt.Sprintf("\n%d caught / %[1]d planted", chosen); !strings.Contains(string(command.Run(t, choice)), want) {
		t.Errorf("the output lacks %q", want)
	}
}

func planted(t *testing.T) []*mutant {
	t.Helper()
	all, err := readAll("planted")
	if err != nil {
		t.Fatal(err)
	}
	if len(all) < 20 {
		t.Fatalf("found only %d mutants in planted/", len(all))
	}
	return all
}

// TestEveryMutantCanBePlanted checks for each mutant that the source code still has the text that
// the mutant replaces, and that its test exists. It does not run these tests: `make mutants` does.
func TestEveryMutantCanBePlanted(t *testing.T) {
	level.WithoutRace(t)
	titles := map[string]bool{}
	for _, m := range planted(t) {
		if _, err := m.plant(root); err != nil {
			t.Error(err)
		}
		if !hasTest(m) {
			t.Errorf("%s: package %s has no test %s", m.name, m.pkg, m.test)
		}
		if titles[m.title] {
			t.Errorf("%s: another mutant has the same title", m.name)
		}
		titles[m.title] = true
	}
}

// TestEveryMutantCompiles type-checks the package of each mutant with the bug, because
// `make mutants` can test only mutants that compile.
func TestEveryMutantCompiles(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	packages := listPackages(t)
	set := token.NewFileSet()
	imports := importer.ForCompiler(set, "gc", func(path string) (io.ReadCloser, error) { return os.Open(packages[path].Export) })
	check := func(what string, changed map[string][]byte) {
		dirs := map[string]bool{}
		for path := range changed {
			dirs[filepath.Dir(path)] = true
		}
		for dir := range dirs {
			p := packages["tumbler/"+dir]
			var files []*ast.File
			for _, name := range p.GoFiles {
				var source any // nil: ParseFile reads the file from disk
				if text := changed[filepath.Join(dir, name)]; text != nil {
					source = text
				}
				file, err := parser.ParseFile(set, filepath.Join(p.Dir, name), source, parser.SkipObjectResolution)
				if err != nil {
					t.Fatal(err)
				}
				files = append(files, file)
			}
			if _, err := (&types.Config{Importer: imports}).Check(p.ImportPath, set, files, nil); err != nil || len(files) == 0 {
				t.Errorf("%s does not compile: %v", what, err)
			}
		}
	}
	all := planted(t)
	together, switched, err := plantWithSwitches(root, all)
	require.NoError(t, err)
	check("a bug with a switch", together)
	for _, m := range all {
		if !slices.Contains(switched, m) {
			alone, err := m.plant(root)
			require.NoError(t, err)
			check(m.name, alone)
		}
	}
}

// listedPackage is the output of `go list` for a package. Export is the path of a file with the
// types of its exported names.
type listedPackage struct {
	ImportPath, Dir, Export string
	GoFiles                 []string
}

// listPackages returns all packages of the module and their dependencies, by import path.
func listPackages(t *testing.T) map[string]listedPackage {
	t.Helper()
	list := exec.CommandContext(t.Context(), "go", "list", "-tags", buildTags, "-export", "-deps", "-json=ImportPath,Dir,Export,GoFiles", "./...")
	list.Dir, list.Stderr = root, os.Stderr
	out, err := list.Output()
	if err != nil {
		t.Fatal(err)
	}
	packages := map[string]listedPackage{}
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var p listedPackage
		if err := d.Decode(&p); err != nil {
			t.Fatal(err)
		}
		packages[p.ImportPath] = p
	}
	return packages
}

// hasTest reports whether the test of a mutant exists. If its name is Test/scenario, the scenario
// must be a file in testdata/scenarios, or a subtest that Test starts with c.Sub.
func hasTest(m *mutant) bool {
	test, scenario, isScenario := strings.Cut(m.test, "/")
	_, err := os.Stat(filepath.Join(root, m.pkg, "testdata", "scenarios", scenario))
	files, _ := filepath.Glob(filepath.Join(root, m.pkg, "*_test.go"))
	return slices.ContainsFunc(files, func(file string) bool {
		text, unread := os.ReadFile(file)
		return unread == nil && strings.Contains(string(text), "\nfunc "+test+"(t *testing.T)") &&
			(!isScenario || err == nil || strings.Contains(string(text), `c.Sub("`+scenario+`"`))
	})
}

// TestInvalidMutantsAreRejected checks that parse rejects invalid files, and that plant rejects
// mutants that no longer match the source code.
func TestInvalidMutantsAreRejected(t *testing.T) {
	header := "title: a bug\nfile: main.go\ntest: tests/mutants TestX\n"
	for name, text := range map[string]string{
		"empty":                "",
		"without a test":       "title: a bug\nfile: main.go\n-- old --\na\n-- new --\nb\n",
		"without a change":     header,
		"with half a change":   header + "-- old --\na\n",
		"new before old":       header + "-- new --\na\n-- old --\nb\n",
		"with a new file":      header + "-- old --\na\n-- new other.go --\nb\n",
		"with an unknown line": header + "hurry: yes\n-- old --\na\n-- new --\nb\n",
	} {
		if _, err := parse([]byte(text)); err == nil {
			t.Errorf("%s: parse accepts the file", name)
		}
	}
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "main.go"), []byte("package main\n\nvar a, b int\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		change change
		want   string
	}{
		"missing text":   {change{"main.go", "var c\n", ""}, "0 times"},
		"ambiguous text": {change{"main.go", "a", "c"}, "times"},
		"no change":      {change{"main.go", "var a, b int\n", "var a, b int\n"}, "must"},
		"a syntax error": {change{"main.go", "var a, b int\n", "var a,\n"}, "not valid Go"},
		"a good mutant":  {change{"main.go", "var a, b int\n", "var a, b uint\n"}, ""},
	} {
		m := mutant{name: "m", file: "main.go", changes: []change{c.change}}
		if _, err := m.plant(dir); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: plant returns %v", name, err)
		}
	}
}

// TestOnlyATestThatFailsCatchesABug checks that parseVerdict returns an error for tests that were
// skipped, hang without having failed, or do not exist.
func TestOnlyATestThatFailsCatchesABug(t *testing.T) {
	exit := errors.New("exit status 1")
	for name, c := range map[string]struct {
		out            string
		ended          error
		passed, failed bool
	}{
		"the test passes":      {"=== RUN   TestX\n--- PASS: TestX (0.01s)\nPASS\n", nil, true, false},
		"the test fails":       {"--- FAIL: TestX (0.01s)\n    x_test.go:1: no\nFAIL\n", exit, false, true},
		"the test panics":      {"--- FAIL: TestX (0.01s)\npanic: no [recovered]\n", exit, false, true},
		"another test fails":   {"--- FAIL: TestXY (0.01s)\nFAIL\n", exit, false, false},
		"no such test":         {"testing: warning: no tests to run\nPASS\n", nil, false, false},
		"the test is skipped":  {"--- SKIP: TestX (0.00s)\nPASS\n", nil, false, false},
		"the test hangs":       {"=== RUN   TestX\npanic: test timed out after 2m0s\n", exit, false, false},
		"a subtest fails":      {"--- FAIL: TestX/a (0.01s)\npanic: test timed out after 2m0s\n", exit, false, true},
		"its clean-up hangs":   {"panic: test timed out after 2m0s\nruntime.Goexit()\ntesting.(*common).FailNow(0x1)\n", exit, false, true},
		"the process crashes":  {"=== RUN   TestX\nfatal error: all goroutines are asleep - deadlock!\n", exit, false, false},
		"a later test crashes": {"--- PASS: TestX (0.01s)\nPASS\n", exit, false, false},
	} {
		passed, err := parseVerdict("TestX", c.out, c.ended)
		if failed := err == nil && !passed; passed != c.passed || failed != c.failed {
			t.Errorf("%s: parseVerdict returns %v, %v", name, passed, err)
		}
	}
}
