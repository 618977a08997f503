package cryptounit

import (
	"bytes"
	"slices"

	"tumbler/cryptounit/order"
)

// Admit verifies with the unit's own administrators that a quorum has signed an intake with this
// batch. The function that it returns encrypts a blob of the batch under the current master key.
// The blob may be under a retired one. Its header stays as it is, except for the pattern.
func (u *Unit) Admit(signed *order.SignedIntake, batch []byte) (rewrap func(blob []byte) ([]byte, error), _ error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	c := u.content
	list, err := c.decodeAdministrators()
	if err != nil {
		return nil, err
	}
	switch in, err := signed.Verify(list); {
	case err != nil:
		return nil, err
	case in.Cluster != c.Cluster || in.Instance != c.Instance || in.Incarnation != c.Incarnation:
		return nil, errorf(ErrOrderForeign, "the intake is for cluster %v, incarnation %d", in.Cluster, in.Incarnation)
	case !slices.Contains(in.Batches, order.BatchDigest(batch)):
		return nil, errorf(ErrOrderForeign, "the intake does not name this batch")
	case u.now().After(in.NotAfter):
		return nil, errorf(ErrOrderExpired, "it was valid until %v", in.NotAfter)
	}
	batch = slices.Clone(batch)
	return func(blob []byte) ([]byte, error) {
		if !bytes.Contains(batch, blob) {
			return nil, errorf(ErrInvalidBlob, "it is not in the signed batch")
		}
		return u.rewrapFound(blob)
	}, nil
}

func (u *Unit) rewrapFound(blob []byte) (rewrapped []byte, _ error) {
	h, err := ParseHeader(blob)
	if err != nil {
		return nil, err
	}
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	// These two units borrow the keys while the lock is held, and have locks of their own.
	from, to := &Unit{content: u.content}, &Unit{content: u.content}
	for i, retired := range u.content.Retired {
		if retired.Pattern.Short() == h.Pattern {
			from.content = &content{currentKey: u.content.retiredKeys[i]}
			from.content.Instance, from.content.Registers.CurrentPattern = u.content.Instance, retired.Pattern
		}
	}
	err = from.withMaterial(blob, func(material []byte) error {
		blobs, err := to.ImportKey(h, material, u.content.Registers.CurrentPattern)
		if err == nil {
			rewrapped = blobs[0]
		}
		return err
	})
	return rewrapped, err
}
