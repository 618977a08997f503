// Package model checks a model of a rotation with spin, a model checker for the language Promela.
// README.md explains the model. Run the checks with `make model`.
package model

import (
	"context"
	"embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

//go:embed *.pml
var sources embed.FS

// Search is one search of the model.
type Search struct {
	Defines  []string // preprocessor macros of the model: sizes, faults, and a planted bug
	Liveness bool     // search for runs that never reach the required end, instead of wrong states
	Large    bool     // the search is long, so that gcc with optimization saves time. For a short one tcc is used, which compiles 50 times faster
}

// Outcome is the result of a search.
type Outcome struct {
	States int64  // number of states that the search visited
	Broken string // condition that a state or a run violates, or ""
}

// memoryMiB is the memory limit of one search. Two searches run at the same time.
const memoryMiB = 1800

// ErrIncomplete means that a search did not visit every state.
var ErrIncomplete = errors.New("the search did not visit every state")

// Run compiles and runs the search. dir must be an empty directory, for the files of the search.
func (s Search) Run(ctx context.Context, dir string) (Outcome, error) {
	pan, err := s.build(ctx, dir)
	if err != nil {
		return Outcome{}, err
	}
	arguments := []string{"-m100000", "-w24"}
	if s.Liveness {
		arguments = append(arguments, "-a")
	}
	outcome, _, err := run(ctx, dir, pan, arguments...)
	return outcome, err
}

// run runs the search program at the path pan, and returns its outcome and its output.
func run(ctx context.Context, dir, pan string, arguments ...string) (Outcome, string, error) {
	command := exec.CommandContext(ctx, pan, arguments...)
	command.Dir = dir
	out, err := command.CombinedOutput()
	if err != nil {
		return Outcome{}, "", fmt.Errorf("%w: %w: %s", ErrIncomplete, err, tail(out))
	}
	outcome, err := parseOutcome(string(out))
	return outcome, string(out), err
}

// build creates the search program, and returns its path. spin generates its source code from the
// model, and a C compiler compiles it.
func (s Search) build(ctx context.Context, dir string) (string, error) {
	if err := os.CopyFS(dir, sources); err != nil {
		return "", err
	}
	compiler, settings := "tcc", []string{"-w", "-DVECTORSZ=4096", "-DMEMLIM=" + strconv.Itoa(memoryMiB), "-o", "pan", "pan.c"}
	if s.Large {
		compiler, settings = "gcc", append(settings, "-O2")
	}
	if s.Liveness {
		settings = append(settings, "-DNOFAIR")
	} else {
		settings = append(settings, "-DSAFETY")
	}
	generate := []string{"-a"}
	for _, d := range s.Defines {
		generate = append(generate, "-D"+d)
	}
	for _, step := range []*exec.Cmd{
		exec.CommandContext(ctx, "spin", append(generate, "rotation.pml")...),
		exec.CommandContext(ctx, compiler, settings...),
	} {
		step.Dir = dir
		if out, err := step.CombinedOutput(); err != nil {
			return "", fmt.Errorf("running %s: %w (`make deps` installs missing tools): %s", step.Args[0], err, tail(out))
		}
	}
	return filepath.Join(dir, "pan"), nil
}

var (
	errorsFound = regexp.MustCompile(`errors: (\d+)`)
	stored      = regexp.MustCompile(`(\d+) states, stored`)
	broken      = regexp.MustCompile(`(?m)^pan:\d+: (.*) \(at depth \d+\)$`)
)

// parseOutcome parses the output of the search program.
func parseOutcome(out string) (Outcome, error) {
	states, found := stored.FindStringSubmatch(out), errorsFound.FindStringSubmatch(out)
	if states == nil || found == nil {
		return Outcome{}, fmt.Errorf("%w: %s", ErrIncomplete, tail([]byte(out)))
	}
	n, err := strconv.ParseInt(states[1], 10, 64)
	if err != nil {
		return Outcome{}, err
	}
	o := Outcome{States: n}
	if match := broken.FindStringSubmatch(out); match != nil {
		o.Broken = match[1]
	}
	if (o.Broken == "") != (found[1] == "0") || o.Broken == "" && strings.Contains(out, "Search not completed") {
		return o, fmt.Errorf("%w: %s", ErrIncomplete, tail([]byte(out)))
	}
	return o, nil
}

// tail returns the last 2000 bytes of the output of a command.
func tail(out []byte) string {
	const most = 2000
	return string(out[max(0, len(out)-most):])
}
