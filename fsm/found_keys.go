package fsm

import (
	"errors"
	"slices"
)

// FoundKey is key material from outside of the state: from a command that was never applied, or
// from the store of another node. It is a key, a version of a key, a vault record, or a remembered
// data key.
type FoundKey struct {
	ID   ID
	Name string // "" for a KMIP object, or if only a version was found
	Kind string // for people: key, version, managed key, and so on

	key     *Key                 // the whole record, or nil
	version *KeyVersion          // only one version, or nil. Its number is in the header of the blob
	record  *VaultRecord         // nil for KMS keys
	dataKey *DataKey             // only a data key of the key, or nil
	blobs   map[ID][]PatternBlob // by KeyVersion.MaterialID
}

// KeysIn returns the key material that a command would add. It leaves out Tumbler's own keys.
func KeysIn(command Command) (found []FoundKey) {
	switch c := command.(type) {
	case *Group:
		for _, grouped := range c.Commands {
			found = append(found, KeysIn(grouped.Command)...)
		}
	case materialCommand:
		found = c.foundKeys()
	}
	return found
}

func (m Material) byID() map[ID][]PatternBlob { return map[ID][]PatternBlob{m.ID: m.Blobs} }

func (c *CreateKey) found() FoundKey {
	k, err := c.ApplyTo(Key{})
	if err != nil {
		return FoundKey{}
	}
	k.Tag = c.Tag
	return FoundKey{ID: c.Key, Name: c.Metadata.Name, Kind: "key", key: &k, blobs: c.Material.byID()}
}

// Lacks reports whether the state has never had found key material. It has had a purged key, and
// every version of a destroyed managed key.
func (v *View) Lacks(f FoundKey, versionsOf VersionsOf) (bool, error) {
	k, err := v.keyRecord(f.ID) // from the cache, since callers ask for each version of a key
	return lacksWithKey(v.snap.get(), f, versionsOf, &k, err)
}

func lacks(from reader, f FoundKey, versionsOf VersionsOf) (bool, error) {
	var k Key
	err := getRecord(from, dbKey(prefixKey, f.ID[:]), &k)
	return lacksWithKey(from, f, versionsOf, &k, err)
}

// lacksWithKey does the work of Lacks. k and err are the result of reading the key f.ID.
func lacksWithKey(from reader, f FoundKey, versionsOf VersionsOf, k *Key, err error) (bool, error) {
	switch {
	case err != nil && !errors.Is(err, ErrNotFound):
		return false, err
	case err == nil && (k.Purged || k.Class != ClassKMS):
		return false, nil
	case f.dataKey != nil:
		if _, err = getBytes(from, dataKeyName(f.ID, f.dataKey.Hash)); errors.Is(err, ErrNotFound) {
			return true, nil
		}
		return false, err
	case f.version != nil:
		return !k.hasVersion(*f.version), nil
	case f.record == nil && err == nil && k.Created == f.key.Created: // after a trim, its first version can be a new one
		return false, nil
	case f.record == nil:
		return !k.hasVersion(f.key.Versions[0]), nil
	}
	var r VaultRecord
	if err := getRecord(from, dbKey(prefixVaultRecord, f.ID[:]), &r); errors.Is(err, ErrNotFound) {
		if check := f.record.Kind.row().checkIsMissed; check != nil {
			return !errors.Is(check(from, f.record, true), ErrKeyState), nil // takeRecord reports other errors
		}
		return !f.record.Kind.row().hasVersions || versionsOf(f.record) != nil, nil
	} else if err != nil || !r.Kind.row().hasVersions {
		return false, err
	}
	return versionsOf.lacks(&r, f.record), nil
}

// HasEarlier reports whether f is a later revision of a record with key material, such as a KMIP
// object. A client may need its state or its attributes to use it. A destruction does not count,
// since a rescue repeats no deletion. For a managed key, ask Lacks.
func (v *View) HasEarlier(f FoundKey) bool {
	r := f.record
	if r == nil || !r.Kind.hasMaterial() || r.Kind.row().hasVersions || r.IsDestroyed() {
		return false
	}
	own, err := v.VaultRecord(f.ID)
	return err == nil && own.Revision < r.Revision
}

