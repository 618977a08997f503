package cli

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/creack/pty"
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
)

// forEachCommand calls do with every visible command and group of commands, and with the words that
// name it.
func forEachCommand(do func(words []string, c *urfave.Command)) {
	var walk func(words []string, list []*urfave.Command)
	walk = func(words []string, list []*urfave.Command) {
		for _, c := range list {
			if c.Hidden {
				continue
			}
			words := append(words[:len(words):len(words)], c.Name)
			do(words, c)
			walk(words, c.Subcommands)
		}
	}
	walk(nil, newApp(command.Streams{Env: func(string) string { return "" }}).Commands)
}

func TestEveryCommandAndFlagIsCompleted(t *testing.T) {
	level.CI(t)
	parallel(t)
	f := newFakeNode(t)
	offers := func(want string, words ...string) {
		t.Helper()
		if out := f.mustRun("", append([]string{completeWord}, words...)...); !regexp.MustCompile(`(?m)^` + want + `\t`).MatchString(out) {
			t.Errorf("%q is not completed to %s: %s", words, want, out)
		}
	}
	forEachCommand(func(words []string, c *urfave.Command) {
		offers(c.Name, append(words[:len(words)-1:len(words)-1], c.Name[:1])...)
		if len(c.Flags) > 0 {
			out := f.mustRun("", append(append([]string{completeWord}, words...), "-")...)
			for _, flag := range c.VisibleFlags() {
				if !strings.Contains(out, "--"+flag.Names()[0]+"\t") {
					t.Errorf("%q does not offer --%s", words, flag.Names()[0])
				}
			}
		}
	})
}

// TestCompletionInShells types command lines into each shell, presses Tab, and has the shell show
// the line.
func TestCompletionInShells(t *testing.T) {
	level.CI(t)
	parallel(t)
	for shell, start := range map[string]struct{ command, setup string }{
		"bash": {"bash --norc", `source <(tumbler completion bash); bind -x '"\C-t": echo "[$READLINE_LINE]"; READLINE_LINE='`},
		"zsh": {"zsh -f", `bindkey -e; tumbler completion zsh >_tumbler; fpath+=$PWD; autoload compinit; compinit -uD; ` +
			`show() { echo "[$BUFFER]"; BUFFER= }; zle -N show; bindkey '^T' show`},
		"fish": {"fish --no-config", `tumbler completion fish | source; bind \ct 'echo "["(commandline)"]"; commandline ""'`},
	} {
		t.Run(shell, func(t *testing.T) {
			dir, words := t.TempDir(), strings.Fields(start.command)
			need.Programs(t, words[0])
			mustWrite(t, filepath.Join(dir, "rotate.order"), "")
			process := exec.Command(words[0], words[1:]...)
			process.Dir, process.Env = dir, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + t.TempDir(), "TERM=dumb", "CLOUDTKEFILES=tke", "GORACE=atexit_sleep_ms=0",
				"PLANTED_BUG=" + os.Getenv("PLANTED_BUG")}
			terminal, err := pty.StartWithSize(process, &pty.Winsize{Rows: 50, Cols: 300})
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _, _, _ = process.Process.Kill(), process.Wait(), terminal.Close() }()
			screen := newScreen(terminal)
			press := func(keys, want string) {
				t.Helper()
				if _, err := terminal.WriteString(keys); err != nil {
					t.Fatal(err)
				}
				screen.wait(t, want)
			}
			press(start.setup+"; echo re''ady\n", `(?s)ready\r\n.*[#$%>] `)
			const add = "tumbler tke mk-add --random --description x --generate-password"
			for typed, want := range map[string]string{
				"tumbler tke auto-mk-ro":                     "tumbler tke auto-mk-rotate",
				"tumbler --address host:8443 noti":           "tumbler --address host:8443 notifications",
				"tumbler kms key delete orders --fo":         "tumbler kms key delete orders --force",
				"tumbler tke auto-mk-rotate --policy on":     "tumbler tke auto-mk-rotate --policy online",
				"tumbler version --output=j":                 "tumbler version --output=json",
				"tumbler completion f":                       "tumbler completion fish",
				"tumbler tke order sign rot":                 "tumbler tke order sign rotate.order",
				"tumbler kms key wrap k --in rot":            "tumbler kms key wrap k --in rotate.order",
				add + " -- rot":                              add + " -- rotate.order",
				"tumbler tke sigkeys $(touch touched) --fil": "tumbler tke sigkeys $(touch touched) --files",
			} {
				press(typed+"\t\x14", `\[`+regexp.QuoteMeta(want)+` ?\]`)
			}
			for _, name := range []string{"tke", "touched"} {
				if _, err := os.Stat(filepath.Join(dir, name)); err == nil {
					t.Errorf("completion ran a command, which created %s", name)
				}
			}
		})
	}
}

func TestAllHelpFits(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	check := func(words []string, _ *urfave.Command) {
		for line := range strings.SplitSeq(f.mustRun("", append(words, "--help")...), "\n") {
			if utf8.RuneCountInString(line) > command.Columns {
				t.Errorf("the help of %q has a line that is too long:\n%s", words, line)
			}
		}
	}
	check(nil, nil)
	forEachCommand(check)
}
