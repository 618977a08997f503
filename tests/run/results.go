package main

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"tumbler/tests/fixtures/level"
)

// resultsDir has a file for each step.
const resultsDir = "bin/results"

// The outcomes of a test, as `go test -json` names them.
const (
	passed  = "pass"
	failed  = "fail"
	skipped = "skip"
)

// result is the outcome of a test, of a subtest, or of a package.
type result struct {
	seconds float64
	outcome string
	pkg     string // such as api/rest
	test    string // empty for a package
	reason  string // why the test was skipped
}

// topLevel returns the name of the test function.
func (r result) topLevel() string {
	name, _, _ := strings.Cut(r.test, "/")
	return name
}

// isDeferred reports whether the test was skipped because another step runs it.
func (r result) isDeferred() bool {
	return slices.Contains([]string{level.SkippedForCI, level.SkippedForLong, level.SkippedForRace, level.SkippedForIdle, level.SkippedForFIPS, level.SkippedForFlag}, r.reason)
}

func resultsFile(step string) string { return filepath.Join(resultsDir, step+".tsv") }

// writeResults writes the file of a step. The seconds come first, so that `sort -rn` shows the
// slowest tests.
func writeResults(step string, results []result) error {
	var text bytes.Buffer
	table := csv.NewWriter(&text)
	table.Comma = '\t'
	for _, r := range results {
		if err := table.Write([]string{fmt.Sprintf("%.2f", r.seconds), r.outcome, r.pkg, r.test, r.reason}); err != nil {
			return err
		}
	}
	table.Flush()
	if err := os.MkdirAll(resultsDir, 0o777); err != nil {
		return err
	}
	return os.WriteFile(resultsFile(step), text.Bytes(), 0o666)
}

// readResults returns the results of steps that have run.
func readResults(steps ...string) (results []result, err error) {
	for _, step := range steps {
		text, err := os.ReadFile(resultsFile(step))
		if err != nil {
			return nil, fmt.Errorf("the step %s has not run: %w", step, err)
		}
		table := csv.NewReader(bytes.NewReader(text))
		table.Comma, table.FieldsPerRecord = '\t', 5
		rows, err := table.ReadAll()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", resultsFile(step), err)
		}
		for _, row := range rows {
			seconds, err := strconv.ParseFloat(row[0], 64)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", resultsFile(step), err)
			}
			results = append(results, result{seconds, row[1], row[2], row[3], row[4]})
		}
	}
	return results, nil
}
