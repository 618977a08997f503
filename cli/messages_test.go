package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// TestCommandsThatMessagesNameExist checks each command that the source code quotes, as in
// `tumbler kms key list`.
func TestCommandsThatMessagesNameExist(t *testing.T) {
	parallel(t)
	all, found := newApp(command.Streams{Env: func(string) string { return "" }}).Commands, 0
	quoted := regexp.MustCompile("`tumbler((?: [a-z][a-z0-9-]*)+)")
	err := filepath.WalkDir("..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := os.ReadFile(path)
		for _, match := range quoted.FindAllSubmatch(text, -1) {
			found++
			for list, words := all, strings.Fields(string(match[1])); len(list) > 0 && len(words) > 0; words = words[1:] {
				n := slices.IndexFunc(list, func(c *urfave.Command) bool { return c.HasName(words[0]) && !c.Hidden })
				if n < 0 {
					t.Errorf("%s names the command tumbler%s, which does not exist", path, match[1])
					break
				}
				list = list[n].Subcommands
			}
		}
		return err
	})
	if err != nil || found < 100 {
		t.Errorf("found %d commands: %v", found, err)
	}
}

// TestErrorsNameTheirLimit finds errors for callers that say "too large" or the like, and have no
// number.
func TestErrorsNameTheirLimit(t *testing.T) {
	parallel(t)
	tooMuch := regexp.MustCompile(`(WithDetail|UsageErrorf|addProblem|refuse)\(.*[Tt]oo (many|much|long|large|big|short|small|deep).*`)
	number := regexp.MustCompile(`[0-9]|%[dv]|, limit\)`)
	// The limit is that of an OpenID provider or of the caller, or depends on the other callers.
	unknown := regexp.MustCompile(`your groups|this sign-in|the call took|from this adapter`)
	err := filepath.WalkDir("..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := os.ReadFile(path)
		for line := range strings.Lines(string(text)) {
			if strings.Contains(line, "oo ") && tooMuch.MatchString(line) && !number.MatchString(line) && !unknown.MatchString(line) {
				t.Errorf("%s names no limit: %s", path, line)
			}
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}
