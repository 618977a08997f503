package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"
)

// Tumbler's own keys are the token key, the record key, and the KEK of each vault. After a cutover
// each gets a new version (ReplaceOwnKey), the records move to that version, and the old versions
// go (RemoveOwnVersions). The record key is replaced only after a break-in.

// SystemKeyID returns the id of the system internal key with this name. It is the same in every
// cluster.
func SystemKeyID(name string) ID {
	sum := sha256.Sum256([]byte("tumbler/v1/" + name))
	return ID(sum[:16])
}

var (
	tokenKeyID  = SystemKeyID("token-signing-key")
	recordKeyID = SystemKeyID("record-authentication-key")
)

// Version returns the version with this number, and whether the key has it.
func (k *Key) Version(number uint32) (KeyVersion, bool) {
	if i := k.versionIndex(number); i >= 0 {
		return k.Versions[i], true
	}
	return KeyVersion{}, false
}

// StoredVersion returns the number of a version of an own key as other records store it: 0 for
// version 1, which is the only one that feature level 1 knows.
func StoredVersion(number uint32) uint32 {
	if number == 1 {
		return 0
	}
	return number
}

// MustReplace reports whether one of Tumbler's own keys needs a new version.
func (r Retirement) MustReplace(k *Key) bool {
	current := k.CurrentVersion()
	if k.ID == recordKeyID {
		return r.BreakIn.Exposes(current)
	}
	return r.Cutover.Exposes(current) || current.Retired != 0
}

// retireKey notes the time of a cutover in the current version of a system internal key.
func (t *tx) retireKey(id ID, at Time) error {
	before, err := t.key(id, 0)
	if errors.Is(err, ErrKeyNotFound) {
		return nil
	}
	if err != nil || len(before.Versions) == 0 || before.CurrentVersion().Retired != 0 {
		return err
	}
	after := before
	after.Versions = slices.Clone(before.Versions)
	after.Versions[len(after.Versions)-1].Retired = max(at, 1)
	t.storeKey(&before, &after)
	return nil
}

// ownKey returns the record of one of Tumbler's own keys.
func (t *tx) ownKey(id ID) (Key, error) {
	k, err := t.key(id, 0)
	if err != nil || id == tokenKeyID || id == recordKeyID {
		return k, err
	}
	var owner VaultRecord
	err = getRecord(t.from, dbKey(prefixVaultRecord, id[:]), &owner)
	if errors.Is(err, ErrNotFound) || err == nil && !owner.Kind.ownsKEK() {
		err = ErrInvalid.with("key %s is not one of Tumbler's own keys", id)
	}
	return k, err
}

// ReplaceOwnKey gives one of Tumbler's own keys a new version, if Retirement.MustReplace asks for
// one. A rotation with the policy restricted does not reject it.
type ReplaceOwnKey struct {
	Key      ID       `cbor:"1,keyasint"`
	Version  uint32   `cbor:"2,keyasint"` // number of the new version, which its blobs name
	Material Material `cbor:"3,keyasint"`
	At       Time     `cbor:"4,keyasint"`
}

func (c *ReplaceOwnKey) proposedAt() Time { return c.At }

func (c *ReplaceOwnKey) hasOldBlobs(now *Cluster) bool { return c.Material.isOld(now) }

// foundKeys returns nothing: a rescue leaves out Tumbler's own keys.
func (c *ReplaceOwnKey) foundKeys() []FoundKey { return nil }

func (c *ReplaceOwnKey) apply(t *tx) error {
	before, err := t.ownKey(c.Key)
	if err != nil {
		return err
	}
	if !t.control.retirement.MustReplace(&before) || c.Version != before.CurrentVersion().Number+1 {
		return ErrOwnKeyChanged.with("key %s needs no version %d", c.Key, c.Version)
	}
	add := AddKeyVersion{Version: c.Material.ID, Material: c.Material, By: before.Created.By, At: c.At}
	after, err := add.ApplyTo(before)
	if err != nil {
		return err
	}
	if t.result.BlobNumber, err = t.storeMaterial(after.Class, c.Material); err != nil {
		return err
	}
	after.Versions[len(after.Versions)-1].BlobNumber = t.result.BlobNumber
	t.storeKey(&before, &after)
	if c.Key == recordKeyID {
		t.startRetagging(c.Version)
	}
	return nil
}

// RemoveOwnVersions removes old versions of one of Tumbler's own keys, with their blobs. It is
// rejected with ErrVersionInUse while a record needs one of them.
type RemoveOwnVersions struct {
	Key   ID     `cbor:"1,keyasint"`
	Below uint32 `cbor:"2,keyasint"` // number of the oldest version that stays
}

func (c *RemoveOwnVersions) apply(t *tx) error {
	before, err := t.ownKey(c.Key)
	if err != nil {
		return err
	}
	kept := before.versionIndex(c.Below)
	switch used, err := oldestVersionInUse(t.from, t.control.retirement, &before); {
	case err != nil:
		return err
	case t.control.openRotation() != nil: // the counts that the units sign must stay correct
		return ErrSweepLater
	case kept < 0:
		return ErrOwnKeyChanged.with("key %s has no version %d", c.Key, c.Below)
	case used < c.Below:
		return ErrVersionInUse.with("version %d of key %s", used, c.Key)
	}
	after := before
	after.Versions = before.Versions[kept:]
	after.Revision++
	t.storeKey(&before, &after)
	return t.removeBlobs(before.Class, before.Versions[:kept])
}

