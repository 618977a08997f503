package orchestrator

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const vaultHelp = "A vault has keystores, where applications use keys; templates, which say what keys are like and where they go; and the keys themselves.\n\n" +
	"Example:\n   tumbler vault create shop\n   tumbler keystore create here --type internal\n   tumbler template create standard\n" +
	"   tumbler key create orders\n   tumbler vault show"

func vaultEntry(v client.Vault) client.Entry { return v.Entry }

var vaults = kind[client.Vault, client.VaultFields]{
	noun: "vault", resources: (*client.KMS).Vaults, entry: vaultEntry, print: printVault,
	fields: func(c *call, _ client.Reference, old *client.Vault) (f client.VaultFields, err error) {
		f.Name, f.Description = c.names(old == nil)
		f.DualControl, err = c.onOff("dual-control")
		return f, err
	},
	header: []string{"KEYS", "KEYSTORES", "TEMPLATES", "DUAL CONTROL"},
	row:    func(v client.Vault) []any { return []any{v.Keys, v.Keystores, v.Templates, dualControl(v)} },
	after: func(c *call, v client.Vault) {
		if v.Keystores == 0 {
			c.Infof("Next, give it a keystore: see `tumbler keystore create --help`.")
		}
	},
}

func vaultVerbs() []verb {
	dual := func() urfave.Flag {
		return command.StringFlag("dual-control", "`on|off`: whether a second user must approve each change but a sync")
	}
	return []verb{
		{"create NAME", "Create a vault", "`tumbler kms apikey create --only-vault` gives others roles for it.",
			examples("shop", "payments --dual-control on"), nameFlags(true, dual()), vaults.create},
		{"list", "List the vaults that your roles cover", "", examples(""), nil, vaults.list},
		{"show [VAULT]", "Show a vault, and where each key stands in each keystore", "You can omit VAULT if there is only one.", examples("shop"), nil, showVault},
		{"update VAULT", "Rename a vault, or switch its dual control", "To switch dual control off needs an approval too.",
			examples("shop --dual-control on"), nameFlags(false, dual()), vaults.update},
		{"delete VAULT", "Delete an empty vault", "First delete its keys, templates and keystores.",
			examples("shop"), flags(command.YesFlag("delete the vault")), vaults.delete},
		{"approvals [VAULT]", "List the changes that wait for a second user", "In a vault with dual control, a change waits up to 7 days for its approval.",
			examples("", "payments"), nil, listApprovals},
		{"approve APPROVAL", "Make a change that another user has asked for", "You need the role for the change. The command shows it, and asks first.",
			examples("5d4c2a1e"), flags(command.YesFlag("make the change")), approve},
		{"reject APPROVAL", "Reject a change, or withdraw your own", "", examples("5d4c2a1e"), nil, reject},
	}
}

func dualControl(v client.Vault) string {
	if v.Approvals > 0 {
		return fmt.Sprintf("%s, %d waiting", command.YesNo(v.DualControl), v.Approvals)
	}
	return command.YesNo(v.DualControl)
}

func printVault(w io.Writer, v client.Vault) {
	printFields(w, v.Entry, "Dual control", dualControl(v),
		"Contents", command.Plural(v.Keys, "key")+", "+command.Plural(v.Keystores, "keystore")+", "+command.Plural(v.Templates, "template"))
}

func showVault(c *call) error {
	v, err := vaults.find(c)
	if err != nil {
		return err
	}
	stores, err := c.kms.Keystores().List(c.ctx, inVault(v.ID))
	if err != nil {
		return err
	}
	all, total, err := c.keysToShow(v)
	if err != nil {
		return err
	}
	return c.PrintResult(map[string]any{"vault": v, "keystores": stores, "keys": all}, func(w io.Writer) {
		printVault(w, v)
		printMatrix(w, all, total, stores)
		if slices.ContainsFunc(all, isOutOfSync) {
			command.PrintLine(w, "\n! is out of sync. `tumbler key show KEY` says why, and\n`tumbler key sync --all` settles it.")
		}
	})
}

// The most keys in a matrix, and the most keystores side by side.
const matrixRows, matrixColumns = 50, 3

// keysToShow returns the keys that fit into a matrix, or all for JSON, and how many the vault has.
func (c *call) keysToShow(v client.Vault) (shown []client.ManagedKey, total int, err error) {
	if c.JSON || v.Keys <= matrixRows {
		shown, err = c.kms.ManagedKeys().List(c.ctx, inVault(v.ID))
		return shown, len(shown), err
	}
	for _, flag := range []string{outOfSync, "ok"} {
		first, count, err := c.kms.ManagedKeys().First(c.ctx, inVault(v.ID, filterSync, flag), matrixRows)
		if err != nil {
			return nil, 0, err
		}
		shown, total = append(shown, first...), total+count
	}
	return shown, total, nil
}

