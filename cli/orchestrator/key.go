package orchestrator

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const keyHelp = "A managed key is in a vault, and the cluster copies it to the keystores of its template. Applications use the copies: " +
	"`tumbler kms key` has those in the internal keystore. KEY is the key's name or its ID.\n\n" +
	"If a change does not reach a keystore, the command warns, and the key is out of sync there. `tumbler key sync` settles that."

var keys = kind[client.ManagedKey, client.ManagedKeyFields]{
	noun: "key", resources: (*client.KMS).ManagedKeys, entry: keyEntry, fields: keyFields, print: printKey, after: warnAboutKey,
	header: []string{"STATE", "VERSION", "TEMPLATE", "KEYSTORES"},
	row: func(k client.ManagedKey) []any {
		stands := "in sync"
		if isOutOfSync(k) {
			stands = "out of sync: " + behind(k)
		}
		return []any{words(k.State), version(k), template(k), stands}
	},
}

func keyEntry(k client.ManagedKey) client.Entry {
	k.Name = k.Label
	return k.Entry
}

func keyVerbs() []verb {
	return []verb{
		{"create [NAME]", "Create a key, and copy it to its keystores", "You can omit NAME if the template has a naming scheme.",
			examples("orders", "--template europe --tag app=billing"),
			nameFlags(true, command.StringFlag("template", "name or ID of the `TEMPLATE`. You can omit it if there is only one"),
				command.ListFlag("tag", "`NAME=VALUE` for a tag in a naming scheme; repeat the flag for more"), rotationFlag()), keys.create},
		{"list", "List the keys of a vault", "", examples("--out-of-sync"),
			flags(command.BoolFlag("out-of-sync", "only keys that a keystore does not have as it should")), keys.list},
		{"show KEY", "Show a key, its versions, and where it stands in each keystore", "This is what the cluster last learned. `tumbler key sync` asks the keystores now.",
			examples("orders"), nil, showKey},
		{"update KEY", "Rename a key, or change its dates or its schedule", "The key keeps its name in the keystores, since applications use that.",
			examples("orders --rotation P30D"), nameFlags(false, rotationFlag(), command.StringFlag("activation", "`DAY` of the activation, for planning: 2099-12-31"),
				command.StringFlag("expiration", "`DAY` of the expiration, for planning: 2099-12-31")), keys.update},
		{"activate KEY", "Make a key usable in its keystores", "", examples("orders"), nil, keys.do(client.ActionActivate, "activated", "")},
		{"deactivate KEY", "Stop the use of a key in all its keystores", "`tumbler key activate` undoes this.", examples("orders"), nil, keys.do(client.ActionDeactivate, "deactivated", "")},
		{"destroy KEY", "Destroy a key in its vault and its keystores, forever",
			"The key must be pre-active, or deactivated for some time: 4 hours, unless the nodes' configuration has another.",
			examples("orders"), flags(command.YesFlag("destroy the key")),
			keys.do(client.ActionDestroy, "destroyed", "Destroy %s, with all its versions?\nWhat it has encrypted is lost. This cannot be undone in the vault.\nAnother service may keep its deleted copy for 30 days.")},
		{"delete KEY", "Remove a destroyed key from its vault", "This frees its name.", examples("orders"), flags(command.YesFlag("delete the key")), keys.delete},
		{"rotate KEY", "Give a key a new version", "The new version is in use once every keystore has it.", examples("orders"), nil, keys.do(client.ActionRotate, "given a new version", "")},
		{"align KEY", "Give a key the keystores and the schedule of its template", "The key is deactivated in a keystore that the template no longer selects.",
			examples("orders --dry-run"), flags(command.BoolFlag("dry-run", "only show the result")), keys.do(client.ActionAlign, "aligned with its template", "")},
		{"sync [KEY]", "Make the keystores agree with the vault, for one key or all",
			"A sync undoes what was changed in a keystore by hand. The exit code is 1 if something stays out of sync.", examples("orders", "--all"),
			flags(command.BoolFlag("all", "sync every key of the vault"),
				command.StringFlag("patience", "with --all: stop waiting when no key has finished for this `DURATION`, 30s by default")), sync},
	}
}

func keyFields(c *call, in client.Reference, old *client.ManagedKey) (f client.ManagedKeyFields, err error) {
	f.Vault, f.Rotation, f.Activation, f.Expiration = in, c.rotation(), c.String("activation", ""), c.String("expiration", "")
	if f.Label, f.Description = c.names(old == nil); old != nil {
		return f, nil
	}
	for _, text := range c.StringSlice("tag") {
		name, value, ok := strings.Cut(text, "=")
		if !ok {
			return f, c.UsageErrorf("--tag %s is not NAME=VALUE", text)
		}
		f.Tags = append(f.Tags, client.LabelTag{Name: name, Value: value})
	}
	if word := c.String("template", ""); word != "" {
		t, err := pick(c, c.kms.Templates(), templates.entry, word, "template", "tumbler template list", inVault(in.ID))
		if f.Template = t.Name; err == nil && t.Vault.ID != in.ID {
			err = c.UsageErrorf("the template is in another vault, %q", t.Vault.Name)
		}
		return f, err
	}
	all, err := c.kms.Templates().List(c.ctx, inVault(in.ID))
	switch all = slices.DeleteFunc(all, isArchived); {
	case err != nil:
		return f, err
	case len(all) == 0:
		return f, errors.New("the vault has no template that makes keys: `tumbler template create NAME` creates one")
	case len(all) > 1:
		return f, c.UsageErrorf("the vault has %d templates, so give --template", len(all))
	}
	f.Template = all[0].Name
	return f, nil
}

