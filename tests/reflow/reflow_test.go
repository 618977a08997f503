package reflow_test

import (
	"flag"
	"go/format"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/reflow"
)

var update = flag.Bool("update", false, "wrap the files, instead of failing")

func TestWidthOfCommentsAndProse(t *testing.T) {
	level.WithoutRace(t)
	root, err := os.OpenRoot("../..")
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	files := 0
	err = fs.WalkDir(root.FS(), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains([]string{".git", "bin", "testdata", "node_modules"}, entry.Name()):
			return fs.SkipDir
		case !entry.Type().IsRegular():
			return nil
		}
		text, err := root.ReadFile(name)
		if err != nil {
			return err
		}
		files++
		switch want, err := wrapped(name, string(text)); {
		case err != nil:
			t.Errorf("%s: %v", name, err)
		case want != string(text) && *update:
			return root.WriteFile(name, []byte(want), 0o600)
		case want != string(text):
			t.Errorf("%s has a comment or prose of more than %d columns: run `make format`", name, reflow.Width)
		}
		return nil
	})
	if err != nil || files < 500 {
		t.Errorf("read %d files (%v)", files, err)
	}
}

func wrapped(name, text string) (string, error) {
	switch strings.TrimPrefix(path.Ext("."+path.Base(name)), ".") {
	case "go":
		result, err := reflow.Go(text)
		if err != nil || result == text {
			return result, err
		}
		formatted, err := format.Source([]byte(result))
		return string(formatted), err
	case "md":
		return reflow.Markdown(text), nil
	case "c", "js", "pml":
		return reflow.Comments(text, "//"), nil
	case "Makefile", "Containerfile", "mk", "service", "sh", "yaml", "yml":
		return reflow.Comments(text, "#"), nil
	}
	return text, nil
}

// In these cases, … stands for 90 columns of words.
func TestWrapping(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"paragraph.md", "… and some more\nwords.", "… and some\nmore words."},
		{"list.md", "1. … and more\n   words.\n2. Next", "1. … and\n   more words.\n2. Next"},
		{"code span.md", "… `make format` it", "…\n`make format` it"},
		{"no new list.md", "… nine less - one", "… nine\nless - one"},
		{"end of a line.md", "… and some more\nwords.\nA new line.", "… and some\nmore words.\nA new line."},
		{"table.md", "| … | and some more |", ""},
		{"fence.md", "```\n… and some more\n```", ""},
		{"quote.md", "> … and some more", ""},
		{"comment.go", "// … and some more\npackage p\n", "// … and\n// some more\npackage p\n"},
		{"code.go", "// Use:\n//\n//\t… and some more\npackage p\n", ""},
		{"string.go", "package p\n\nconst s = `\n// … and some more\n`\n", ""},
		{"directive.go", "package p\n\n//go:generate … and some more\n", ""},
		{"nested.yaml", "#   # … and more", "#   # … and\n#   # more"},
		{"nested setting.yaml", "#   # … and more\n#   # key:", "#   # … and\n#   # more\n#   # key:"},
		{"twice nested.yaml", "#   #   # … more\n#   #   a: b", "#   #   # …\n#   #   # more\n#   #   a: b"},
		{"digits.yaml", "# … and some more\n# grep11: 1", "# … and\n# some more\n# grep11: 1"},
		{"item.yaml", "#   - url: … and more", ""},
		{"section.service", "# … and some more\n# [Unit]", "# … and\n# some more\n# [Unit]"},
		{"export.sh", "# … and some more\n# export A=b", "# … and\n# some more\n# export A=b"},
		{"setting.yaml", "# … and some more\n# key: value", "# … and\n# some more\n# key: value"},
	} {
		expand := strings.NewReplacer("…", strings.Repeat("word ", 17)+"words").Replace
		if c.want == "" {
			c.want = c.text
		}
		if got, err := wrapped(c.name, expand(c.text)); err != nil || got != expand(c.want) {
			t.Errorf("%s: got %q (%v), want %q", c.name, got, err, expand(c.want))
		}
	}
}
