package formats_test

import (
	"bytes"
	"cmp"
	"encoding/json"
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
	"sort"
	"strings"
	"testing"
)

// source is the code of the product, with its types.
type source struct {
	*types.Info
	declarations []declaration             // in the order of their positions
	own          map[string]*types.Package // by import path

	// given has for a variable or parameter the expressions that it gets, and for a function those
	// that it returns.
	given map[types.Object][]ast.Expr
}

// declaration is a function, type, constant or variable at the top of a file.
type declaration struct {
	name   string // such as fsm.Key or fsm.Store.View
	object types.Object
	node   ast.Node
}

func isProduct(path string) bool {
	return strings.HasPrefix(path, "tumbler/") && !strings.HasPrefix(path, "tumbler/tests/")
}

// olderFormat is the package that only reads the format before 0.1.0. The test does not search it.
const olderFormat = "tumbler/internal/command/format0"

type listedPackage struct {
	ImportPath, Dir, Export string
	GoFiles, Imports        []string
}

// goList lists packages with the tags of a release, and with further variables.
func goList(t *testing.T, env []string, args ...string) (packages []listedPackage) {
	flags := []string{"list", "-tags", "hashicorpmetrics,pebblegozstd", "-json=ImportPath,Dir,Export,GoFiles,Imports"}
	command := exec.CommandContext(t.Context(), "go", append(flags, args...)...)
	command.Dir, command.Stderr, command.Env = "../..", os.Stderr, append(os.Environ(), env...)
	out, err := command.Output()
	check(t, err)
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var p listedPackage
		check(t, d.Decode(&p))
		packages = append(packages, p)
	}
	return packages
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

type importerFunc func(path string) (*types.Package, error)

func (f importerFunc) Import(path string) (*types.Package, error) { return f(path) }

// loadSource checks the types of the product, with the bug that `make mutants` may have planted.
func loadSource(t *testing.T) *source {
	var overlay struct{ Replace map[string]string }
	if name := os.Getenv("TUMBLER_OVERLAY"); name != "" {
		text, err := os.ReadFile(name)
		check(t, err)
		check(t, json.Unmarshal(text, &overlay))
	}
	product := slices.DeleteFunc(goList(t, []string{"CGO_ENABLED=0"}, "-deps", "./..."), func(p listedPackage) bool { return !isProduct(p.ImportPath) })
	args := []string{"-export"}
	for _, p := range product {
		args = append(args, slices.DeleteFunc(p.Imports, isProduct)...)
	}
	exports := map[string]string{}
	for _, p := range goList(t, nil, args...) { // with the settings of the tests, the build cache has them
		exports[p.ImportPath] = p.Export
	}

	s := &source{own: map[string]*types.Package{}, given: map[types.Object][]ast.Expr{}, Info: &types.Info{
		Types: map[ast.Expr]types.TypeAndValue{}, Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{},
	}}
	positions := token.NewFileSet()
	compiled := importer.ForCompiler(positions, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	config := types.Config{Importer: importerFunc(func(path string) (*types.Package, error) {
		if p := s.own[path]; p != nil {
			return p, nil
		}
		return compiled.Import(path)
	})}
	for _, p := range product { // each comes after those that it imports
		_, err := os.ReadDir(p.Dir) // so that `go test` does not use a cached result if a file is added
		check(t, err)
		var files []*ast.File
		for _, name := range p.GoFiles {
			path := filepath.Join(p.Dir, name)
			file, err := parser.ParseFile(positions, cmp.Or(overlay.Replace[path], path), nil, parser.SkipObjectResolution)
			check(t, err)
			files = append(files, file)
		}
		s.own[p.ImportPath], err = config.Check(p.ImportPath, positions, files, s.Info)
		check(t, err)
		if strings.HasPrefix(p.ImportPath, olderFormat) {
			continue
		}
		for _, file := range files {
			s.addDeclarations(file)
		}
	}
	for _, d := range s.declarations {
		s.addGiven(d)
	}
	return s
}

func (s *source) addDeclarations(file *ast.File) {
	add := func(name *ast.Ident, node ast.Node) {
		s.declarations = append(s.declarations, declaration{nameOf(s.Defs[name]), s.Defs[name], node})
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncDecl:
			add(n.Name, n)
		case *ast.TypeSpec:
			add(n.Name, n)
		case *ast.ValueSpec:
			for _, name := range n.Names {
				add(name, n)
			}
		default:
			return true
		}
		return false
	})
}

