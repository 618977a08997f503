package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/kmip"
)

// completeWord is the first argument when a shell asks for completions. The words of the command
// line follow, up to the one under the cursor. They never reach the library, whose own completion
// runs the command if the line contains "--".
const completeWord = "__complete"

// completionScripts has a script for each shell. A script passes the words on without evaluating
// them, and completes file names if it gets no answer.
var completionScripts = map[string]string{
	"bash": `# bash completion for tumbler: source this file, or install it as /usr/share/bash-completion/completions/tumbler
_tumbler() {
  local line=${COMP_LINE:0:COMP_POINT} words word
  read -ra words <<<"$line" # COMP_WORDS is also split at : and =
  [[ $line == *[[:space:]] ]] && words+=("")
  COMPREPLY=()
  while IFS=$'\t' read -r word _; do
    COMPREPLY+=("${word#*=}")
  done < <("${1/#\~/$HOME}" __complete "${words[@]:1}" 2>/dev/null)
}
complete -o bashdefault -o default -F _tumbler tumbler
`,
	"zsh": `#compdef tumbler
# zsh completion for tumbler: source this file, or put it into a directory of $fpath as _tumbler
_tumbler() {
  local -a found
  found=(${(f)"$("${words[1]/#\~/$HOME}" __complete "${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
  if (( $#found )); then
    found=("${(@)found/$'\t'/:}")
    _describe tumbler found
  else
    compset -P '--*='
    _files
  fi
}
if [[ $funcstack[1] == _tumbler ]]; then _tumbler "$@"; else compdef _tumbler tumbler; fi
`,
	"fish": `# fish completion for tumbler: source this file, or install it as /usr/share/fish/vendor_completions.d/tumbler.fish
function __tumbler_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l program (string replace -r '^~' $HOME -- $words[1])
    set -e words[1]
    set -l found (command $program __complete $words "$current" 2>/dev/null)
    if set -q found[1]
        printf '%s\n' $found
    else
        __fish_complete_path "$current"
    end
end
complete -c tumbler -f -a '(__tumbler_complete)'
`,
}

func completionCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "completion",
		Usage:     "Print the script that lets a shell complete commands and flags",
		ArgsUsage: "bash|zsh|fish",
		Description: "Examples:\n   source <(tumbler completion bash)\n   source <(tumbler completion zsh)\n" +
			"   tumbler completion fish > ~/.config/fish/completions/tumbler.fish",
		Flags: command.OutputFlags(),
		Action: command.Action(s, func(_ context.Context, i *command.Invocation) error {
			shell := i.Args[0]
			script, ok := completionScripts[shell]
			if !ok {
				return i.UsageErrorf("%s is not bash, zsh or fish", strconv.Quote(shell))
			}
			return i.PrintResult(map[string]string{"shell": shell, "script": script}, func(w io.Writer) { _, _ = io.WriteString(w, script) })
		}),
	}
}

// flagValues has the values of flags that take one of a few words, by the flag's name and the name
// of its value.
var flagValues = map[string][]string{
	"--for PROGRAM":        kmip.Programs(),
	"--output FORMAT":      {"text", command.OutputJSON},
	"--policy POLICY":      {"restricted", "online"},
	"--retired-key ACTION": {"keep", "destroy"},
	"--role ROLE":          client.Roles(),
}

// printCompletions prints what the last of words can become, one on each line. A tab and a
// description may follow.
func printCompletions(w io.Writer, app *urfave.App, words []string) {
	c := &urfave.Command{Subcommands: app.Commands, Flags: app.Flags}
	current, valueOf, arguments := words[len(words)-1], "", 0
	for _, word := range words[:len(words)-1] {
		switch {
		case valueOf != "":
			valueOf = ""
		case word == "--":
			return
		case strings.HasPrefix(word, "-") && word != "-":
			if takesValue(c.Flags, word) {
				valueOf = word
			}
		case arguments == 0 && c.Command(word) != nil:
			c = c.Command(word)
		default:
			arguments++
		}
	}
	offer := func(word, description string) {
		if strings.HasPrefix(word, current) {
			_, _ = fmt.Fprintln(w, strings.TrimSpace(word+"\t"+description))
		}
	}
	prefix := ""
	if flag, _, inline := strings.Cut(current, "="); inline && valueOf == "" {
		valueOf, prefix = flag, flag+"="
	}
	switch {
	case valueOf != "":
		for _, f := range c.Flags {
			if name, usage := describeFlag(f); slices.Contains(f.Names(), strings.TrimLeft(valueOf, "-")) {
				for _, value := range flagValues[name] {
					if strings.Contains(usage, value) { // another command may have a flag with the same name and other values
						offer(prefix+value, "")
					}
				}
			}
		}
	case strings.HasPrefix(current, "-") || len(c.Subcommands) == 0 && (c.ArgsUsage == "" || c.ArgsUsage == "[NAME]"):
		for _, f := range append(c.VisibleFlags(), urfave.HelpFlag) {
			_, usage := describeFlag(f)
			offer("--"+f.Names()[0], usage)
		}
	case arguments == 0:
		for _, sub := range c.VisibleCommands() {
			offer(sub.Name, sub.Usage)
		}
		if c.ArgsUsage == strings.ToLower(c.ArgsUsage) { // the usage lists the words themselves
			for word := range strings.FieldsFuncSeq(c.ArgsUsage, func(r rune) bool { return r == '|' }) {
				offer(word, "")
			}
		}
	}
}

// oldCompleteFlag is the last argument when an installed script of format 0 asks for completions.
const oldCompleteFlag = "--generate-bash-completion"

// printOldCompletions answers such a script. It sends the word under the cursor only if that is a
// flag, and takes no descriptions.
func printOldCompletions(w io.Writer, app *urfave.App, words []string) {
	if len(words) == 0 || !strings.HasPrefix(words[len(words)-1], "-") {
		words = append(slices.Clip(words), "")
	}
	var found strings.Builder
	printCompletions(&found, app, words)
	for line := range strings.Lines(found.String()) {
		_, _ = fmt.Fprintln(w, strings.Fields(line)[0])
	}
}
