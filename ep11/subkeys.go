package ep11

import (
	"context"
	"errors"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// The cluster cannot rewrap the blobs that programs hold. So it stores the EP11 subkey of a master
// key before it gives out the first blob under it. Each rotation rewraps the EP11 subkeys like all
// other keys.

type shortPattern = [masterkey.ShortPatternSize]byte

// subkey is the body of a record of the kind fsm.KindSubkey.
type subkey struct {
	Epoch uint64 `cbor:"1,keyasint"` // the last epoch of the master key
}

var subkeyKind = record.Kind[subkey]{Number: fsm.KindSubkey}

// sealingPattern returns the master key under which programs get new blobs. Usually that is the
// current one. But a restricted rotation promises that a program which has rewrapped its blobs
// after the commit loses none. With key parts it serves calls in that time, under the new master
// key.
func (c *call) sealingPattern() shortPattern {
	state := c.View().ServiceState()
	if len(state.Patterns) == 2 && state.Policy == order.Restricted.String() {
		return state.Patterns[1].Short()
	}
	return c.View().Cluster().Pattern.Short()
}

// StoreSubkeyIfInUse implements cryptounit.EP11Source.
func (c *call) StoreSubkeyIfInUse(pattern shortPattern) (isInUse bool, err error) {
	cluster := c.View().Cluster()
	if pattern == cluster.Pattern.Short() {
		return true, c.storeSubkey(pattern, cluster.Epochs.Current)
	}
	if patterns := c.View().ServiceState().Patterns; len(patterns) == 2 && pattern == patterns[1].Short() {
		return true, c.storeSubkey(pattern, cluster.Epochs.Next)
	}
	return false, nil
}

// PrepareRotation must succeed before a rotation begins. In a restored cluster it stores the EP11
// subkey of the backup's master key: the lost cluster may have given out its first blob after the
// backup, and then the rotation would lose all of them. The caller has just read the current state.
func (s *Service) PrepareRotation(ctx context.Context) error {
	// Another read of the current state would count as a call of a client, for which the rewrap
	// slows down.
	begun, err := s.kms.BeginOwn(ctx, false)
	if err != nil {
		return err
	}
	defer begun.End()
	c := &call{Call: begun, service: s}
	return c.Retry(func() error {
		if cluster := c.View().Cluster(); cluster.Epochs.CurrentIsRestored() {
			return c.storeSubkey(cluster.Pattern.Short(), cluster.Epochs.Current)
		}
		return nil
	})
}

// RetiredSubkey implements cryptounit.EP11Source.
func (c *call) RetiredSubkey(pattern shortPattern) (none cryptounit.KeyBlob, _ error) {
	cluster := c.View().Cluster()
	r, err := c.readSubkey(pattern)
	switch {
	case errors.Is(err, fsm.ErrNotFound):
		return none, ck.CKR_IBM_WKID_MISMATCH.With("the blob is sealed under the master key %x, which this instance never had, or has destroyed", pattern)
	case err != nil:
		return none, err
	case r.Content.Epoch < cluster.Epochs.Restricted && c.action != kms.ActionRewrapBlob:
		return none, ck.CKR_IBM_WKID_MISMATCH.With("the blob is sealed under the master key %x, which was replaced: call RewrapKeyBlob, or make the key again", pattern)
	}
	return c.OwnedKey(r.ID)
}

func (c *call) readSubkey(pattern shortPattern) (*record.Record[subkey], error) {
	r, err := subkeyKind.ByName(c.Call, fsm.ID{}, fsm.SubkeyName(pattern))
	if errors.Is(err, record.ErrWrongIndex) {
		err = kms.ErrRecordNotAuthentic.WithDetail("somebody changed the list of EP11 subkeys on this node's disk")
	}
	return r, err
}

// storeSubkey stores the EP11 subkey of the master key of an epoch, unless the state has it.
func (c *call) storeSubkey(pattern shortPattern, epoch uint64) error {
	if c.service.storedEpoch.Load() == epoch {
		return nil
	}
	r, err := c.readSubkey(pattern)
	// After a takeover, PrepareRotation stores the subkey of that site's master key. Only the
	// subkey of a later master key would be lost.
	view := c.View()
	change := &fsm.ChangeVaults{Bookkeeping: epoch == view.CurrentEpoch() && !view.Sites().WithholdsEntry(view.Retirement().Cutover.Index)}
	if err == nil && !change.Bookkeeping {
		err = view.CheckConfirmed(r.ID)
	}
	switch {
	case errors.Is(err, fsm.ErrNotFound):
		r = subkeyKind.New(kms.NewID(), fsm.ID{}, fsm.SubkeyName(pattern), subkey{})
		material, err := c.Unit().EP11Subkey(pattern)
		if err != nil {
			return err
		}
		defer material.Erase()
		key, err := c.NewOwnedKey(r.ID, "ep11-subkey", cryptounit.UseSubkey, material, c.stamp())
		if err != nil {
			return err
		}
		change.Keys = append(change.Keys, key)
	case err != nil:
		return err
	case r.Content.Epoch >= epoch:
		c.service.storedEpoch.Store(epoch)
		return nil
	}
	r.Content.Epoch = epoch // if the record exists, custodians have loaded an earlier master key again
	change.Put = append(change.Put, r.Next())
	if err := c.commit(change); err != nil {
		return err
	}
	return c.Refresh()
}

// Rewrap returns a held key or state under the newest master key: during a rotation the new one,
// and otherwise the current one. It returns CKR_IBM_WK_NOT_INITIALIZED for a blob that is under the
// current one outside a rotation, so that no program takes its blobs for rewrapped too early.
func (s *Service) Rewrap(ctx context.Context, caller kms.Caller, blob []byte) (rewrapped []byte, err error) {
	err = s.do(ctx, caller, kms.ActionRewrapBlob, func(c *call) error {
		unit, state := c.unit(), c.View().ServiceState()
		unit.Under = state.Patterns[len(state.Patterns)-1].Short()
		if pattern, ok := cryptounit.HeldPattern(blob); ok && len(state.Patterns) == 1 && pattern == unit.Under {
			return ck.CKR_IBM_WK_NOT_INITIALIZED.With("the blob is sealed under the current master key, and no new master key is committed")
		}
		return c.use(unit, "", func(unit cryptounit.EP11) (err error) {
			rewrapped, err = unit.Rewrap(blob)
			return err
		})
	})
	return rewrapped, err
}
