package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	profiles "golang.org/x/tools/cover"

	"tumbler/tests/fixtures/level"
)

// inModule makes a module with these files the working directory.
func inModule(t *testing.T, files map[string]string) {
	t.Chdir(t.TempDir())
	files["go.mod"] = "module tumbler\n\ngo 1.26\n"
	for name, text := range files {
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
		require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
	}
}

func TestEveryKindOfFailureIsShownAndCounted(t *testing.T) {
	level.WithoutRace(t)
	const head = "package p\nimport (\"os\"; \"testing\")\nvar _ = os.Exit\n"
	inModule(t, map[string]string{
		"a/a_test.go": head + fmt.Sprintf(`
			func TestPasses(t *testing.T) { t.Log("not shown") }
			func TestFails(t *testing.T) { t.Run("sub", func(t *testing.T) { t.Error("wrong result") }) }
			func TestLacks(t *testing.T) { t.Log("looking"); t.Skip("a program is missing") }
			func TestSlow(t *testing.T) { t.Run("sub", func(t *testing.T) { t.Skip(%q) }) }
			func TestSlower(t *testing.T) { t.Skip(%q) }
			func TestMeasures(t *testing.T) { t.Skip(%q) }
			func TestExits(t *testing.T) { t.Log("last words"); os.Exit(3) }`, level.SkippedForCI, level.SkippedForLong, level.SkippedForIdle),
		"b/b_test.go": head + "var _ = undeclared",
	})
	var out strings.Builder
	err := runStep("step", &out, exec.CommandContext(t.Context(), "go", "test", "-json", "-vet=off", "./..."))
	require.ErrorIs(t, err, errTestsFailed)
	for _, shown := range []string{"wrong result", "last words", "undefined: undeclared", "FAILED: a TestExits", "FAILED: b", "skipped: a TestLacks: a program is missing"} {
		require.Contains(t, out.String(), shown)
	}
	require.NotContains(t, out.String(), "not shown")
	require.True(t, strings.HasSuffix(out.String(), "\nstep: 2 passed, 3 failed, 1 skipped\n"), out.String())

	results, err := readResults("step")
	require.NoError(t, err)
	packages, pattern := leftOver(results, false)
	require.Equal(t, map[string]bool{"a": true}, packages)
	require.Equal(t, "^(TestSlow)$", pattern)
	_, pattern = leftOver(results, true)
	require.Equal(t, "^(TestMeasures)$", pattern)
}

func TestAStepFailsIfGoDoes(t *testing.T) {
	t.Chdir(t.TempDir())
	err := runStep("step", io.Discard, exec.CommandContext(t.Context(), "false"), exec.CommandContext(t.Context(), "true"))
	require.ErrorContains(t, err, "exit status 1")
}

func TestAnEmptyTestFileIsNotLeftOut(t *testing.T) {
	inModule(t, map[string]string{"p/p.go": "package p", "p/p_test.go": ""})
	require.ErrorIs(t, test(t.Context(), []string{"step", "./..."}), errTestsFailed)
}

func TestKeptProgramsRunAgainUntilTheirSourceChanges(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	const source = "package p\nimport \"testing\"\nfunc TestP(t *testing.T) { %s }"
	inModule(t, map[string]string{"a/p/p_test.go": fmt.Sprintf(source, `t.Log("the larger package is first")`), "b/p/p_test.go": fmt.Sprintf(source, "")})
	outcomes := func(want error) (all []string) {
		require.Equal(t, want, test(t.Context(), strings.Fields("-keep bin step ./... -- -vet=off -count=1")))
		results, err := readResults("step")
		require.NoError(t, err)
		for _, r := range results {
			if r.test != "" {
				all = append(all, r.pkg+" "+r.outcome)
			}
		}
		return all
	}
	require.Equal(t, []string{"a/p pass", "b/p pass"}, outcomes(nil))
	require.NoError(t, os.Link("bin/0/p.test", "first"))

	require.NoError(t, os.WriteFile("b/p/p_test.go", fmt.Appendf(nil, source, "t.Fail()"), 0o600))
	require.Equal(t, []string{"a/p pass", "b/p fail"}, outcomes(errTestsFailed))
	first, _ := os.Stat("first")
	second, _ := os.Stat("bin/0/p.test")
	require.True(t, os.SameFile(first, second), "go has linked an unchanged program again")
}

