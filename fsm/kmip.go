package fsm

import (
	"encoding/binary"
	"errors"
	"math"

	"tumbler/internal/format/recordlist"
)

// A KMIP object is a VaultRecord whose value is encrypted under a root key. It has no blob, so no
// rotation rewraps it or rejects it. The state keeps the versions of the root key that objects
// need, an index of their attributes, and their numbers.

// Term is the digest of something by which clients search for objects.
type Term [16]byte

// MaxTerms is the maximum length of VaultRecord.Terms.
const MaxTerms = 200

func isValidAdapter(r *VaultRecord) bool {
	return r.RootKey != ID{} && r.RootVersion == ID{} && len(r.Terms) == 0
}

func isValidKMIPObject(r *VaultRecord) bool { return r.RootKey != ID{} && len(r.Terms) <= MaxTerms }

func hasNoTerms(r *VaultRecord) bool { return len(r.Terms) == 0 }

// countNewKMIPObject counts only the creation, since the value of an object never changes.
func countNewKMIPObject(_ *tx, c recordChange) int {
	if c.before.Revision != 0 {
		return 0
	}
	return 1
}

// anyVersion stands for the version in an adapter's entry among the users of its root key. It sorts
// after those of all objects.
const anyVersion = math.MaxUint32

func termPrefix(vault ID, term Term) []byte { return dbKey(prefixRecordTerm, vault[:], term[:]) }

func (r *VaultRecord) kmipIndexKeys() (keys [][]byte) {
	if r.RootKey == (ID{}) {
		return nil
	}
	version := r.KeyVersion
	if r.Kind == KindKMIPAdapter {
		version = anyVersion
	}
	for _, term := range r.Terms {
		keys = append(keys, append(termPrefix(r.Vault, term), r.Name...))
	}
	return append(keys, dbKey(prefixRootKeyUser, r.RootKey[:], u32(version), r.ID[:]))
}

// checkRootKey returns ErrRecordChanged unless calls can still use the version of the root key that
// a record needs.
func (t *tx) checkRootKey(r *VaultRecord) error {
	k, err := t.sharedKey(r.RootKey)
	if err != nil && !errors.Is(err, ErrKeyNotFound) {
		return err
	}
	if err != nil || k.Class != ClassKMS || k.State == KeyDestroyed {
		return ErrRecordChanged.with("its root key %s is deleted or missing", r.RootKey)
	}
	isOff := r.KeyVersion < k.MinVersion && t.entry != nil // a rescue takes the object, since a Manager can switch its version on
	if v, found := k.Version(r.KeyVersion); r.Kind == KindKMIPObject && (!found || v.ID != r.RootVersion || isOff) {
		return ErrRecordChanged.with("version %d of its root key %s is switched off or missing", r.KeyVersion, r.RootKey)
	}
	return nil
}

// checkRootKeyUsers returns ErrKeyInUse if a change would take a root key from an adapter, or a
// version from an object.
func (t *tx) checkRootKeyUsers(before, after *Key) error {
	isDeleted := after.State == KeyDestroyed && before.State != KeyDestroyed
	needed := after.Metadata.Transit.MinAvailable // the versions below it are trimmed
	if after.MinVersion > before.MinVersion {
		needed = after.MinVersion
	} else if !isDeleted && needed <= before.Metadata.Transit.MinAvailable {
		return nil
	}
	return scanPrefix(t.from, dbKey(prefixRootKeyUser, after.ID[:]), func(key, _ []byte) (bool, error) {
		if oldest := binary.BigEndian.Uint32(key[1+len(ID{}):]); isDeleted || oldest < needed {
			return false, ErrKeyInUse.with("record %s", idAtEnd(key))
		}
		return false, nil
	})
}

// AdaptersOf returns the ids of the KMIP adapters that have this root key.
func (v *View) AdaptersOf(rootKey ID) ([]ID, error) {
	prefix := dbKey(prefixRootKeyUser, rootKey[:], u32(anyVersion))
	return v.indexedIDs(prefix, prefixEnd(prefix), -1)
}

// ObjectsBelow calls f with the id of each KMIP object that needs a version of a root key with a
// lower number, until f returns false or an error.
func (v *View) ObjectsBelow(rootKey ID, number uint32, f func(ID) (bool, error)) error {
	lower, upper := dbKey(prefixRootKeyUser, rootKey[:]), dbKey(prefixRootKeyUser, rootKey[:], u32(number))
	return scanRange(v.snap.get(), lower, upper, func(_, id []byte) (bool, error) { return f(idAtEnd(id)) })
}

// RecordsWithTerms calls f with the id of each record in a vault that has all terms, in the order
// of their names, until f returns false or an error. There must be at least one term.
// The rarest term decides how long it takes.
func (v *View) RecordsWithTerms(vault ID, terms []Term, f func(ID) (bool, error)) error {
	lists := make([]recordlist.List, len(terms))
	for i, term := range terms {
		lists[i] = recordlist.List{Parent: vault, By: recordlist.Term, Value: recordlist.Value(term)}
	}
	return v.SeekRecords(func(seeker recordlist.Seeker) error {
		return recordlist.Join(seeker, lists, "", func(e recordlist.Entry) (bool, error) { return f(e.ID) })
	})
}

// ObjectCounts has the numbers of the objects of a KMIP adapter.
type ObjectCounts struct {
	Live      uint64 `cbor:"1,keyasint"`
	Destroyed uint64 `cbor:"2,keyasint"` // they can still be restored
}

func (c *ObjectCounts) of(r *VaultRecord) *uint64 {
	if r.IsDestroyed() {
		return &c.Destroyed
	}
	return &c.Live
}

// countsByAdapter counts the objects of all adapters.
type countsByAdapter map[ID]ObjectCounts

// add counts a record, if it is a KMIP object.
func (all countsByAdapter) add(r *VaultRecord) {
	if counts := all[r.Vault]; r.Kind == KindKMIPObject {
		*counts.of(r)++
		all[r.Vault] = counts
	}
}

// ObjectCounts returns the counts of an adapter.
func (v *View) ObjectCounts(adapter ID) (ObjectCounts, error) {
	return getCachedOrZero[ObjectCounts](v, dbKey(prefixObjectCount, adapter[:]))
}

// KMIPObjects returns how many objects of all adapters are not destroyed.
func (v *View) KMIPObjects() (sum uint64, err error) {
	all, err := getRecords[ObjectCounts](v.snap.get(), dbKey(prefixObjectCount))
	for _, c := range all {
		sum += c.Live
	}
	return sum, err
}

// countObject counts the change of a record, if it is a KMIP object. before is empty for a new
// record, and after for a deleted one.
func (t *tx) countObject(before, after *VaultRecord) {
	if before.Kind != KindKMIPObject && after.Kind != KindKMIPObject {
		return
	}
	adapter := before.Vault
	if before.Kind == 0 {
		adapter = after.Vault
	}
	key := dbKey(prefixObjectCount, adapter[:])
	counts, isChanged := t.objectCounts[adapter]
	if !isChanged {
		if err := getRecord(t.from, key, &counts); !errors.Is(err, ErrNotFound) {
			t.err = errors.Join(t.err, err)
		}
	}
	if before.Kind != 0 {
		*counts.of(before)--
	}
	if after.Kind != 0 {
		*counts.of(after)++
	}
	if t.objectCounts == nil {
		t.objectCounts = map[ID]ObjectCounts{}
	}
	if t.objectCounts[adapter] = counts; counts == (ObjectCounts{}) {
		t.remove(key)
	} else {
		t.put(key, counts)
	}
}
