package cli

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"
)

var brokenListItem = regexp.MustCompile(`(?m)^\.nf\n +[0-9-].*\\e$`)

func TestEveryCommandHasAManualPageWithItsFlags(t *testing.T) {
	parallel(t)
	dir := filepath.Join(t.TempDir(), "man1")
	newFakeNode(t).mustPrint("manual pages", "", "manual", dir)
	forEachCommand(func(words []string, c *urfave.Command) {
		page, err := os.ReadFile(filepath.Join(dir, "tumbler-"+strings.Join(words, "-")+".1"))
		if err != nil {
			t.Fatal(err)
		}
		text := strings.ReplaceAll(string(page), `\-`, "-")
		if !strings.Contains(text, "\n.B tumbler "+strings.Join(words, " ")+"\n") {
			t.Errorf("the page of %q is about another command:\n%s", words, text)
		}
		if line := brokenListItem.FindString(text); line != "" {
			t.Errorf("the page of %q breaks an item of a list as if it were a command: shorten %q", words, line)
		}
		for _, flag := range c.VisibleFlags() {
			if !strings.Contains(text, "\n.B --"+flag.Names()[0]) {
				t.Errorf("the page of %q lacks --%s", words, flag.Names()[0])
			}
		}
	})
}

func TestTextOfTheHelpStaysTextInAManualPage(t *testing.T) {
	parallel(t)
	page := manualPage([]string{"tumbler", "x"}, &urfave.Command{Usage: "Do", Description: ".so /etc/passwd\n'br\n\n   tumbler x --in 'a\\n' ~/b"})
	want := "\\&.so /etc/passwd\n\\(aqbr\n.PP\n.nf\n     tumbler x \\-\\-in \\(aqa\\en\\(aq \\(ti/b\n.fi\n"
	if !strings.Contains(page, want) {
		t.Errorf("want\n%s\nin\n%s", want, page)
	}
}
