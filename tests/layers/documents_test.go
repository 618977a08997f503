package layers_test

import (
	"bytes"
	"errors"
	"go/ast"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"unicode"
)

// maxDocument is the largest allowed size of a Markdown file, in bytes. Split a larger file by
// topic.
const maxDocument = 30_000

// TestDocumentsNameWhatExists checks the size and the links of every Markdown file, and the files,
// make targets and functions that it names.
func TestDocumentsNameWhatExists(t *testing.T) {
	names, functions := declarations(t), 0
	for _, file := range files(t, ".md") {
		text, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			t.Fatal(err)
		}
		if len(text) > maxDocument {
			t.Errorf("%s has %d bytes, but at most %d are allowed: split it by topic", file, len(text), maxDocument)
		}
		wrong, found := checkDocument(file, string(text), names)
		for _, w := range wrong {
			t.Errorf("%s: %s", file, w)
		}
		functions += found
	}
	if functions < 50 {
		t.Errorf("found only %d names of functions in all documents: checkDocument does not recognize them", functions)
	}
}

// TestSourcesNameExistingPages checks each page of the manual that code, configurations, scripts
// and packaging name.
func TestSourcesNameExistingPages(t *testing.T) {
	found := 0
	for _, suffix := range []string{".go", ".c", ".html", ".yaml", ".yml", ".sh", ".mk", ".service", "Makefile"} {
		for _, file := range files(t, suffix) {
			text, err := os.ReadFile(filepath.Join(root, file))
			if err != nil {
				t.Fatal(err)
			}
			for _, page := range manualPage.FindAllString(string(text), -1) {
				found++
				if _, err := os.Stat(filepath.Join(root, page)); err != nil {
					t.Errorf("%s names %s, which does not exist", file, page)
				}
			}
		}
	}
	if found < 50 {
		t.Errorf("found only %d names of pages: the test does not recognize them", found)
	}
}

// TestQuotedMessagesExist checks that the source code contains each message that
// docs/operate/troubleshooting.md quotes, in a block quote or in a column "the message says".
func TestQuotedMessagesExist(t *testing.T) {
	var code []byte
	for _, file := range append(files(t, ".go"), "pkcs11/front/front.c") {
		if strings.HasPrefix(file, "tests/") || strings.HasSuffix(file, "_test.go") {
			continue
		}
		text, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			t.Fatal(err)
		}
		code = append(code, text...)
	}
	document, err := os.ReadFile(filepath.Join(root, "docs/operate/troubleshooting.md"))
	if err != nil {
		t.Fatal(err)
	}
	quotes := quote.FindAllSubmatch(document, -1)
	tables := bytes.Join(quoteTable.FindAll(document, -1), nil)
	rows := quoteRow.FindAllSubmatch(tables, -1)
	if len(rows) == 0 {
		t.Error("found no table of messages in docs/operate/troubleshooting.md: the test does not recognize it")
	}
	for _, q := range slices.Concat(quotes, rows) {
		if !bytes.Contains(code, q[1]) {
			t.Errorf("docs/operate/troubleshooting.md quotes %q, but no source file contains this text: quote the current message", q[1])
		}
	}
	if len(quotes) < 10 {
		t.Errorf("found only %d quotes in docs/operate/troubleshooting.md: the test does not recognize them", len(quotes))
	}
}

func TestWrongNamesInDocumentsAreFound(t *testing.T) {
	text := "## A `heading`: of two\n[a](missing.md) [b](https://example.org) [c](#a-heading-of-two) [d](#a-heading) [e](README.md#nothing) `fsm.tx.cutover` `fsm.tx.flap` `order.Needs` `make help` `make chaos` `make nothing` `fsm/nothing.go` `raft.Apply`"
	want := []string{"no file missing.md", "no heading #a-heading", "no heading README.md#nothing", "no function fsm.tx.flap", "no make target nothing", "no file fsm/nothing.go"}
	if got, _ := checkDocument("CONTRIBUTING.md", text, declarations(t)); !slices.Equal(got, want) {
		t.Errorf("%q, not %q", got, want)
	}
}

// TestEveryModelStepIsExplained compares the steps of the Promela model with the table in its
// README.
func TestEveryModelStepIsExplained(t *testing.T) {
	readme, err := os.ReadFile(filepath.Join(root, "tests/model/README.md"))
	if err != nil {
		t.Fatal(err)
	}
	steps := 0
	for _, file := range files(t, ".pml") {
		model, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			t.Fatal(err)
		}
		for _, step := range modelStep.FindAllStringSubmatch(string(model), -1) {
			steps++
			if name := "`" + step[1] + "`"; !strings.Contains(string(readme), name) {
				t.Errorf("tests/model/README.md does not explain %s", name)
			}
		}
	}
	if steps < 25 {
		t.Errorf("found only %d steps in the model: the test does not recognize them", steps)
	}
}

// TestEveryFolderOfTestsIsExplained compares the folders of tests with the tables in its README.
func TestEveryFolderOfTestsIsExplained(t *testing.T) {
	readme, err := os.ReadFile(filepath.Join(root, "tests/README.md"))
	if err != nil {
		t.Fatal(err)
	}
	for _, parent := range []string{"", "fixtures"} {
		entries, err := os.ReadDir(filepath.Join(root, "tests", parent))
		if err != nil {
			t.Fatal(err)
		}
		for _, entry := range entries {
			name := path.Join(parent, entry.Name())
			hasRow := bytes.Contains(readme, []byte("\n| `"+name+"` |"))
			if entry.IsDir() && name != "fixtures" && !hasRow {
				t.Errorf("tests/README.md has no row for the folder %s", name)
			}
		}
	}
}

