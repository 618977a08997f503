package ceremony

import (
	"context"
	"errors"
	"fmt"
	"io"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// draftScope returns an order without a kind, for its cluster and its expiry.
func (c *Ceremony) draftScope() (order.Order, error) {
	o, err := DraftOrder(0, c.Cluster, failpoint.Now())
	if err == nil && c.Has(FlagOrder) {
		o.NotAfter, err = c.endOfOrderFile()
	}
	return o, err
}

// DraftRevocation returns the revocation of a key in the cluster, without its authority.
func (c *Ceremony) DraftRevocation(key order.Digest, owner string) (order.Revocation, error) {
	o, err := c.draftScope()
	return order.Revocation{Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, Key: key, Owner: owner, NotAfter: o.NotAfter}, err
}

// SubmitRevocation submits a revocation that has its signatures, and prints the result.
func (c *Ceremony) SubmitRevocation(ctx context.Context, signed *order.SignedRevocation) error {
	r, decodeErr := signed.Decode()
	der, err := signed.Encode()
	if err := errors.Join(decodeErr, err); err != nil {
		return err
	}
	result, err := c.Admin.Revoke(ctx, der)
	if err != nil {
		return err
	}
	if result.Fingerprint != r.Key.String() {
		return fmt.Errorf("the node does not confirm that %v is revoked: ask another node (`tumbler pki revoked --address`)", r.Key)
	}
	return c.PrintResult(result, func(w io.Writer) {
		if result.Unchanged {
			command.PrintLine(w, "OK\nThe certificate was revoked before: nothing was changed.")
		} else {
			command.PrintLine(w, "OK\nThe certificate is revoked, and its connections are closed.")
		}
		if len(result.Unconfirmed) > 0 {
			command.PrintWarning(w, "Not all nodes have confirmed that (missing: %s).", command.JoinNumbers(result.Unconfirmed))
			command.PrintWrapped(w, "", "Such a node learns of the revocation when it reaches the leader. Until then the certificate can read what that node has.")
		}
		command.PrintLine(w, "Its owner needs a new key: `tumbler pki renew NAME --new-key`.")
	})
}
