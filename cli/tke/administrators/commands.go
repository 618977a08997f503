// Package administrators has the commands that change the administrators and thresholds of crypto
// units, and the one by which administrators create an API key.
//
// Administrators of the instance sign an order for a change. A crypto unit in imprint mode has no
// administrators who could sign, so it is changed directly (imprint.go).
package administrators

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// Commands returns the commands that change administrators and thresholds.
func Commands(s command.Streams) []*urfave.Command {
	return []*urfave.Command{
		{
			Name:  "cryptounit-admin-add",
			Usage: "Add an administrator to all crypto units of the instance",
			Description: "As many of the current administrators sign as the signature threshold says. A crypto unit that is down applies the change when it is running again.\n\n" +
				"With --replaces, the same order removes another administrator, and the higher of the two thresholds applies.\n\n" +
				"Examples:\n   tumbler tke cryptounit-admin-add --public-key LINE_OF_DORA --replaces Bob\n   tumbler tke cryptounit-admin-add --administrator 4 --keynum 1,2",
			Flags: ceremony.OrderFlags(
				command.StringFlag(signing.FlagPublicKey, "`LINE` that `tumbler tke sigkey-public` has printed for the new administrator"),
				command.StringFlag("administrator", "`KEYNUM` or name of the new administrator's signature key, if it is on this workstation"),
				command.StringFlag("replaces", "also remove the administrator with this `NAME`, or with these first digits of the SUBJECT KEY IDENTIFIER"),
			),
			Action: ceremony.Action(s, add),
		},
		{
			Name:  "cryptounit-admin-rm",
			Usage: "Remove an administrator from all crypto units of the instance",
			Description: "As many of the current administrators sign as the revocation threshold says. The one who is removed need not sign: the signature key may be lost.\n\n" +
				"Example:\n   tumbler tke cryptounit-admin-rm --administrator Bob --keynum 1,3 --yes",
			Flags: ceremony.OrderFlags(command.StringFlag("administrator", "`NAME` of the administrator, or at least the first 8 digits of the SUBJECT KEY IDENTIFIER"),
				command.YesFlag("remove the administrator")),
			Action: ceremony.Action(s, remove),
		},
		{
			Name:  "cryptounit-thrhld-set",
			Usage: "Set the signature thresholds of all crypto units of the instance",
			Description: "As many administrators sign as the current signature threshold says.\n\n" +
				"Example:\n   tumbler tke cryptounit-thrhld-set --signature-threshold 2 --revocation-threshold 2 --keynum 1,2",
			Flags: ceremony.OrderFlags(command.StringFlag("signature-threshold", "how many administrators must sign an order: `NUMBER` from 1 to 8, at least 2 for dual control"),
				command.StringFlag("revocation-threshold", "how many administrators must sign to remove an administrator: `NUMBER` from 1 to 8, at least 2 for dual control")),
			Action: ceremony.Action(s, setThresholds),
		},
	}
}

// listChange is a change of a list of administrators. apply makes the change, after the other
// functions were called.
type listChange struct {
	check   func(list *order.Administrators) error // returns an error if the list cannot be changed like this
	applied func(list *order.Administrators) bool  // reports whether the list has the change already
	confirm func() error                           // asks the user for confirmation, or for a password that the change needs
	apply   func(list *order.Administrators)
	message string // printed after the change

	setsThresholds bool // the change sets thresholds, which ends imprint mode
}

// chooseNewKey returns the key of the new administrator. verify opens a key of this workstation,
// which checks the name and the public key in its file.
func chooseNewKey(c *ceremony.Ceremony) (info workstation.SigKeyInfo, verify func() error, err error) {
	if c.Has(signing.FlagPublicKey) {
		if info, err = signing.ParsePublicKey(c.String(signing.FlagPublicKey, "")); err != nil {
			return info, nil, fmt.Errorf("--%s: %w", signing.FlagPublicKey, err)
		}
		return info, func() error { return nil }, c.CheckExclusive(signing.FlagPublicKey, "administrator")
	}
	answer, err := c.Ask("administrator", "", "Enter the KEYNUM of the administrator signature key you wish to load:")
	if err != nil {
		return info, nil, err
	}
	if err := c.OpenDir(); err != nil {
		return info, nil, err
	}
	store, err := c.KeyStore()
	if err != nil {
		return info, nil, err
	}
	keyNums, err := c.ParseKeyNums(answer)
	if err != nil {
		return info, nil, err
	}
	if len(keyNums) > 1 {
		return info, nil, c.UsageErrorf("--administrator %q is more than one signature key", answer)
	}
	info, err = store.KeyInfo(keyNums[0], 0)
	return info, func() error {
		key, err := store.Open(info.KeyNum, 0, "Enter the password for the administrator signature key file:")
		if err == nil && !bytes.Equal(key.Info().PublicKey, info.PublicKey) {
			err = fmt.Errorf("signature key %d has changed meanwhile: run the command again", info.KeyNum)
		}
		return err
	}, err
}

