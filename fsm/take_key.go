package fsm

import (
	"cmp"
	"errors"
	"slices"
)

// KeyTaker is what TakeKey needs from a crypto unit, and from package orchestrator.
type KeyTaker struct {
	VersionsOf VersionsOf
	// Authenticate returns the number of the version in a blob. It returns an error unless a crypto
	// unit has made the blob for this key and material.
	Authenticate func(blob []byte, key, material ID) (uint32, error)
	// Retag returns this state's tag for the record after, or an error unless tag is a valid one
	// for the record before. Another history may have another record key.
	Retag func(before []byte, tag AuthTag, after []byte) (AuthTag, error)
	// OnAliasTaken is called if another key has an alias of the key, which then loses it.
	OnAliasTaken func(alias string)
	// LevelOf returns the feature level that the body of a record needs. It may be nil.
	LevelOf func(*VaultRecord) uint32
	// JoinVersions returns the record of a managed key that gets more versions. nil: the found one.
	JoinVersions func(found, own *VaultRecord) (VaultRecord, error)
}

// TakeKey adds key material that the state lacks to the state in a backup. Call it only before
// ApplyRestoration, which cancels an open rewrap: the new epoch gets no blob. If the error is a
// *CommandError, nothing was changed, and its Detail says why.
func (s *Store) TakeKey(f FoundKey, taker KeyTaker) error {
	if err := s.checkStopped(); err != nil {
		return err
	}
	b := s.db.NewIndexedBatch()
	t := &tx{from: b, store: s, control: s.control, index: s.applied + 1}
	if err := errors.Join(t.take(f, taker), t.close()); err != nil {
		return errors.Join(err, b.Close())
	}
	if err := t.write(b); err != nil {
		return s.fail(err)
	}
	s.control = t.control
	if err := s.commit(b); err != nil {
		return s.fail(err)
	}
	return nil
}

func (t *tx) take(f FoundKey, taker KeyTaker) error {
	if f.version != nil {
		return t.takeVersion(f, taker)
	}
	if f.dataKey != nil {
		k, err := t.key(f.ID, 0)
		if errors.Is(err, ErrKeyNotFound) {
			return ErrKeyNotFound.with("its key is missing")
		}
		return cmp.Or(err, t.addDataKey(&k, &RememberDataKey{DataKey: *f.dataKey}))
	}
	if f.record != nil {
		takesKey, err := t.takesKeyOf(f)
		if err != nil {
			return err
		}
		if err := t.takeRecord(f.record, takesKey, taker); err != nil || !takesKey {
			return err
		}
	}
	if taken, err := t.exists(dbKey(prefixKey, f.ID[:])); err != nil {
		return err
	} else if taken {
		return ErrKeyExists.with("another key has its id")
	}
	k := *f.key
	k.Versions, k.Trimmed = slices.Clone(k.Versions), nil
	k.Metadata.Aliases = nil
	for _, alias := range f.key.Metadata.Aliases { // the key is worth more than an alias that is taken
		if holder, err := t.aliasHolder(alias); err != nil {
			return err
		} else if holder.Revision != 0 {
			taker.OnAliasTaken(alias)
			continue
		}
		k.Metadata.Aliases = append(k.Metadata.Aliases, alias)
		t.putBytes(dbKey(prefixAlias, []byte(alias)), k.ID[:])
	}
	for i := range k.Versions {
		if _, err := t.takeBlob(f, k.Class, &k.Versions[i]); err != nil {
			return err
		}
	}
	if tag, err := taker.Retag(f.key.AuthenticatedData(), k.Tag, k.AuthenticatedData()); err == nil {
		k.Tag = tag
	} else if k.Class == ClassKMS { // the vault record authenticates other keys
		return ErrInvalid.with("%v", err)
	}
	if k.Metadata.Transit != (TransitSettings{}) { // the lost cluster had this level, and the key cannot do without
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, TransitLevel)
	}
	if k.CopiedFrom != (ID{}) {
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, MigrationLevel)
	}
	if len(k.AvailableVersions()) < len(k.Versions) {
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, AuthorityLevel)
	}
	if k.Registered != (RegistrationTotals{}) {
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, IndexLevel)
	}
	t.startBridgeUse(&k)
	t.storeKey(&Key{}, &k)
	return nil
}

// takeBlob stores and returns the blob of a version, and sets its BlobNumber.
func (t *tx) takeBlob(f FoundKey, class Class, version *KeyVersion) ([]byte, error) {
	cluster, blobs := t.mutableCluster(), f.blobs[version.MaterialID]
	at := slices.IndexFunc(blobs, func(b PatternBlob) bool { return b.Pattern == cluster.Pattern })
	switch {
	case len(blobs) == 0 || class < ClassSystem || class > ClassEP11:
		return nil, ErrInvalid.with("its material is quarantined or missing")
	case at < 0:
		return nil, ErrMasterKeyChanged.with("it is encrypted under master key %v: restore a backup of that master key", blobs[0].Pattern)
	}
	version.BlobNumber = cluster.NextBlob
	cluster.NextBlob++
	cluster.KeyCounts[class-1]++
	t.putBytes(blobKey(cluster.Epochs.Current, version.BlobNumber), blobs[at].Blob)
	return blobs[at].Blob, nil
}

