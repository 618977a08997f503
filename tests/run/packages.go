package main

import (
	"bytes"
	"context"
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// modulePrefix begins the import path of each package of the project.
const modulePrefix = "tumbler/"

// goPackage has what `go list` says about a package.
type goPackage struct {
	ImportPath, Name, Dir                        string
	GoFiles, CgoFiles, TestGoFiles, XTestGoFiles []string
	Imports                                      []string
}

// listPackages returns the packages that match patterns, such as ./fsm/....
func listPackages(ctx context.Context, patterns ...string) (packages []goPackage, err error) {
	out, err := goCommand(ctx, append([]string{"list", "-e", "-json=ImportPath,Name,Dir,GoFiles,CgoFiles,TestGoFiles,XTestGoFiles,Imports"}, patterns...)...)
	if err != nil {
		return nil, err
	}
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p goPackage
		if err := decoder.Decode(&p); err != nil {
			return nil, err
		}
		packages = append(packages, p)
	}
	return packages, nil
}

// path returns the directory of the package below the root, such as api/rest.
func (p goPackage) path() string { return strings.TrimPrefix(p.ImportPath, modulePrefix) }

// isProduct reports whether the package belongs to the program, not to its tests.
func (p goPackage) isProduct() bool {
	return !strings.HasPrefix(p.path(), "tests/") && !slices.Contains(p.Imports, "testing")
}

func (p goPackage) sources() []string { return slices.Concat(p.GoFiles, p.CgoFiles) }

// testBytes returns the size of the package's test files.
func (p goPackage) testBytes() (size int64) {
	for _, name := range slices.Concat(p.TestGoFiles, p.XTestGoFiles) {
		if info, err := os.Stat(filepath.Join(p.Dir, name)); err == nil {
			size += info.Size()
		}
	}
	return size
}

// sharesData reports whether goroutines share data in the package: it starts one, or uses a lock or
// an atomic value.
func (p goPackage) sharesData() bool {
	if slices.Contains(p.Imports, "sync") || slices.Contains(p.Imports, "sync/atomic") {
		return true
	}
	for _, name := range p.sources() {
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return true // so that go test reports the error
		}
		for node := range ast.Preorder(file) {
			if _, starts := node.(*ast.GoStmt); starts {
				return true
			}
		}
	}
	return false
}