func TestAMissingOrSkippedSuiteIsFound(t *testing.T) {
	pass := func(test string) result { return result{outcome: passed, pkg: "tests/s", test: test} }
	skip := func(test, reason string) result {
		return result{outcome: skipped, pkg: "tests/s", test: test, reason: reason}
	}
	for name, test := range map[string]struct {
		pkg     string
		results []result
		want    string
	}{
		"all short":           {"s", []result{pass("TestA")}, ""},
		"a short form":        {"s", []result{skip("TestA", level.SkippedForCI), pass("TestA"), skip("TestB", level.SkippedForLong)}, ""},
		"a test on request":   {"s", []result{pass("TestA"), skip("TestB", level.SkippedForFlag)}, ""},
		"a program":           {"main", []result{pass(shortForm)}, ""},
		"not run":             {"s", []result{{outcome: passed, pkg: "fsm", test: "TestA"}, pass("")}, "is missing"},
		"only a long form":    {"s", []result{pass("TestHelper"), skip("TestA", level.SkippedForLong)}, "is missing"},
		"a program never run": {"main", []result{pass("TestHelper")}, "must pass"},
		"a skipped subtest":   {"s", []result{pass("TestA"), skip("TestA/ceph", "no Ceph")}, "has skipped TestA/ceph: no Ceph"},
	} {
		t.Run(name, func(t *testing.T) {
			suites, problems := checkSuites([]goPackage{{ImportPath: "tumbler/tests/s", Name: test.pkg, TestGoFiles: []string{"s_test.go"}}}, test.results)
			require.Equal(t, 1, suites)
			if test.want == "" {
				require.Empty(t, problems)
			} else {
				require.ErrorContains(t, errors.Join(problems...), test.want)
			}
		})
	}
}

func TestAPlantedBugCountsOnlyIfItsTestHasPassed(t *testing.T) {
	all, notRun := plantedBugsNotRun("a\tfsm\tTestA/x\nb\tfsm\tTestB\nc\tkms\tTestA/x\n", []result{
		{outcome: passed, pkg: "fsm", test: "TestA/x"}, {outcome: skipped, pkg: "fsm", test: "TestB"},
	})
	require.Equal(t, 3, all)
	require.Equal(t, []string{"b\tfsm\tTestB", "c\tkms\tTestA/x"}, notRun)
}

func TestPackagesAreReadFromTheirSources(t *testing.T) {
	inModule(t, map[string]string{
		"locks/a.go":  "package p\nimport \"sync\"\nvar _ sync.Mutex",
		"plain/a.go":  "package p\n\nfunc f() {}\n",
		"plain/b.go":  "// Code generated by a tool. DO NOT EDIT.\n\npackage p\n",
		"starts/a.go": "package p\nfunc f() { go f() }",
	})
	packages, err := listPackages(t.Context(), "./...")
	require.NoError(t, err)
	require.Len(t, packages, 3)
	for _, p := range packages {
		require.Equal(t, p.path() != "plain", p.sharesData(), p.path())
	}
	blocks := []profiles.ProfileBlock{{NumStmt: 3, Count: 2}, {NumStmt: 1}}
	got, err := coverageOf(packages[1], []*profiles.Profile{
		{FileName: "tumbler/plain/a.go", Blocks: blocks}, {FileName: "tumbler/plain/b.go", Blocks: blocks}, {FileName: "tumbler/locks/a.go", Blocks: blocks},
	})
	require.NoError(t, err)
	require.Equal(t, coverage{name: "plain", lines: 3, statements: 4, covered: 3}, got)
}

func TestCoverageHasAFloorForAllAndForEachLargePackage(t *testing.T) {
	judge := func(packages ...coverage) error { return judgeCoverage(packages, io.Discard) }
	good := coverage{"good", 9000, 1000, 900}
	require.NoError(t, judge(good, coverage{"small", 500, 10, 0}, coverage{"large", 501, 100, 70}))
	require.ErrorContains(t, judge(good, coverage{"large", 501, 100, 69}), "of large")
	require.ErrorContains(t, judge(good, coverage{"never linked", 501, 0, 0}), "of never linked")
	require.ErrorContains(t, judge(coverage{"all", 9000, 1000, 799}), "of all statements")
}
