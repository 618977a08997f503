package cli

import (
	"errors"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// maxSuggestions is how many commands an error suggests.
const maxSuggestions = 4

// suggestOtherGroup improves the error about a command that exists in another group, such as
// "status" without its group. It returns every other error unchanged.
func suggestOtherGroup(app *urfave.App, args []string, err error) error {
	if _, isUsage := errors.AsType[*command.UsageError](err); !isUsage {
		return err
	}
	group, path := rootCommand(app), []string{app.Name}
	for n := 0; n < len(args) && len(group.Subcommands) > 0 && group.ArgsUsage == ""; n++ {
		word := args[n]
		if strings.HasPrefix(word, "-") {
			if takesValue(group.Flags, word) {
				n++
			}
			continue
		}
		if next := group.Command(word); next != nil {
			group, path = next, append(path, word)
			continue
		}
		found := commandsNamed(app, path[len(path)-1], word, args[n+1:])
		if len(found) == 0 {
			break
		}
		return &command.UsageError{
			Problem: "there is no command " + strconv.Quote(word), Command: strings.Join(path, " "),
			Advice: "Did you mean:\n" + strings.Join(found[:min(len(found), maxSuggestions)], "\n"),
		}
	}
	return err
}

// commandsNamed returns the commands with this name in all groups, the shortest first. It prefers
// those that also match the word before the name, or the first of the words after it.
func commandsNamed(app *urfave.App, before, name string, after []string) []string {
	var all, better []string
	for level := []*urfave.Command{{Name: app.Name, HelpName: app.Name, Subcommands: app.Commands}}; len(level) > 0; level = level[1:] {
		group := level[0]
		for _, c := range group.VisibleCommands() {
			path := group.HelpName + " " + c.Name
			level = append(level, &urfave.Command{Name: c.Name, HelpName: path, Subcommands: c.Subcommands})
			switch {
			case !c.HasName(name):
			case len(after) > 0 && c.Command(after[0]) != nil:
				better = append(better, path+" "+after[0])
			case group.Name == before:
				better = append(better, path)
			case group.Name == "cluster": // a mere "status" hardly means that of a keystore
				all = append([]string{path}, all...)
			default:
				all = append(all, path)
			}
		}
	}
	if len(better) > 0 {
		return better
	}
	return all
}