// printMatrix prints a row for each key, and a column for each keystore. Keys that are out of sync
// come first. The vault has total keys.
func printMatrix(w io.Writer, all []client.ManagedKey, total int, stores []client.Keystore) {
	if len(all) == 0 {
		return
	}
	rows := slices.Concat(slices.DeleteFunc(slices.Clone(all), client.ManagedKey.InSync), slices.DeleteFunc(slices.Clone(all), isOutOfSync))
	for columns := range slices.Chunk(stores, matrixColumns) {
		header := []string{"KEY", "STATE"}
		for _, store := range columns {
			header = append(header, command.EscapeCell(store.Name))
		}
		t := command.NewTable(header...)
		for _, k := range rows[:min(len(rows), matrixRows)] {
			row := []any{k.Label, words(k.State)}
			for _, store := range columns {
				cell := "-"
				if n := slices.IndexFunc(k.Copies, func(held client.KeyCopy) bool { return held.Keystore.ID == store.ID }); n >= 0 {
					cell = copyStatus(k, k.Copies[n])
				}
				row = append(row, cell)
			}
			t.AddRow(row...)
		}
		command.PrintLine(w, "")
		t.Print(w)
	}
	if total > matrixRows {
		command.PrintLine(w, "and %s: `tumbler key list` lists all.", command.Plural(total-matrixRows, "more key"))
	}
}

func listApprovals(c *call) error {
	filter := url.Values{}
	if c.Args[0] != "" {
		v, err := vaults.find(c)
		if err != nil {
			return err
		}
		filter.Set("vault.id", v.ID)
	}
	all, err := c.kms.Approvals().List(c.ctx, filter)
	if err != nil {
		return err
	}
	return c.PrintResult(map[string]any{"approvals": all}, func(w io.Writer) {
		if len(all) == 0 {
			command.PrintLine(w, "No change waits for an approval.")
			return
		}
		t := command.NewTable("ID", "ASKED BY", "EXPIRES", "CHANGE")
		for _, a := range all {
			t.AddRow(command.ShortID(a.ID), asker(a), a.ExpiresAt.UTC().Format("2006-01-02"), a.Action+": "+a.Summary)
		}
		t.Print(w)
	})
}

func asker(a client.Approval) string {
	if a.Mine {
		return "you"
	}
	return cmp.Or(a.RequestedBy.Name, a.RequestedBy.ID)
}

func findApproval(c *call) (client.Approval, error) {
	a, err := pick(c, c.kms.Approvals(), func(a client.Approval) client.Entry { return a.Entry }, c.Args[0], "approval", "tumbler vault approvals", nil)
	if answer, ok := errors.AsType[*client.KMSError](err); errors.Is(err, command.ErrNoMatch) || ok && answer.Status == http.StatusNotFound {
		err = fmt.Errorf("%w\nAn approval is gone once it is approved or rejected, and after 7 days", err)
	}
	return a, err
}

func approve(c *call) error {
	a, err := findApproval(c)
	if err != nil {
		return err
	}
	if a.Mine {
		return errors.New("you have asked for this change, so another user must approve it.\n`tumbler vault reject " + command.ShortID(a.ID) + "` withdraws it")
	}
	command.PrintWrapped(c.HumanOutput(), "", command.Sprintf("%s asks for %s: %s", asker(a), a.Action, a.Summary))
	if err := c.Confirm("Make this change?"); err != nil {
		return err
	}
	if err := c.kms.Approve(c.ctx, a.ID); err != nil {
		return err
	}
	err = c.PrintOK(a, "The change was made.")
	if strings.HasPrefix(a.Action, "vaults.") { // no keystore has work, and the vault may be gone
		return err
	}
	if n, failed := c.kms.ManagedKeys().Count(c.ctx, inVault(a.Vault.ID, filterSync, outOfSync)); n > 0 || failed != nil {
		c.warnf("the change may not have reached every keystore: `tumbler key list --out-of-sync` shows that.")
	}
	return err
}

func reject(c *call) error {
	a, err := findApproval(c)
	if err == nil {
		err = c.kms.Approvals().Delete(c.ctx, a.ID, client.ChangeOptions{})
	}
	if err != nil {
		return err
	}
	return c.PrintOK(a, "The change was rejected.")
}
