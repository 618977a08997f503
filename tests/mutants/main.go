// Command mutants checks that the tests find bugs. It plants bugs in the code, one at a time, and
// checks that a test fails because of each. Run it with `make mutants`.
//
// Each file in planted/ describes one bug (a mutant): a title, the source file, the test that must
// fail, and the text to replace. `go test -overlay` compiles the changed source file instead of the
// original, so the working tree does not change. Most bugs are compiled together, and an
// environment variable switches one of them on. The command fails if a bug does not compile, or if
// its test passes, is skipped, or hangs without having failed.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

// workers is the number of bugs that are compiled and tested at the same time.
const workers = 2

func main() {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

var errMissed = errors.New("the tests missed a planted bug")

func run(ctx context.Context) error {
	short := flag.Bool("short", false, "plant only the bugs that are marked `short: yes`")
	only := flag.String("only", "", "plant only bugs whose names match this regular expression")
	list := flag.Bool("list", false, "plant nothing, but print the name, the package and the test of each bug, with tabs between them")
	flag.Parse()
	names, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	all, err := readAll(filepath.Join(root, "tests", "mutants", "planted"))
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(m *mutant) bool { return *short && !m.short || !names.MatchString(m.name) })
	if len(all) == 0 {
		return errors.New("no planted bug matches: check -only, and run this command in the root directory of the project")
	}
	if *list {
		for _, m := range all {
			fmt.Printf("%s\t%s\t%s\n", m.name, m.pkg, m.test)
		}
		return nil
	}
	temp, err := os.MkdirTemp("", "mutants-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(temp) }()
	began := time.Now()
	caught, err := runner{root, temp}.runAll(ctx, all)
	if err != nil {
		return err
	}
	fmt.Printf("%d caught / %d planted, %.0f s\n", caught, len(all), time.Since(began).Seconds())
	if caught < len(all) {
		return errMissed
	}
	return nil
}

// runAll checks that all tests pass without a planted bug. Then it plants each bug, and returns how
// many of them the tests caught.
func (r runner) runAll(ctx context.Context, all []*mutant) (caught int, err error) {
	shared, err := r.buildShared(ctx, all)
	if err != nil {
		return 0, fmt.Errorf("running the tests with all bugs switched off: %w", err)
	}
	verdicts := make(chan verdict)
	group := new(errgroup.Group)
	group.SetLimit(workers)
	go func() {
		defer close(verdicts)
		for _, m := range all {
			group.Go(func() error { verdicts <- r.runMutant(ctx, m, shared[m]); return nil })
		}
		_ = group.Wait() // none of these functions returns an error
	}()
	for v := range verdicts {
		word := "MISSED"
		if v.caught {
			word = "caught"
			caught++
		}
		fmt.Printf("%s %5.1f s  %-34s %-26s %s: %s\n", word, v.took.Seconds(), v.mutant.name, v.mutant.file, v.mutant.pkg, v.mutant.test)
		if v.err != nil {
			fmt.Printf("  %v\n", v.err)
		}
	}
	return caught, ctx.Err()
}

// buildShared builds one program for the tests of each package, with all bugs that can be switched
// on, and checks that the tests pass while none is. It returns the program of each of these bugs.
func (r runner) buildShared(ctx context.Context, all []*mutant) (map[*mutant]*program, error) {
	files, switched, err := plantWithSwitches(r.root, all)
	if err != nil {
		return nil, err
	}
	byPackage := map[string][]*mutant{}
	for _, m := range all {
		byPackage[m.pkg] = append(byPackage[m.pkg], m)
	}
	var mu sync.Mutex
	shared := map[*mutant]*program{}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(workers)
	for pkg, mutants := range byPackage {
		group.Go(func() error {
			changed := files
			if pkg == readsSource {
				changed = nil
			}
			p, err := r.build(ctx, pkg, changed)
			if err != nil {
				return err
			}
			if err := p.checkWithoutBugs(ctx, mutants); err != nil {
				return fmt.Errorf("package %s: %w", pkg, err)
			}
			fmt.Printf("without a bug, the tests of %s pass\n", pkg)
			mu.Lock()
			defer mu.Unlock()
			for _, m := range switched {
				if m.pkg == pkg {
					shared[m] = p
				}
			}
			return nil
		})
	}
	return shared, group.Wait()
}

// checkWithoutBugs runs the tests of mutants while no bug is switched on. It returns an error if
// one does not pass.
func (p *program) checkWithoutBugs(ctx context.Context, mutants []*mutant) error {
	out, ended := p.test(ctx, "", mutants...)
	if ended != nil {
		return fmt.Errorf("%w\n%s\n%s", ended, strings.Join(failedTest.FindAllString(out, -1), "\n"), tail([]byte(out)))
	}
	for _, m := range mutants {
		if passed, _ := parseVerdict(m.test, out, nil); !passed {
			return fmt.Errorf("%s is skipped, or does not exist", m.test)
		}
	}
	return nil
}

var failedTest = regexp.MustCompile(`--- FAIL: .*`)

// testTimeout is how long one test may take.
const testTimeout = 2 * time.Minute

// runner compiles and runs tests of the project in the directory root. It keeps its files in the
// directory temp.
type runner struct{ root, temp string }

// verdict is the result of planting one bug.
type verdict struct {
	mutant *mutant
	caught bool
	took   time.Duration
	err    error // why it is unknown whether the test catches the bug
}

// runMutant runs the test of one bug in the program p. If p is nil, it builds a program with only
// that bug.
func (r runner) runMutant(ctx context.Context, m *mutant, p *program) (v verdict) {
	began := time.Now()
	v.mutant = m
	defer func() { v.took = time.Since(began) }()
	if p == nil {
		var files map[string][]byte
		if files, v.err = m.plant(r.root); v.err != nil {
			return v
		}
		if p, v.err = r.build(ctx, m.pkg, files); v.err != nil {
			return v
		}
		defer func() { _ = os.Remove(p.binary) }() // each test program has about 30 MiB
	}
	out, ended := p.test(ctx, m.name, m)
	passed, err := parseVerdict(m.test, out, ended)
	v.caught, v.err = err == nil && !passed, err
	return v
}

// program is the compiled tests of one package. Its fields are paths.
type program struct {
	dir     string // of the package
	binary  string
	overlay string // names the changed source files, for `go build -overlay`
}

// buildTags are the build tags of a release.
const buildTags = "hashicorpmetrics,pebblegozstd"

// build compiles the tests of a package with changed source files. It measures no coverage, because
// the tool for that does not read an overlay.
func (r runner) build(ctx context.Context, pkg string, changed map[string][]byte) (*program, error) {
	temp, err := os.MkdirTemp(r.temp, "")
	if err != nil {
		return nil, err
	}
	p := &program{dir: filepath.Join(r.root, pkg), binary: filepath.Join(temp, "planted.test"), overlay: filepath.Join(temp, "overlay.json")}
	replace := map[string]string{}
	for file, content := range changed {
		planted := filepath.Join(temp, fmt.Sprintf("%d.go", len(replace)))
		if err := os.WriteFile(planted, content, 0o600); err != nil {
			return nil, err
		}
		replace[filepath.Join(r.root, file)] = planted
	}
	overlay, err := json.Marshal(map[string]map[string]string{"Replace": replace})
	if err != nil {
		return nil, err
	}
	if err := os.WriteFile(p.overlay, overlay, 0o600); err != nil {
		return nil, err
	}
	command := exec.CommandContext(ctx, "go", "test", "-c", "-vet=off", "-cover=false", "-ldflags=-s -w", "-tags", buildTags,
		"-overlay", p.overlay, "-o", p.binary, "./"+pkg)
	command.Dir = r.root
	if out, err := command.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("compiling the tests of %s: %w\n%s", pkg, err, tail(out))
	}
	return p, nil
}

