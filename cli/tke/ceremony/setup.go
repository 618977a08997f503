package ceremony

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
)

// WriteSetup writes an init order and the first administrators to the file of --order.
func (c *Ceremony) WriteSetup(ctx context.Context, o order.Order, list *order.Administrators) (err error) {
	if o.NotAfter, err = c.endOfOrderFile(); err != nil {
		return err
	}
	r, err := signrequest.ForSetup(o, list)
	if err != nil {
		return err
	}
	if _, err := c.readUnitsToImprint(ctx, r); err != nil {
		return err
	}
	if err := c.RememberSetup(r); err != nil {
		return err
	}
	return c.writeRequest(r)
}

// readUnitsToImprint reads the crypto units of a set-up, and checks that all can take it.
func (c *Ceremony) readUnitsToImprint(ctx context.Context, r *signrequest.SigningRequest) (Units, error) {
	present, err := InstanceUnits(c.Cluster)
	if err := errors.Join(err, r.CheckExpiry(c.Cluster.Now)); err != nil {
		return nil, err
	}
	if !slices.Equal(present, r.Order.Units) {
		return nil, errors.New("the cluster has other crypto units than the file names, and nothing was changed: write a new file with `tumbler tke auto-init`")
	}
	units, err := c.ReadUnits(ctx, present)
	for n, u := range units {
		if u.Err != nil {
			return nil, fmt.Errorf("nothing was changed: %w", u.Err)
		}
		if u.HasOtherAdministrators(r.Imprints[n].Administrators) {
			return nil, fmt.Errorf("crypto unit %d has other administrators or thresholds already, and nothing was changed: zeroize it (`tumbler tke cryptounit-zeroize`)", u.Number)
		}
	}
	return units, err
}

// SubmitSetup carries out a set-up that all administrators have signed. After an interruption it
// does the rest.
func (c *Ceremony) SubmitSetup(ctx context.Context, r *signrequest.SigningRequest) error {
	if c.Cluster.CurrentPattern == "" && c.Cluster.Open == nil {
		units, err := c.readUnitsToImprint(ctx, r)
		for n, u := range units {
			if err == nil && u.InImprintMode() {
				err = c.imprint(ctx, u.UnitRef, r.Imprints[n])
			}
		}
		if err != nil {
			return err
		}
	}
	answer, err := c.SubmitSigned(ctx, *r.SignedOrder)
	if err != nil {
		return err
	}
	status, err := c.Follow(ctx, answer.Digest)
	if err != nil {
		return err
	}
	if status.State != client.StateComplete {
		return errors.New("the initialization was cancelled: write a new file with `tumbler tke auto-init`")
	}
	return c.PrintOK(status, "The selected service instance has been initialized.", "Next: `tumbler kms key create --name NAME`.")
}

// RememberSetup stores the administrators of a set-up that this workstation has written or signed.
// From then on it learns what they sign.
func (c *Ceremony) RememberSetup(r *signrequest.SigningRequest) error {
	known, err := c.Dir.Quorum(r.Incarnation())
	if err != nil || len(known.Administrators) > 0 { // no file may replace those of a running cluster
		return err
	}
	if stored := c.storedAdministrators(r.Incarnation()); stored != nil && string(stored) != string(r.Imprints[0].Administrators) {
		return fmt.Errorf("this workstation knows other administrators of the instance: only if their set-up was given up, delete %s", c.Dir.AdministratorsFile(r.Instance))
	}
	known.NextOrder = max(known.NextOrder, r.Order.Number)
	return errors.Join(c.Dir.SaveAdministrators(r.Instance, r.Administrators), c.Dir.SaveQuorum(r.Incarnation(), known))
}