const preActive = "pre-active"

// words returns a state or a status as people write it.
func words(value string) string {
	return strings.NewReplacer("pre_activation", preActive, "_", " ").Replace(value)
}

func isOutOfSync(k client.ManagedKey) bool { return !k.InSync() }

// behind returns the names of the keystores that do not have a key as they should.
func behind(k client.ManagedKey) string {
	var names []string
	for _, held := range k.Copies {
		if !held.InSync() {
			names = append(names, held.Keystore.Name)
		}
	}
	return strings.Join(names, ", ")
}

func version(k client.ManagedKey) string {
	if k.PendingVersion != 0 {
		return fmt.Sprintf("%d (%d waits)", k.Version, k.PendingVersion)
	}
	return strconv.Itoa(k.Version)
}

func template(k client.ManagedKey) string {
	if k.Unaligned {
		return k.Template.Name + " (unaligned)"
	}
	return k.Template.Name
}

// copyStatus returns what a keystore has of a key. It begins with ! if that is not what it should
// have.
func copyStatus(k client.ManagedKey, held client.KeyCopy) string {
	text := words(held.Status)
	switch {
	case held.Status != "active" || held.Version == 0:
	case held.Version == k.PendingVersion: // it may not use that version yet
		text += ", has v" + strconv.Itoa(held.Version)
	default:
		text += " v" + strconv.Itoa(held.Version)
	}
	if !held.InSync() {
		return "! " + text
	}
	return text
}

// maxVersions is how many versions a node lets a managed key have.
const maxVersions = 250

func printKey(w io.Writer, k client.ManagedKey) {
	schedule := rotation(&k.Rotation)
	if !k.NextRotation.IsZero() {
		schedule += ", next at " + command.FormatTime(k.NextRotation)
	}
	if k.Version >= maxVersions {
		schedule += "; the key has too many versions for another rotation: create a new key, and move your programs to it"
	}
	printFields(w, keyEntry(k), "Template", template(k), "State", words(k.State), "Algorithm", "AES-"+k.Size, "Version", version(k), "Rotation", schedule,
		"Activation", k.Activation, "Expiration", k.Expiration)
	command.PrintLine(w, "")
	printCopies(w, k)
}

func printCopies(w io.Writer, k client.ManagedKey) {
	t := command.NewTable("KEYSTORE", "NAME THERE", "STATUS", "SYNC")
	for _, held := range k.Copies {
		stands := "in sync"
		if !held.InSync() {
			stands = "out of sync: " + cmp.Or(held.Detail, words(held.Flag))
		}
		t.AddRow(held.Keystore.Name, held.Label, copyStatus(k, held), stands)
	}
	t.Print(w)
	if k.PendingVersion != 0 {
		command.PrintLine(w, "\nVersion %d waits until every keystore has it.\nUntil then version %d is in use, but a keystore of the type kms uses a version as soon as it has it.", k.PendingVersion, k.Version)
	}
}

func warnAboutKey(c *call, k client.ManagedKey) {
	if !isOutOfSync(k) {
		return
	}
	c.warnf("the change is made in the vault, but the key is out of sync in: %s. "+adviceFor(k.Copies), behind(k), k.ID)
}

// adviceFor says what brings copies in sync. The text has one %s, for the key.
func adviceFor(copies []client.KeyCopy) string {
	advice := "The cluster tries again by itself, and `tumbler key sync %s` does so now."
	for _, held := range copies {
		switch {
		case held.InSync(), held.Pending, held.Flag == "error":
		case held.Status == "wrong_key":
			return "If another key has its name there, free that name first. Then run `tumbler key sync %s`."
		default:
			advice = "That stays so until `tumbler key sync %s`."
		}
	}
	return advice
}

func showKey(c *call) error {
	k, err := keys.find(c)
	if err != nil {
		return err
	}
	versions, err := c.kms.ManagedKeyVersions(c.ctx, k.ID)
	if err != nil {
		return err
	}
	return c.PrintResult(struct {
		client.ManagedKey
		Versions []client.ManagedKey `json:"versions"`
	}{k, versions}, func(w io.Writer) {
		printKey(w, k)
		t := command.NewTable("VERSION", "STATE", "CHECK VALUE", "CREATED")
		for _, v := range versions {
			t.AddRow(v.Version, words(v.State), command.DashIfEmpty(cmp.Or(v.Patterns...).Value), command.FormatTime(cmp.Or(v.RotatedAt, v.CreatedAt)))
		}
		command.PrintLine(w, "")
		t.Print(w)
		if isOutOfSync(k) {
			command.PrintLine(w, "\n`tumbler key sync KEY` makes the keystores agree.")
		}
		if k.Unaligned {
			command.PrintLine(w, "\n`tumbler key align KEY` makes the key follow its template again.")
		}
	})
}