func add(ctx context.Context, c *ceremony.Ceremony) error {
	info, verify, err := chooseNewKey(c)
	if err != nil {
		return err
	}
	isListed := func(list *order.Administrators) bool {
		return slices.ContainsFunc(list.List, func(a order.Administrator) bool { return bytes.Equal(a.Key, info.PublicKey) })
	}
	change := listChange{
		message: "The crypto unit administrator was added to the selected crypto units.",
		applied: isListed,
		check: func(list *order.Administrators) error {
			if isListed(list) {
				return command.ReturnCodeErrorf(command.ReturnAdministratorExists, 0, "%s is already an administrator", info)
			}
			if slices.ContainsFunc(list.List, func(a order.Administrator) bool { return a.Name == info.Name }) { // probably the same person, who could then sign twice
				return fmt.Errorf("there is already an administrator %s with another signature key: remove that one first (`tumbler tke cryptounit-admin-rm`) or at once (--replaces), "+
					"or create a signature key with another name (`tumbler tke sigkey-add`)", info.Name)
			}
			if len(list.List) >= order.MaxAdministrators {
				return command.ReturnCodeErrorf(command.ReturnTooManyAdministrators, 0, "a crypto unit can have %d administrators, and has that many already", order.MaxAdministrators)
			}
			return nil
		},
		confirm: verify,
		apply:   func(list *order.Administrators) { list.List = append(list.List, info.Administrator()) },
	}
	if c.Has("replaces") {
		change = replacing(c, c.String("replaces", ""), change)
	}
	return changeAdministrators(ctx, c, change)
}

// replacing returns the change that removes an administrator, and then makes the change add.
func replacing(c *ceremony.Ceremony, nameOrSKI string, add listChange) listChange {
	change := add
	change.message = "The crypto unit administrator was replaced in the selected crypto units."
	change.check = func(list *order.Administrators) error {
		if add.applied(list) {
			return add.check(list)
		}
		rest := &order.Administrators{List: slices.Clone(list.List)}
		removeAdministrator(rest, nameOrSKI)
		return cmp.Or(checkOneAdministrator(c, list, nameOrSKI), add.check(rest))
	}
	change.apply = func(list *order.Administrators) {
		removeAdministrator(list, nameOrSKI)
		add.apply(list)
	}
	return change
}

func remove(ctx context.Context, c *ceremony.Ceremony) error {
	nameOrSKI, err := c.Ask("administrator", "", "Enter the name or the SUBJECT KEY IDENTIFIER of the administrator to remove:")
	if err != nil {
		return err
	}
	allMustSign := false
	return changeAdministrators(ctx, c, listChange{
		message: "The crypto unit administrator was removed from the selected crypto units.",
		applied: func(list *order.Administrators) bool {
			found, err := findAdministrators(list, nameOrSKI)
			return err == nil && len(found) == 0
		},
		check: func(list *order.Administrators) error {
			remaining, threshold := len(list.List)-1, max(list.SignatureThreshold, list.RevocationThreshold)
			allMustSign = allMustSign || signrequest.AllMustSign(remaining, list.SignatureThreshold)
			if err := checkOneAdministrator(c, list, nameOrSKI); err != nil {
				return err
			}
			if remaining < int(threshold) {
				return command.ReturnCodeErrorf(command.ReturnBadThreshold, 66, "%s would remain, and a threshold is %d: lower the threshold first, or add another administrator",
					command.Plural(remaining, "administrator"), threshold)
			}
			return nil
		},
		confirm: func() error {
			warnAllMustSign(c, allMustSign)
			return c.Confirm("Remove administrator %s?", nameOrSKI)
		},
		apply: func(list *order.Administrators) { removeAdministrator(list, nameOrSKI) },
	})
}

// checkOneAdministrator returns an error unless nameOrSKI names exactly one administrator.
func checkOneAdministrator(c *ceremony.Ceremony, list *order.Administrators, nameOrSKI string) error {
	found, err := findAdministrators(list, nameOrSKI)
	switch {
	case err != nil:
		return err
	case len(found) == 0:
		return command.ReturnCodeErrorf(command.ReturnNoAdministrator, 32, "there is no administrator %s: `tumbler tke cryptounit-admins` lists them", strconv.Quote(nameOrSKI))
	case len(found) > 1:
		candidates := make([]command.Candidate, len(found))
		for n, at := range found {
			ski, _ := list.List[at].SKI() // findAdministrators has computed it before
			candidates[n] = command.Candidate{ID: workstation.ShortSKI(ski.String()), Name: list.List[at].Name}
		}
		return c.AmbiguousError(nameOrSKI, "administrator", candidates)
	}
	return nil
}

