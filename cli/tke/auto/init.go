// Package auto has the commands that create, replace and recover the master key without key parts:
// auto-init, auto-mk-rotate and auto-recover. A recovery unit generates the master key.
package auto

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// InitCommand returns `tke auto-init`.
func InitCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "auto-init",
		Usage: "Initialize the instance: set administrators and thresholds, and create the first master key",
		Description: "The command checks the fingerprints of all crypto units, and sets their administrators and thresholds. The administrators then sign the order to\n" +
			"create the master key. If the command was interrupted, run it again to continue.\n\n" +
			"Install more administrators than must sign. Otherwise one lost signature key or password locks the instance forever. The command asks whether you want\n" +
			"that, and --yes does not answer this question.\n\n" +
			"With --public-key and --order, each signature key stays on the workstation of its owner. Every administrator signs the file once\n" +
			"(`tumbler tke order sign`), and `tumbler tke order submit` does the rest. Otherwise all keys are on this workstation.\n\n" +
			"Examples:\n   tumbler tke auto-init --order setup.order --public-key LINE_OF_ALICE --public-key LINE_OF_BOB --public-key LINE_OF_CAROL\n" +
			"   TUMBLER_SIGKEY_PASSWORD=... tumbler tke auto-init --signature-threshold 2 --revocation-threshold 2 \\\n" +
			"     --administrators 3 --name Alice --name Bob --name Carol --fingerprints fingerprints.txt",
		Flags: ceremony.OrderFlags(
			command.ListFlag(signing.FlagPublicKey, "`LINE` that `tumbler tke sigkey-public` has printed for an administrator; repeat the flag for each one"),
			command.StringFlag("signature-threshold", "how many administrators must sign an order: `NUMBER` from 1 to 8, at least 2 for dual control"),
			command.StringFlag("revocation-threshold", "how many administrators must sign to remove an administrator: `NUMBER` from 1 to 8, at least 2 for dual control"),
			command.StringFlag("administrators", "how many administrators there are: `NUMBER` from 1 to 8, more than must sign"),
			command.BoolFlag(flagAllMustSign, "accept without asking that every administrator must sign, although one lost key then locks the instance forever"),
			command.ListFlag("name", "`NAME` of an administrator, for whom a signature key is created unless there is one; repeat the flag for more"),
			ceremony.FingerprintsFlag(),
			command.GeneratePasswordFlag("each new signature key"),
			ceremony.AddedFingerprintsFlag(),
		),
		Action: ceremony.Action(s, initialize),
	}
}

func initialize(ctx context.Context, c *ceremony.Ceremony) error {
	given, err := givenAdministrators(c)
	if err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	open := c.Cluster.Open
	switch {
	case open != nil && open.Kind == order.Init.String():
		if err := checkAdministrators(c, fmt.Sprintf("order %d already initializes the instance", open.Number)); err != nil {
			return err
		}
		command.PrintLine(c.HumanOutput(), "The initialization is already in progress (order %d, %s): nothing was signed.", open.Number, open.State)
		return followInit(ctx, c, open.Digest)
	case c.Cluster.CurrentPattern != "":
		if err := checkAdministrators(c, "the instance is already initialized"); err != nil {
			return err
		}
		return c.PrintOK(map[string]string{"instance": c.Cluster.Instance, "verification_pattern": c.Cluster.CurrentPattern},
			"The selected service instance is already initialized: nothing was changed.")
	case open != nil:
		return c.CheckNoActiveOrder()
	case len(given) > 0:
		return writeSetup(ctx, c, given)
	}
	digest, err := submitInit(ctx, c)
	if err != nil {
		return err
	}
	return followInit(ctx, c, digest)
}

// checkAdministrators returns an error if a flag asks for other thresholds or administrators than
// the instance has. The error begins with state.
func checkAdministrators(c *ceremony.Ceremony, state string) error {
	list, err := ceremony.Administrators(c.Cluster)
	if err != nil {
		return err
	}
	for _, f := range []struct {
		flag  string
		value int
	}{{"signature-threshold", int(list.SignatureThreshold)}, {"revocation-threshold", int(list.RevocationThreshold)}, {"administrators", len(list.List)}} {
		if given := c.String(f.flag, ""); given != "" && given != strconv.Itoa(f.value) {
			return fmt.Errorf("%s, with --%s %d and not %s: to change that, use `tumbler tke cryptounit-thrhld-set` and `cryptounit-admin-add`", state, f.flag, f.value, given)
		}
	}
	notListed := func(who string) error {
		return fmt.Errorf("%s, and %s is not one of its administrators: to add one, use `tumbler tke cryptounit-admin-add`", state, who)
	}
	for _, name := range c.StringSlice("name") {
		if !slices.ContainsFunc(list.List, func(a order.Administrator) bool { return a.Name == name }) {
			return notListed(name)
		}
	}
	if !c.Has("keynum") {
		return nil
	}
	keyNums, _, err := c.ChosenKeyNums()
	if err != nil {
		return err
	}
	store, err := c.KeyStore()
	if err != nil {
		return err
	}
	for index, n := range keyNums {
		info, err := store.KeyInfo(n, index)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(list.List, func(a order.Administrator) bool { return string(a.Key) == string(info.PublicKey) }) {
			return notListed(info.String())
		}
	}
	return nil
}

