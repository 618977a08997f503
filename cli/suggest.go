package cli

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// maxSuggestions is how many commands an error suggests.
const maxSuggestions = 4

// synonyms maps the verbs of other tools to ours. None of these commands changes anything.
var synonyms = map[string]string{"describe": "show", "get": "show", "info": "show", "inspect": "show", "ls": "list"}

// guesses has the commands that do what a word says, but have another name.
var guesses = map[string][]string{
	"find":   {"tumbler kms key list --search TEXT"},
	"search": {"tumbler kms key list --search TEXT"},
	"import": {"tumbler kms key create NAME --import FILE"},
	"logs":   {"journalctl -u tumbler", "tumbler audit show DIRECTORY", "tumbler cluster log dump"},
	"rotate": {"tumbler tke auto-mk-rotate"},
	"verify": {"tumbler tke rotation receipt --verify FILE"},
}

// tasks has what people type for a task, and the command that does it. A guess is the unknown word,
// alone or after its group. Alone, it counts only at the top level.
var tasks = []struct{ guesses, command string }{
	{"rotation start, rotation begin, rotation run, rotation create, rotation rotate, cluster rotate", "tke auto-mk-rotate"},
	{"rotation stop, rotation abort", "tke rotation cancel"},
	{"rotation stop", "tke rotation pause"},
	{"rotation list", "tke rotation history"},
	{"rotation schedule, tke schedule", "tke standing-order"},
	{"nodes, node list, node show, cluster list, cluster nodes, cluster node", "cluster members"},
	{"health, node status, node health, cluster health, cluster show", "cluster status"},
	{"start, serve, server, node start", "node run"},
	{"node delete, node rm, cluster remove", "node remove"},
	{"start, demo", "dev"},
	{"install, init, cluster create, cluster init", "setup invite"},
	{"init, tke init, cluster init", "tke auto-init"},
	{"tke recover", "tke auto-recover"},
	{"tke units, tke list", "tke cryptounits"},
	{"tke admins, tke administrators", "tke cryptounit-admins"},
	{"tke zeroize", "tke cryptounit-zeroize"},
	{"encrypt, kms encrypt, key encrypt", "kms key wrap"},
	{"decrypt, kms decrypt, key decrypt", "kms key unwrap"},
	{"key reencrypt", "kms key rewrap"},
	{"key new, key add, key generate", "kms key create"},
	{"keys list", "kms key list"},
	{"backup create, backup now", "cluster backup save"},
	{"cert, certs, certificates", "pki list"},
}

// commandsForTask returns the commands that a guess means. path has the words before the unknown
// one, and after those that follow it.
func commandsForTask(path []string, word string, after []string) (found []string) {
	typed := []string{word}
	if len(path) > 1 {
		typed[0] = path[len(path)-1] + " " + word
	}
	if len(after) > 0 { // the unknown word may be a group from elsewhere
		typed = append(typed, word+" "+after[0])
	}
	for _, t := range tasks {
		if slices.ContainsFunc(strings.Split(t.guesses, ", "), func(g string) bool { return slices.Contains(typed, g) }) {
			found = append(found, "tumbler "+t.command)
		}
	}
	return found
}

// suggestFlag returns advice for the library's error about an unknown flag, or "".
func suggestFlag(c *urfave.Context, err error) string {
	switch strings.TrimPrefix(err.Error(), "flag provided but not defined: -") {
	case "o", "format", "json":
		return "For JSON, give --output json."
	case "out":
		if c.Command.HasName("wrap") || c.Command.HasName("rewrap") {
			return "The command prints the ciphertext. To save it, add > FILE."
		}
	}
	return ""
}

// suggestCommand returns a text that suggests the command of which name is a misspelling, or "". A
// more distant command could do something that the user does not want.
func suggestCommand(name string, commands []*urfave.Command) string {
	for _, c := range commands {
		if !c.Hidden && isTypo(strings.ToLower(name), c.Name) {
			return "Did you mean " + strconv.Quote(c.Name) + "?"
		}
	}
	return ""
}

// isTypo reports whether two words differ at most by one letter, or by two swapped neighbors.
func isTypo(a, b string) bool {
	for a != "" && b != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for a != "" && b != "" && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	return len(a) <= 1 && len(b) <= 1 || len(a) == 2 && b == a[1:]+a[:1]
}

// suggestOtherGroup improves the error about a command that exists in another group, such as
// "status" without its group, or under another name. It returns every other error unchanged.
func suggestOtherGroup(app *urfave.App, args []string, err error) error {
	_, isUsage := errors.AsType[*command.UsageError](err)
	if !isUsage && !strings.HasPrefix(err.Error(), "No help topic") { // the library's error for --help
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
		found := commandsNamed(app, path[len(path)-1], cmp.Or(synonyms[word], word), args[n+1:])
		found = append(found, guesses[word]...)
		inGroup := slices.DeleteFunc(slices.Clone(found), func(c string) bool {
			return !strings.HasPrefix(c, strings.Join(path, " ")+" ")
		})
		if len(path) > 1 && len(inGroup) > 0 {
			found = inGroup
		}
		if meant := commandsForTask(path, cmp.Or(synonyms[word], word), args[n+1:]); meant != nil {
			found = meant
		}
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
