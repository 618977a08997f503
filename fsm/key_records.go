package fsm

import (
	"errors"
	"slices"
	"sort"
	"time"
)

// A KeyCommand changes the record of one key.
type KeyCommand interface {
	Command
	// ApplyTo returns the record of the key after the command, or a *CommandError. The state stores
	// this record, and only adds the blob number of new material. So the proposer can compute the
	// record's tag in advance.
	ApplyTo(before Key) (Key, error)
}

// key returns a key that was not purged. An expectedRevision of 0 allows any revision.
func (t *tx) key(id ID, expectedRevision uint64) (Key, error) {
	var k Key
	if err := getRecord(t.from, dbKey(prefixKey, id[:]), &k); errors.Is(err, ErrNotFound) || err == nil && k.Purged {
		return k, ErrKeyNotFound
	} else if err != nil {
		return k, err
	}
	if expectedRevision != 0 && k.Revision != expectedRevision {
		return k, ErrRevisionConflict.with("it has revision %d, not %d", k.Revision, expectedRevision)
	}
	return k, nil
}

// applyTo returns the record of an existing key before and after the command.
func (t *tx) applyTo(id ID, expectedRevision uint64, c KeyCommand, tag AuthTag) (before, after Key, err error) {
	if before, err = t.key(id, expectedRevision); err != nil {
		return before, after, err
	}
	after, err = c.ApplyTo(before)
	after.Tag = tag
	return before, after, err
}

// changeKey stores the changed record of a key, unless one of its aliases is taken, or the API key
// of the caller was deleted. For a new key, before is empty.
func (t *tx) changeKey(before, after *Key) error {
	if err := t.updateAliases(before, after); err != nil {
		return err
	}
	if err := t.checkRootKeyUsers(before, after); err != nil {
		return err
	}
	t.noteEntry(before, after)
	t.storeKey(before, after)
	t.result.Revision = after.Revision
	return t.checkCaller(after.Updated.By)
}

// storeKey stores the record of a key. It also updates the index, and the number of keys in each
// state. So all commands must store records with it. before is the record that the state has; for a
// new key it is empty.
func (t *tx) storeKey(before, after *Key) {
	key := dbKey(prefixKey, after.ID[:])
	t.put(key, after)
	if t.isIndexed(indexOfKeys, key) {
		t.updateLists(before, after)
	}
	t.updateRegistered(before, after)
	old, entries := indexEntries(before), indexEntries(after)
	if slices.EqualFunc(old, entries, indexEntry.equal) {
		return
	}
	for _, e := range old {
		t.remove(e.key)
	}
	for _, e := range entries {
		t.putBytes(e.key, e.value)
	}
	counts := &t.mutableCluster().KeyStates
	if len(old) > 0 {
		counts[before.State]--
		t.ringChanges = append(t.ringChanges, ringChange{before.Metadata.KeyRing, before.State, -1})
	}
	if len(entries) > 0 {
		counts[after.State]++
		t.ringChanges = append(t.ringChanges, ringChange{after.Metadata.KeyRing, after.State, 1})
	}
}

// AuthTag authenticates a record: the first 16 bytes of an HMAC-SHA-256 (RFC 2104) with a key that
// only crypto units have. The state stores tags and does not check them. Readers do.
type AuthTag [16]byte

// AuthenticatedData returns the bytes that the tag of the record covers: all fields but the tag,
// Trimmed and the blob numbers, which only the state can choose. Nobody can swap two blobs
// unnoticed, since blob and version both have the id of the material.
func (k Key) AuthenticatedData() []byte {
	k.Tag, k.Trimmed = AuthTag{}, nil
	k.Versions = slices.Clone(k.Versions)
	for i := range k.Versions {
		k.Versions[i].BlobNumber = 0
	}
	return append([]byte("tumbler/v1/key-record\x00"), must(encMode.Marshal(&k))...)
}

// RepeatTime is how long a client can repeat a request without making its change twice.
const RepeatTime = 5 * time.Minute

// SameRequest reports whether both changes were made by one request that was sent twice.
func (c Change) SameRequest(other Change) bool {
	return c.Request != 0 && c.Request == other.Request && c.By == other.By && c.At.Time().Sub(other.At.Time()).Abs() < RepeatTime
}

// maxRecentChanges is the maximum length of Key.RecentChanges: after more changes of a key, a
// repeated request counts as a new one. A record with 20 changes is small enough for the cache of
// package kms.
const maxRecentChanges = 20

// withChange returns the record after a change, with the next revision. It keeps earlier changes in
// RecentChanges that a client may still repeat.
func (k Key) withChange(change Change) Key {
	k.Revision++
	isInVersions := func(c Change) bool {
		return slices.ContainsFunc(k.Versions, func(v KeyVersion) bool { return v.Created == c })
	}
	k.RecentChanges = slices.DeleteFunc(append(slices.Clone(k.RecentChanges), k.Updated), func(c Change) bool {
		return c.Request == 0 || change.At.Time().Sub(c.At.Time()) > RepeatTime || c == k.Created || isInVersions(c)
	})
	k.RecentChanges = k.RecentChanges[max(0, len(k.RecentChanges)-maxRecentChanges):]
	k.Updated = change
	return k
}

// versionIndex returns the position of a version, or -1.
func (k *Key) versionIndex(number uint32) int {
	at := sort.Search(len(k.Versions), func(i int) bool { return k.Versions[i].Number >= number })
	if at < len(k.Versions) && k.Versions[at].Number == number {
		return at
	}
	// The numbers ascend, but the state does not check that in a record from elsewhere.
	return slices.IndexFunc(k.Versions, func(v KeyVersion) bool { return v.Number == number })
}
