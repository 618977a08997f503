package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"os"
	"path/filepath"

	profiles "golang.org/x/tools/cover"
)

// The tests must run minPercent of the product's statements, and minPackagePercent of those of each
// package with more than largePackage lines.
const (
	minPercent        = 80
	minPackagePercent = 70
	largePackage      = 500
)

// coverage counts the statements of a package, or of the product.
type coverage struct {
	name                       string
	lines, statements, covered int
}

func (c coverage) percent() float64 { return 100 * float64(c.covered) / float64(max(c.statements, 1)) }

// cover merges coverage data, as the package comment says. It writes DIRECTORY.txt for
// `go tool cover`.
func cover(ctx context.Context, arguments []string) error {
	merged := arguments[0] + ".txt"
	if _, err := goCommand(ctx, "tool", "covdata", "textfmt", "-i", arguments[0], "-o", merged); err != nil {
		return err
	}
	files, err := profiles.ParseProfiles(merged)
	if err != nil {
		return err
	}
	packages, err := listPackages(ctx, "./...")
	if err != nil {
		return err
	}
	var all []coverage
	for _, p := range packages {
		if !p.isProduct() {
			continue
		}
		c, err := coverageOf(p, files)
		if err != nil {
			return err
		}
		all = append(all, c)
	}
	fmt.Printf("`go tool cover -html %s` shows each statement.\n", merged)
	return judgeCoverage(all, os.Stdout)
}

// coverageOf counts the lines and statements of a package, without its generated files.
func coverageOf(p goPackage, files []*profiles.Profile) (coverage, error) {
	c, written := coverage{name: p.path()}, map[string]bool{}
	for _, name := range p.sources() {
		text, err := os.ReadFile(filepath.Join(p.Dir, name))
		if err != nil {
			return c, err
		}
		head, err := parser.ParseFile(token.NewFileSet(), name, text, parser.PackageClauseOnly|parser.ParseComments)
		if err != nil {
			return c, err
		}
		if !ast.IsGenerated(head) {
			written[p.ImportPath+"/"+name] = true
			c.lines += bytes.Count(text, []byte("\n"))
		}
	}
	for _, file := range files {
		if !written[file.FileName] {
			continue
		}
		for _, block := range file.Blocks {
			c.statements += block.NumStmt
			if block.Count > 0 {
				c.covered += block.NumStmt
			}
		}
	}
	return c, nil
}

// judgeCoverage prints the coverage of each package and of all, and returns an error for each
// figure that is too low. A large package of which no program has data counts as not covered.
func judgeCoverage(packages []coverage, out io.Writer) error {
	var problems []error
	total := coverage{name: "all"}
	for _, c := range packages {
		total.statements += c.statements
		total.covered += c.covered
		if c.lines > largePackage && c.percent() < minPackagePercent {
			problems = append(problems, fmt.Errorf("the tests run %.1f%% of the statements of %s, but must run %d%%", c.percent(), c.name, minPackagePercent))
		}
	}
	for _, c := range append(packages, total) {
		fmt.Fprintf(out, "%-32s %5.1f%% of %6d statements\n", c.name, c.percent(), c.statements)
	}
	if total.percent() < minPercent {
		problems = append(problems, fmt.Errorf("the tests run %.1f%% of all statements, but must run %d%%", total.percent(), minPercent))
	}
	return errors.Join(problems...)
}