// OldestVersionInUse returns the number of the oldest version of an own key that a record needs,
// or else that of the current version.
func (v *View) OldestVersionInUse(k *Key) (uint32, error) {
	return oldestVersionInUse(v.snap.get(), v.control.retirement, k)
}

func oldestVersionInUse(from reader, r Retirement, k *Key) (uint32, error) {
	oldest := k.CurrentVersion().Number
	if k.ID == recordKeyID {
		oldest = min(oldest, r.OldestTagVersion())
	}
	err := scanKeyUsers(from, k.ID, func(_ ID, version uint32) { oldest = min(oldest, version) })
	return oldest, err
}

// RecordsUnderOldVersions returns the ids of the vault records that need another version of an own
// key than its current one.
func (v *View) RecordsUnderOldVersions(k *Key) (ids []ID, err error) {
	err = scanKeyUsers(v.snap.get(), k.ID, func(id ID, version uint32) {
		if version < k.CurrentVersion().Number {
			ids = append(ids, id)
		}
	})
	return ids, err
}

// scanKeyUsers calls f for each vault record whose KeyVersion is a version of this key. It reads
// only the index of names, since a vault can be too large to decode in one log entry.
func scanKeyUsers(from reader, key ID, f func(record ID, version uint32)) (err error) {
	usesKey, vault := RecordKind.isSealedByParent, key
	if key == recordKeyID {
		usesKey, vault = RecordKind.needsRecordKey, ID{}
	}
	for _, kind := range kindsThat(usesKey) {
		err = errors.Join(err, scanPrefix(from, namePrefix(kind, vault), func(_, value []byte) (bool, error) {
			version := uint32(1)
			if len(value) > len(ID{}) {
				version = binary.BigEndian.Uint32(value)
			}
			f(idAtEnd(value), version)
			return true, nil
		}))
	}
	return err
}

// nameValue returns the value of the record's entry in the index of names: KeyVersion unless it is
// 0, and the id.
func (r *VaultRecord) nameValue() []byte {
	if r.KeyVersion == 0 {
		return r.ID[:]
	}
	return append(u32(r.KeyVersion), r.ID[:]...)
}

// checkKeyVersion returns ErrOwnKeyChanged if a record needs a version that its key does not have.
func (t *tx) checkKeyVersion(r *VaultRecord) error {
	id := r.Vault
	switch {
	case r.RootKey != ID{}:
		return t.checkRootKey(r)
	case r.KeyVersion == 0 && t.control.retirement.Cutover.Index == 0: // no key was replaced so far
		return nil
	case r.Kind.needsRecordKey():
		id = recordKeyID
	case r.Kind.isSealedByParent():
	case r.KeyVersion == 0:
		return nil
	default:
		return ErrInvalid.with("record %s cannot need a version of a key", r.ID)
	}
	k, err := t.key(id, 0)
	if _, found := k.Version(max(1, r.KeyVersion)); err == nil && !found {
		err = ErrOwnKeyChanged.with("record %s needs version %d of key %s", r.ID, max(1, r.KeyVersion), id)
	}
	return err
}

// FinishReplacement ends the replacement of Tumbler's own keys. A vault that cannot leave its old
// KEK, because something in it is damaged, does not hold that up: Retirement.VaultsLeft counts it.
type FinishReplacement struct {
	Order Digest `cbor:"1,keyasint"` // Retirement.Cutover.Order
	At    Time   `cbor:"2,keyasint"`
}

func (c *FinishReplacement) apply(t *tx) error {
	r := t.control.retirement
	switch {
	case c.Order != r.Cutover.Order:
		return ErrOrderUnknown
	case !r.Replacing():
		return nil
	case t.control.openRotation() != nil:
		return ErrSweepLater
	case r.IsRetagging():
		return ErrVersionInUse.with("some records still have old tags")
	}
	for _, id := range []ID{tokenKeyID, recordKeyID} {
		if k, err := t.key(id, 0); err != nil && !errors.Is(err, ErrKeyNotFound) {
			return err
		} else if err == nil && r.MustReplace(&k) {
			return ErrVersionInUse.with("%s is not replaced yet", k.Metadata.Name)
		}
	}
	r.VaultsLeft = 0
	for _, kind := range kindsThat(RecordKind.ownsKEK) {
		if err := t.countOldKEKs(kind, &r); err != nil {
			return err
		}
	}
	r.Replaced = t.index
	t.setRetirement(r)
	t.advanceLockout(func(*lockoutChange) { t.mutableCluster().BackupNeeded = t.index })
	return nil
}

// countOldKEKs adds the records of a kind that still have an old KEK to r.VaultsLeft.
func (t *tx) countOldKEKs(kind RecordKind, r *Retirement) error {
	return scanPrefix(t.from, namePrefix(kind, ID{}), func(_, id []byte) (bool, error) {
		kek, err := t.key(idAtEnd(id), 0)
		if err != nil || !slices.ContainsFunc(kek.Versions, r.Cutover.Exposes) {
			return true, err
		}
		used, err := oldestVersionInUse(t.from, *r, &kek)
		if err == nil && !r.MustReplace(&kek) && used > kek.Versions[0].Number {
			// The old KEK can go, but an order was open at this vault's turn.
			err = ErrSweepLater
		}
		r.VaultsLeft++
		return true, err
	})
}
