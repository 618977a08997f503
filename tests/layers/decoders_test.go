package layers_test

import (
	"go/ast"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// decodingCalls are calls that read bytes from outside the process.
var decodingCalls = regexp.MustCompile(`\.(Unmarshal|NewDecoder|DecodeString|AppendDecode|ParseForm|ParseCertificate|ParsePKCS8PrivateKey)$|` +
	`^(pem|binary|hex)\.Decode$|^(tar|sstable)\.NewReader$|^binary\.BigEndian\.Uint(16|32|64)$`)

// decoders returns the functions of the program that make decodingCalls, with their package:
// `cluster decodeHello`, `cluster header.decode`.
func decoders(all []sourceFile) (found []string) {
	for _, f := range all {
		for _, declaration := range f.syntax.Decls {
			function, ok := declaration.(*ast.FuncDecl)
			if !ok || !f.isProduct() {
				continue
			}
			ast.Inspect(function, func(n ast.Node) bool {
				if call, ok := n.(*ast.CallExpr); ok && decodingCalls.MatchString(dottedName(call.Fun)) {
					found = append(found, f.pkg+" "+nameOf(function))
				}
				return true
			})
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// dottedName returns the source text of an expression such as a.b.c. Of a longer expression it
// returns only the names after the last part that is no name.
func dottedName(e ast.Expr) string {
	switch x := e.(type) {
	case *ast.Ident:
		return x.Name
	case *ast.SelectorExpr:
		return dottedName(x.X) + "." + x.Sel.Name
	}
	return ""
}

// nameOf returns the name of a function, or Type.Method for a method.
func nameOf(f *ast.FuncDecl) string {
	if f.Recv == nil {
		return f.Name.Name
	}
	receiver := f.Recv.List[0].Type
	if pointer, ok := receiver.(*ast.StarExpr); ok {
		receiver = pointer.X
	}
	if generic, ok := receiver.(*ast.IndexExpr); ok {
		receiver = generic.X
	}
	return dottedName(receiver) + "." + f.Name.Name
}

// TestEveryDecoderIsFuzzed compares the decoders of the program with testdata/decoders.txt. For
// each decoder that file names the fuzz tests, or says why the decoder needs none.
func TestEveryDecoderIsFuzzed(t *testing.T) {
	text, err := os.ReadFile("testdata/decoders.txt")
	if err != nil {
		t.Fatal(err)
	}
	found := decoders(sources(t))
	if len(found) < 50 {
		t.Fatalf("found only %d decoders in the whole program: decodingCalls no longer matches the source", len(found))
	}
	for _, wrong := range wrongDecoders(found, string(text)) {
		t.Error(wrong)
	}
}

// TestDecodersWithoutAFuzzTestAreFound checks that decoders and wrongDecoders find one mistake of
// each kind.
func TestDecodersWithoutAFuzzTestAreFound(t *testing.T) {
	found := decoders([]sourceFile{parse(t, "low/low.go", `package low
func A() { json.Unmarshal(nil, nil) }
func (x *X) B() { _ = func() { n := binary.BigEndian.Uint32(x.b) } }
func C() { base64.StdEncoding.Strict().DecodeString("") }
func D() { json.Marshal(nil); x.Decode(); binary.BigEndian.PutUint32(nil, 0) }`)})
	if want := []string{"low A", "low C", "low X.B"}; !slices.Equal(found, want) {
		t.Errorf("found %q, not %q", found, want)
	}
	got := wrongDecoders([]string{"fsm Decode", "fsm Unlisted", "fsm Bare", "kms ParseID"},
		"# a comment\n\nfsm Decode | FuzzDecode FuzzNoSuch\nfsm Bare |\nfsm Gone | FuzzDecode\nkms ParseID | - it is small\n")
	want := []string{
		"fsm Bare: name its fuzz test, or say why it needs none",
		"fsm Decode: fsm has no FuzzNoSuch",
		"fsm Gone: there is no such decoder",
		"fsm Unlisted: write a fuzz test, and add a line to decoders.txt",
	}
	if !slices.Equal(got, want) {
		t.Errorf("found\n%s\nnot\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// wrongDecoders compares decoders with the text of decoders.txt, and returns a message for each
// mistake. Each line of the text is `decoder | fuzz tests`, or `decoder | - reason` if the decoder
// needs no fuzz test.
func wrongDecoders(decoders []string, text string) (wrong []string) {
	list := map[string]string{}
	for line := range strings.Lines(text) {
		if decoder, tests, ok := strings.Cut(line, "|"); ok && !strings.HasPrefix(line, "#") {
			list[strings.TrimSpace(decoder)] = strings.TrimSpace(tests)
		}
	}
	for _, decoder := range decoders {
		if _, known := list[decoder]; !known {
			wrong = append(wrong, decoder+": write a fuzz test, and add a line to decoders.txt")
		}
	}
	for decoder, tests := range list {
		pkg, _, _ := strings.Cut(decoder, " ")
		switch {
		case !slices.Contains(decoders, decoder):
			wrong = append(wrong, decoder+": there is no such decoder")
		case strings.TrimLeft(tests, "- ") == "":
			wrong = append(wrong, decoder+": name its fuzz test, or say why it needs none")
		case !strings.HasPrefix(tests, "-"):
			for name := range strings.FieldsSeq(tests) {
				if !declaresTest(pkg, name) {
					wrong = append(wrong, decoder+": "+pkg+" has no "+name)
				}
			}
		}
	}
	slices.Sort(wrong)
	return wrong
}

// declaresTest reports whether a test file of the package declares the function.
func declaresTest(pkg, name string) bool {
	tests, _ := filepath.Glob(filepath.Join(root, pkg, "*_test.go"))
	return slices.ContainsFunc(tests, func(file string) bool {
		text, err := os.ReadFile(file)
		return err == nil && strings.Contains(string(text), "\nfunc "+name+"(")
	})
}
