package layers_test

import (
	"go/ast"
	"slices"
	"strings"
	"testing"
)

// clientNames are the names in net/http that make or use a client without the rules of
// internal/outbound.
var clientNames = []string{"Client", "Transport", "DefaultClient", "DefaultTransport", "Get", "Head", "Post", "PostForm"}

// ownClients returns the lines of a file that use clientNames. The type *http.Client is allowed,
// since it only holds a client.
func ownClients(f sourceFile) (lines []string) {
	prefix := "http."
	if i := slices.Index(f.imports(), "net/http"); i >= 0 && f.syntax.Imports[i].Name != nil {
		prefix = f.syntax.Imports[i].Name.Name + "."
	}
	ast.Inspect(f.syntax, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.StarExpr:
			return dottedName(n.X) != prefix+"Client"
		case *ast.SelectorExpr:
			if name, ok := strings.CutPrefix(dottedName(n), prefix); ok && slices.Contains(clientNames, name) {
				lines = append(lines, f.line(n))
			}
		}
		return true
	})
	return lines
}

func TestOnlyOutboundBuildsHTTPClients(t *testing.T) {
	for _, f := range sources(t) {
		if !f.isProduct() || f.pkg == "internal/outbound" {
			continue
		}
		for _, line := range ownClients(f) {
			t.Errorf("%s: build the HTTP client with internal/outbound", line)
		}
	}
}

func TestOtherHTTPClientsAreFound(t *testing.T) {
	for code, want := range map[string]int{
		`= &web.Client{}`: 1, `= new(web.Transport)`: 1, `web.Client`: 1, `= web.DefaultClient.Do(r)`: 1, `= *web.DefaultClient`: 1,
		`= web.Get("")`: 1, `*web.Client`: 0, `= c.web.Get("")`: 0, `= web.MethodGet`: 0,
	} {
		if got := ownClients(parse(t, "low/low.go", `package low; import web "net/http"; var v `+code)); len(got) != want {
			t.Errorf("var v %s: found %v", code, got)
		}
	}
}