// hasVersion does not compare the id of the material, which changes after a quarantine. A key
// has had the versions that were trimmed.
func (k *Key) hasVersion(v KeyVersion) bool {
	if k.Metadata.Transit.MinAvailable > 1 && v.Created.At < k.Versions[0].Created.At {
		return true
	}
	return slices.ContainsFunc(k.Versions, func(own KeyVersion) bool { return own.ID == v.ID && own.Created == v.Created })
}

// EachKey calls visit with all key material of the state, until that returns an error. Vault
// records follow those that they need. Each KMS key comes as a whole, and then each version that
// it was not created with. Data keys follow all KMS keys.
func (v *View) EachKey(visit func(FoundKey) error) error {
	return v.eachKey(visit, func(kind RecordKind) ([]ID, error) {
		prefix := kindPrefix(kind)
		return v.indexedIDs(prefix, prefixEnd(prefix), -1)
	})
}

// EachIntactKey is like EachKey, but uses no index. So it also works on a state with holes that
// MendSalvaged has not mended.
func (v *View) EachIntactKey(visit func(FoundKey) error) error {
	ids := map[RecordKind][]ID{}
	err := scanPrefix(v.snap.get(), dbKey(prefixVaultRecord), func(key, value []byte) (bool, error) {
		r, err := asRecord[VaultRecord](key, value)
		ids[r.Kind] = append(ids[r.Kind], r.ID)
		return true, err
	})
	if err != nil {
		return err
	}
	return v.eachKey(visit, func(kind RecordKind) ([]ID, error) { return ids[kind], nil })
}

func (v *View) eachKey(visit func(FoundKey) error, recordsOf func(RecordKind) ([]ID, error)) error {
	from := v.snap.get()
	err := scanPrefix(from, dbKey(prefixKey), func(key, value []byte) (bool, error) {
		var k Key
		if err := decodeRecord(key, value, &k); err != nil || k.Purged || k.Class != ClassKMS || len(k.Versions) == 0 {
			return true, err
		}
		blobs, err := v.blobsOf(&k)
		if err == nil {
			err = visit(FoundKey{ID: k.ID, Name: k.Metadata.Name, Kind: "key", key: &k, blobs: blobs})
		}
		first := 1
		if k.Metadata.Transit.MinAvailable > 1 {
			first = 0
		}
		for i := first; i < len(k.Versions) && err == nil; i++ {
			err = visit(FoundKey{ID: k.ID, Name: k.Metadata.Name, Kind: "version", version: &k.Versions[i], blobs: blobs})
		}
		return true, err
	})
	if err == nil {
		err = scanPrefix(from, dbKey(prefixDataKey), func(key, value []byte) (bool, error) {
			var d DataKey
			if err := decodeRecord(key, value, &d); err != nil {
				return false, err
			}
			if isPurged, err := v.IsPurged(d.Key); err != nil || isPurged { // it waits for SweepPurged
				return true, err
			}
			return true, visit(d.found())
		})
	}
	for _, kind := range kindsThat(RecordKind.isRescued) {
		var ids []ID
		if err == nil {
			ids, err = recordsOf(kind)
		}
		for i := 0; i < len(ids) && err == nil; i++ {
			var f FoundKey
			if f, err = v.foundRecord(ids[i]); err == nil {
				err = visit(f)
			}
		}
	}
	return err
}

func (v *View) foundRecord(id ID) (FoundKey, error) {
	r, err := v.VaultRecord(id)
	if err != nil {
		return FoundKey{}, err
	}
	f := FoundKey{ID: id, Name: r.nameForPeople(), Kind: r.Kind.row().name, record: &r}
	k, err := v.Key(id)
	if errors.Is(err, ErrNotFound) {
		return f, nil
	}
	if f.key = &k; err == nil {
		f.blobs, err = v.blobsOf(&k)
	}
	return f, err
}

// blobsOf returns the blobs of a key in the current epoch, except for quarantined ones.
func (v *View) blobsOf(k *Key) (map[ID][]PatternBlob, error) {
	blobs, cluster := map[ID][]PatternBlob{}, &v.control.cluster
	for _, version := range k.Versions {
		blob, err := getBytes(v.snap.get(), blobKey(cluster.Epochs.Current, version.BlobNumber))
		if err == nil {
			blobs[version.MaterialID] = []PatternBlob{{cluster.Pattern, blob}}
		} else if !errors.Is(err, ErrNotFound) {
			return nil, err
		}
	}
	return blobs, nil
}
