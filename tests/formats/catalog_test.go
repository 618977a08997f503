package formats_test

import (
	"fmt"
	"go/ast"
	"go/types"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
)

const catalogFile = "testdata/catalog.txt"

// catalog says which format a Go name belongs to, or that it is not stored. It is the only place
// that must follow when code moves.
type catalog struct {
	entries []*entry
	ignored map[string]bool // results of ignores
}

type entry struct {
	format  string // "": not stored
	pattern string // a Go name, or its beginning and a star
	isUsed  bool
}

func readCatalog(t *testing.T) *catalog {
	text, err := os.ReadFile(catalogFile)
	check(t, err)
	c := &catalog{ignored: map[string]bool{}}
	for line := range strings.Lines(string(text)) {
		if strings.TrimSpace(line) == "" || strings.HasPrefix(line, "#") {
			continue
		}
		format, patterns, _ := strings.Cut(line, "|")
		if format = strings.TrimSpace(format); strings.Trim(format, "- ") == "" || strings.TrimSpace(patterns) == "" {
			t.Fatalf("%s: a line must be `format | Go names` or `- reason | Go names`: %s", catalogFile, line)
		}
		if strings.HasPrefix(format, "-") {
			format = ""
		}
		for pattern := range strings.FieldsSeq(patterns) {
			c.entries = append(c.entries, &entry{format: format, pattern: pattern})
		}
	}
	return c
}

// lookUp returns the first entry that matches a Go name, or nil.
func (c *catalog) lookUp(name string) *entry {
	for _, e := range c.entries {
		if prefix, isPrefix := strings.CutSuffix(e.pattern, "*"); name == e.pattern || isPrefix && strings.HasPrefix(name, prefix) {
			e.isUsed = true
			return e
		}
	}
	return nil
}

// ignores reports whether the catalog calls a Go name, or a quoted text, not stored.
func (c *catalog) ignores(name string) bool {
	if _, known := c.ignored[name]; !known {
		e := c.lookUp(name)
		c.ignored[name] = e != nil && e.format == ""
	}
	return c.ignored[name]
}

// describeAll returns the facts of all formats, and what is wrong with the catalog.
func (f *finder) describeAll() (facts []fact, wrong []string) {
	d := &describer{finder: f, described: map[string]bool{}, facts: f.texts}
	objects, nodes := map[string]types.Object{}, map[string]ast.Node{}
	for name, found := range f.findings {
		objects[name] = found.object // also types inside functions, and those of libraries
	}
	for _, declared := range f.declarations {
		objects[declared.name], nodes[declared.name] = declared.object, declared.node
	}
	names := slices.Sorted(maps.Keys(objects))
	for _, name := range names {
		e := f.catalog.lookUp(name)
		if e == nil || e.format == "" {
			continue
		}
		switch o := objects[name].(type) {
		case *types.TypeName:
			encoding := f.findings[name].encoding
			if _, isStruct := o.Type().Underlying().(*types.Struct); isStruct && encoding == "" {
				wrong = append(wrong, name+": the test does not see who encodes this type. Extend `encoders` in find_test.go")
			}
			d.describe(fact{path: e.format, goName: name}, o.Type(), encoding)
		case *types.Const:
			d.addValues(e.format, []value{{o.Name(), o.Val()}})
		default:
			switch _, isTable := o.(*types.Var); {
			case e.format == "command":
				d.describeCommands(o)
			case isTable || strings.HasSuffix(name, ".String"):
				d.describeNames(e.format, nodes[name])
			default:
				d.facts = append(d.facts, fact{path: e.format + separator + "made by hand"})
			}
		}
	}
	for _, name := range names {
		if found, ok := f.findings[name]; ok && !d.described[name] && f.catalog.lookUp(name) == nil {
			wrong = append(wrong, fmt.Sprintf("%s %s. Add the line `name of its format | %[1]s`, or `- why it is not stored | %[1]s`", name, found.why))
		}
	}
	for _, e := range f.catalog.entries {
		if !e.isUsed {
			wrong = append(wrong, e.pattern+" is not in the source. If it has moved, write its new Go name, and keep the name of its format")
		}
	}
	return d.facts, wrong
}
