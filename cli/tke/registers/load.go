package registers

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func loadCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "cryptounit-mk-load",
		Usage: "Load a new master key from 2 or 3 key parts into every crypto unit",
		Description: "As many administrators sign the order as the signature threshold says. One administrator signs each key part: the first of the chosen\n" +
			"signature keys (--keynum, or the current keys) signs part 1, and the second signs part 2. If the order is in progress already, the first key signs\n" +
			"a part that is loaded alone. If 2 or more must sign orders, different administrators must sign the parts.\n\n" +
			"This workstation encrypts the parts for each crypto unit, which combines them. The parts can be loaded one at a time and from\n" +
			"different workstations. The new register stays Empty until all parts are there. You can run the command again at any time.\n\n" +
			"Examples:\n   tumbler tke cryptounit-mk-load --mk '1 2'\n" +
			"   tumbler tke cryptounit-mk-load --parts 3 --part 1 --mk 1\n" +
			"   tumbler tke cryptounit-mk-load --part 2 --mk 1 --keynum 4\n" +
			"   tumbler tke cryptounit-mk-load --parts 3 --order load.order",
		Flags: ceremony.OrderFlags(
			command.StringFlag("mk", "`KEYNUM`s or descriptions of the key parts, separated by spaces or commas"),
			command.StringFlag("part", "which parts of the master key they are: `NUMBER`s from 1 to 3. Default: all, in the order of --mk"),
			command.StringFlag("parts", "`NUMBER` of key parts, 2 or 3, if this command opens the order. Default: as many as --mk names"),
			command.StringFlag(flagPartPasswords, partPasswordsUsage),
			command.BoolFlag("single-custodian", "let one administrator sign several key parts; the nodes' configuration must allow it too (allow_single_custodian)"),
			command.StringFlag(flagSuite, "how key parts are encrypted, if this command opens the order: `SUITE` hpke, ecdh-p521-aes-kw or rsa-4096-oaep. Default: the first that all parts support. Smart cards do not support hpke, and only hpke is post-quantum"),
			ceremony.PolicyFlag(),
			ceremony.RetireFlag(),
			ceremony.BreakInFlag(),
			ceremony.FingerprintsFlag(),
			ceremony.ConfirmFingerprintsFlag(),
		),
		Action: ceremony.Action(s, load),
	}
}

