// Package orchestrator has the commands of the key orchestrator: `tumbler vault`, `keystore`,
// `template` and `key`. They use /api/v4, as programs do.
//
// Each noun is a kind, which says how to read its flags and how to print it, and a table of verbs.
// A change names the edition that the command has read, so the user never confirms one thing and
// changes another.
package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"

	"github.com/google/uuid"
	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const (
	flagVault = "vault"
	envVault  = "TUMBLER_VAULT"
)

// Commands returns `tumbler vault`, `keystore`, `template` and `key`.
func Commands(s command.Streams) []*urfave.Command {
	vaultFlag := command.StringFlag(flagVault, "name or ID of the `VAULT`. You can omit it if there is only one [$"+envVault+"]")
	return []*urfave.Command{
		group(s, "vault", "Manage vaults: groups of keystores, templates and managed keys", vaultHelp, vaultVerbs()),
		group(s, "keystore", "Manage the places where applications use the keys of a vault", keystoreHelp, keystoreVerbs(), vaultFlag),
		group(s, "template", "Manage templates: what new keys are like, and where they go", templateHelp, templateVerbs(), vaultFlag),
		group(s, "key", "Manage the keys of a vault, in all their keystores", keyHelp, keyVerbs(), vaultFlag),
	}
}

// verb is one command of a noun.
type verb struct {
	use      string // its name, and its arguments
	usage    string
	help     string
	examples []string // what follows the name
	flags    []urfave.Flag
	run      func(*call) error
}

// call is one run of a verb.
type call struct {
	*command.Invocation
	ctx context.Context
	kms *client.KMS
}

func group(s command.Streams, noun, usage, help string, verbs []verb, shared ...urfave.Flag) *urfave.Command {
	g := &urfave.Command{Name: noun, Usage: usage, Description: help}
	for _, v := range verbs {
		name, args, _ := strings.Cut(v.use, " ")
		text := v.help + "\n\nExample:"
		for _, example := range v.examples {
			text += "\n   " + strings.TrimSpace("tumbler "+noun+" "+name+" "+example)
		}
		g.Subcommands = append(g.Subcommands, &urfave.Command{
			Name: name, ArgsUsage: args, Usage: v.usage, Description: strings.TrimSpace(text), Flags: slices.Concat(v.flags, shared, command.KMSFlags()),
			Action: command.Action(s, func(ctx context.Context, i *command.Invocation) error {
				kms, err := i.KMSClient(ctx)
				if err == nil {
					err = v.run(&call{i, ctx, kms})
				}
				return err
			}),
		})
	}
	return g
}

// kind has what the verbs create, list, show, update and delete need to know about a noun.
type kind[T, F any] struct {
	noun      string
	resources func(*client.KMS) client.Resources[T, F]
	entry     func(T) client.Entry
	// fields reads the flags. For a new resource old is nil, and in is its vault.
	fields func(c *call, in client.Reference, old *T) (F, error)
	header []string
	row    func(T) []any
	print  func(io.Writer, T)
	after  func(*call, T) // says after a change what is left to do; may be nil
}

func isID(word string) bool { return len(word) == len(uuid.Nil.String()) && uuid.Validate(word) == nil }

// pick returns the resource that word stands for, with its ETag.
func pick[T, F any](c *call, r client.Resources[T, F], entry func(T) client.Entry, word, noun, list string, filter url.Values) (found T, err error) {
	if isID(word) {
		return r.Get(c.ctx, word)
	}
	all, err := r.List(c.ctx, filter)
	if err != nil {
		return found, err
	}
	candidates := make([]command.Candidate, len(all))
	for n, one := range all {
		candidates[n] = command.Candidate{ID: entry(one).ID, Name: entry(one).Name}
	}
	id, err := c.Pick(word, noun, list, candidates)
	if err != nil {
		return found, err
	}
	return r.Get(c.ctx, id)
}

// vault returns the vault that word names. Without a word it is that of --vault, or else the only
// one.
func (c *call) vault(word string) (client.Vault, error) {
	if word = cmp.Or(word, c.String(flagVault, envVault)); word == "" {
		all, err := c.kms.Vaults().List(c.ctx, nil)
		switch {
		case err != nil:
			return client.Vault{}, err
		case len(all) == 0:
			return client.Vault{}, errors.New("there is no vault that you may read: `tumbler vault create NAME` creates one" + c.kmsKeysHint())
		case len(all) > 1:
			return client.Vault{}, &command.UsageError{Problem: fmt.Sprintf("there are %d vaults, so name one", len(all)),
				Command: command.CommandPath(c.Context), Advice: "`tumbler vault list` lists them."}
		}
		word = all[0].ID
	}
	return pick(c, c.kms.Vaults(), vaultEntry, word, "vault", "tumbler vault list", nil)
}

