package web

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// details are the columns that a phone may hide. None of them says whether something works, or how
// it has ended.
var details = []string{"Class", "Created", "Groups", "Key part", "Key ring", "Keystore", "Keystores", "Location", "Registered", "Size",
	"Templates", "Tried by", "Type", "Updated", "Uses", "Versions"}

// TestPhonesHideNoStatus reads all tables in the templates. A cell of the class wide, which phones
// hide, must be in a column of details, or have only a time.
func TestPhonesHideNoStatus(t *testing.T) {
	tables, wideCells := regexp.MustCompile(`(?s)<table.*?</table>`), regexp.MustCompile(`<(t[hd]) [^>]*\bwide\b[^>]*>(.*?)</t[hd]>`)
	files, err := filepath.Glob("templates/*.html")
	if err != nil || len(files) == 0 {
		t.Fatalf("found no templates: %v", err)
	}
	for _, file := range append(files, "theme/templates/theme.html", "../../cli/tke/app/page.html") {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, table := range tables.FindAllString(string(text), -1) {
			unnamed := 0
			for _, cell := range wideCells.FindAllStringSubmatch(table, -1) {
				switch element, content := cell[1], cell[2]; {
				case element == "th" && !slices.Contains(details, content):
					t.Errorf("%s: phones hide the column %q", file, content)
					fallthrough
				case element == "th":
					unnamed--
				case strings.Contains(content, `class="tag`):
					t.Errorf("%s: phones hide the tag in %s", file, content)
					fallthrough
				case !strings.HasPrefix(content, "<time "):
					unnamed++
				}
			}
			if unnamed != 0 {
				t.Errorf("%s: phones hide a cell whose column has no name, or only the name, in %.150s", file, table)
			}
		}
	}
}
