// Command run runs the tests for the Makefile, and judges their results. Start it in the root
// directory of the project.
//
//	run test [flags] STEP PACKAGE… [-- FLAGS OF go test]
//	run check STEP…
//	run cover DIRECTORY
//
// test runs `go test`. It prints a line for each package, the output of each failed test, and the
// counts. It writes the outcome and the seconds of each test to bin/results/STEP.tsv.
//
// check fails if these steps together have left out a suite, or the tests of too many planted bugs.
//
// cover merges the coverage data in a directory, and fails if too few statements have run.
package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

func main() {
	commands := map[string]func(context.Context, []string) error{"test": test, "check": check, "cover": cover}
	if len(os.Args) < 3 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: run test|check|cover ARGUMENT…; `go doc ./tests/run` says more")
		os.Exit(2)
	}
	err := commands[os.Args[1]](context.Background(), os.Args[2:])
	if err != nil && !errors.Is(err, errTestsFailed) { // the counts stay the last line
		fmt.Fprintln(os.Stderr, "run:", err)
	}
	if err != nil {
		os.Exit(1)
	}
}

// goCommand runs the program go, and returns its standard output.
func goCommand(ctx context.Context, arguments ...string) ([]byte, error) {
	var problems bytes.Buffer
	command := exec.CommandContext(ctx, "go", arguments...)
	command.Stderr = &problems
	out, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("go %s: %w\n%s", strings.Join(arguments, " "), err, &problems)
	}
	return out, nil
}