// takeVersion adds a version to a record. Nothing else of the record changes, so it needs a new
// tag.
func (t *tx) takeVersion(f FoundKey, taker KeyTaker) error {
	before, err := t.key(f.ID, 0)
	if errors.Is(err, ErrKeyNotFound) {
		return ErrKeyNotFound.with("its key is missing")
	} else if err != nil {
		return err
	}
	version := *f.version
	blob, err := t.takeBlob(f, before.Class, &version)
	if err != nil {
		return err
	}
	if version.Number, err = taker.Authenticate(blob, f.ID, version.MaterialID); err != nil {
		return ErrInvalid.with("%v", err)
	}
	if t.entry == nil && version.Number <= before.CurrentVersion().Number { // a running cluster can fill a gap
		return ErrKeyExists.with("the key has other material as version %d or later", version.Number)
	}
	if before.versionIndex(version.Number) >= 0 {
		return ErrKeyExists.with("the key has other material as version %d", version.Number)
	}
	if version.Number < max(1, before.Metadata.Transit.MinAvailable) {
		return ErrKeyState.with("the key has trimmed the versions below %d", before.Metadata.Transit.MinAvailable)
	}
	after := before.WithVersion(version)
	if after.Tag, err = taker.Retag(before.AuthenticatedData(), before.Tag, after.AuthenticatedData()); err != nil {
		return ErrInvalid.with("%v", err)
	}
	t.storeKey(&before, &after)
	return nil
}

// WithVersion returns the next revision of the record, with a found version at the place of its
// number.
func (k Key) WithVersion(version KeyVersion) Key {
	version.KeptUntil = 0 // the record does not get the trim
	at, _ := slices.BinarySearchFunc(k.Versions, version, func(a, b KeyVersion) int { return cmp.Compare(a.Number, b.Number) })
	k.Versions = slices.Insert(slices.Clone(k.Versions), at, version)
	k.Revision++
	return k
}

// takesKeyOf reports whether the state must take a key with a found record. A later revision keeps
// the key that the state has.
func (t *tx) takesKeyOf(f FoundKey) (bool, error) {
	r := f.record
	if r.Kind.row().key == noKey || !r.Kind.hasMaterial() {
		return f.key != nil, nil
	}
	switch isLater, err := t.exists(dbKey(prefixVaultRecord, r.ID[:])); {
	case err != nil || isLater:
		return false, err
	case f.key == nil && r.Kind.needsKey():
		return false, ErrKeyNotFound.with("its key is missing")
	}
	return f.key != nil, nil
}

// takeRecord stores a new vault record, one with more versions, or a later revision.
func (t *tx) takeRecord(r *VaultRecord, hasBlob bool, taker KeyTaker) error {
	var before VaultRecord
	if err := getRecord(t.from, dbKey(prefixVaultRecord, r.ID[:]), &before); err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	getsVersions := before.Revision != 0 && r.Kind.row().hasVersions
	if getsVersions && !taker.VersionsOf.continues(r, &before) {
		return ErrKeyExists.with("the key has other versions")
	}
	if taken, err := t.exists(r.nameKey()); err != nil {
		return err
	} else if taken && (before.Revision == 0 || before.Name != r.Name) {
		return ErrNameTaken.with("another record has its name")
	}
	for _, id := range r.needs() {
		if found, err := t.exists(dbKey(prefixVaultRecord, id[:])); err != nil {
			return err
		} else if !found {
			return ErrRecordChanged.with("it needs record %s, which is missing", id)
		}
	}
	if check := r.Kind.row().checkIsMissed; check != nil {
		if err := check(t.from, r, false); err != nil { // View.Lacks has counted
			return err
		}
	}
	if err := t.checkKeyVersion(r); err != nil {
		return err
	}
	after := *r
	var err error
	if getsVersions {
		if after, err = taker.join(r, &before); err != nil {
			return ErrInvalid.with("%v", err)
		}
	}
	if after.Tag, err = taker.Retag(r.AuthenticatedData(), r.Tag, after.AuthenticatedData()); err != nil {
		return ErrInvalid.with("%v", err)
	}
	if level := r.Kind.row().level; level > 1 { // the lost cluster had this level
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, level)
	}
	if taker.LevelOf != nil {
		t.mutableCluster().FeatureLevel = max(t.control.cluster.FeatureLevel, taker.LevelOf(r))
	}
	t.countKeysInRecord(recordChange{&before, &after, hasBlob})
	t.storeRecord(&before, &after)
	return nil
}

// RecordKeyBlobs returns the blobs of the versions of the record key whose tags are valid. The one
// that makes new tags comes first.
func (v *View) RecordKeyBlobs() (blobs [][]byte) {
	k, _ := v.Key(recordKeyID) // without it there are no versions
	r := v.Retirement()
	for _, version := range slices.Backward(k.Versions) {
		blob, err := v.CurrentBlob(version.BlobNumber)
		if err == nil && version.Number <= r.TagVersion() && version.Number >= r.OldestTagVersion() {
			blobs = append(blobs, blob)
		}
	}
	return blobs
}

// RecordKeyBlobsIn returns the blobs of the record key that a command would add.
func RecordKeyBlobsIn(command Command) (blobs [][]byte) {
	var material Material
	if c, ok := command.(*CreateKey); ok && c.Key == recordKeyID {
		material = c.Material
	} else if c, ok := command.(*ReplaceOwnKey); ok && c.Key == recordKeyID {
		material = c.Material
	}
	for _, b := range material.Blobs {
		blobs = append(blobs, b.Blob)
	}
	return blobs
}
