package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// switchEnv is the environment variable with the name of the bug that is switched on. It lacks the
// prefix TUMBLER_, because package devcluster hides such variables from its commands. A test that
// gives the program an environment of its own must pass this variable on.
const switchEnv = "PLANTED_BUG"

// readsSource is the package whose tests read the changed source files, and so would see the bugs
// that are switched off.
const readsSource = "tests/formats"

// plantWithSwitches plants many bugs in one program, since compiling takes longer than most tests
// (mutant schemata). A function that a bug changes gets a copy with the bug, and calls that copy if
// switchEnv names the bug.
//
// It returns the changed source files by their paths relative to root, and the bugs that they have.
// Each other bug needs a program of its own: it changes more than the bodies of functions, or a
// function that cannot pass its call on, or its test reads the source.
func plantWithSwitches(root string, mutants []*mutant) (files map[string][]byte, switched []*mutant, err error) {
	insertions := map[string][]insertion{}
	for number, m := range mutants {
		own, err := m.switchable(root, fmt.Sprint("planted", number))
		if err != nil {
			return nil, nil, err
		}
		if own != nil {
			switched = append(switched, m)
		}
		for path := range own {
			insertions[path] = append(insertions[path], own[path]...)
		}
	}
	files = map[string][]byte{}
	for path, all := range insertions {
		text, err := os.ReadFile(filepath.Join(root, path))
		if err != nil {
			return nil, nil, err
		}
		slices.SortStableFunc(all, func(a, b insertion) int { return b.offset - a.offset })
		for _, i := range all {
			text = slices.Insert(text, i.offset, []byte(i.text)...)
		}
		files[path] = text
	}
	return files, switched, nil
}

// insertion adds text to a source file, at an offset in bytes.
type insertion struct {
	offset int
	text   string
}

// switchable returns the insertions that put the bug behind a switch, by source file, or nil if
// that is not possible. The new identifiers begin with prefix.
func (m *mutant) switchable(root, prefix string) (map[string][]insertion, error) {
	planted, err := m.plant(root)
	if err != nil || m.pkg == readsSource {
		return nil, err
	}
	insertions := map[string][]insertion{}
	for number, path := range slices.Sorted(maps.Keys(planted)) {
		text, err := os.ReadFile(filepath.Join(root, path))
		if err != nil {
			return nil, err
		}
		original, err := parseSource(text)
		if err != nil {
			return nil, err
		}
		changed, err := parseSource(planted[path])
		if err != nil {
			return nil, err
		}
		if insertions[path] = original.switchTo(changed, m.name, fmt.Sprint(prefix, "file", number)); insertions[path] == nil {
			return nil, nil
		}
	}
	return insertions, nil
}

// source is a Go file with its syntax tree.
type source struct {
	*ast.File
	text string
}

func parseSource(text []byte) (source, error) {
	file, err := parser.ParseFile(token.NewFileSet(), "", text, parser.SkipObjectResolution)
	return source{file, string(text)}, err
}

func (s source) offset(at token.Pos) int { return int(at - s.FileStart) }

func (s source) between(from, to token.Pos) string { return s.text[s.offset(from):s.offset(to)] }

// switchTo returns the insertions with which s behaves like changed while the named bug is switched
// on, or nil if that is not possible. variable is the name of the switch in the code.
func (s source) switchTo(changed source, bug, variable string) []insertion {
	if len(s.Decls) != len(changed.Decls) {
		return nil
	}
	insertions := []insertion{
		{s.offset(s.Name.End()), fmt.Sprintf(`; import %sos "os"`, variable)},
		{len(s.text), fmt.Sprintf("\nvar %s = %[1]sos.Getenv(%q) == %q\n", variable, switchEnv, bug)},
	}
	for i, declaration := range s.Decls {
		other := changed.Decls[i]
		if s.between(declaration.Pos(), declaration.End()) == changed.between(other.Pos(), other.End()) {
			continue
		}
		good, _ := declaration.(*ast.FuncDecl)
		bad, _ := other.(*ast.FuncDecl)
		if good == nil || bad == nil || s.between(good.Pos(), good.Type.End()) != changed.between(bad.Pos(), bad.Type.End()) {
			return nil
		}
		copied := changed.between(bad.Pos(), bad.Name.Pos()) + variable + "_" + changed.between(bad.Name.Pos(), bad.End())
		call, ok := forward(good, variable+"_"+good.Name.Name)
		if !ok || strings.Contains(copied, "recover()") { // recover works only in the deferred function itself
			return nil
		}
		insertions = append(insertions,
			insertion{s.offset(good.Body.Lbrace) + 1, fmt.Sprintf(" if %s { %s };", variable, call)},
			insertion{len(s.text), "\n" + copied + "\n"})
	}
	return insertions
}

// forward returns the statements with which f passes its call on to the function or method name. It
// returns false if f is generic, or if its receiver or a parameter has no name.
func forward(f *ast.FuncDecl, name string) (statements string, ok bool) {
	receiver, arguments := argumentsFor(f.Recv), argumentsFor(f.Type.Params)
	if f.Type.TypeParams != nil || slices.Contains(receiver, "_") || slices.Contains(arguments, "_") {
		return "", false
	}
	call := fmt.Sprintf("%s(%s)", strings.Join(append(receiver, name), "."), strings.Join(arguments, ", "))
	if f.Type.Results == nil {
		return call + "; return", true
	}
	return "return " + call, true
}

// argumentsFor returns the arguments that pass parameters on, and _ for each that has no name.
func argumentsFor(parameters *ast.FieldList) (arguments []string) {
	if parameters == nil {
		return nil
	}
	for _, field := range parameters.List {
		if field.Names == nil {
			arguments = append(arguments, "_")
		}
		for _, name := range field.Names {
			argument := name.Name
			if _, variadic := field.Type.(*ast.Ellipsis); variadic && argument != "_" {
				argument += "..."
			}
			arguments = append(arguments, argument)
		}
	}
	return arguments
}
