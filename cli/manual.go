package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/node"
)

func manualCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "manual",
		Usage:     "Write the help of every command as manual pages",
		ArgsUsage: "DIRECTORY",
		Description: "The command creates the directory, and replaces pages with the same names. " +
			"The package and `make install` have these pages already: try `man tumbler-cluster-status`.\n\n" +
			"Example:\n   tumbler manual ~/.local/share/man/man1",
		Flags: command.OutputFlags(),
		Action: command.Action(s, func(_ context.Context, i *command.Invocation) error {
			dir := i.Args[0]
			if err := os.MkdirAll(dir, 0o755); err != nil {
				return fmt.Errorf("creating the directory for the manual pages: %w", err)
			}
			root := rootCommand(newApp(s))
			pages, err := writeManual(dir, []string{root.HelpName}, root)
			if err != nil {
				return fmt.Errorf("writing the manual pages: %w", err)
			}
			return i.PrintResult(map[string]any{"directory": dir, "pages": pages}, func(w io.Writer) {
				command.PrintLine(w, "OK\nWrote %s to %s.", command.Plural(pages, "manual page"), dir)
			})
		}),
	}
}

// writeManual writes the page of a command, and those of all commands below it. words is the
// command as it is typed. It returns the number of pages.
func writeManual(dir string, words []string, c *urfave.Command) (int, error) {
	if err := os.WriteFile(filepath.Join(dir, strings.Join(words, "-")+".1"), []byte(manualPage(words, c)), 0o644); err != nil {
		return 0, err
	}
	pages := 1
	for _, sub := range c.VisibleCommands() {
		below, err := writeManual(dir, append(words[:len(words):len(words)], sub.Name), sub)
		if err != nil {
			return 0, err
		}
		pages += below
	}
	return pages, nil
}

// manualPage returns the help of a command in the language of man(7).
func manualPage(words []string, c *urfave.Command) string {
	var page strings.Builder
	add := func(lines ...string) { page.WriteString(strings.Join(lines, "\n") + "\n") }
	name := strings.Join(words, "-")
	// The middle of the header stays empty: a long name needs the room, on both sides.
	add(fmt.Sprintf(`.TH %s 1 "" "Tumbler %s" "\&"`, roff(strings.ToUpper(name)), roff(node.Version)),
		".nh", ".ad l", // a hyphen must not split a flag
		".SH NAME", roff(name+" - "+c.Usage),
		".SH SYNOPSIS", ".B "+roff(strings.Join(words, " ")), roff(strings.TrimSpace(argumentsOf(c)+" [options]")))
	if c.Description != "" {
		add(".SH DESCRIPTION")
		addDescription(add, c.Description)
	}
	category := ""
	for n, sub := range c.VisibleCommands() {
		if n == 0 {
			add(".SH COMMANDS")
		}
		if sub.Category != category {
			category = sub.Category
			add(".SS " + roff(category))
		}
		add(".TP", ".B "+roff(strings.Join(sub.Names(), ", ")), roff(sub.Usage+". See"), ".BR "+roff(name+"-"+sub.Name)+" (1).")
	}
	for n, f := range c.VisibleFlags() {
		if n == 0 {
			add(".SH OPTIONS")
		}
		flag, usage := describeFlag(f)
		add(".TP", ".B "+roff(flag), roff(usage))
	}
	if len(words) > 1 {
		add(".SH SEE ALSO", ".BR "+roff(strings.Join(words[:len(words)-1], "-"))+" (1)")
	}
	return page.String()
}

// addDescription adds the paragraphs of a description. Indented lines are examples, which keep
// their line breaks.
func addDescription(add func(lines ...string), text string) {
	for n, paragraph := range strings.Split(strings.ReplaceAll(text, "\\\n", " "), "\n\n") {
		if n > 0 {
			add(".PP")
		}
		for line := range strings.SplitSeq(strings.Trim(paragraph, "\n"), "\n") {
			if !strings.HasPrefix(line, " ") {
				add(roff(line))
				continue
			}
			var example strings.Builder
			printExample(&example, line, command.Columns-manualIndent)
			add(".nf", roff(strings.TrimSuffix(example.String(), "\n")), ".fi")
		}
	}
}

// manualIndent is how many columns man leaves empty beside the text.
const manualIndent = 9

// roffEscapes keeps the characters of commands as they are typed. roff would make typographic ones.
var roffEscapes = strings.NewReplacer(`\`, `\e`, `-`, `\-`, `'`, `\(aq`, "`", `\(ga`, `"`, `\(dq`, `~`, `\(ti`, `^`, `\(ha`, "…", "...")

// roff returns text with no character that roff would take for a request.
func roff(text string) string {
	if text = roffEscapes.Replace(text); strings.HasPrefix(text, ".") {
		return `\&` + text
	}
	return text
}