// kmsKeysHint returns a further line for a command of `tumbler key` that finds nothing, and "" for
// other commands. The user may mean the command of `tumbler kms key` with the same name.
func (c *call) kmsKeysHint() string {
	verb, isAboutKeys := strings.CutPrefix(command.CommandPath(c.Context), "tumbler key ")
	if !isAboutKeys || !slices.Contains([]string{"create", "list", "show", "rotate", "delete"}, verb) {
		return ""
	}
	return "\nFor root keys and standard keys, run `tumbler kms key " + verb + "`."
}

// inVault returns the filter for the resources in a vault. more has further names and values.
func inVault(vault string, more ...string) url.Values {
	filter := url.Values{"vault.id": {vault}}
	for pair := range slices.Chunk(more, 2) {
		filter.Set(pair[0], pair[1])
	}
	return filter
}

// find returns the resource that the command's argument names. A whole ID needs no vault.
func (k kind[T, F]) find(c *call) (found T, err error) {
	word, r := c.Args[0], k.resources(c.kms)
	if isID(word) && !c.Has(flagVault) {
		return r.Get(c.ctx, word)
	}
	if k.noun == "vault" {
		v, err := c.vault(word)
		return any(v).(T), err
	}
	v, err := c.vault("")
	if err != nil {
		return found, err
	}
	filter, list := inVault(v.ID), "tumbler "+k.noun+" list"
	if k.noun == "key" { // a vault has too many keys to list them all
		filter = inVault(v.ID, "label", word)
		if keys, err := r.List(c.ctx, filter); err != nil {
			return found, err
		} else if len(keys) == 1 && k.entry(keys[0]).Name == word {
			word = k.entry(keys[0]).ID
		} else if prefix := strings.ToLower(strings.TrimSuffix(word, "...")); command.HasIDPrefix(prefix, word) {
			filter = inVault(v.ID, "id_prefix", prefix)
		}
	}
	found, err = pick(c, r, k.entry, word, k.noun, list, filter)
	if client.HasReason(err, "BAD_QUERY_PARAM_ERR") { // an older node cannot filter by id
		found, err = pick(c, r, k.entry, word, k.noun, list, inVault(v.ID))
	}
	if e := k.entry(found); err == nil && e.Vault.ID != v.ID {
		err = c.UsageErrorf("the %s is in the vault %q, not in %q", k.noun, e.Vault.Name, v.Name)
	}
	return found, err
}

// describe returns how a question names a resource.
func (k kind[T, F]) describe(one T) string {
	e := k.entry(one)
	if k.noun == "vault" {
		return fmt.Sprintf("vault %q", e.Name)
	}
	return fmt.Sprintf("%s %q of vault %q", k.noun, e.Name, e.Vault.Name)
}

// changed prints the result of a change that has returned one and err.
func (k kind[T, F]) changed(c *call, done string, one T, err error) error {
	if err != nil {
		return err
	}
	isDryRun := c.Bool("dry-run")
	err = c.PrintResult(one, func(w io.Writer) {
		if isDryRun {
			command.PrintLine(w, "OK\nNothing was changed. Without --dry-run this would be the %s:", k.noun)
		} else {
			command.PrintLine(w, "OK\nThe %s was %s.", k.noun, done)
		}
		k.print(w, one)
	})
	if k.after != nil && !isDryRun {
		k.after(c, one)
	}
	return err
}

func (k kind[T, F]) create(c *call) (err error) {
	var v client.Vault
	if k.noun != "vault" {
		if v, err = c.vault(""); err != nil {
			return err
		}
	}
	fields, err := k.fields(c, client.Reference{ID: v.ID}, nil)
	if err != nil {
		return err
	}
	made, err := k.resources(c.kms).Create(c.ctx, fields, client.ChangeOptions{DryRun: c.Bool("dry-run")})
	return k.changed(c, "created", made, err)
}

func (k kind[T, F]) update(c *call) error {
	isShared := func(name string) bool {
		return name == flagVault || slices.ContainsFunc(command.KMSFlags(), func(f urfave.Flag) bool { return f.Names()[0] == name })
	}
	if len(slices.DeleteFunc(c.Context.LocalFlagNames(), isShared)) == 0 {
		return c.UsageErrorf("no flag says what to change")
	}
	old, err := k.find(c)
	if err != nil {
		return err
	}
	fields, err := k.fields(c, client.Reference{}, &old)
	if err != nil {
		return err
	}
	e := k.entry(old)
	updated, err := k.resources(c.kms).Update(c.ctx, e.ID, fields, client.ChangeOptions{ETag: e.ETag})
	return k.changed(c, "updated", updated, err)
}

