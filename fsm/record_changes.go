package fsm

import (
	"errors"
	"slices"
)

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
	// need more records than before. Records with their id in their name are an exception.
	Put    []VaultRecord    `cbor:"1,keyasint,omitempty"`
	Delete []RecordRevision `cbor:"2,keyasint,omitempty"` // the key of a deleted record is purged
	Expect []RecordRevision `cbor:"3,keyasint,omitempty"` // other records on which the proposer's decision depends
	Keys   []*CreateKey     `cbor:"4,keyasint,omitempty"` // the keys of new records, with their ids: for instance the KEK of a vault
	By     string           `cbor:"5,keyasint"`
	At     Time             `cbor:"6,keyasint"`
	// Bookkeeping says that the command is no change, see IsChange: for instance, it counts a wrong
	// PIN. It needs SiteLevel.
	Bookkeeping bool `cbor:"7,keyasint,omitzero"`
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

func (c *ChangeVaults) levelOfContent() (level uint32) {
	for i := range c.Put {
		if kind := c.Put[i].Kind; kind != 0 {
			level = max(level, kind.row().level)
		}
	}
	return max(level, levelIf(c.Bookkeeping, SiteLevel))
}

func (c *ChangeVaults) isChange() bool { return !c.Bookkeeping && !isBookkeeping(c) }

func (c *ChangeVaults) takesDiskSpace() bool {
	if len(c.Put) == 0 {
		return false
	}
	space := c.Put[0].Kind.row().space
	return c.Grows || space == spaceForChanges || space == spaceForNew && c.Put[0].Revision == 1
}

func (c *ChangeVaults) foundKeys() (found []FoundKey) {
	for i, r := range c.Put {
		// A command without a time is from setAsideRecords. Others may only update a deleted
		// record.
		if !r.Kind.isRescued() || r.Revision != 1 && !r.Kind.hasMaterial() && c.At != 0 {
			continue
		}
		var f FoundKey
		if at := slices.IndexFunc(c.Keys, func(k *CreateKey) bool { return k != nil && k.Key == r.ID }); at >= 0 {
			f = c.Keys[at].found()
		}
		f.ID, f.Name, f.Kind, f.record = r.ID, r.nameForPeople(), r.Kind.row().name, &c.Put[i]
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
	row, isNew := after.Kind.row(), before.Revision == 0
	isRenamed := isNew || before.Name != after.Name
	added := slices.DeleteFunc(slices.Clone(after.needs()), func(id ID) bool { return slices.Contains(before.needs(), id) })
	switch {
	case after.ID == ID{} || !after.Kind.isKnown() || len(after.Body) > MaxVaultRecordSize || after.Due < 0,
		(after.Vault == ID{}) != (row.parent == 0),
		row.naming == nameIsID && after.Name != after.ID.String(),
		!after.hasValidFields(),
		!isNew && (before.Kind != after.Kind || before.Vault != after.Vault || before.RootKey != after.RootKey),
		!isFirst && row.naming == nameIsChosen && (isRenamed || len(added) > 0): // two of them could take the same name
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
	if isNew && row.key != noKey {
		if err := c.createKey(t, after); err != nil {
			return err
		}
	}
	t.countKeysInRecord(recordChange{&before, after, t.control.cluster.NextBlob > nextBlob})
	t.storeRecord(&before, after)
	return nil
}

// storeRecord stores a record and updates the indexes. For a new record, before is empty.
func (t *tx) storeRecord(before, after *VaultRecord) {
	isNew := before.Revision == 0
	if row := after.Kind.row(); !isNew && !row.isBookkeeping && !row.hasNoSecrets { // the old body may have a key or credentials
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
	if isNew && t.tracksEntryOf(after) {
		t.put(dbKey(prefixRecordEntry, after.ID[:]), t.index)
	}
	t.put(dbKey(prefixVaultRecord, after.ID[:]), after)
	t.countObject(before, after)
	t.updateRecordLists(after.ID, before, after)
}

// createKey creates the key of a new record.
func (c *ChangeVaults) createKey(t *tx, r *VaultRecord) error {
	i := slices.IndexFunc(c.Keys, func(key *CreateKey) bool { return key != nil && key.Key == r.ID })
	switch row := r.Kind.row(); {
	case i < 0 && !r.Kind.needsKey(): // it must not take the id of a key, which would be purged with it
		if taken, err := t.exists(dbKey(prefixKey, r.ID[:])); err != nil || !taken {
			return err
		}
		return ErrKeyExists
	case i < 0 || c.Keys[i].Class != row.key.class():
		return ErrInvalid.with("record %s needs a new %v key with its id", r.ID, row.key.class())
	case row.createKey != nil:
		return row.createKey(t, r, c.Keys[i])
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
	if t.tracksEntryOf(r) {
		t.remove(dbKey(prefixRecordEntry, r.ID[:]))
	}
	if key := dbKey(prefixVaultRecord, r.ID[:]); r.Kind.row().hasNoSecrets {
		t.removeWithoutCleanup(key)
	} else {
		t.remove(key)
	}
	t.countObject(r, &VaultRecord{})
	t.updateRecordLists(r.ID, r, &VaultRecord{})
	return t.purgeOwnedKey(r.ID, r.Kind.row().key.class(), by)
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
