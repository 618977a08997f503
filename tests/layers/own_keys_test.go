package layers_test

import (
	"go/ast"
	"go/types"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestTheManualSaysWhatARotationDoesToEachOwnKey compares the table in security.md with the names
// of the system internal keys that the code makes.
func TestTheManualSaysWhatARotationDoesToEachOwnKey(t *testing.T) {
	makesKey := regexp.MustCompile(`(?i)\.(newOwnedKey|newNamedKEK)$`)
	var made, listed []string
	for _, f := range sources(t) {
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			var name ast.Expr
			if c, ok := n.(*ast.CallExpr); ok && makesKey.MatchString(types.ExprString(c.Fun)) {
				name = c.Args[1]
			} else if v, ok := n.(*ast.ValueSpec); ok && types.ExprString(v.Type) == "systemKey" {
				name = v.Values[0]
			}
			// The first is a parameter that is passed on, and the second a key of a program.
			if text := types.ExprString(name); name != nil && text != "name" && text != `"pkcs11-object"` {
				made = append(made, strings.Trim(text, `"`))
			}
			return f.isProduct()
		})
	}
	page, err := os.ReadFile("../../docs/design/security.md")
	for _, row := range regexp.MustCompile("(?m)^\\| `([a-z0-9-]+)`").FindAllSubmatch(page, -1) {
		listed = append(listed, string(row[1]))
	}
	slices.Sort(made)
	if slices.Sort(listed); len(made) == 0 || !slices.Equal(made, listed) {
		t.Errorf("the code makes the keys %q, and docs/design/security.md lists %q: %v", made, listed, err)
	}
}