// makefiles returns the text of the Makefile, and of the files that it includes. If it cannot read
// a file, the targets of that file count as missing.
var makefiles = sync.OnceValue(func() string {
	text, _ := os.ReadFile(filepath.Join(root, "Makefile"))
	all := string(text)
	for _, line := range include.FindAllStringSubmatch(all, -1) {
		for file := range strings.FieldsSeq(line[1]) {
			text, _ = os.ReadFile(filepath.Join(root, file))
			all += "\n" + string(text)
		}
	}
	return all
})

var (
	include    = regexp.MustCompile(`(?m)^include (.+)$`)
	manualPage = regexp.MustCompile(`\bdocs/[\w/-]+\.md`)
	modelStep  = regexp.MustCompile(`(?m)^(?:inline|active (?:\[\w+\] )?proctype) (\w+)\(`)
	goBlock    = regexp.MustCompile("(?s)```go\n.*?```") // generic functions look like links
	link       = regexp.MustCompile(`\]\(([^)#]*)#?([^)]*)\)`)
	heading    = regexp.MustCompile(`(?m)^#+ .+$`)
	quote      = regexp.MustCompile(`(?m)^> (.+)$`)
	quoteTable = regexp.MustCompile(`(?m)^\| the message says .*\n(?:\|.*\n)+`)
	quoteRow   = regexp.MustCompile("(?m)^\\| `([^`]+)`")
	codeSpan   = regexp.MustCompile("`([^`\n]+)`")
	function   = regexp.MustCompile(`^([a-z/]+)\.((?:[A-Za-z]+\.)?[A-Za-z]+)$`)
	// Documents for users: names like a.b in them are configuration keys and loggers, not
	// functions.
	forUsers = regexp.MustCompile(`^(README|CHANGELOG|docs/(operate|administer|reference/(access|early-releases|performance|ports)|design/(security|testing)|use/api-v2))`)
	source   = regexp.MustCompile(`^[\w/.-]+/[\w.-]+\.(?:go|md|mk|txt|pml|sh)$`)
)

// checkDocument returns a message for each file, heading, make target and function that a document
// names but that does not exist. It also returns how many functions the document names.
func checkDocument(file, text string, names map[string]bool) (wrong []string, functions int) {
	exists := func(path string) bool {
		_, err := os.Stat(filepath.Join(root, path))
		return err == nil
	}
	for _, l := range link.FindAllStringSubmatch(goBlock.ReplaceAllString(text, ""), -1) {
		if strings.Contains(l[1], ":") {
			continue
		}
		target := text
		if l[1] != "" {
			content, err := os.ReadFile(filepath.Join(root, filepath.Dir(file), l[1]))
			if target = string(content); errors.Is(err, fs.ErrNotExist) {
				wrong = append(wrong, "no file "+l[1])
				continue
			}
		}
		if l[2] != "" && !slices.ContainsFunc(heading.FindAllString(target, -1), func(h string) bool { return anchor(h) == l[2] }) {
			wrong = append(wrong, "no heading "+l[1]+"#"+l[2])
		}
	}
	for _, span := range codeSpan.FindAllStringSubmatch(text, -1) {
		name := span[1]
		if target, ok := strings.CutPrefix(name, "make "); ok {
			if target, _, _ = strings.Cut(target, " "); !strings.Contains(makefiles(), "\n"+target+":") {
				wrong = append(wrong, "no make target "+target)
			}
			continue
		}
		if source.MatchString(name) {
			if !exists(name) && !exists(filepath.Join(filepath.Dir(file), name)) {
				wrong = append(wrong, "no file "+name)
			}
			continue
		}
		f := function.FindStringSubmatch(name)
		if f == nil || !names[filepath.Base(f[1])] || forUsers.MatchString(file) || strings.HasSuffix(name, ".md") || strings.HasSuffix(name, ".pml") {
			continue
		}
		if functions++; !names[filepath.Base(f[1])+"."+f[2]] {
			wrong = append(wrong, "no function "+name)
		}
	}
	return wrong, functions
}

// anchor returns the part of a link after # that refers to a heading, as GitHub derives it.
func anchor(heading string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r == ' ':
			return '-'
		case unicode.IsLetter(r), unicode.IsDigit(r), r == '-', r == '_':
			return unicode.ToLower(r)
		}
		return -1
	}, strings.TrimLeft(heading, "# "))
}

// declarations returns the names of all packages, and of their top-level declarations and methods:
// `fsm`, `fsm.Store`, `fsm.Store.View`. It adds the constants whose values look like such a name,
// as the action `keys.wrap` does.
func declarations(t *testing.T) map[string]bool {
	t.Helper()
	names := map[string]bool{}
	for _, f := range sources(t) {
		pkg := path.Base(f.pkg)
		names[pkg] = true
		for _, d := range f.syntax.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				names[pkg+"."+nameOf(d)] = true
			case *ast.GenDecl:
				for _, spec := range d.Specs {
					switch spec := spec.(type) {
					case *ast.TypeSpec:
						names[pkg+"."+spec.Name.Name] = true
					case *ast.ValueSpec:
						for _, n := range spec.Names {
							names[pkg+"."+n.Name] = true
						}
						for _, value := range spec.Values {
							if text, ok := value.(*ast.BasicLit); ok && strings.Contains(text.Value, ".") {
								names[strings.Trim(text.Value, `"`)] = true
							}
						}
					}
				}
			}
		}
	}
	return names
}
