package cryptounit

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"go/types"
	"slices"
	"strings"
	"testing"
)

// TestEachUseOfASecretRunsInSecret reads the source files of the package. It checks that every
// function which uses a key is called only in inSecret. The leak test checks that inSecret erases
// what the function used.
func TestEachUseOfASecretRunsInSecret(t *testing.T) {
	uses := []string{"random", "secretOf", "deriveSubkey", "sealAEAD", "openAEAD", "sealHPKE", "openHPKE", "NewPrivateKey", "NewKeyFromSeed",
		"NewRSA", "OpenRSA", "ECDHFromSeed", "OpenECDH"}
	// These methods of package mechanism use a key, like all its functions but those in harmless.
	uses = append(uses, "mechanism", "o.Finish", "o.Update", "o.DigestKey", "o.Encode", "key.Encode")
	// These read at most the public attributes of a key.
	harmless := []string{"Double", "CheckKnownToAll", "UseOf", "UseToStore", "UseToWrap", "AskedOfUnwrap"}
	// These functions run their last argument in inSecret.
	runners := []string{"inSecret", "secretly", "holdNew", "withEP11Subkey", "withObject"}
	// These functions make or erase secrets. Their callers are checked instead.
	exempt := []string{"random", "secretOf", "newSecret", "free", "sealAEAD", "openAEAD", "sealHPKE", "openHPKE", "deriveSubkey"}

	type place struct {
		in     string         // name of the function that contains the place
		at     token.Position // position in the file
		secret bool           // the place is in a function literal that inSecret runs
		what   string         // name of the called function, or what is used
	}
	var touched []place           // places where keys are used
	calls := map[string][]place{} // all calls, by the name of the called function
	files := token.NewFileSet()
	for name, file := range parseReleaseFiles(t, files) {
		if strings.HasPrefix(name, "sealing_testbuild") {
			continue
		}
		for _, d := range file.Decls {
			f, ok := d.(*ast.FuncDecl)
			if !ok || f.Body == nil {
				continue
			}
			var within func(n ast.Node, secret bool)
			within = func(n ast.Node, secret bool) {
				ast.Inspect(n, func(n ast.Node) bool {
					switch e := n.(type) {
					case *ast.CallExpr:
						called := calledName(e)
						if slices.Contains(runners, called) {
							within(e.Args[len(e.Args)-1], true)
							return false
						}
						p := place{f.Name.Name, files.Position(e.Pos()), secret, called}
						calls[called] = append(calls[called], p)
						receiver, _, _ := strings.Cut(types.ExprString(e.Fun), ".")
						if slices.Contains(uses, called) || slices.Contains(uses, receiver+"."+called) || slices.Contains(uses, receiver) && !slices.Contains(harmless, called) {
							touched = append(touched, p)
						}
					case *ast.SelectorExpr:
						if e.Sel.Name == "bytes" {
							touched = append(touched, place{f.Name.Name, files.Position(e.Pos()), secret, "the bytes of a secret"})
						}
					}
					return true
				})
			}
			within(f.Body, false)
		}
	}
	// outside returns a chain of callers from p that never passes through inSecret, or nil if there
	// is none.
	var outside func(p place, path []string) []string
	outside = func(p place, path []string) []string {
		if p.secret || slices.Contains(exempt, p.in) || slices.Contains(path, p.in) {
			return nil
		}
		path = append(path, p.in)
		callers := calls[p.in]
		if len(callers) == 0 {
			return path
		}
		for _, c := range callers {
			if found := outside(c, path); found != nil {
				return found
			}
		}
		return nil
	}
	for _, p := range touched {
		if path := outside(p, nil); path != nil {
			t.Errorf("%s: %s in %s runs outside inSecret", p.at, p.what, strings.Join(path, ", called by "))
		}
	}
	if len(touched) < 20 {
		t.Errorf("the test found only %d uses of keys: have the functions in uses other names now?", len(touched))
	}
}

// parseReleaseFiles returns the parsed source files of a released build, by name.
func parseReleaseFiles(t *testing.T, files *token.FileSet) map[string]*ast.File {
	t.Helper()
	context := build.Default
	context.ToolTags = append(slices.Clone(context.ToolTags), "goexperiment.runtimesecret")
	p, err := context.ImportDir(".", 0)
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]*ast.File{}
	for _, name := range p.GoFiles {
		if all[name], err = parser.ParseFile(files, name, nil, 0); err != nil {
			t.Fatal(err)
		}
	}
	if all["secretmode_on.go"] == nil || all["secretmode_off.go"] != nil {
		t.Error("inSecret does not use runtime/secret in a released build")
	}
	return all
}

// calledName returns the name of the called function or method, without its package or receiver.
func calledName(e *ast.CallExpr) string {
	switch f := e.Fun.(type) {
	case *ast.Ident:
		return f.Name
	case *ast.SelectorExpr:
		return f.Sel.Name
	}
	return ""
}
