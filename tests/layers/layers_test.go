// Package layers_test checks rules about the source code and the documents: packages import only
// those that testdata/map.txt allows, decoders have fuzz tests, durable steps have failpoints, and
// documents name only files and functions that exist. `go test ./tests/layers -update` writes the
// list of failpoints.
package layers_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
)

const root = "../.."

// sourceFile is a Go file. Its name is relative to the root of the module, such as
// `cluster/log.go`.
type sourceFile struct {
	name, pkg string // pkg is the directory of the file
	syntax    *ast.File
	positions *token.FileSet
}

func (f sourceFile) isTest() bool { return strings.HasSuffix(f.name, "_test.go") }

// isProduct reports whether the file belongs to the program, not to its tests.
func (f sourceFile) isProduct() bool { return !f.isTest() && !strings.HasPrefix(f.name, "tests/") }

// line returns the position of a syntax node as file:line.
func (f sourceFile) line(n ast.Node) string {
	return f.name + ":" + strconv.Itoa(f.positions.Position(n.Pos()).Line)
}

// imports returns the packages that the file imports. Packages of this module start with a dot,
// such as `./fsm`.
func (f sourceFile) imports() (paths []string) {
	for _, spec := range f.syntax.Imports {
		imported, _ := strconv.Unquote(spec.Path.Value) // the parser has checked it
		if ours, ok := strings.CutPrefix(imported, "tumbler/"); ok {
			imported = "./" + ours
		}
		paths = append(paths, imported)
	}
	return paths
}

