package main

import (
	"bytes"
	"errors"
	"fmt"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/rogpeppe/go-internal/txtar"
)

// mutant is a bug that the command plants.
type mutant struct {
	name    string // name of the file in planted/, without .txt
	title   string // what the program does wrong with the bug
	file    string // source file that gets the bug
	pkg     string // package of the test that must fail
	test    string // name of the test, or Test/scenario
	short   bool   // also planted with -short
	changes []change
}

// change replaces the text old by the text new in a source file. old must occur exactly once.
type change struct{ file, old, new string }

// runPattern returns a value for `go test -run` that selects only the test of the mutant.
func (m *mutant) runPattern() string {
	elements := strings.Split(m.test, "/")
	for i, e := range elements {
		elements[i] = "^" + regexp.QuoteMeta(e) + "$"
	}
	return strings.Join(elements, "/")
}

// readAll reads all mutants in a directory.
func readAll(dir string) ([]*mutant, error) {
	paths, err := filepath.Glob(filepath.Join(dir, "*.txt"))
	if err != nil {
		return nil, err
	}
	var all []*mutant
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		m, err := parse(text)
		if err != nil {
			return nil, fmt.Errorf("parsing %s: %w", path, err)
		}
		m.name = strings.TrimSuffix(filepath.Base(path), ".txt")
		all = append(all, m)
	}
	return all, nil
}

// parse parses the file of a mutant (in txtar format). It starts with lines `name: value`. Then it
// has pairs of sections: `old` has a text of the source file, and `new` has its replacement. A
// section `old FILE` is for another source file.
func parse(text []byte) (*mutant, error) {
	archive, m := txtar.Parse(text), new(mutant)
	fields := map[string]func(string){
		"title": func(v string) { m.title = v },
		"file":  func(v string) { m.file = v },
		"test":  func(v string) { m.pkg, m.test, _ = strings.Cut(v, " ") },
		"short": func(v string) { m.short = v == "yes" },
	}
	for line := range strings.Lines(strings.TrimSpace(string(archive.Comment))) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), ": ")
		if fields[name] == nil {
			return nil, fmt.Errorf("unknown line %q", line)
		}
		fields[name](value)
	}
	if m.title == "" || m.file == "" || m.pkg == "" || m.test == "" {
		return nil, errors.New("the lines title, file and test are necessary")
	}
	for i, f := range archive.Files {
		name, file, elsewhere := strings.Cut(f.Name, " ")
		if want := []string{"old", "new"}[i%2]; name != want || elsewhere && i%2 == 1 {
			return nil, fmt.Errorf("section %d is %q, but should be %q", i+1, f.Name, want)
		}
		if !elsewhere {
			file = m.file
		}
		if i%2 == 0 {
			m.changes = append(m.changes, change{file: file, old: strings.TrimSuffix(string(f.Data), "\n")})
		} else {
			m.changes[i/2].new = strings.TrimSuffix(string(f.Data), "\n")
		}
	}
	if len(m.changes) == 0 || len(archive.Files)%2 != 0 {
		return nil, errors.New("a section `old` and a section `new` are necessary for each change")
	}
	return m, nil
}

// plant returns the content of the changed source files, by their paths relative to root.
func (m *mutant) plant(root string) (map[string][]byte, error) {
	planted := map[string][]byte{}
	for i, c := range m.changes {
		content, again := planted[c.file]
		if !again {
			var err error
			if content, err = os.ReadFile(filepath.Join(root, c.file)); err != nil {
				return nil, err
			}
		}
		if n := bytes.Count(content, []byte(c.old)); n != 1 || c.old == c.new {
			return nil, fmt.Errorf("%s: the old text of change %d occurs %d times in %s: it must occur exactly once, and differ from the new text", m.name, i+1, n, c.file)
		}
		planted[c.file] = bytes.Replace(content, []byte(c.old), []byte(c.new), 1)
	}
	for file, content := range planted {
		if _, err := parser.ParseFile(token.NewFileSet(), file, content, parser.SkipObjectResolution); err != nil {
			return nil, fmt.Errorf("%s: the changed file is not valid Go: %w", m.name, err)
		}
	}
	return planted, nil
}
