package layers_test

import (
	"go/ast"
	"go/token"
	"go/types"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"
)

const kindTable = "fsm/kinds.go"

// kindsOfCore has the kinds that no service owns, with the only files that may name them.
var kindsOfCore = map[string][]string{
	"fsm.KindKeyRing":      filesOfKeyRings,
	"fsm.KindMount":        filesOfKeyRings,
	"fsm.KindRegistration": {"fsm/registrations.go", "internal/service/core/registrations.go"},
}

var filesOfKeyRings = []string{"fsm/key_rings.go", "internal/service/core/settings_records.go"}

// TestOnlyItsFileNamesAKindOfRecord checks that general code reads the table of kinds. Besides the
// table, only these may name a kind: the one service that owns it, and in a package that is no
// service the file with that service's name, such as fsm/kmip.go.
func TestOnlyItsFileNamesAKindOfRecord(t *testing.T) {
	all := slices.DeleteFunc(slices.Clone(sources(t)), func(f sourceFile) bool { return !f.isProduct() })
	if k := readKinds(all); !k.constants["fsm.KindVault"] || !k.names[`"vault"`] {
		t.Fatalf("cannot read the kinds in %s", kindTable)
	}
	for _, found := range misplacedKinds(all) {
		t.Errorf("%s: use a column of %s, or move the code to the file of the kind's service", found, kindTable)
	}
}

// fileOfService returns the name that a service's file has in other packages, or "" if the package
// is no service.
func fileOfService(pkg string) string {
	switch {
	case pkg == "orchestrator":
		return "vaults.go"
	case pkg == "internal/service/core" || pkg == "internal/service/record": // they serve all services
		return ""
	case pkg == "ep11" || path.Dir(pkg) == "internal/service":
		return path.Base(pkg) + ".go"
	}
	return ""
}

// recordKinds has the ways to name a kind.
type recordKinds struct {
	constants map[string]bool // such as fsm.KindVault, also those that other packages declare
	names     map[string]bool // for people, in quotes
}

// qualified returns an identifier or a selector of a file in the form package.Name, or "".
func qualified(f sourceFile, n ast.Node) string {
	switch n := n.(type) {
	case *ast.Ident:
		return path.Base(f.pkg) + "." + n.Name
	case *ast.SelectorExpr:
		from := types.ExprString(n.X)
		for _, spec := range f.syntax.Imports {
			if spec.Name != nil && spec.Name.Name == from {
				from = path.Base(strings.Trim(spec.Path.Value, `"`))
			}
		}
		return from + "." + n.Sel.Name
	}
	return ""
}

func isKindType(f sourceFile, n ast.Node) bool { return qualified(f, n) == "fsm.RecordKind" }

func readKinds(all []sourceFile) recordKinds {
	k := recordKinds{map[string]bool{}, map[string]bool{}}
	for _, f := range slices.Concat(all, all) { // an alias may come before its constant
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.FuncDecl:
				return false
			case *ast.ValueSpec:
				for i, value := range n.Values {
					call, isCall := value.(*ast.CallExpr)
					if isKindType(f, n.Type) || isCall && isKindType(f, call.Fun) || k.constants[qualified(f, value)] {
						k.constants[qualified(f, n.Names[i])] = true
					}
				}
			case *ast.KeyValueExpr:
				if f.name == kindTable && types.ExprString(n.Key) == "name" {
					k.names[types.ExprString(n.Value)] = true
				}
			}
			return true
		})
	}
	return k
}

// valuesOfKinds returns the expressions that a node uses as kinds, or compares with one.
func valuesOfKinds(f sourceFile, n ast.Node) (values []ast.Expr) {
	isKind := func(e ast.Expr) bool {
		text := strings.TrimSuffix(types.ExprString(e), ".row().name")
		return text == "kind" || strings.HasSuffix(text, ".Kind")
	}
	switch n := n.(type) {
	case *ast.BinaryExpr:
		if isKind(n.X) || isKind(n.Y) {
			return []ast.Expr{n.X, n.Y}
		}
	case *ast.SwitchStmt:
		for _, clause := range n.Body.List {
			if isKind(n.Tag) {
				values = append(values, clause.(*ast.CaseClause).List...)
			}
		}
	case *ast.CallExpr:
		if isKindType(f, n.Fun) || strings.Contains(qualified(f, n.Fun), ".VaultRecord") {
			return n.Args
		}
	case *ast.CompositeLit:
		if list, ok := n.Type.(*ast.ArrayType); ok && isKindType(f, list.Elt) {
			return n.Elts
		}
		if table, ok := n.Type.(*ast.MapType); ok && isKindType(f, table.Key) {
			for _, element := range n.Elts {
				values = append(values, element.(*ast.KeyValueExpr).Key)
			}
		}
	}
	return values
}

