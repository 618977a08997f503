package main

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"tumbler/tests/fixtures/level"
)

// minPlantedPercent is the share of the planted bugs whose tests must have run.
const minPlantedPercent = 95

// shortForm is the test with which a suite that is a program runs that program.
const shortForm = "TestShortForm"

// check judges the results of steps, as the package comment says.
func check(ctx context.Context, steps []string) error {
	results, err := readResults(steps...)
	if err != nil {
		return err
	}
	packages, err := listPackages(ctx, "./tests/...")
	if err != nil {
		return err
	}
	planted, err := goCommand(ctx, "run", "./tests/mutants", "-list")
	if err != nil {
		return err
	}
	suites, problems := checkSuites(packages, results)
	all, notRun := plantedBugsNotRun(string(planted), results)
	for _, line := range notRun {
		fmt.Println("not run:", line)
	}
	fmt.Printf("%d suites; the tests of %d of %d planted bugs have run\n", suites, all-len(notRun), all)
	if all == 0 || 100*(all-len(notRun)) < minPlantedPercent*all {
		problems = append(problems, fmt.Errorf("the tests of at least %d%% of the planted bugs must run: give some of them a short form", minPlantedPercent))
	}
	return errors.Join(problems...)
}

// checkSuites returns the number of suites, and an error for each that is missing or has skipped a
// test. A suite is a folder of tests with test files.
func checkSuites(packages []goPackage, results []result) (suites int, problems []error) {
	for _, p := range packages {
		if path.Dir(p.path()) != "tests" || len(p.TestGoFiles)+len(p.XTestGoFiles) == 0 {
			continue
		}
		suites++
		// The tests of a suite's own helpers do not show that the suite has run. So if it has tests
		// that need a longer run, one of those must pass.
		ran, hasLonger, deferred := map[string]bool{}, false, map[string]bool{}
		for _, r := range results {
			switch {
			case r.pkg != p.path() || r.test == "":
			case r.outcome == passed:
				ran[r.test] = true
			case r.reason == level.SkippedForFlag || r.reason == level.SkippedForFIPS: // these steps never run such tests
			case r.isDeferred():
				hasLonger, deferred[r.test] = true, true
			case r.outcome == skipped:
				problems = append(problems, fmt.Errorf("the suite %s has skipped %s: %s", r.pkg, r.test, r.reason))
			}
		}
		ranLonger := false
		for name := range deferred {
			ranLonger = ranLonger || ran[name]
		}
		switch {
		case p.Name == "main" && p.path() != "tests/run" && !ran[shortForm]:
			problems = append(problems, fmt.Errorf("the suite %s is missing: it is a program, so its %s must pass", p.path(), shortForm))
		case len(ran) == 0 || hasLonger && !ranLonger:
			problems = append(problems, fmt.Errorf("the suite %s is missing: give it a short form that calls level.CI", p.path()))
		}
	}
	return suites, problems
}

// plantedBugsNotRun returns the number of planted bugs, and those whose test has not passed. Each
// line of planted has the name of a bug, a package and a test, separated by tabs.
func plantedBugsNotRun(planted string, results []result) (all int, notRun []string) {
	for line := range strings.Lines(planted) {
		all++
		line = strings.TrimSpace(line)
		_, name, _ := strings.Cut(line, "\t")
		pkg, test, _ := strings.Cut(name, "\t")
		if !slices.ContainsFunc(results, func(r result) bool { return r.test == test && r.pkg == pkg && r.outcome == passed }) {
			notRun = append(notRun, line)
		}
	}
	return all, notRun
}
