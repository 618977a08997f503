package fsm

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// RecordKind says what a VaultRecord describes. The state contains the numbers: never use one again
// for something else.
type RecordKind uint8

// Values of RecordKind.
const (
	KindVault      RecordKind = 1
	KindKeystore   RecordKind = 2
	KindTemplate   RecordKind = 3
	KindManagedKey RecordKind = 4
	KindApproval   RecordKind = 5 // a change that waits for a second user
	KindLease      RecordKind = 6 // says which node distributes keys. It is in no vault

	// Package ep11 stores a PKCS #11 token like a vault.
	KindToken  RecordKind = 7
	KindObject RecordKind = 8 // its Vault is a token, and its Name is its id. If it has a blob, that is the EP11 key with its id
	KindSubkey RecordKind = 9 // see SubkeyName. It is in no vault. The key is the system internal key with its id

	// Package kmip stores a KMIP adapter like a vault. These kinds need KMIPLevel.
	KindKMIPAdapter     RecordKind = 10
	KindKMIPCertificate RecordKind = 11 // of a client. Its Vault is an adapter
	KindKMIPObject      RecordKind = 12 // its Vault is an adapter, and its Name ends with its id

	lastKind = KindKMIPObject
)

// isInVault reports whether records of this kind are in a vault or a token.
func (k RecordKind) isInVault() bool {
	return !slices.Contains([]RecordKind{KindVault, KindLease, KindToken, KindSubkey, KindKMIPAdapter}, k)
}

// keyClass returns the class of the key that belongs to a record of this kind, or 0 if it has none.
func (k RecordKind) keyClass() Class {
	return map[RecordKind]Class{KindVault: ClassSystem, KindSubkey: ClassSystem, KindObject: ClassEP11}[k]
}

// SubkeyName returns the name of the record for the EP11 subkey of a master key, which encrypts the
// blobs that programs hold. The state keeps that key, so that those blobs can still be decrypted
// after a rotation.
func SubkeyName(p [masterkey.ShortPatternSize]byte) string { return hex.EncodeToString(p[:]) }

// MaxVaultRecordSize is the maximum size of VaultRecord.Body in bytes. A Group of such records fits
// into MaxCommandSize.
const MaxVaultRecordSize = 100 << 10

// VaultRecord is the general record of the services beside package kms. Despite its name, it is
// not only for vaults. Kind says what it holds:
//
//   - for package orchestrator: a vault, a keystore, a template, a managed key, a change that waits
//     for approval, or the lease of the node that distributes keys;
//   - for package ep11: a PKCS #11 token, an object in a token, or an EP11 subkey;
//   - for internal/service/kmip: a KMIP adapter, the certificate of a client, or an object.
//
// ChangeVaults is the command that writes all of them.
//
// That package decides what its body means. The state promises only that names are
// unique, and that no record is deleted while another one needs it. So the key-encryption key (KEK)
// of a vault exists for as long as anything is encrypted under it.
type VaultRecord struct {
	ID       ID         `cbor:"1,keyasint"` // unique among all kinds. The KEK of a vault is the system internal key with the vault's id
	Kind     RecordKind `cbor:"2,keyasint"`
	Vault    ID         `cbor:"3,keyasint,omitzero"`  // the vault or token that the record is in, or zero
	Name     string     `cbor:"4,keyasint"`           // unique among the records with the same Kind and Vault
	Uses     []ID       `cbor:"5,keyasint,omitempty"` // other records that this one needs, besides its vault
	Due      Time       `cbor:"6,keyasint,omitempty"` // when the orchestrator must look at the record again; 0: never
	Revision uint64     `cbor:"7,keyasint"`           // grows with each change, from 1
	Body     []byte     `cbor:"8,keyasint"`
	Tag      AuthTag    `cbor:"9,keyasint"` // authenticates the record, see AuthTag
	// KeyVersion is the version of the vault's KEK that seals the values in Body. For a token it is
	// the oldest version of the record key that its PINs need. See StoredVersion. For a KMIP
	// object it is the number of a version of RootKey.
	KeyVersion uint32 `cbor:"10,keyasint,omitzero"`

	RootKey ID     `cbor:"11,keyasint,omitzero"`  // of a KMIP adapter or object. The key cannot be deleted
	Terms   []Term `cbor:"12,keyasint,omitempty"` // by which RecordsWithTerms finds a KMIP object. A destroyed one has none
	// RootVersion is the id of version KeyVersion. Another history may have given its number to
	// other material.
	RootVersion ID `cbor:"13,keyasint,omitzero"`
}

// AuthenticatedData returns the bytes that the tag of the record covers: all other fields.
func (r VaultRecord) AuthenticatedData() []byte {
	r.Tag = AuthTag{}
	return append([]byte("tumbler/v1/vault-record\x00"), must(encMode.Marshal(&r))...)
}