// uses calls visit wherever a file names a kind: by a constant, its number, or its name for people.
func (k recordKinds) uses(f sourceFile, visit func(kind string, at ast.Node)) {
	seesRecords := f.pkg == "fsm" || slices.Contains(f.imports(), "./fsm")
	ast.Inspect(f.syntax, func(n ast.Node) bool {
		if name := qualified(f, n); k.constants[name] {
			visit(name, n)
		}
		for _, value := range valuesOfKinds(f, n) {
			if l, ok := value.(*ast.BasicLit); ok && seesRecords && (l.Kind == token.INT && l.Value != "0" || k.names[l.Value]) {
				visit(l.Value, l)
			}
		}
		return true
	})
}

// misplacedKinds returns the places that must not name their kind. The owner of a kind is the
// service that names it most often.
func misplacedKinds(all []sourceFile) (found []string) {
	type use struct {
		in sourceFile
		at ast.Node
	}
	k, uses := readKinds(all), map[string][]use{}
	for _, f := range all {
		if f.name != kindTable {
			k.uses(f, func(kind string, at ast.Node) { uses[kind] = append(uses[kind], use{f, at}) })
		}
	}
	for _, kind := range slices.Sorted(maps.Keys(uses)) {
		owner, counts := "", map[string]int{}
		for _, u := range uses[kind] {
			if counts[u.in.pkg]++; fileOfService(u.in.pkg) != "" && counts[u.in.pkg] > counts[owner] {
				owner = u.in.pkg
			}
		}
		for _, u := range uses[kind] {
			isMisplaced := u.in.pkg != owner && (fileOfService(u.in.pkg) != "" || path.Base(u.in.name) != fileOfService(owner))
			if files, ok := kindsOfCore[kind]; ok {
				isMisplaced = !slices.Contains(files, u.in.name)
			}
			if isMisplaced {
				found = append(found, u.in.line(u.at)+" names the kind "+kind)
			}
		}
	}
	return found
}

func TestMisplacedKindsAreFound(t *testing.T) {
	file := func(name, code string) sourceFile {
		return parse(t, name, `package p; import ("tumbler/fsm"; state "tumbler/fsm"); `+code)
	}
	allowed := []sourceFile{
		file(kindTable, `const KindToken RecordKind = 7; var rows = []row{KindToken: {name: "token"}}`),
		file("ep11/tokens.go", `const Kind = fsm.KindToken; var _ = r.Kind == fsm.KindToken`),
		file("fsm/ep11.go", `var _ = r.Kind == KindToken`),
		file("internal/operation/rescue/ep11.go", `var _ = r.Kind == fsm.KindToken`),
		file("fsm/records.go", `var _ = r.Kind != 0 && r.Kind == other.Kind`),
	}
	if found := misplacedKinds(allowed); len(found) > 0 {
		t.Fatal(found)
	}
	for _, c := range [][2]string{
		{"fsm/changes.go", `_ = r.Kind >= KindToken`},
		{"fsm/kmip.go", `_ = r.Kind == KindToken`},
		{"fsm/changes.go", `_ = r.Kind.row().name == "token"`},
		{"orchestrator/ep11.go", `switch r.Kind { case fsm.KindToken: }`},
		{"internal/service/core/call.go", `_ = map[fsm.RecordKind]bool{fsm.KindToken: true}`},
		{"node/node.go", `_ = []state.RecordKind{state.KindToken}`},
		{"node/node.go", `_ = r.Kind == ep11.Kind`},
		{"node/node.go", `_ = 7 == r.Kind`},
		{"node/node.go", `_ = found.Kind == "token"`},
		{"node/node.go", `switch r.Kind { case 7: }`},
		{"node/node.go", `_ = fsm.RecordKind(7)`},
		{"node/node.go", `_ = []fsm.RecordKind{7}`},
		{"node/node.go", `_ = map[fsm.RecordKind]bool{7: true}`},
		{"node/node.go", `view.VaultRecords(7, id)`},
	} {
		found := misplacedKinds(append(slices.Clip(allowed), file(c[0], "func f() { "+c[1]+" }")))
		if len(found) != 1 || !strings.HasPrefix(found[0], c[0]) {
			t.Errorf("%s in %s: found %q", c[1], c[0], found)
		}
	}
}