func load(ctx context.Context, c *ceremony.Ceremony) error {
	policy, retire, err := c.PolicyAndRetirement()
	if err != nil {
		return err
	}
	if c.Has("mk") { // reports wrong flags before anything else happens
		if _, err := readPartSelection(c); err != nil {
			return err
		}
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if c.Cluster.Open != nil {
		return loadForActiveOrder(ctx, c)
	}
	o, list, err := draftLoadOrder(ctx, c)
	if err != nil {
		return err
	}
	o.Policy, o.RetiredKey = policy, retire
	if err := c.CheckBreakIn(ctx); err != nil {
		return err
	}
	ceremony.WarnAboutPrograms(c.HumanOutput(), c.Cluster, policy, retire)
	c.WarnAboutLostKeys(ctx, &o)
	if c.Has(ceremony.FlagOrder) {
		return writeLoadOrder(c, o, list)
	}
	return loadForNewOrder(ctx, c, o, list)
}

// writeLoadOrder writes the order to a file. Its key parts are loaded after it was signed and
// submitted.
func writeLoadOrder(c *ceremony.Ceremony, o order.Order, list *order.Administrators) error {
	count, given, err := c.Uint("parts", 2, 3)
	if err != nil {
		return err
	}
	if !given || c.Has("mk") {
		return c.UsageErrorf("--%s needs --parts, and not --mk: the key parts are loaded after the order was submitted", ceremony.FlagOrder)
	}
	o.Parts = uint32(count)
	suite, given, err := readSuiteFlag(c)
	if err != nil {
		return err
	}
	if given {
		o.Suite = suite
	}
	return c.WriteOrder(o, list)
}

// loadForNewOrder signs an order, submits it, and loads key parts. It asks all questions before the
// first signature.
func loadForNewOrder(ctx context.Context, c *ceremony.Ceremony, o order.Order, list *order.Administrators) error {
	selection, err := readPartSelection(c)
	if err != nil {
		return err
	}
	if selection.count == 0 {
		return c.UsageErrorf("no order is in progress: give the number of key parts with --parts, 2 or 3")
	}
	o.Parts = selection.count
	keys, parts, err := openParts(c, selection, list, o.Parts, int(list.SignatureThreshold))
	if c.LacksQuorum(err) {
		return proposeLoadOrder(ctx, c, o)
	}
	if err != nil {
		return err
	}
	defer eraseParts(parts)
	if o.Suite, err = chooseSuite(c, parts); err != nil {
		return err
	}
	digest, err := c.Submit(ctx, o, keys[:list.SignatureThreshold])
	if err != nil {
		return err
	}
	return deliverParts(ctx, c, digest, newDelivery(selection, parts, keys))
}

// proposeLoadOrder asks the other administrators to sign the order.
func proposeLoadOrder(ctx context.Context, c *ceremony.Ceremony, o order.Order) error {
	suite, given, err := readSuiteFlag(c)
	if err != nil {
		return err
	}
	if given {
		o.Suite = suite
	} else if parts, _ := c.Dir.KeyParts(); slices.ContainsFunc(parts, func(p workstation.KeyPartInfo) bool { return p.Card != "" }) {
		return c.UsageErrorf("other administrators must sign before a smart card is opened: give the --%s that all cards support", flagSuite)
	}
	c.Infof("No key part is loaded yet: repeat this command when the order has all its signatures.")
	_, err = c.SignAndSubmit(ctx, o)
	return err
}

// loadForActiveOrder loads key parts for the order in progress.
func loadForActiveOrder(ctx context.Context, c *ceremony.Ceremony) error {
	active, err := c.ReadActiveOrder(ctx)
	if err != nil {
		return err
	}
	if err := active.CheckUsesKeyParts(); err != nil {
		return err
	}
	o := active.Order()
	if err := c.CheckFlagsMatch(o); err != nil {
		return err
	}
	if count, given, err := c.Uint("parts", 2, 3); err != nil {
		return err
	} else if given {
		if err := (partSelection{count: uint32(count)}).checkCount(c, o.Parts); err != nil {
			return err
		}
	}
	switch active.State {
	case client.StatePreparing, client.StateLoading:
	case client.StateCancelling:
		return fmt.Errorf("order %d is being cancelled: wait a moment, and run the command again", o.Number)
	default:
		if err := checkLoadedBefore(c, active); err != nil {
			return err
		}
		c.Infof("Order %d (%v, %s) already has all its key parts.", o.Number, o.Kind, active.State)
		return printLoaded(ctx, c, active, LoadResult{Parts: []LoadedPart{}, Missing: []uint32{}})
	}
	c.Infof("Order %d (%v, %s) is in progress: the key parts are loaded for it.", o.Number, o.Kind, active.State)
	if o.RetiredKey == order.AfterBreakIn {
		signrequest.ShowBreakInCosts(c.HumanOutput())
	}
	selection, err := readPartSelection(c)
	if err != nil {
		return err
	}
	keys, parts, err := openParts(c, selection, active.Administrators, o.Parts, 1)
	if err != nil {
		return err
	}
	defer eraseParts(parts)
	if err := checkSuite(c, parts, o.Suite); err != nil {
		return err
	}
	return deliverParts(ctx, c, active.Evidence.Digest.String(), newDelivery(selection, parts, keys))
}

// checkLoadedBefore returns an error unless this workstation has loaded the key parts of --mk for
// an order that has all its parts. Otherwise custodians would believe that their parts make the
// master key.
func checkLoadedBefore(c *ceremony.Ceremony, active *ceremony.ActiveOrder) error {
	if !c.Has("mk") {
		return nil
	}
	selection, err := readPartSelection(c)
	if err != nil {
		return err
	}
	loads, err := c.Dir.Loads()
	if err != nil {
		return err
	}
	for _, keyNum := range selection.keyNums {
		part, err := c.Dir.KeyPart(keyNum)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(loads[part.ID()], func(l workstation.Load) bool { return l.Order == active.Evidence.Digest.String() }) {
			return fmt.Errorf("order %d already has all its key parts, and this workstation has not loaded KEYNUM %d for it: nothing was loaded. "+
				"To load other key parts, first cancel the order (`tumbler tke cryptounit-mk-clrnew`)", active.Order().Number, keyNum)
		}
	}
	return nil
}

// openCustodianKeys opens the signature keys that sign the order and its key parts: needed keys for
// the order, and one key for each part if enough keys were chosen.
func openCustodianKeys(c *ceremony.Ceremony, list *order.Administrators, needed, parts int) ([]signing.SignatureKey, error) {
	chosen, err := countChosenKeys(c)
	if err != nil {
		return nil, err
	}
	switch mustDiffer := list.SignatureThreshold >= 2 && !c.Bool("single-custodian"); {
	case mustDiffer && chosen > 0 && chosen < parts:
		return nil, errors.New("different administrators must sign the key parts, because 2 or more must sign orders: choose a signature key for each part with " +
			"--keynum or `tumbler tke sigkey-sel`, or load the parts one at a time with --part. If the nodes' configuration allows one custodian, use --single-custodian")
	case mustDiffer || chosen >= parts:
		needed = max(needed, parts)
	}
	return c.OpenQuorum(list, needed)
}

// countChosenKeys returns how many signature keys --keynum names. Without that flag it returns the
// number of current keys. 0 means that the command will ask for the keys.
func countChosenKeys(c *ceremony.Ceremony) (int, error) {
	if text := c.String("keynum", ""); text != "" {
		list, err := c.ParseKeyNums(text)
		return len(list), err
	}
	store, err := c.KeyStore()
	if err != nil {
		return 0, err
	}
	selected, err := store.Selected()
	return len(selected), err
}

// draftLoadOrder returns an order whose master key comes from key parts, and the administrators of
// all crypto units. The order creates the first master key, or replaces the current one.
// draftLoadOrder returns an error if some crypto unit is not ready for the order.
func draftLoadOrder(ctx context.Context, c *ceremony.Ceremony) (order.Order, *order.Administrators, error) {
	kind := order.Rotate
	if c.Cluster.CurrentPattern == "" {
		kind = order.Init
		if err := c.WaitForUnits(ctx, c.CheckEveryMember); err != nil {
			return order.Order{}, nil, err
		}
	}
	o, err := c.Draft(kind)
	if err != nil {
		return o, nil, err
	}
	o.Commit, o.Activate = order.NeedsApproval, order.NeedsApproval
	for _, u := range o.Units { // all crypto units of an instance have the same master key
		selected, err := c.Dir.UnitSelected(o.Instance.String(), u.Number)
		if err != nil {
			return o, nil, err
		}
		if !selected {
			return o, nil, fmt.Errorf("crypto unit %d is not selected, and a master key must be loaded into all crypto units: run `tumbler tke cryptounit-add --units %d`", u.Number, u.Number)
		}
	}
	for _, u := range c.Cluster.Units {
		if u.Fenced {
			return o, nil, fmt.Errorf("crypto unit %d is fenced: start its node, and wait until it has the current master key", u.Number)
		}
	}
	if err := c.CheckOrderUnits(&o); err != nil {
		return o, nil, err
	}
	units, err := c.ReadUnits(ctx, o.Units)
	if err != nil {
		return o, nil, err
	}
	for _, u := range units {
		if err := checkReadyForParts(o, u, units[0]); err != nil {
			return o, nil, err
		}
	}
	o.Administrators, err = units[0].Administrators.Digest()
	return o, units[0].Administrators, err
}

// checkReadyForParts returns an error if crypto unit u cannot load key parts for an order, or has
// other administrators or thresholds than first.
func checkReadyForParts(o order.Order, u, first ceremony.Unit) error {
	switch {
	case u.Err != nil:
		return fmt.Errorf("%w: start its node, because every crypto unit is needed. If the crypto unit is lost, run `tumbler node replace %d`. If it was zeroized, remove it with `tumbler tke unenroll --units %[2]d`", u.Err, u.Number)
	case u.InImprintMode():
		return imprintModeError(u)
	case u.Report.Registers.New != masterkey.NewRegisterEmpty:
		return fmt.Errorf("the new master key register of crypto unit %d is %v, not Empty: clear it first (`tumbler tke cryptounit-mk-clrnew`)", u.Number, u.Report.Registers.New)
	case o.Kind == order.Init && u.Report.Registers.Current != masterkey.CurrentRegisterEmpty:
		return fmt.Errorf("crypto unit %d has a master key, but the instance has none yet: zeroize the crypto unit, or remove it", u.Number)
	case o.Kind == order.Rotate && (!u.HasMasterKey() || u.Report.Registers.CurrentPattern != o.CurrentPattern):
		return fmt.Errorf("crypto unit %d does not have the current master key: load it with `tumbler tke auto-recover`", u.Number)
	case !bytes.Equal(u.Report.Administrators, first.Report.Administrators):
		return fmt.Errorf("crypto units %d and %d have different administrators or thresholds: compare them with `tumbler tke cryptounit-compare`", first.Number, u.Number)
	}
	return nil
}
