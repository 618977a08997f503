// Command figures runs the benchmarks of docs/reference/performance.md, and writes the tables of
// that page. `make figures` runs it in the root of the repository.
//
// The output of each finished part stays in bin/figures-COMMIT, so the next run of the same commit
// continues at the part that failed. Delete a file there to measure its part again.
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

const pagePath = "docs/reference/performance.md"

// A part is one call of make, whose output becomes one table.
type part struct {
	name  string // of its template in tables.tmpl, and of its marker on the page
	args  string // for make, as in a shell
	trial string // the variables that a trial overrides
}

var parts = []part{
	{"rotation", "bench KEYS=1000000 VAULT=bin/peers/bin/vault BENCH_FLAGS='-turns 3'", "KEYS=1000 BENCH_FLAGS='-turns 1 -duration 200ms'"},
	{"calls", "bench-calls KEYS=100000", "KEYS=100 BENCH_FLAGS=-once"},
	{"quorum", "bench-calls KEYS=1000 READS=quorum BENCH_FLAGS=-wrap", "BENCH_FLAGS='-wrap -once'"},
	{"transit", "peers ONLY=speed", ""},
	{"kmip", "kmip ONLY='(get|locate)' OBJECTS=20000", "OBJECTS=2000"},
	{"crypto", "bench-crypto", "BENCH_FLAGS=-once"},
	{"find", "bench-find KEYS=300000", "KEYS=20000"},
	{"vaults", "bench-vault KEYS=1000", "KEYS=40 BENCH_FLAGS=-once"},
	{"backups", "bench-backups KEYS=100000", ""},
}

func main() {
	isTrial := flag.Bool("trial", false, "use tiny sizes, and only print the tables")
	flag.Parse()
	if err := run(parts, *isTrial); err != nil {
		fmt.Fprintln(os.Stderr, "figures:", err)
		os.Exit(1)
	}
}

func run(parts []part, isTrial bool) error {
	commit, err := shell("git rev-parse --short=8 HEAD")
	if err != nil {
		return err
	}
	commit = strings.TrimSpace(commit)
	dir := "bin/figures-" + commit
	if isTrial {
		dir += "-trial"
	} else if err := checkTree(parts); err != nil {
		return err
	}
	tables := map[string]string{}
	if tables["machine"], err = describeMachine(commit); err != nil {
		return err
	}
	for _, p := range parts {
		if isTrial {
			p.args += " " + p.trial
		}
		if tables[p.name], err = p.measure(dir); err != nil {
			return fmt.Errorf("part %s: %w; the next run continues at this part", p.name, err)
		}
		fmt.Printf("\n%s\n\n", tables[p.name])
	}
	if isTrial {
		return nil
	}
	page, err := pageWith(tables)
	if err != nil {
		return err
	}
	return os.WriteFile(pagePath, []byte(page), 0o600)
}

// checkTree finds out before the long run that the page lacks a marker, or that the figures would
// not be those of the commit.
func checkTree(parts []part) error {
	if _, err := shell("git diff --exit-code --name-only HEAD -- ':!" + pagePath + "'"); err != nil {
		return fmt.Errorf("commit your changes first, since the page names the commit: %w", err)
	}
	tables := map[string]string{"machine": ""}
	for _, p := range parts {
		tables[p.name] = ""
	}
	_, err := pageWith(tables)
	return err
}

// measure returns the table of the part. It runs make unless dir has the output of an earlier run.
func (p part) measure(dir string) (string, error) {
	path, command := filepath.Join(dir, p.name+".txt"), "make "+p.args
	saved, err := os.ReadFile(path)
	printed := string(saved)
	if errors.Is(err, fs.ErrNotExist) {
		fmt.Println(command)
		printed, err = shell(command)
	}
	if err != nil {
		return "", err
	}
	table, err := render(p.name, output(printed))
	if err != nil {
		return "", err
	}
	err = errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(path, []byte(printed), 0o600))
	return fmt.Sprintf("%s\n\nMeasured with `%s`.", table, command), err
}

// shell runs a command, and both shows and returns its output.
func shell(line string) (string, error) {
	var printed bytes.Buffer
	command := exec.Command("sh", "-c", line)
	command.Stdout, command.Stderr = io.MultiWriter(os.Stdout, &printed), os.Stderr
	if err := command.Run(); err != nil {
		return "", fmt.Errorf("%s: %w", line, err)
	}
	return printed.String(), nil
}
