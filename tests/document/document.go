// Package document runs the commands in a document of docs/, and checks that they print the output that the document shows.
package document

import (
	"regexp"
	"strings"
)

// Step is a command of a document, with the output that the document shows.
type Step struct {
	Line    int      // line number of the command in the document
	Command string   // can have several lines
	Output  []string // lines
}

// ParseSteps returns the commands in the `console` code blocks of a Markdown document. A line that begins with `$ ` is a command. If it ends with `\`, it
// continues on the next line. Other lines are output.
func ParseSteps(text string) (steps []Step) {
	inside := false
	for number, line := range strings.Split(text, "\n") {
		last := len(steps) - 1
		command, begins := strings.CutPrefix(line, "$ ")
		switch {
		case strings.HasPrefix(line, "```"):
			inside = line == "```console"
		case !inside:
		case begins:
			steps = append(steps, Step{Line: number + 1, Command: command})
		case strings.HasSuffix(steps[last].Command, "\\"):
			steps[last].Command += "\n" + line
		default:
			steps[last].Output = append(steps[last].Output, line)
		}
	}
	return steps
}

// MissingLine returns the first line of expected that the text printed lacks, or "" if it has them all. The lines must be in the same order, but printed may
// have further lines between them, and other numbers, IDs and times. MissingLine ignores lines of expected that are empty or `…`.
func MissingLine(expected []string, printed string) string {
	rest := strings.Split(printed, "\n")
	for _, line := range expected {
		if line == "…" || strings.TrimSpace(line) == "" {
			continue
		}
		for len(rest) > 0 && normalize(rest[0]) != normalize(line) {
			rest = rest[1:]
		}
		if len(rest) == 0 {
			return line
		}
		rest = rest[1:]
	}
	return ""
}

var (
	whitespace   = regexp.MustCompile(`\s+`)
	variableText = regexp.MustCompile(`\b([0-9a-f]*[0-9][0-9a-f]*|[a-f]{8})([-.:,T]?[0-9a-f]+)*Z?\b`)
)

// normalize replaces what differs from run to run by #: numbers, IDs and times.
func normalize(line string) string {
	return variableText.ReplaceAllString(strings.TrimSpace(whitespace.ReplaceAllString(line, " ")), "#")
}
