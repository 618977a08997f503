package cli

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// The library has one help printer for the whole process. Its own does not fit lists and examples
// into a width.
func init() {
	urfave.HelpPrinter = func(w io.Writer, _ string, subject any) {
		switch s := subject.(type) {
		case *urfave.App:
			printHelp(w, rootCommand(s))
		case *urfave.Command:
			printHelp(w, s)
		}
	}
}

// rootCommand returns the program as a command.
func rootCommand(app *urfave.App) *urfave.Command {
	return &urfave.Command{HelpName: app.Name, Usage: app.Usage, Description: app.Description, Subcommands: app.Commands, Flags: app.Flags}
}

// argumentsOf returns what follows the name of a command, without its flags.
func argumentsOf(c *urfave.Command) string {
	if len(c.Subcommands) > 0 {
		return "COMMAND"
	}
	return c.ArgsUsage
}

const helpIndent = "   "

// printHelp prints the help of a command in command.Columns columns.
func printHelp(w io.Writer, c *urfave.Command) {
	name := cmp.Or(c.HelpName, c.Name)
	_, _ = fmt.Fprintln(w, "NAME:")
	command.PrintWrapped(w, helpIndent, name+" - "+c.Usage)
	_, _ = fmt.Fprintf(w, "\nUSAGE:\n%s%s [options]\n", helpIndent, strings.TrimSpace(name+" "+argumentsOf(c)))
	if c.Description != "" {
		_, _ = fmt.Fprintln(w, "\nDESCRIPTION:")
		printDescription(w, c.Description)
	}
	var commands, flags [][2]string
	category := ""
	for _, sub := range c.VisibleCommands() {
		if sub.Category != category && sub.Category != "" { // the library's own "help" has none
			category = sub.Category
			commands = append(commands, [2]string{category + ":"})
		}
		commands = append(commands, [2]string{strings.Join(sub.Names(), ", "), sub.Usage})
	}
	for _, f := range c.VisibleFlags() {
		name, usage := describeFlag(f)
		flags = append(flags, [2]string{name, usage})
	}
	printList(w, "COMMANDS:", commands)
	printList(w, "OPTIONS:", flags)
}

// describeFlag returns a flag as it is typed, such as "--ca FILE", and what it does.
func describeFlag(f urfave.Flag) (name, usage string) {
	name = "--" + f.Names()[0]
	documented, ok := f.(urfave.DocGenerationFlag)
	if !ok {
		return name, ""
	}
	usage = documented.GetUsage()
	if parts := strings.SplitN(usage, "`", 3); len(parts) == 3 && documented.TakesValue() {
		return name + " " + parts[1], strings.Join(parts, "")
	}
	return name, usage
}

// printList prints names with their descriptions beside them. A name without a description is a
// heading.
func printList(w io.Writer, title string, items [][2]string) {
	if len(items) == 0 {
		return
	}
	const longestName = 24 // a longer name gets a line of its own
	width := 0
	for _, item := range items {
		if item[1] != "" && len(item[0]) <= longestName {
			width = max(width, len(item[0]))
		}
	}
	_, _ = fmt.Fprintln(w, "\n"+title)
	for _, item := range items {
		name := item[0]
		if item[1] == "" {
			_, _ = fmt.Fprintln(w, " "+name)
			continue
		}
		if len(name) > width {
			_, _ = fmt.Fprintln(w, helpIndent+name)
			name = ""
		}
		command.PrintWrapped(w, fmt.Sprintf("%s%-*s  ", helpIndent, width, name), item[1])
	}
}

// printDescription fills the lines of each paragraph. An indented line is an example.
func printDescription(w io.Writer, text string) {
	paragraph := ""
	flush := func() {
		if paragraph != "" {
			command.PrintWrapped(w, helpIndent, paragraph)
		}
		paragraph = ""
	}
	for line := range strings.SplitSeq(strings.ReplaceAll(text, "\\\n", " "), "\n") {
		switch {
		case line == "":
			flush()
			_, _ = fmt.Fprintln(w)
		case line[0] == ' ':
			flush()
			printExample(w, line, command.Columns)
		default:
			paragraph = strings.TrimSpace(paragraph + " " + line)
		}
	}
	flush()
}

// exampleWord matches what stays on one line: a comment, or a word of the shell. A flag keeps a
// short value with it.
var exampleWord = regexp.MustCompile(`#.*|(--[a-z-]+|>) [^\s'"-][^\s'"]{0,40}( |$)|('[^']*'|"[^"]*"|\S)+`)

// printExample prints a command line. It breaks a long one so that a shell still reads it as one
// command.
func printExample(w io.Writer, example string, columns int) {
	line := helpIndent + " "
	words := exampleWord.FindAllString(example, -1)
	for n, word := range words {
		word = strings.TrimSpace(word)
		room := columns - len(` \`)
		if n == len(words)-1 {
			room = columns
		}
		if n > 0 && len(line)+1+len(word) > room {
			_, _ = fmt.Fprintln(w, line+` \`)
			line = helpIndent + "   "
		}
		line += " " + word
	}
	_, _ = fmt.Fprintln(w, line)
}
