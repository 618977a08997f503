package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// An alias is a name that an earlier release had, with today's name. It works like its successor,
// and names that on standard error. Help, completion and suggestions do not show it.
//
// To rename something, add a row at the end of its table, and one to
// docs/reference/compatibility.md. Never remove a row. If a successor is renamed again, give its
// rows the newest name.
type alias struct {
	in             string // for flags and values: the command, or a group of commands; "" is all
	flag           string // for values: the flag that takes them
	old, successor string
}

var commandAliases = []alias{
	{old: "cluster snapshot", successor: "cluster backup"},
	{old: "tke enrol", successor: "tke enroll"},
	{old: "tke unenrol", successor: "tke unenroll"},
	{old: "tke retired", successor: "tke retired-key"},
	{old: "tke rotation settle", successor: "tke rotation quarantine"},
}

var flagAliases = []alias{
	{in: "node run", old: "stand-by", successor: "maintenance"},
	{in: "tke", old: "retire", successor: "retired-key"},
	{in: "tke cryptounit-mk-load", old: "one-custodian", successor: "single-custodian"},
}

var valueAliases = []alias{
	{in: "tke", flag: "policy", old: "documented", successor: "restricted"},
}

// envAliases has environment variables. None has been renamed.
var envAliases []alias

// addAliases adds the hidden commands and flags to the tree of commands.
func addAliases(app *urfave.App, stderr io.Writer) {
	root := &urfave.Command{Subcommands: app.Commands, Flags: app.Flags, Before: app.Before}
	for _, a := range valueAliases {
		forEachFlag(findCommand(root, a.in), a.flag, func(_ *urfave.Command, f urfave.Flag) {
			generic := f.(*urfave.GenericFlag)
			generic.Value = &aliasedValue{generic.Value, a, stderr}
		})
	}
	for _, a := range flagAliases {
		forEachFlag(findCommand(root, a.in), a.successor, func(c *urfave.Command, f urfave.Flag) {
			addFlagAlias(c, f, a, stderr)
		})
	}
	for _, a := range slices.Backward(commandAliases) { // an older alias of a group gets the newer ones in it
		path := strings.Fields(a.old)
		c, parent := copyCommand(findCommand(root, a.successor)), findCommand(root, strings.Join(path[:len(path)-1], " "))
		old, successor := "`tumbler "+a.old+"`", "`tumbler "+a.successor+"`"
		c.Name, c.Aliases, c.Hidden, c.Usage = path[len(path)-1], nil, true, "An old name of "+successor
		runBefore(c, func(*urfave.Context) error { nameSuccessor(stderr, old, successor); return nil })
		parent.Subcommands = append(slices.Clip(parent.Subcommands), c)
	}
	app.Commands, app.Flags, app.Before = root.Subcommands, root.Flags, root.Before
}

func nameSuccessor(stderr io.Writer, old, successor string) {
	command.PrintWarning(stderr, "%s has a new name: use %s.", old, successor)
}

// findCommand returns the command at a path such as "tke rotation".
func findCommand(c *urfave.Command, path string) *urfave.Command {
	for name := range strings.FieldsSeq(path) {
		c = c.Command(name)
	}
	return c
}

// forEachFlag calls do with each flag of this name in c and in the commands below it.
func forEachFlag(c *urfave.Command, name string, do func(*urfave.Command, urfave.Flag)) {
	if n := slices.IndexFunc(c.Flags, func(f urfave.Flag) bool { return f.Names()[0] == name }); n >= 0 {
		do(c, c.Flags[n])
	}
	for _, sub := range c.Subcommands {
		forEachFlag(sub, name, do)
	}
}

// copyCommand copies a command with those below it. The copies share the flags: only one runs.
func copyCommand(c *urfave.Command) *urfave.Command {
	copied := *c
	copied.Subcommands = nil
	for _, sub := range c.Subcommands {
		copied.Subcommands = append(copied.Subcommands, copyCommand(sub))
	}
	return &copied
}

// runBefore makes c call do when its flags are parsed.
func runBefore(c *urfave.Command, do urfave.BeforeFunc) {
	next := c.Before
	c.Before = func(ctx *urfave.Context) error {
		if err := do(ctx); err != nil || next == nil {
			return err
		}
		return next(ctx)
	}
}

// addFlagAlias gives c a hidden flag whose values go to the flag successor.
func addFlagAlias(c *urfave.Command, successor urfave.Flag, a alias, stderr io.Writer) {
	usage := "an old name of --" + a.successor
	values := func(ctx *urfave.Context, name string) []string { return []string{ctx.String(name)} }
	var old urfave.Flag
	switch successor := successor.(type) {
	case *urfave.BoolFlag:
		old = &urfave.BoolFlag{Name: a.old, Usage: usage, Hidden: true}
	case *urfave.StringSliceFlag:
		old = &urfave.StringSliceFlag{Name: a.old, Usage: usage, Hidden: true, KeepSpace: successor.KeepSpace}
		values = (*urfave.Context).StringSlice
	default:
		generic := command.StringFlag(a.old, usage).(*urfave.GenericFlag)
		old, generic.Hidden = generic, true
	}
	c.Flags = append(slices.Clip(c.Flags), old)
	runBefore(c, func(ctx *urfave.Context) error {
		if !slices.Contains(ctx.LocalFlagNames(), a.old) {
			return nil
		}
		nameSuccessor(stderr, "--"+a.old, "--"+a.successor)
		if ctx.IsSet(a.successor) {
			if !slices.Equal(values(ctx, a.old), values(ctx, a.successor)) {
				return usageError(ctx, errDifferentValues("--"+a.old, "--"+a.successor), false)
			}
			return nil
		}
		for _, value := range values(ctx, a.old) {
			if err := ctx.Set(a.successor, value); err != nil {
				return usageError(ctx, err, false)
			}
		}
		return nil
	})
}

func errDifferentValues(old, successor string) error {
	return fmt.Errorf("%s is the old name of %s, which has another value: give only %[2]s", old, successor)
}

// aliasedValue is the value of a flag that also takes the old word of an alias.
type aliasedValue struct {
	urfave.Generic
	alias  alias
	stderr io.Writer
}

func (v *aliasedValue) Set(text string) error {
	if a := v.alias; text == a.old {
		nameSuccessor(v.stderr, "--"+a.flag+" "+a.old, "--"+a.flag+" "+a.successor)
		text = a.successor
	}
	return v.Generic.Set(text)
}

// withEnvAliases returns streams in which a variable has the value that its old name has.
func withEnvAliases(s command.Streams) (command.Streams, error) {
	for _, a := range envAliases {
		env, value := s.Env, s.Env(a.old)
		if value == "" {
			continue
		}
		nameSuccessor(s.Err, a.old, a.successor)
		if other := env(a.successor); other != "" && other != value {
			return s, &command.UsageError{Problem: errDifferentValues(a.old, a.successor).Error()}
		}
		s.Env = func(name string) string {
			if name == a.successor {
				return value
			}
			return env(name)
		}
	}
	return s, nil
}