// parse parses text as the content of the Go file name. If text is nil, it reads the file.
func parse(t *testing.T, name string, text any) sourceFile {
	t.Helper()
	positions := token.NewFileSet()
	syntax, err := parser.ParseFile(positions, filepath.Join(root, name), text, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return sourceFile{name, path.Dir(name), syntax, positions}
}

var (
	sourcesOnce sync.Once
	allSources  []sourceFile
)

// sources returns all Go files of the module, whatever their build tags.
func sources(t *testing.T) []sourceFile {
	t.Helper()
	sourcesOnce.Do(func() {
		for _, name := range files(t, ".go") {
			allSources = append(allSources, parse(t, name, nil))
		}
	})
	return allSources
}

// files returns the names of all files of the module with a suffix. It skips hidden directories,
// bin and node_modules.
func files(t *testing.T, suffix string) (names []string) {
	t.Helper()
	err := fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && (strings.HasPrefix(entry.Name(), ".") || name == "bin" || entry.Name() == "node_modules"):
			return fs.SkipDir
		case strings.HasSuffix(name, suffix):
			names = append(names, name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// rule lists what a package may import: packages of this module, and path prefixes of other modules
// ("any" allows all). Test files may also import what tests lists, which has both kinds.
type rule struct{ ours, others, tests []string }

// readMap reads the rule of each package from testdata/map.txt. Each line is
// `package | ours | others | tests`.
func readMap(t *testing.T) map[string]rule {
	t.Helper()
	text, err := os.ReadFile("testdata/map.txt")
	if err != nil {
		t.Fatal(err)
	}
	rules := map[string]rule{}
	for line := range strings.Lines(string(text)) {
		if strings.TrimSpace(line) == "" || strings.HasPrefix(line, "#") {
			continue
		}
		columns := strings.Split(line, "|")
		name := strings.TrimSpace(columns[0])
		if _, twice := rules[name]; twice || len(columns) != 4 {
			t.Fatalf("map.txt: the line of %s has %d columns, not 4, or the package has two lines", name, len(columns))
		}
		rules[name] = rule{strings.Fields(columns[1]), strings.Fields(columns[2]), strings.Fields(columns[3])}
	}
	return rules
}

// TestTheMapHasNoCycle removes the packages from the map, from the bottom up. None may remain.
func TestTheMapHasNoCycle(t *testing.T) {
	rules, removed := readMap(t), map[string]bool{}
	for range len(rules) {
		for name, r := range rules {
			if !slices.ContainsFunc(r.ours, func(imported string) bool { return !removed[imported] }) {
				removed[name] = true
				delete(rules, name)
			}
		}
	}
	for name := range rules {
		t.Errorf("map.txt: %s depends on a cycle, or on a package that has no line", name)
	}
}

// TestImportsPointOneWay compares all imports with testdata/map.txt.
func TestImportsPointOneWay(t *testing.T) {
	for _, v := range violations(sources(t), readMap(t)) {
		t.Error(v)
	}
}

// vagueNames are directory names that do not say what is in them.
var vagueNames = []string{"internal", "pkg", "utils", "common", "types", "mocks"}

func violations(all []sourceFile, rules map[string]rule) (found []string) {
	for _, f := range all {
		if slices.Contains(vagueNames, path.Base(f.pkg)) {
			found = append(found, f.pkg+": rename the directory: its name must say what is in it")
		}
		if strings.HasPrefix(f.pkg, "tests/") {
			continue
		}
		r, known := rules[f.pkg]
		if !known {
			found = append(found, f.pkg+": add this package to testdata/map.txt")
			continue
		}
		for _, imported := range f.imports() {
			if !r.allows(imported, f) {
				found = append(found, f.name+" may not import "+imported)
			}
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

func (r rule) allows(imported string, by sourceFile) bool {
	if ours, ok := strings.CutPrefix(imported, "./"); ok {
		return slices.Contains(r.ours, ours) || by.isTest() && (ours == by.pkg || ours == "tests/fixtures/level" || ours == "tests/fixtures/daemon" || slices.Contains(r.tests, ours))
	}
	host, _, _ := strings.Cut(imported, "/")
	others := r.others
	if by.isTest() {
		others = slices.Concat(others, r.tests)
	}
	return !strings.Contains(host, ".") || // the standard library
		slices.ContainsFunc(others, func(o string) bool { return o == "any" || imported == o || strings.HasPrefix(imported, o+"/") })
}

// TestViolationsAreFound checks that violations finds wrong imports of each kind, a package that is
// not in the map, and a vague directory name.
func TestViolationsAreFound(t *testing.T) {
	var all []sourceFile
	for name, imports := range map[string]string{
		"low/low.go":         `"fmt"; "tumbler/high"; "example.org/other"`,
		"low/low_test.go":    `"tumbler/low"; "example.org/rapid/sub"; "example.org/rapidly"; "tumbler/side"`,
		"high/high.go":       `"tumbler/low"; "example.org/other"; "tumbler/tests/harness"`,
		"side/utils/u.go":    ``,
		"tests/harness/h.go": `"tumbler/low"; "tumbler/high"`,
	} {
		all = append(all, parse(t, name, "package p\nimport ("+imports+")"))
	}
	got := violations(all, map[string]rule{"low": {tests: []string{"example.org/rapid"}}, "high": {ours: []string{"low"}, others: []string{"any"}}})
	want := []string{
		"high/high.go may not import ./tests/harness",
		"low/low.go may not import ./high",
		"low/low.go may not import example.org/other",
		"low/low_test.go may not import ./side",
		"low/low_test.go may not import example.org/rapidly",
		"side/utils: add this package to testdata/map.txt",
		"side/utils: rename the directory: its name must say what is in it",
	}
	if !slices.Equal(got, want) {
		t.Errorf("found\n%s\nnot\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// TestTheBoundaryHasFewModules checks on which modules package cryptounit depends, directly or not.
// Its mechanisms need some, and each new one must be audited.
func TestTheBoundaryHasFewModules(t *testing.T) {
	list := exec.Command("go", "list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}", "./cryptounit")
	list.Dir = root
	out, err := list.Output()
	if err != nil {
		t.Fatal(err)
	}
	got := slices.Compact(slices.Sorted(strings.FieldsSeq(string(out))))
	want := []string{
		"filippo.io/bigmod", "github.com/ProtonMail/go-crypto", "github.com/cloudflare/circl", "github.com/decred/dcrd/dcrec/secp256k1/v4",
		"golang.org/x/crypto", "golang.org/x/sys", "tumbler",
	}
	if !slices.Equal(got, want) {
		t.Errorf("cryptounit depends on %v, but may depend only on %v and the standard library", got, want)
	}
}

// TestOnlyCardsUseCgo checks that only the packages for smart cards and PKCS #11 tokens use C code.
func TestOnlyCardsUseCgo(t *testing.T) {
	for _, f := range sources(t) {
		allowed := slices.Contains([]string{"cli/card", "internal/command/keymove", "keystore/pkcs11", "pkcs11/backend", "tests/pkcs11"}, f.pkg) ||
			f.name == "keystore/external/pkcs11_test.go" || f.name == "tests/orchestrator/keystores_test.go"
		if imports := f.imports(); !allowed && (slices.Contains(imports, "C") || slices.Contains(imports, "github.com/miekg/pkcs11")) {
			t.Errorf("%s uses C code: only cli/card, internal/command/keymove, keystore/pkcs11 and pkcs11/backend may", f.name)
		}
	}
}
