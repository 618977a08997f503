package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"

	"tumbler/tests/fixtures/level"
)

var errTestsFailed = errors.New("tests have failed")

// testsOfOthers lists the packages whose tests run the goroutines of other packages: real nodes,
// and the services that kms embeds.
var testsOfOthers = []string{"tests/cluster", "kms"}

// test runs `go test`, as the package comment says.
func test(ctx context.Context, arguments []string) error {
	flags := flag.NewFlagSet("run test", flag.ExitOnError)
	after := flags.String("after", "", "run only the tests that this `step` skipped because of -short or -race")
	alone := flags.Bool("alone", false, "with -after, run the tests that call level.Alone instead of the others")
	shared := flags.Bool("shared-data", false, "test only the product's packages in which goroutines share data, and a real cluster")
	keep := flags.String("keep", "", "keep the test programs in this `directory`, so that go links only those that have changed")
	var goFlags []string
	if at := slices.Index(arguments, "--"); at >= 0 {
		arguments, goFlags = arguments[:at], arguments[at+1:]
	}
	if err := flags.Parse(arguments); err != nil || flags.NArg() < 2 {
		return errors.New("give the name of the step, and packages")
	}
	step := flags.Arg(0)
	packages, err := listPackages(ctx, flags.Args()[1:]...)
	if err != nil {
		return err
	}
	if *shared {
		packages = slices.DeleteFunc(packages, func(p goPackage) bool {
			return !slices.Contains(testsOfOthers, p.path()) && !(p.isProduct() && p.sharesData())
		})
	}
	goTest := []string{"test", "-json"}
	if *after != "" {
		earlier, err := readResults(*after)
		if err != nil {
			return err
		}
		left, pattern := leftOver(earlier, *alone)
		packages = slices.DeleteFunc(packages, func(p goPackage) bool { return !left[p.path()] })
		goTest = append(goTest, "-run", pattern)
	}
	// A package without tests stays only if it does not exist, so that go reports the mistake.
	packages = slices.DeleteFunc(packages, func(p goPackage) bool { return p.Name != "" && len(p.TestGoFiles)+len(p.XTestGoFiles) == 0 })
	if len(packages) == 0 {
		return errors.New("none of these packages has tests for this step")
	}
	// Packages with many tests start first, so that no processor waits for one of them at the end.
	slices.SortStableFunc(packages, func(a, b goPackage) int { return cmp.Compare(b.testBytes(), a.testBytes()) })
	var commands []*exec.Cmd
	for _, batch := range batches(packages, *keep) {
		commands = append(commands, exec.CommandContext(ctx, "go", slices.Concat(goTest, batch, goFlags)...))
	}
	return runStep(step, os.Stdout, commands...)
}

// batches returns the arguments that name the packages, for each run of `go test`. If keep is not
// empty, go writes the test programs below that directory. It names them after the last element of
// the import path, so packages such as api/kmip and tests/kmip then need separate runs.
func batches(packages []goPackage, keep string) (all [][]string) {
	seen := map[string]int{}
	for _, p := range packages {
		number := seen[path.Base(p.ImportPath)]
		var output []string
		if keep != "" {
			seen[path.Base(p.ImportPath)]++
			// With -o, go would also link the information for debuggers.
			output = []string{"-ldflags=-s -w", fmt.Sprintf("-o=%s/%d/", keep, number)}
		}
		if number == len(all) {
			all = append(all, output)
		}
		all[number] = append(all[number], p.ImportPath)
	}
	return all
}

// leftOver returns the packages with tests that were skipped because of -short or -race, and a
// value of -run for these tests. If only a subtest was skipped, its whole test runs again. If alone
// is true, it selects the tests that call level.Alone. Otherwise it selects all the others.
func leftOver(earlier []result, alone bool) (packages map[string]bool, pattern string) {
	packages, tests := map[string]bool{}, map[string]bool{}
	reasons := []string{level.SkippedForCI, level.SkippedForRace}
	if alone {
		reasons = []string{level.SkippedForIdle}
	}
	for _, r := range earlier {
		if slices.Contains(reasons, r.reason) {
			packages[r.pkg], tests[r.topLevel()] = true, true
		}
	}
	return packages, "^(" + strings.Join(slices.Sorted(maps.Keys(tests)), "|") + ")$"
}

