package auto

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit/order"
)

// givenAdministrators returns the administrators of --public-key. It sorts them by name, so that a
// second run makes the same list.
func givenAdministrators(c *ceremony.Ceremony) (list []order.Administrator, err error) {
	if err := cmp.Or(c.CheckRequires(signing.FlagPublicKey, ceremony.FlagOrder), c.CheckRequires(ceremony.FlagOrder, signing.FlagPublicKey),
		c.CheckExclusive(signing.FlagPublicKey, "name", "administrators", command.FlagGeneratePassword)); err != nil {
		return nil, err
	}
	var names []keyChoice
	for n, line := range c.StringSlice(signing.FlagPublicKey) {
		info, err := signing.ParsePublicKey(line)
		if err != nil {
			return nil, fmt.Errorf("--%s number %d: %w", signing.FlagPublicKey, n+1, err)
		}
		list, names = append(list, info.Administrator()), append(names, keyChoice{name: info.Name})
	}
	slices.SortFunc(list, func(a, b order.Administrator) int { return cmp.Compare(a.Name, b.Name) })
	return list, checkNames(c, names)
}

// writeSetup writes the file that the administrators sign on their own workstations.
func writeSetup(ctx context.Context, c *ceremony.Ceremony, administrators []order.Administrator) error {
	o, _, err := draftInit(ctx, c)
	if err != nil {
		return err
	}
	plan, _, err := askThresholds(c, len(administrators))
	if err != nil {
		return err
	}
	return c.WriteSetup(ctx, o, &order.Administrators{
		List: administrators, SignatureThreshold: uint32(plan.signatureThreshold), RevocationThreshold: uint32(plan.revocationThreshold),
	})
}