// nameOf returns the name of an object with its package, such as fsm.Key or encoding/json.Marshal.
func nameOf(o types.Object) string {
	if o == nil || o.Pkg() == nil {
		return ""
	}
	name := o.Name()
	if f, ok := o.(*types.Func); ok && f.Signature().Recv() != nil {
		if receiver, ok := element(f.Signature().Recv().Type()).(*types.Named); ok {
			name = receiver.Obj().Name() + "." + name
		}
	}
	return strings.TrimPrefix(o.Pkg().Path(), "tumbler/") + "." + name
}

// element returns the type that a pointer, slice or map without a name leads to.
func element(t types.Type) types.Type {
	if container, ok := types.Unalias(t).(interface{ Elem() types.Type }); ok {
		return element(container.Elem())
	}
	return types.Unalias(t)
}

// enclosing returns the name of the declaration that has a node.
func (s *source) enclosing(n ast.Node) string {
	after := sort.Search(len(s.declarations), func(i int) bool { return s.declarations[i].node.Pos() > n.Pos() })
	return s.declarations[after-1].name
}

// objectOf returns the variable, constant or function that an expression names, or nil.
func (s *source) objectOf(e ast.Expr) types.Object {
	switch e := ast.Unparen(e).(type) {
	case *ast.SelectorExpr:
		return s.objectOf(e.Sel)
	case *ast.IndexExpr: // a generic function, or an element of a variable
		return s.objectOf(e.X)
	case *ast.Ident:
		if f, ok := s.ObjectOf(e).(*types.Func); ok {
			return f.Origin()
		}
		return s.ObjectOf(e)
	}
	return nil
}

// addGiven adds the assignments, arguments and results of a declaration to s.given.
func (s *source) addGiven(d declaration) {
	give := func(to types.Object, e ast.Expr) {
		if v, isVariable := to.(*types.Var); to != nil && (!isVariable || !v.IsField()) {
			s.given[to] = append(s.given[to], e)
		}
	}
	ast.Inspect(d.node, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.ValueSpec:
			for i, value := range n.Values {
				give(s.Defs[n.Names[i]], value)
			}
		case *ast.AssignStmt:
			for i, value := range n.Rhs {
				give(s.objectOf(n.Lhs[i]), value)
			}
		case *ast.RangeStmt:
			give(s.objectOf(n.Value), n.X)
		case *ast.ReturnStmt:
			if len(n.Results) > 0 {
				give(d.object, n.Results[0])
			}
		case *ast.CallExpr:
			f, ok := s.objectOf(n.Fun).(*types.Func)
			if !ok || !s.isOwn(f) {
				break
			}
			if method, ok := n.Fun.(*ast.SelectorExpr); ok && f.Signature().Recv() != nil {
				give(f.Signature().Recv(), method.X)
			}
			if parameters := f.Signature().Params(); parameters.Len() > 0 {
				for i, argument := range n.Args {
					give(parameters.At(min(i, parameters.Len()-1)), argument)
				}
			}
		}
		return true
	})
}

func (s *source) isOwn(o types.Object) bool { return o.Pkg() != nil && s.own[o.Pkg().Path()] != nil }

// trace calls follow for an expression, and for all that it is made of: operands, the values of
// variables, the arguments of parameters, and the results of our functions. It goes no further back
// from an expression for which follow returns false.
func (s *source) trace(start ast.Expr, follow func(ast.Expr) bool) {
	type step struct {
		e      ast.Expr
		inCall bool // e is in a function whose result is traced, so only one call of it matters
	}
	seen := map[step]bool{}
	var visit func(inCall bool, expressions ...ast.Expr)
	visit = func(inCall bool, expressions ...ast.Expr) {
		for _, e := range expressions {
			if seen[step{e, inCall}] || s.TypeOf(e) == nil {
				continue
			}
			if seen[step{e, inCall}] = true; !follow(e) {
				continue
			}
			switch e := ast.Unparen(e).(type) {
			case *ast.BinaryExpr:
				visit(inCall, e.X, e.Y)
			case *ast.CompositeLit:
				for _, value := range e.Elts {
					if pair, ok := value.(*ast.KeyValueExpr); ok {
						value = pair.Value
					}
					visit(inCall, value)
				}
			case *ast.CallExpr:
				f := s.objectOf(e.Fun)
				if s.Types[e.Fun].IsType() || isPrintf(f) || s.given[f] != nil {
					visit(inCall, e.Args...)
					visit(true, s.given[f]...)
				}
			default:
				if v, ok := s.objectOf(e).(*types.Var); ok && (!inCall || v.Kind() != types.ParamVar && v.Kind() != types.RecvVar) {
					visit(inCall, s.given[v]...)
				}
			}
		}
	}
	visit(false, start)
}

func isPrintf(f types.Object) bool { return nameOf(f) == "fmt.Sprintf" || nameOf(f) == "fmt.Appendf" }