// runStep runs commands that print the events of `go test -json`, one after the other. It reports
// the events to out, and writes the results of the step.
func runStep(step string, out io.Writer, commands ...*exec.Cmd) error {
	r := report{out: out, output: map[testName][]byte{}}
	var ended error
	for _, command := range commands {
		ended = errors.Join(ended, r.run(command))
	}
	if err := writeResults(step, r.results); err != nil {
		return err
	}
	failures := r.summarize(step)
	if failures == 0 && ended != nil {
		return fmt.Errorf("go test: %w", ended)
	}
	if failures > 0 {
		return errTestsFailed
	}
	return nil
}

// testName names a test. Without test it names a package.
type testName struct{ pkg, test string }

// report turns the events of `go test -json` into results, and into text for people.
type report struct {
	out     io.Writer
	output  map[testName][]byte // of the tests that have not ended
	results []result
}

// event is a line of `go test -json`.
type event struct {
	Action, Package, Test, Output string
	Elapsed                       float64
}

// run runs a command, and reports its events.
func (r *report) run(command *exec.Cmd) error {
	command.Stderr = os.Stderr
	events, err := command.StdoutPipe()
	if err != nil {
		return err
	}
	if err := command.Start(); err != nil {
		return err
	}
	return errors.Join(r.read(events), command.Wait())
}

func (r *report) read(events io.Reader) error {
	for lines := bufio.NewReader(events); ; {
		line, err := lines.ReadBytes('\n')
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		var e event
		if json.Unmarshal(line, &e) != nil {
			e = event{Action: "build-output", Output: string(line)}
		}
		name := testName{strings.TrimPrefix(e.Package, modulePrefix), e.Test}
		switch e.Action {
		case "build-output":
			fmt.Fprint(r.out, e.Output)
		case "output":
			if !strings.HasPrefix(e.Output, "=== ") {
				r.output[name] = append(r.output[name], e.Output...)
			}
		case "run":
			r.output[name] = nil
		case passed, failed, skipped:
			r.end(name, e)
		}
	}
}

// logLine matches the first line of what a test logs, such as `    fsm_test.go:12: text`.
var logLine = regexp.MustCompile(`(?m)^\s+\S+\.go:\d+: (.*)$`)

// end records the outcome of a test or of a package, and prints what people need to see of it.
func (r *report) end(name testName, e event) {
	output := string(r.output[name])
	delete(r.output, name)
	outcome := result{seconds: e.Elapsed, outcome: e.Action, pkg: name.pkg, test: name.test}
	if logged := logLine.FindAllStringSubmatch(output, -1); e.Action == skipped && logged != nil {
		outcome.reason = logged[len(logged)-1][1]
	}
	if e.Action == failed && name.test == "" {
		// After a panic or a timeout, some tests have no outcome. One of them has the reason.
		for _, running := range slices.SortedFunc(maps.Keys(r.output), func(a, b testName) int { return cmp.Compare(a.test, b.test) }) {
			if running.pkg == name.pkg {
				r.end(running, event{Action: failed})
			}
		}
	}
	r.results = append(r.results, outcome)
	switch {
	case e.Action == failed:
		fmt.Fprint(r.out, output)
	case name.test == "":
		fmt.Fprintf(r.out, "ok   %-40s %6.1f s\n", modulePrefix+name.pkg, e.Elapsed)
	}
}

// summarize names the failed tests and the unexpected skips, and prints the counts of the test
// functions. It returns the number of failures.
func (r *report) summarize(step string) int {
	counts, deferred, hasFailedTest := map[string]int{}, 0, map[string]bool{}
	for _, o := range r.results {
		switch {
		case o.test == "" && (o.outcome != failed || hasFailedTest[o.pkg]):
			continue // a package counts only if it has failed outside its tests
		case o.isDeferred():
			if o.test == o.topLevel() {
				deferred++
			}
			continue
		case o.outcome == skipped:
			fmt.Fprintf(r.out, "skipped: %s %s: %s\n", o.pkg, o.test, o.reason)
		case o.outcome == failed:
			hasFailedTest[o.pkg] = true
			fmt.Fprintf(r.out, "FAILED: %s %s\n", o.pkg, o.test)
		}
		if o.test == o.topLevel() {
			counts[o.outcome]++
		}
	}
	fmt.Fprintf(r.out, "%d tests belong to other runs (tests/README.md). %s has the seconds of each test.\n", deferred, resultsFile(step))
	fmt.Fprintf(r.out, "%s: %d passed, %d failed, %d skipped\n", step, counts[passed], counts[failed], counts[skipped])
	return len(hasFailedTest)
}