// do returns the verb for an action of client.Resources.Do. It first asks the question, unless that
// is "". The question has one %s, for the resource.
func (k kind[T, F]) do(action, done, question string) func(*call) error {
	return func(c *call) error {
		e, err := k.confirm(c, question)
		if err != nil {
			return err
		}
		one, err := k.resources(c.kms).Do(c.ctx, e.ID, action, client.ChangeOptions{ETag: e.ETag, DryRun: c.Bool("dry-run")})
		return k.changed(c, done, one, err)
	}
}

// confirm finds the resource, and asks a question about it unless that is "".
func (k kind[T, F]) confirm(c *call, question string) (client.Entry, error) {
	one, err := k.find(c)
	if err == nil && question != "" {
		err = c.Confirm(question, k.describe(one))
	}
	return k.entry(one), err
}

func (k kind[T, F]) delete(c *call) error {
	e, err := k.confirm(c, "Delete %s?")
	if err == nil {
		err = k.resources(c.kms).Delete(c.ctx, e.ID, client.ChangeOptions{ETag: e.ETag})
	}
	if err != nil {
		return err
	}
	return c.PrintOK(client.Result{}, "The "+k.noun+" was deleted.")
}

func (k kind[T, F]) show(c *call) error {
	one, err := k.find(c)
	if err != nil {
		return err
	}
	return c.PrintResult(one, func(w io.Writer) { k.print(w, one) })
}

func (k kind[T, F]) list(c *call) error {
	var filter url.Values
	if k.noun != "vault" {
		v, err := c.vault("")
		if err != nil {
			return err
		}
		filter = inVault(v.ID)
	}
	none := "There is none yet: see `tumbler " + k.noun + " create --help`." + c.kmsKeysHint()
	if c.Bool("out-of-sync") {
		filter.Set(filterSync, outOfSync)
		none = "Every key was in sync at its last check."
	}
	all, err := k.resources(c.kms).List(c.ctx, filter)
	if err != nil {
		return err
	}
	return c.PrintResult(map[string]any{k.noun + "s": all}, func(w io.Writer) {
		if len(all) == 0 {
			for line := range strings.SplitSeq(none, "\n") {
				command.PrintLine(w, "%s", line)
			}
			return
		}
		t := command.NewTable(append([]string{"ID", "NAME"}, k.header...)...)
		for _, one := range all {
			t.AddRow(append([]any{command.ShortID(k.entry(one).ID), k.entry(one).Name}, k.row(one)...)...)
		}
		t.Print(w)
	})
}

// printFields prints what every resource has, and then further names and values. It leaves out a
// value that is "".
func printFields(w io.Writer, e client.Entry, pairs ...any) {
	for pair := range slices.Chunk(append([]any{"Name", e.Name, "ID", e.ID, "Vault", e.Vault.Name, "Description", e.Description}, pairs...), 2) {
		if value := command.Sprintf("%v", pair[1]); value != "" {
			command.PrintWrapped(w, fmt.Sprintf("  %-19s ", fmt.Sprint(pair[0], ":")), value)
		}
	}
}

// warnf writes to standard error, so that the user sees the text with --output json too.
func (c *call) warnf(format string, args ...any) {
	command.PrintWrapped(c.Streams.Err, "Warning: ", command.Sprintf(format, args...))
}

// nameFlags returns the flags for the name and the description, followed by more. The name of
// something new is an argument.
func nameFlags(isNew bool, more ...urfave.Flag) []urfave.Flag {
	flags := []urfave.Flag{command.StringFlag("name", "new `NAME`"), command.StringFlag("description", "`TEXT` for people, up to 200 characters")}
	if isNew {
		flags = flags[1:]
	}
	return append(flags, more...)
}

// names returns the name and the description that the command line gives.
func (c *call) names(isNew bool) (name, description string) {
	if name = c.String("name", ""); isNew {
		name = c.Args[0]
	}
	return name, c.String("description", "")
}

// onOff returns the value of a flag that is on or off, or nil without the flag.
func (c *call) onOff(flag string) (*bool, error) {
	value, err := c.oneOf(flag, "on", "off")
	if value == "" {
		return nil, err
	}
	return new(value == "on"), nil
}

// oneOf returns the value of a flag that takes one of a few words, or "" without the flag.
func (c *call) oneOf(flag string, words ...string) (string, error) {
	value := c.String(flag, "")
	if value != "" && !slices.Contains(words, value) {
		return "", c.UsageErrorf("--%s %s is not one of %s", flag, value, strings.Join(words, ", "))
	}
	return value, nil
}

func flags(list ...urfave.Flag) []urfave.Flag { return list }

func examples(list ...string) []string { return list }
