package layers_test

import (
	"go/ast"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// rawReads are the ways to read a file or standard input, or to parse a key pair, that do not take
// the variants of a text.
var rawReads = regexp.MustCompile(`^(os|durable|fs)\.ReadFile$|^os\.(Open|OpenRoot|DirFS|Stdin|O_RDONLY)$|^tls\.(Load)?X509KeyPair$|` +
	`\.(ReadBytes|AppendCertsFromPEM)$|^textfile\.ReadAll$`)

// readsRaw reports whether a name in a file is one of rawReads, or the standard input of a command.
func readsRaw(f sourceFile, name string) bool {
	return rawReads.MatchString(name) || strings.HasPrefix(f.name, "cli/") && (strings.HasSuffix(name, ".Input") || strings.HasSuffix(name, "Streams.In"))
}

// rawReaders returns the functions of the program that use rawReads, with their package.
func rawReaders(all []sourceFile) (found []string) {
	for _, f := range all {
		for _, declaration := range f.syntax.Decls {
			name := "(variables)"
			if function, ok := declaration.(*ast.FuncDecl); ok {
				name = nameOf(function)
			}
			ast.Inspect(declaration, func(n ast.Node) bool {
				if call, ok := n.(*ast.CallExpr); ok && dottedName(call.Fun) == "asTerminal" { // it reads nothing
					return false
				}
				if use, ok := n.(*ast.SelectorExpr); ok && f.isProduct() && readsRaw(f, dottedName(use)) {
					found = append(found, f.pkg+" "+name)
				}
				return true
			})
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// TestFilesOfPeopleHaveOneReader fails if a function reads a file without the text functions of
// package textfile, unless testdata/readers.txt says why it may.
func TestFilesOfPeopleHaveOneReader(t *testing.T) {
	text, err := os.ReadFile("testdata/readers.txt")
	if err != nil {
		t.Fatal(err)
	}
	for _, wrong := range wrongReaders(rawReaders(sources(t)), string(text)) {
		t.Error(wrong)
	}
}

// wrongReaders compares readers with the text of readers.txt, and returns a message for each
// mistake.
func wrongReaders(readers []string, text string) (wrong []string) {
	unlisted := slices.Clone(readers)
	for line := range strings.Lines(text) {
		entry, reason, ok := strings.Cut(line, "|")
		if entry = strings.TrimSpace(entry); !ok || strings.HasPrefix(line, "#") || strings.TrimSpace(reason) == "" {
			continue
		}
		covers := func(reader string) bool { return reader == entry || strings.HasPrefix(reader, entry+" ") }
		if unlisted = slices.DeleteFunc(unlisted, covers); !slices.ContainsFunc(readers, covers) {
			wrong = append(wrong, entry+": remove it from readers.txt")
		}
	}
	for _, reader := range unlisted {
		wrong = append(wrong, reader+": read the file with textfile.Read, ReadSecret or ReadPEM, or say in readers.txt why not")
	}
	return wrong
}

func TestOtherWaysToReadAreFound(t *testing.T) {
	found := rawReaders([]sourceFile{parse(t, "cli/low.go", `package low
var read = durable.ReadFile
func A() { os.ReadFile("") }
func B() { io.ReadAll(i.Input) }
func D() { io.ReadAll(i.Streams.In) }
func C() { asTerminal(i.Streams.In); textfile.Read(""); os.Create("") }`)})
	got := strings.Join(wrongReaders(found, "cli A | binary\ncli B |\ncli C | binary\n"), "\n")
	if !regexp.MustCompile(`^cli C: remove.*\ncli \(variables\): read.*\ncli B: read.*\ncli D: read.*$`).MatchString(got) {
		t.Error(got)
	}
}
