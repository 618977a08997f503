package layers_test

import (
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestTheManualListsEveryExemptionFromStrictMode compares the uses of fips140.WithoutEnforcement
// with the table of exemptions. A function with two uses must be there twice.
func TestTheManualListsEveryExemptionFromStrictMode(t *testing.T) {
	var found, listed []string
	for _, f := range sources(t) {
		for _, declaration := range f.syntax.Decls {
			name := "(variables)"
			if function, ok := declaration.(*ast.FuncDecl); ok {
				name = nameOf(function)
			}
			ast.Inspect(declaration, func(n ast.Node) bool {
				if use, ok := n.(*ast.Ident); ok && f.isProduct() && use.Name == "WithoutEnforcement" {
					found = append(found, f.pkg+"."+name)
				}
				return true
			})
		}
	}
	page, err := os.ReadFile("../../docs/operate/fips.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Exemptions")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, match := range regexp.MustCompile("`([a-z0-9/]+\\.[\\w.]+)`(,| \\|)").FindAllStringSubmatch(section, -1) {
		listed = append(listed, match[1])
	}
	slices.Sort(found)
	if slices.Sort(listed); !slices.Equal(found, listed) {
		t.Errorf("the source has the exemptions\n%v\nand docs/operate/fips.md lists\n%v", found, listed)
	}
}
