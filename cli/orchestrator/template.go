package orchestrator

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/spelling"
)

const templateHelp = "Every managed key follows a template. The template selects keystores by their type and group. TEMPLATE is its name or its ID."

var templates = kind[client.Template, client.TemplateFields]{
	noun: "template", resources: (*client.KMS).Templates, entry: func(t client.Template) client.Entry { return t.Entry }, fields: templateFields,
	header: []string{"KEYS", "ROTATION", "ARCHIVED", "TO"},
	row: func(t client.Template) []any {
		return []any{t.Keys, rotation(t.Key.Rotation), command.YesNo(isArchived(t)), targets(t)}
	},
	print: func(w io.Writer, t client.Template) {
		printFields(w, t.Entry, "Archived", command.YesNo(isArchived(t)), "Keys", t.Keys, "To keystores", targets(t), "Naming scheme", t.NamingScheme,
			"New keys", "AES-"+t.Key.Size+", "+words(t.Key.State), "Activation after", t.Key.Activation, "Expiration after", t.Key.Expiration,
			"Rotation", rotation(t.Key.Rotation), "Deactivate old", command.YesNo(*cmp.Or(t.Key.DeactivateOnRotation, new(false))))
	},
	after: func(c *call, t client.Template) {
		switch {
		case t.Keys > 0 && c.Context.Command.Name == "update":
			c.Infof("Its keys stay as they are until `tumbler key align KEY`.")
		case t.Keys == 0 && !isArchived(t):
			c.Infof("Next, create a key: see `tumbler key create --help`.")
		}
	},
}

func templateFlags(isNew bool) []urfave.Flag {
	return nameFlags(isNew,
		command.ListFlag("to", "the keystores of its keys, as `TYPE[:GROUP[:SCHEME]]`; repeat the flag for more"),
		command.StringFlag("size", "`BITS` of an AES key: 128, 192 or 256 (at first)"),
		command.StringFlag("state", "`STATE` of a new key: active (at first) or pre-active"),
		command.StringFlag("activation", "`PERIOD` from the creation to the activation date, at first P0D"),
		command.StringFlag("expiration", "`PERIOD` from the activation date to the expiration date, at first P1Y"),
		rotationFlag(),
		command.StringFlag("deactivate-old", "`on|off`: whether a rotation deactivates the older versions"),
		command.StringFlag("naming-scheme", "`SCHEME` for the name of a key that is given none, such as '<app>-<yyyy>'"))
}

func templateVerbs() []verb {
	const help = "TYPE is kms (which includes internal keystores), aws or pkcs11. GROUP is default unless you name one. " +
		"SCHEME makes the key's name in those keystores, such as 'prod-<label>'.\n\n" +
		"A PERIOD has the form of ISO 8601: P90D, P1Y6M, PT12H. The activation and expiration dates are for planning: nothing happens on them."
	return []verb{
		{"create NAME", "Create a template", "Without --to it selects the keystores that the vault has now. " + help,
			examples("standard", "europe --to kms --to aws:europe --rotation P90D"), templateFlags(true), templates.create},
		{"list", "List the templates of a vault", "", examples("--vault shop"), nil, templates.list},
		{"show TEMPLATE", "Show a template", "", examples("standard"), nil, templates.show},
		{"update TEMPLATE", "Change a template", "Its keys follow with `tumbler key align`. --to replaces the whole list. " + help,
			examples("standard --rotation P1Y"), templateFlags(false), templates.update},
		{"archive TEMPLATE", "Stop a template from making new keys", "Its keys stay as they are.", examples("standard"), nil, templates.do(client.ActionArchive, "archived", "")},
		{"unarchive TEMPLATE", "Let an archived template make keys again", "", examples("standard"), nil, templates.do(client.ActionUnarchive, "unarchived", "")},
		{"delete TEMPLATE", "Delete a template that has no keys", "One that has keys can be archived.",
			examples("standard"), flags(command.YesFlag("delete the template")), templates.delete},
	}
}

func templateFields(c *call, in client.Reference, old *client.Template) (f client.TemplateFields, err error) {
	f.Vault, f.NamingScheme = in, c.String("naming-scheme", "")
	f.Name, f.Description = c.names(old == nil)
	k := &f.Key
	k.Activation, k.Expiration = spelling.Period(c.String("activation", "")), spelling.Period(c.String("expiration", ""))
	k.Rotation = c.rotation()
	var errs [4]error
	k.Size, errs[0] = c.oneOf("size", "128", "192", "256")
	k.State, errs[1] = c.oneOf("state", "active", preActive)
	k.State = strings.Replace(k.State, preActive, "pre_activation", 1)
	k.DeactivateOnRotation, errs[2] = c.onOff("deactivate-old")
	for _, text := range c.StringSlice("to") {
		parts := append(strings.SplitN(text, ":", 3), "", "")
		t, known := keystoreTypes[parts[0]]
		if !known || parts[0] == "internal" { // a template cannot tell an internal keystore from another of its type
			return f, c.UsageErrorf("--to %s: the type is not kms (which includes internal keystores), aws or pkcs11", text)
		}
		f.Keystores = append(f.Keystores, client.TemplateTarget{Type: t.wire, Group: cmp.Or(parts[1], "default"), NamingScheme: parts[2]})
	}
	if old == nil && f.Keystores == nil {
		f.Keystores, errs[3] = c.allTargets(in.ID)
	}
	return f, cmp.Or(errs[:]...)
}

// allTargets returns targets that select every keystore of a vault.
func (c *call) allTargets(vault string) (all []client.TemplateTarget, err error) {
	stores, err := c.kms.Keystores().List(c.ctx, inVault(vault))
	for _, k := range stores {
		if target := (client.TemplateTarget{Type: k.Type, Group: cmp.Or(k.Groups...)}); k.Closing == "" && !slices.Contains(all, target) {
			all = append(all, target)
		}
	}
	if err == nil && all == nil {
		err = errors.New("the vault has no keystore: create one with `tumbler keystore create`, or give --to")
	}
	return all, err
}

func isArchived(t client.Template) bool { return t.State == "archived" }

// targets returns the keystores that a template selects, as --to takes them.
func targets(t client.Template) string {
	texts := make([]string, len(t.Keystores))
	for n, target := range t.Keystores {
		texts[n] = strings.TrimSuffix(typeName(target.Type, "")+":"+target.Group+":"+target.NamingScheme, ":")
	}
	return strings.Join(texts, ", ")
}

const never = "never"

func rotationFlag() urfave.Flag {
	return command.StringFlag("rotation", "`PERIOD` after which a key gets a new version, such as P90D, or "+never)
}

// rotation returns the value of --rotation for a request.
func (c *call) rotation() *string {
	switch period := c.String("rotation", ""); period {
	case "":
		return nil
	case never:
		return new("")
	default:
		return new(spelling.Period(period))
	}
}

func rotation(period *string) string { return cmp.Or(*cmp.Or(period, new("")), never) }