// draftInit returns the order that creates the master key, without its administrators. It checks
// the crypto units and their fingerprints.
func draftInit(ctx context.Context, c *ceremony.Ceremony) (o order.Order, units ceremony.Units, err error) {
	if err := c.WaitForUnits(ctx, c.CheckEveryMember); err != nil {
		return o, nil, err
	}
	if o, err = c.Draft(order.Init); err != nil {
		return o, nil, err
	}
	if o.Generator, err = ceremony.ChooseGenerator(c.Cluster); err != nil {
		return o, nil, err
	}
	if units, err = c.ReadUnits(ctx, o.Units); err != nil {
		return o, nil, err
	}
	for _, u := range units {
		if err := u.CheckRole(); err != nil {
			return o, nil, err
		}
		if u.Report.Registers != masterkey.Empty() {
			return o, nil, fmt.Errorf("crypto unit %d has a master key already: zeroize it (`tumbler tke cryptounit-zeroize`), or remove its node from the cluster", u.Number)
		}
	}
	return o, units, c.CheckOrderUnits(&o, units.Numbers()...)
}

// submitInit sets the administrators of every crypto unit, and submits the order that creates the
// master key.
func submitInit(ctx context.Context, c *ceremony.Ceremony) (digest string, err error) {
	o, units, err := draftInit(ctx, c)
	if err != nil {
		return "", err
	}
	var configured *ceremony.Unit // a crypto unit that already has administrators, for instance from an interrupted run
	if at := slices.IndexFunc(units, func(u ceremony.Unit) bool { return !u.InImprintMode() }); at >= 0 {
		configured = &units[at]
	}
	plan, err := planInit(c, configured)
	if err != nil {
		return "", err
	}
	list, err := plan.administrators()
	if err != nil {
		return "", err
	}
	if err := setAdministrators(ctx, c, units, plan, list); err != nil {
		return "", err
	}
	if err := c.Dir.SaveAdministrators(o.Instance, list); err != nil {
		return "", err
	}
	if o.Administrators, err = list.Digest(); err != nil {
		return "", err
	}
	c.Infof("Generating a random master key value....")
	return c.Submit(ctx, o, plan.keys[:plan.signatureThreshold])
}

// setAdministrators sets administrators and thresholds in every crypto unit that is in imprint
// mode. All other crypto units must already have the same administrators and thresholds.
func setAdministrators(ctx context.Context, c *ceremony.Ceremony, units ceremony.Units, plan initPlan, list *order.Administrators) error {
	der, err := list.Encode()
	if err != nil {
		return err
	}
	for n := range plan.keys {
		c.Infof("Installing %d of %d administrators....", n+1, len(plan.keys))
	}
	c.Infof("Setting signature thresholds....")
	c.ShowNewAdministrators(&order.Administrators{}, list)
	for _, u := range units {
		if u.HasOtherAdministrators(der) {
			return fmt.Errorf("crypto unit %d has other administrators or thresholds already, and all crypto units need the same: zeroize it (`tumbler tke cryptounit-zeroize`)", u.Number)
		}
		if !u.InImprintMode() {
			continue
		}
		if err := c.SetAdministrators(ctx, u.UnitRef, der, plan.keys[:plan.signatureThreshold]); err != nil {
			return err
		}
	}
	return nil
}

func followInit(ctx context.Context, c *ceremony.Ceremony, digest string) error {
	status, err := c.Follow(ctx, digest)
	if err != nil {
		return err
	}
	if status.State != client.StateComplete {
		return errors.New("the initialization was cancelled: run the command again")
	}
	return c.PrintResult(status, func(w io.Writer) {
		command.PrintLine(w, "OK\nThe selected service instance has been initialized.")
		command.PrintLine(w, "Keep a copy of the directory $CLOUDTKEFILES: it has the signature keys.\nNext: `tumbler kms key create --name NAME`.")
	})
}