// test switches the named bug on, and runs the tests of mutants until the first failure, in the
// size that they have in .ci/run. It returns the output and the error of the program.
func (p *program) test(ctx context.Context, bug string, mutants ...*mutant) (string, error) {
	var patterns []string
	for _, m := range mutants {
		if !slices.Contains(patterns, m.runPattern()) {
			patterns = append(patterns, m.runPattern())
		}
	}
	// With test2json the result of a subtest is printed at once, also if its parent then hangs.
	command := exec.CommandContext(ctx, p.binary, "-test.v=test2json", "-test.failfast", "-test.run", strings.Join(patterns, "|"),
		"-test.timeout", (time.Duration(len(patterns)) * testTimeout).String())
	command.Dir = p.dir
	// Without TUMBLER_BINARY, tests that start clusters build the program of the nodes with the
	// overlay.
	command.Env = append(os.Environ(), switchEnv+"="+bug, "TUMBLER_OVERLAY="+p.overlay, "TUMBLER_BINARY=", "TUMBLER_LONG=", "TUMBLER_TEST_IS_COMMAND=")
	command.WaitDelay = 5 * time.Second // a process that the test has left behind may keep the output open
	out, err := command.CombinedOutput()
	if errors.Is(err, exec.ErrWaitDelay) {
		err = nil
	}
	return strings.ReplaceAll(string(out), "\x16", ""), err // test2json puts this byte before some lines
}

// parseVerdict reports whether a test passed, by the output of the test program. ended is the error
// of that program. parseVerdict returns an error if the test neither passed nor failed.
func parseVerdict(test, out string, ended error) (passed bool, err error) {
	has := func(pattern string) bool { return regexp.MustCompile(pattern).MatchString(out) }
	name := regexp.QuoteMeta(test)
	switch {
	case has(`(?m)^\s*--- FAIL: ` + name + `(/\S*)? \(`):
		return false, nil
	case has(`(?ms)^panic: test timed out.*^testing\.\(\*common\)\.FailNow\(`): // it has failed, and hangs while it cleans up
		return false, nil
	case has(`(?m)^\s*--- PASS: `+name+` \(`) && ended == nil:
		return true, nil
	}
	return false, fmt.Errorf("%s neither passed nor failed: %w\n%s", test, errors.Join(ended, errNoVerdict), tail([]byte(out)))
}

var errNoVerdict = errors.New("the test did not run to its end")

// tail returns the last 2000 bytes of the output of a command.
func tail(out []byte) string {
	const most = 2000
	return strings.TrimSpace(string(out[max(0, len(out)-most):]))
}
