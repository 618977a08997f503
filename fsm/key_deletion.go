package fsm

import (
	"errors"
	"slices"
)

// DeleteKey puts a key in state KeyDestroyed. RestoreKey can undo that until PurgeKey. The material
// stays until SweepPurged.
type DeleteKey struct {
	TagVersion
	Key              ID      `cbor:"1,keyasint"`
	ExpectedRevision uint64  `cbor:"2,keyasint"`
	By               string  `cbor:"3,keyasint"`
	At               Time    `cbor:"4,keyasint"`
	Tag              AuthTag `cbor:"5,keyasint"`
	Request          uint64  `cbor:"6,keyasint,omitempty"`
}

func (c *DeleteKey) proposedAt() Time { return c.At }

func (c *DeleteKey) changedKeys() []ID { return []ID{c.Key} }

func (c *DeleteKey) apply(t *tx) error {
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err != nil {
		return err
	}
	return t.changeKey(&before, &k)
}

// ApplyTo returns the record of the destroyed key.
func (c *DeleteKey) ApplyTo(k Key) (Key, error) {
	if k.State == KeyDestroyed {
		return k, ErrKeyState.with("the key is destroyed already")
	}
	k.PreviousState, k.State, k.Deleted = k.State, KeyDestroyed, Change{At: c.At, By: c.By, Request: c.Request}
	k.DeletionAuthorization = DeletionAuthorization{} // after a restore, the next deletion needs a new one
	return k.withChange(k.Deleted), nil
}

// RestoreKey gives a destroyed key the state back that it had before.
type RestoreKey struct {
	TagVersion
	Key              ID       `cbor:"1,keyasint"`
	ExpectedRevision uint64   `cbor:"2,keyasint"`
	By               string   `cbor:"3,keyasint"`
	At               Time     `cbor:"4,keyasint"`
	Tag              AuthTag  `cbor:"5,keyasint"`
	Request          uint64   `cbor:"6,keyasint,omitempty"`
	TakenAliases     []string `cbor:"7,keyasint,omitempty"` // aliases that other keys have now. The key gets its other aliases back
}

func (c *RestoreKey) proposedAt() Time { return c.At }

func (c *RestoreKey) changedKeys() []ID { return []ID{c.Key} }

func (c *RestoreKey) apply(t *tx) error {
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err != nil {
		return err
	}
	return t.changeKey(&before, &k)
}

// ApplyTo returns the record as it was before the deletion.
func (c *RestoreKey) ApplyTo(k Key) (Key, error) {
	if k.State != KeyDestroyed {
		return k, ErrKeyState.with("the key is not destroyed")
	}
	k.State, k.PreviousState, k.Deleted = k.PreviousState, 0, Change{}
	k.Metadata.Aliases = without(k.Metadata.Aliases, c.TakenAliases...)
	return k.withChange(Change{At: c.At, By: c.By, Request: c.Request}), nil
}

// PurgeKey removes a destroyed key for good: nobody can see or restore it any more. SweepPurged
// deletes its material.
type PurgeKey struct {
	TagVersion
	Key              ID      `cbor:"1,keyasint"`
	ExpectedRevision uint64  `cbor:"2,keyasint"`
	By               string  `cbor:"3,keyasint"`
	At               Time    `cbor:"4,keyasint"`
	Tag              AuthTag `cbor:"5,keyasint"`
}

func (c *PurgeKey) proposedAt() Time { return c.At }

func (c *PurgeKey) changedKeys() []ID { return []ID{c.Key} }

func (c *PurgeKey) apply(t *tx) error {
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err != nil {
		return err
	}
	return t.purgeKey(&before, &k)
}

// purgeKey stores the record of a purged key, and notes that SweepPurged must remove its material.
func (t *tx) purgeKey(before, after *Key) error {
	t.noteSweep(before)
	return t.changeKey(before, after)
}

// noteSweep notes that SweepPurged must visit a key. A key with trimmed versions has that note.
func (t *tx) noteSweep(before *Key) {
	if len(before.Trimmed) == 0 {
		t.putBytes(dbKey(prefixPurged, before.ID[:]), []byte{})
		t.mutableCluster().PurgedKeys++
	}
}

// ApplyTo returns the record of the purged key.
func (c *PurgeKey) ApplyTo(k Key) (Key, error) {
	if k.State != KeyDestroyed {
		return k, ErrKeyState.with("delete the key first")
	}
	k.Purged = true
	return k.withChange(Change{At: c.At, By: c.By}), nil
}

// MaxSweep is the maximum number of keys that one SweepPurged removes.
const MaxSweep = 1000

// SweepPurged deletes the material of up to Limit purged or trimmed keys. Result.Count says of how
// many.
type SweepPurged struct {
	Limit uint32 `cbor:"1,keyasint"`
}

func (c *SweepPurged) apply(t *tx) error {
	if c.Limit == 0 || c.Limit > MaxSweep {
		return ErrInvalid.with("a limit of %d keys, not 1 to %d", c.Limit, MaxSweep)
	}
	if !t.control.canSweep() {
		return ErrSweepLater
	}
	err := scanPrefix(t.from, dbKey(prefixPurged), func(key, _ []byte) (bool, error) {
		if t.result.Count == uint64(c.Limit) || t.sweptRegistrations >= maxSweptRegistrations {
			return false, nil
		}
		t.result.Count++
		return true, t.sweepKey(ID(key[1:]))
	})
	t.mutableCluster().PurgedKeys -= t.result.Count
	return err
}

// CanSweep reports whether the state accepts SweepPurged.
func (v *View) CanSweep() bool { return v.control.canSweep() }

// canSweep reports whether blobs can go without changing the counts that units sign. An order can
// wait for people for days, but only before the blobs are counted and after all are verified.
func (c *controlState) canSweep() bool {
	r := c.openRotation()
	return r == nil || c.cluster.FeatureLevel >= RetirementLevel &&
		(r.State < StateRewrapping || r.State == StateRewrapped)
}

// sweepKey removes the blobs of a key's trimmed versions, and all blobs of a purged key. Its record
// stays, nearly empty, so that the id is never used again: API keys may still have roles for it.
func (t *tx) sweepKey(id ID) error {
	var k Key
	if err := getRecord(t.from, dbKey(prefixKey, id[:]), &k); err != nil {
		return err
	}
	after, removed := k, k.Trimmed
	if after.Trimmed = nil; k.Purged {
		after, removed = Key{ID: id, Purged: true}, slices.Concat(k.Trimmed, k.Versions)
	}
	t.removeEncryptions(&k, removed)
	t.storeKey(&k, &after)
	t.remove(dbKey(prefixPurged, id[:]))
	return errors.Join(t.removeDataKeys(&k), t.removeRegistrations(&k), t.removeBlobs(k.Class, removed))
}

// removeBlobs removes the blobs of versions. Check canSweep first.
func (t *tx) removeBlobs(class Class, versions []KeyVersion) error {
	cluster := t.mutableCluster()
	for _, v := range versions {
		quarantined, err := t.isQuarantined(v.BlobNumber)
		if err != nil {
			return err
		}
		if quarantined {
			t.remove(dbKey(prefixQuarantine, u64(v.BlobNumber)))
			continue
		}
		t.remove(blobKey(cluster.Epochs.Current, v.BlobNumber))
		if cluster.Epochs.Next != 0 {
			t.remove(blobKey(cluster.Epochs.Next, v.BlobNumber))
		}
		cluster.KeyCounts[class-1]--
	}
	return nil
}
