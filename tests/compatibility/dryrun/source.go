package dryrun

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Source is the type-checked code of the product, as a release without cgo is built.
type Source struct {
	Dir       string
	Packages  []*Package // each one comes after those that it imports
	Positions *token.FileSet
	Info      *types.Info

	others    types.Importer // for the packages of other modules
	functions map[*types.Func]*ast.FuncDecl
	names     map[*types.Func]string    // a cache for FullName
	variables map[types.Object]ast.Expr // the initial values of the variables of packages
}

// Package is a package of the product.
type Package struct {
	*types.Package
	Files []*ast.File

	path  string
	names []string // of the files, relative to Source.Dir
}

// Load reads the module in dir, except the packages below tests/.
func Load(dir string) (*Source, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	all, err := list(dir, []string{"CGO_ENABLED=0"}, "-deps", "./...")
	if err != nil {
		return nil, err
	}
	s, imports := Source{Dir: dir, Positions: token.NewFileSet()}, []string{"-export"}
	for _, p := range all {
		if below, ok := strings.CutPrefix(p.ImportPath, "tumbler/"); ok && !strings.HasPrefix(below, "tests/") {
			for i, name := range p.GoFiles {
				p.GoFiles[i] = filepath.Join(below, name)
			}
			s.Packages = append(s.Packages, &Package{path: p.ImportPath, names: p.GoFiles})
			imports = append(imports, slices.DeleteFunc(p.Imports, func(path string) bool { return strings.HasPrefix(path, "tumbler/") })...)
		}
	}
	// With the settings of the tests, the build cache has these packages already.
	compiled, err := list(dir, nil, imports...)
	if err != nil {
		return nil, err
	}
	exports := map[string]string{}
	for _, p := range compiled {
		exports[p.ImportPath] = p.Export
	}
	s.others = importer.ForCompiler(s.Positions, "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(exports[path])
	})
	return s.Edited(func(_, text string) string { return text })
}

type listedPackage struct {
	ImportPath, Export string
	GoFiles, Imports   []string
}

// list runs `go list` with the tags and the experiment of a release, and with further variables.
func list(dir string, env []string, arguments ...string) (packages []listedPackage, _ error) {
	flags := []string{"list", "-buildvcs=false", "-tags=hashicorpmetrics,pebblegozstd", "-json=ImportPath,Export,GoFiles,Imports"}
	command := exec.Command("go", append(flags, arguments...)...)
	command.Dir = dir
	command.Env = slices.Concat(command.Environ(), env, []string{"GOEXPERIMENT=runtimesecret"})
	var problems bytes.Buffer
	command.Stderr = &problems
	out, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("go list in %s: %w\n%s", dir, err, &problems)
	}
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p listedPackage
		if err := decoder.Decode(&p); err != nil {
			return nil, err
		}
		packages = append(packages, p)
	}
	return packages, nil
}

// Edited returns the source with the text that edit returns for each file. It changes no file.
func (s *Source) Edited(edit func(name, text string) string) (*Source, error) {
	next := &Source{
		Dir: s.Dir, Positions: s.Positions, others: s.others, names: map[*types.Func]string{},
		functions: map[*types.Func]*ast.FuncDecl{}, variables: map[types.Object]ast.Expr{},
		Info: &types.Info{
			Types: map[ast.Expr]types.TypeAndValue{}, Instances: map[*ast.Ident]types.Instance{},
			Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{},
			Implicits: map[ast.Node]types.Object{}, Selections: map[*ast.SelectorExpr]*types.Selection{},
		},
	}
	for _, old := range s.Packages {
		p := &Package{path: old.path, names: old.names}
		for _, name := range p.names {
			text, err := os.ReadFile(filepath.Join(s.Dir, name))
			if err != nil {
				return nil, err
			}
			file, err := parser.ParseFile(s.Positions, name, edit(name, string(text)), parser.SkipObjectResolution)
			if err != nil {
				return nil, err
			}
			p.Files = append(p.Files, file)
		}
		var err error
		if p.Package, err = (&types.Config{Importer: next}).Check(p.path, s.Positions, p.Files, next.Info); err != nil {
			return nil, err
		}
		next.Packages = append(next.Packages, p)
		for _, initial := range next.Info.InitOrder {
			if len(initial.Lhs) == 1 {
				next.variables[initial.Lhs[0]] = initial.Rhs
			}
		}
	}
	for f, declaration := range next.declarations {
		next.functions[f] = declaration
	}
	return next, nil
}

// Import implements types.Importer.
func (s *Source) Import(path string) (*types.Package, error) {
	for _, p := range s.Packages {
		if p.path == path {
			return p.Package, nil
		}
	}
	return s.others.Import(path)
}

// Lookup returns what a package declares under a name, or nil.
func (s *Source) Lookup(path, name string) types.Object {
	p, err := s.Import(path)
	if err != nil {
		return nil
	}
	return p.Scope().Lookup(name)
}

func (s *Source) declarations(yield func(*types.Func, *ast.FuncDecl) bool) {
	for _, p := range s.Packages {
		for _, file := range p.Files {
			for _, d := range file.Decls {
				if d, ok := d.(*ast.FuncDecl); ok && d.Body != nil && !yield(s.Info.Defs[d.Name].(*types.Func), d) {
					return
				}
			}
		}
	}
}

// Calls yields each call of a declared function or method, with the function that has the call.
func (s *Source) Calls(yield func(caller, called *types.Func, call *ast.CallExpr)) {
	for caller, declaration := range s.declarations {
		for node := range ast.Preorder(declaration.Body) {
			if call, ok := node.(*ast.CallExpr); ok {
				if called, ok := s.Info.Uses[nameOf(call.Fun)].(*types.Func); ok {
					yield(caller, called.Origin(), call)
				}
			}
		}
	}
}

// nameOf returns the last name in f, p.f or f[T], and nil for other expressions.
func nameOf(x ast.Expr) *ast.Ident {
	switch x := x.(type) {
	case *ast.Ident:
		return x
	case *ast.SelectorExpr:
		return x.Sel
	case *ast.IndexExpr:
		return nameOf(x.X)
	case *ast.IndexListExpr:
		return nameOf(x.X)
	}
	return nil
}