// needs returns the ids of all records that r needs.
func (r *VaultRecord) needs() []ID {
	if r.Vault == (ID{}) {
		return r.Uses
	}
	return append([]ID{r.Vault}, r.Uses...)
}

func namePrefix(kind RecordKind, vault ID) []byte {
	return dbKey(prefixRecordName, []byte{byte(kind)}, vault[:])
}

func (r *VaultRecord) nameKey() []byte { return append(namePrefix(r.Kind, r.Vault), r.Name...) }

// indexKeys returns the keys of the record's entries in the indexes. The value of each ends with
// the record's id. An empty record has none.
func (r *VaultRecord) indexKeys() [][]byte {
	if r.Revision == 0 {
		return nil
	}
	keys := [][]byte{r.nameKey()}
	for _, used := range r.needs() {
		keys = append(keys, dbKey(prefixRecordUser, used[:], []byte{byte(r.Kind)}, r.ID[:]))
	}
	if r.Due != 0 {
		keys = append(keys, dbKey(prefixRecordDue, u64(uint64(r.Due)), r.ID[:]))
	}
	return append(keys, r.kmipIndexKeys()...)
}

// keysNotIn returns the keys that are not among others.
func keysNotIn(keys, others [][]byte) [][]byte {
	return slices.DeleteFunc(slices.Clone(keys), func(key []byte) bool {
		return slices.ContainsFunc(others, func(other []byte) bool { return bytes.Equal(key, other) })
	})
}

// RecordRevision names a VaultRecord as the proposer has read it.
type RecordRevision struct {
	ID       ID     `cbor:"1,keyasint"`
	Revision uint64 `cbor:"2,keyasint"`
}

// ChangeVaults changes records of vaults: all of them, or none. It is rejected with
// ErrRecordChanged if any record is not as the proposer has read it.
type ChangeVaults struct {
	TagVersion
	// Put has records with their next revisions. Only the first may be new, or get another name, or
	// need more records than before. New objects are an exception.
	Put    []VaultRecord    `cbor:"1,keyasint,omitempty"`
	Delete []RecordRevision `cbor:"2,keyasint,omitempty"` // the key of a deleted record is purged
	Expect []RecordRevision `cbor:"3,keyasint,omitempty"` // other records on which the proposer's decision depends
	Keys   []*CreateKey     `cbor:"4,keyasint,omitempty"` // the keys of new records, with their ids: for instance the KEK of a vault
	By     string           `cbor:"5,keyasint"`
	At     Time             `cbor:"6,keyasint"`
	// Grows says that a KMIP object gets more attributes. Only the proposer needs that, see
	// TakesDiskSpace.
	Grows bool `cbor:"-"`
}

// isSmall reports whether the command can be part of a Group.
func (c *ChangeVaults) isSmall() bool { return len(c.Put) <= 1 && len(c.Keys) == 0 }

func (c *ChangeVaults) proposedAt() Time { return c.At }

func (c *ChangeVaults) hasOldBlobs(now *Cluster) bool {
	return slices.ContainsFunc(c.Keys, func(k *CreateKey) bool { return k != nil && k.hasOldBlobs(now) })
}

// takesDiskSpace reports whether the command adds a record or attributes, or changes a PKCS #11
// object, which may then grow to 64 KiB. A change of a token does not count, because a wrong PIN
// must always be counted. Nor does an EP11 subkey, without which existing keys cannot be used in
// several steps.
func (c *ChangeVaults) takesDiskSpace() bool {
	if len(c.Put) == 0 {
		return false
	}
	first := &c.Put[0]
	return c.Grows || first.Kind == KindObject || first.Revision == 1 && first.Kind != KindLease && first.Kind != KindSubkey
}

func (c *ChangeVaults) foundKeys() (found []FoundKey) {
	for i, r := range c.Put {
		// A command without a time is from setAsideRecords. Others may only update a deleted
		// record.
		if foundKinds[r.Kind] == "" || r.Revision != 1 && r.Kind != KindManagedKey && r.Kind != KindKMIPObject && c.At != 0 {
			continue
		}
		var f FoundKey
		if at := slices.IndexFunc(c.Keys, func(k *CreateKey) bool { return k != nil && k.Key == r.ID }); at >= 0 {
			f = c.Keys[at].found()
		}
		f.ID, f.Name, f.Kind, f.record = r.ID, r.nameForPeople(), foundKinds[r.Kind], &c.Put[i]
		found = append(found, f)
	}
	return found
}