func removeAdministrator(list *order.Administrators, nameOrSKI string) {
	if found, err := findAdministrators(list, nameOrSKI); err == nil && len(found) == 1 {
		list.List = slices.Delete(list.List, found[0], found[0]+1)
	}
}

// findAdministrators returns the positions in list of the administrators whose name is nameOrSKI,
// or whose subject key identifier begins with nameOrSKI.
func findAdministrators(list *order.Administrators, nameOrSKI string) (found []int, err error) {
	for n, a := range list.List {
		ski, err := a.SKI()
		if err != nil {
			return nil, err
		}
		if a.Name == nameOrSKI || command.HasIDPrefix(ski.String(), nameOrSKI) {
			found = append(found, n)
		}
	}
	return found, nil
}

func setThresholds(ctx context.Context, c *ceremony.Ceremony) error {
	signature, err := askThreshold(c, "signature-threshold", "Enter the new signature threshold value:", 76)
	if err != nil {
		return err
	}
	revocation, err := askThreshold(c, "revocation-threshold", "Enter the new revocation signature threshold value:", 77)
	if err != nil {
		return err
	}
	allMustSign := false
	return changeAdministrators(ctx, c, listChange{
		message:        "New signature threshold values have been set in the selected crypto units.",
		setsThresholds: true,
		applied: func(list *order.Administrators) bool {
			return list.SignatureThreshold == signature && list.RevocationThreshold == revocation
		},
		check: func(list *order.Administrators) error {
			allMustSign = allMustSign || signrequest.AllMustSign(len(list.List), signature)
			for _, t := range []struct {
				name   string
				value  uint32
				reason int
			}{{"signature", signature, 57}, {"revocation", revocation, 58}} {
				if int64(t.value) > int64(len(list.List)) {
					return command.ReturnCodeErrorf(command.ReturnBadThreshold, t.reason, "a %s threshold of %d needs as many administrators, and there are %d: add some first", t.name, t.value, len(list.List))
				}
			}
			return nil
		},
		confirm: func() error { warnAllMustSign(c, allMustSign); return nil },
		apply: func(list *order.Administrators) {
			list.SignatureThreshold, list.RevocationThreshold = signature, revocation
		},
	})
}

func warnAllMustSign(c *ceremony.Ceremony, allMustSign bool) {
	if allMustSign && !c.JSON {
		signrequest.WarnAllMustSign(c.Streams.Out)
	}
}

// askThreshold returns a threshold. For a threshold of 0, the error has the reason code zeroReason.
func askThreshold(c *ceremony.Ceremony, flag, prompt string, zeroReason int) (uint32, error) {
	answer, err := c.Ask(flag, "", prompt)
	if err != nil {
		return 0, err
	}
	n, err := strconv.ParseUint(answer, 10, 32)
	if err != nil {
		return 0, c.UsageErrorf("--%s %s is not a number from 1 to %d", flag, answer, order.MaxAdministrators)
	}
	if n == 0 {
		return 0, command.ReturnCodeErrorf(command.ReturnBadThreshold, zeroReason, "a threshold cannot be 0: give 1 to %d. To return to imprint mode, zeroize the crypto unit", order.MaxAdministrators)
	}
	return uint32(n), nil
}

// changeAdministrators changes the list of administrators. If the selected crypto units are in
// imprint mode, it changes their lists directly. Otherwise the current administrators sign an
// order, which changes the list of all crypto units.
func changeAdministrators(ctx context.Context, c *ceremony.Ceremony, change listChange) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	units, direct, err := unitsInImprintMode(ctx, c, change)
	if err != nil {
		return err
	}
	if direct {
		return changeImprintUnits(ctx, c, units, change)
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	list, err := ceremony.Administrators(c.Cluster)
	if err != nil {
		return err
	}
	if err := change.check(list); err != nil {
		return err
	}
	if change.applied(list) {
		units, err := ceremony.InstanceUnits(c.Cluster)
		if err != nil {
			return err
		}
		if err := c.WaitForAdministrators(ctx, units, c.Cluster.Administrators); err != nil {
			return err
		}
		return c.PrintOK(list, "The crypto units already have these administrators and thresholds.")
	}
	if err := change.confirm(); err != nil {
		return err
	}
	change.apply(list)
	o, err := c.Draft(order.ChangeAdministrators)
	if err != nil {
		return err
	}
	if o.Subject.Administrators, err = list.Encode(); err != nil {
		return err
	}
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	return c.FinishAdministrators(ctx, &o, digest, change.message)
}