func (c *ChangeVaults) apply(t *tx) error {
	changed, deleted := map[ID]bool{}, map[ID]bool{}
	for _, r := range c.Delete {
		changed[r.ID], deleted[r.ID] = true, true
	}
	for _, r := range c.Put {
		changed[r.ID] = true
	}
	if len(changed) != len(c.Put)+len(c.Delete) { // each change reads the state before this entry
		return ErrInvalid.with("the command changes a record twice")
	}
	for _, r := range c.Expect {
		if _, err := t.vaultRecord(r); err != nil {
			return err
		}
	}
	for i := range c.Put {
		if err := c.put(t, &c.Put[i], i == 0, deleted); err != nil {
			return err
		}
	}
	for _, r := range c.Delete {
		if err := c.delete(t, r, deleted); err != nil {
			return err
		}
	}
	return t.checkCaller(c.By)
}

// vaultRecord returns a record, or ErrRecordChanged unless it has this revision. A record that does
// not exist is empty, and has revision 0.
func (t *tx) vaultRecord(want RecordRevision) (r VaultRecord, err error) {
	if err := getRecord(t.from, dbKey(prefixVaultRecord, want.ID[:]), &r); err != nil && !errors.Is(err, ErrNotFound) {
		return r, err
	}
	if r.Revision != want.Revision {
		return r, ErrRecordChanged.with("record %s has revision %d, not %d", want.ID, r.Revision, want.Revision)
	}
	return r, nil
}

func (c *ChangeVaults) put(t *tx, after *VaultRecord, isFirst bool, deleted map[ID]bool) error {
	before, err := t.vaultRecord(RecordRevision{after.ID, after.Revision - 1})
	if err != nil {
		return err
	}
	isNew := before.Revision == 0
	isRenamed := isNew || before.Name != after.Name
	added := slices.DeleteFunc(slices.Clone(after.needs()), func(id ID) bool { return slices.Contains(before.needs(), id) })
	switch {
	case after.ID == ID{} || after.Kind < KindVault || after.Kind > lastKind || len(after.Body) > MaxVaultRecordSize || after.Due < 0,
		(after.Vault == ID{}) == after.Kind.isInVault(),
		after.Kind == KindObject && after.Name != after.ID.String(),
		!after.hasValidKMIPFields(),
		!isNew && (before.Kind != after.Kind || before.Vault != after.Vault || before.RootKey != after.RootKey),
		!isFirst && after.Kind != KindObject && after.Kind != KindKMIPObject && (isRenamed || len(added) > 0): // two of them could take the same name
		return ErrInvalid.with("record %s cannot be stored like this", after.ID)
	}
	if isRenamed {
		if taken, err := t.exists(after.nameKey()); err != nil {
			return err
		} else if taken {
			return ErrNameTaken.with("%q", after.Name)
		}
	}
	for _, id := range added {
		if found, err := t.exists(dbKey(prefixVaultRecord, id[:])); err != nil {
			return err
		} else if !found || deleted[id] {
			return ErrRecordChanged.with("record %s does not exist", id)
		}
	}
	if isNew || before.KeyVersion != after.KeyVersion {
		if err := t.checkKeyVersion(after); err != nil {
			return err
		}
	}
	nextBlob := t.control.cluster.NextBlob
	if isNew && after.Kind.keyClass() != 0 {
		if err := c.createKey(t, after); err != nil {
			return err
		}
	}
	t.countKeysInRecord(&before, after, t.control.cluster.NextBlob > nextBlob)
	t.storeRecord(&before, after)
	return nil
}

// storeRecord stores a record and updates the indexes. For a new record, before is empty.
func (t *tx) storeRecord(before, after *VaultRecord) {
	isNew := before.Revision == 0
	if !isNew && after.Kind != KindLease { // the old body may have a key or credentials
		t.requestCleanup()
	}
	old, current := before.indexKeys(), after.indexKeys()
	for _, key := range keysNotIn(old, current) {
		t.remove(key)
	}
	for _, key := range keysNotIn(current, old) {
		t.putBytes(key, after.ID[:])
	}
	if isNew || before.KeyVersion != after.KeyVersion || before.Name != after.Name {
		t.putBytes(after.nameKey(), after.nameValue())
	}
	t.put(dbKey(prefixVaultRecord, after.ID[:]), after)
	t.countObject(before, after)
}

// createKey creates the key of a new record.
func (c *ChangeVaults) createKey(t *tx, r *VaultRecord) error {
	i := slices.IndexFunc(c.Keys, func(key *CreateKey) bool { return key != nil && key.Key == r.ID })
	switch {
	case i < 0 && r.Kind == KindObject: // a certificate, for instance. It must not take the id of a key, which would be purged with it
		if taken, err := t.exists(dbKey(prefixKey, r.ID[:])); err != nil || !taken {
			return err
		}
		return ErrKeyExists
	case i < 0 || c.Keys[i].Class != r.Kind.keyClass():
		return ErrInvalid.with("record %s needs a new %v key with its id", r.ID, r.Kind.keyClass())
	case r.Kind == KindSubkey: // RewrapKeyBlob needs it in every rotation
		if r.Name != SubkeyName(t.control.cluster.Pattern.Short()) {
			t.mutableCluster().BackupNeeded = t.index
		}
		return c.Keys[i].applyInAnyRotation(t)
	}
	return c.Keys[i].apply(t)
}

func (c *ChangeVaults) delete(t *tx, want RecordRevision, deleted map[ID]bool) error {
	r, err := t.vaultRecord(want)
	if err != nil {
		return err
	}
	err = scanPrefix(t.from, dbKey(prefixRecordUser, r.ID[:]), func(key, _ []byte) (bool, error) {
		if user := idAtEnd(key); !deleted[user] {
			return false, ErrRecordInUse.with("record %s needs record %s", user, r.ID)
		}
		return true, nil
	})
	if err != nil {
		return err
	}
	return t.removeRecord(&r, Change{At: c.At, By: c.By})
}

// removeRecord removes a record, and purges its key.
func (t *tx) removeRecord(r *VaultRecord, by Change) error {
	for _, key := range r.indexKeys() {
		t.remove(key)
	}
	t.remove(dbKey(prefixVaultRecord, r.ID[:]))
	t.countObject(r, &VaultRecord{})
	return t.purgeOwnedKey(r.ID, r.Kind.keyClass(), by)
}

// retireSubkeys applies the rules of a rotation to the blobs that programs hold, at its cutover.
// After a restricted rotation they must be rewrapped before they are used. A rotation that destroys
// the replaced master key also destroys all earlier EP11 subkeys.
func (t *tx) retireSubkeys(o *order.Order, at Time) error {
	cluster := t.mutableCluster()
	if o.Policy == order.Restricted {
		cluster.Epochs.Restricted = cluster.Epochs.Current
	}
	if o.RetiredKey == order.Keep {
		return nil
	}
	return scanPrefix(t.from, namePrefix(KindSubkey, ID{}), func(_, id []byte) (bool, error) {
		var r VaultRecord
		err := getRecord(t.from, dbKey(prefixVaultRecord, id), &r)
		if err == nil && r.Name != SubkeyName(cluster.Pattern.Short()) {
			err = t.removeRecord(&r, Change{At: at, By: fmt.Sprint(byOrder, o.Number)})
		}
		return true, err
	})
}

// purgeOwnedKey purges a key that belongs to something which no longer exists. It does nothing
// unless the key has this class.
func (t *tx) purgeOwnedKey(id ID, class Class, by Change) error {
	if class == 0 {
		return nil
	}
	before, err := t.key(id, 0)
	if errors.Is(err, ErrKeyNotFound) || err == nil && before.Class != class {
		return nil
	}
	if err != nil {
		return err
	}
	after := before.withChange(by)
	after.State, after.Purged = KeyDestroyed, true
	return t.purgeKey(&before, &after)
}

// VaultRecord returns a record, or ErrNotFound.
func (v *View) VaultRecord(id ID) (VaultRecord, error) {
	return getCached(v, dbKey(prefixVaultRecord, id[:]), asRecord[VaultRecord])
}

// VaultRecordByName returns the id of the record with this name, or ErrNotFound. For a vault, vault
// is zero.
func (v *View) VaultRecordByName(kind RecordKind, vault ID, name string) (ID, error) {
	id, err := getBytes(v.snap.get(), append(namePrefix(kind, vault), name...))
	return idAtEnd(id), err
}

// VaultRecords returns the ids of the records of one kind in a vault, in the order of their names.
// For vaults, vault is zero.
func (v *View) VaultRecords(kind RecordKind, vault ID) ([]ID, error) {
	prefix := namePrefix(kind, vault)
	return v.indexedIDs(prefix, prefixEnd(prefix), -1)
}

// VaultRecordUsers returns the ids of the records of one kind that need a record.
func (v *View) VaultRecordUsers(id ID, kind RecordKind) ([]ID, error) {
	prefix := dbKey(prefixRecordUser, id[:], []byte{byte(kind)})
	return v.indexedIDs(prefix, prefixEnd(prefix), -1)
}

// DueVaultRecords returns the ids of at most limit records that are due at from, at to, or between
// them. The earliest come first.
func (v *View) DueVaultRecords(from, to Time, limit int) ([]ID, error) {
	if to < from {
		return nil, nil
	}
	return v.indexedIDs(dbKey(prefixRecordDue, u64(uint64(from))), dbKey(prefixRecordDue, u64(uint64(to)+1)), limit)
}

// indexedIDs returns the values of at most limit entries of an index. A negative limit means all.
func (v *View) indexedIDs(lower, upper []byte, limit int) (ids []ID, err error) {
	err = scanRange(v.snap.get(), lower, upper, func(_, value []byte) (bool, error) {
		ids = append(ids, idAtEnd(value))
		return len(ids) != limit, nil
	})
	return ids, err
}
