package format0

import (
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// material is a new version of a key, encrypted under each master key that the proposer knew.
type material struct {
	Order order.Digest  `cbor:"1,keyasint"`
	Blobs []patternBlob `cbor:"2,keyasint"`
}

type patternBlob struct {
	Pattern masterkey.Pattern `cbor:"1,keyasint"`
	Blob    []byte            `cbor:"2,keyasint"`
}

// accepts reports whether material is encrypted under the master keys that the state wants now.
func (s *state) accepts(m material) bool {
	digest, patterns := s.patterns()
	same := func(b patternBlob, p masterkey.Pattern) bool { return b.Pattern == p }
	return len(patterns) > 0 && m.Order == digest && slices.EqualFunc(m.Blobs, patterns, same)
}

// rejectedKeys returns the ids of the keys in s.rejected.
func (s *state) rejectedKeys() []string {
	ids := []string{}
	for a := range s.rejected {
		ids = append(ids, a.key.String())
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// storeMaterial stores material that the state accepts, and returns the number of its blob.
func (s *state) storeMaterial(m material) uint64 {
	n, epochs := s.cluster.NextBlob, []uint64{s.cluster.Epochs.Current, s.cluster.Epochs.Next}
	s.cluster.NextBlob++
	for i, b := range m.Blobs {
		s.putBytes(blobKey(epochs[i], n), b.Blob)
	}
	return n
}

// newKey is the command that creates a key.
type newKey struct {
	ID       order.ID    `cbor:"1,keyasint"`
	Class    order.Class `cbor:"2,keyasint"`
	Metadata metadata    `cbor:"3,keyasint"`
	State    uint8       `cbor:"4,keyasint"`
	Material material    `cbor:"5,keyasint"`
	Imported bool        `cbor:"6,keyasint"`
	By       string      `cbor:"7,keyasint"`
	At       int64       `cbor:"8,keyasint"`
}

func (s *state) createKey(payload []byte) {
	var c newKey
	if s.decode(payload, &c) {
		s.createAllOrNone([]newKey{c})
	}
}

func (s *state) createKeys(payload []byte) {
	var c struct {
		Order    order.Digest        `cbor:"1,keyasint"`
		Patterns []masterkey.Pattern `cbor:"2,keyasint"`
		Class    order.Class         `cbor:"3,keyasint"`
		Keys     []struct {
			ID       order.ID `cbor:"1,keyasint"`
			Metadata metadata `cbor:"2,keyasint"`
			Blobs    [][]byte `cbor:"3,keyasint"`
			Imported bool     `cbor:"4,keyasint"`
		} `cbor:"4,keyasint"`
		By string `cbor:"5,keyasint"`
		At int64  `cbor:"6,keyasint"`
	}
	s.decode(payload, &c)
	var keys []newKey
	for _, k := range c.Keys {
		if len(k.Blobs) != len(c.Patterns) {
			return
		}
		m := material{Order: c.Order}
		for i, blob := range k.Blobs {
			m.Blobs = append(m.Blobs, patternBlob{c.Patterns[i], blob})
		}
		keys = append(keys, newKey{k.ID, c.Class, k.Metadata, keyActive, m, k.Imported, c.By, c.At})
	}
	s.createAllOrNone(keys)
}

func (s *state) createAllOrNone(keys []newKey) {
	claimed := map[string]bool{}
	claim := func(at []byte) bool {
		isFree := !claimed[string(at)] && !s.has(at)
		claimed[string(at)] = true
		return isFree
	}
	for _, c := range keys {
		isTaken := func(alias string) bool { return !claim(dbKey(prefixAlias, []byte(alias))) }
		if !claim(dbKey(prefixKey, c.ID[:])) || slices.ContainsFunc(c.Metadata.Aliases, isTaken) {
			return
		}
	}
	if slices.ContainsFunc(keys, func(c newKey) bool { return !s.accepts(c.Material) }) {
		for _, c := range keys {
			s.rejected[attempt{key: c.ID}] = true
		}
		return
	}
	for _, c := range keys {
		delete(s.rejected, attempt{key: c.ID})
		created := change{c.At, c.By}
		s.put(dbKey(prefixKey, c.ID[:]), key{
			ID: c.ID, Class: c.Class, Metadata: c.Metadata, State: c.State, Revision: 1, Created: created, Updated: created,
			Versions: []version{{1, c.ID, s.storeMaterial(c.Material), c.Imported, created}},
		})
		for _, alias := range c.Metadata.Aliases {
			s.putBytes(dbKey(prefixAlias, []byte(alias)), c.ID[:])
		}
	}
}

// key returns a key that is not purged, and has the revision. Every key has revision 0.
func (s *state) key(id order.ID, revision uint64) (k key, found bool) {
	found = s.get(dbKey(prefixKey, id[:]), &k)
	return k, found && !k.Purged && len(k.Versions) > 0 && (revision == 0 || revision == k.Revision)
}

func (s *state) saveKey(k key, c change) {
	k.Revision, k.Updated = k.Revision+1, c
	s.put(dbKey(prefixKey, k.ID[:]), k)
}

func (s *state) addKeyVersion(payload []byte) {
	var c struct {
		Key      order.ID `cbor:"1,keyasint"`
		Revision uint64   `cbor:"2,keyasint"`
		Version  order.ID `cbor:"3,keyasint"`
		Material material `cbor:"4,keyasint"`
		Imported bool     `cbor:"5,keyasint"`
		Replaces uint32   `cbor:"6,keyasint"` // the version whose blob is quarantined; 0: add a version
		By       string   `cbor:"7,keyasint"`
		At       int64    `cbor:"8,keyasint"`
	}
	s.decode(payload, &c)
	k, found := s.key(c.Key, c.Revision)
	if !found || k.State == keyDestroyed {
		return
	}
	this := attempt{c.Key, c.Version, c.Replaces}
	if !s.accepts(c.Material) {
		s.rejected[this] = true
		return
	}
	delete(s.rejected, this)
	now := change{c.At, c.By}
	replaced := slices.IndexFunc(k.Versions, func(v version) bool { return v.Number == c.Replaces })
	switch {
	case c.Replaces == 0:
		next := k.Versions[len(k.Versions)-1].Number + 1
		k.Versions = append(k.Versions, version{next, c.Version, s.storeMaterial(c.Material), c.Imported, now})
	case replaced >= 0 && s.has(quarantineKey(k.Versions[replaced].Blob)):
		k.Versions[replaced].Blob = s.storeMaterial(c.Material)
	default:
		return
	}
	s.saveKey(k, now)
}

// changeKeyState deletes, restores or purges a key.
func (s *state) changeKeyState(command uint8, payload []byte) {
	var c struct {
		Key      order.ID `cbor:"1,keyasint"`
		Revision uint64   `cbor:"2,keyasint"`
		By       string   `cbor:"3,keyasint"`
		At       int64    `cbor:"4,keyasint"`
	}
	s.decode(payload, &c)
	k, found := s.key(c.Key, c.Revision)
	if !found || (k.State == keyDestroyed) == (command == cmdDeleteKey) {
		return
	}
	now := change{c.At, c.By}
	switch command {
	case cmdDeleteKey:
		k.PreviousState, k.State, k.Deleted = k.State, keyDestroyed, now
	case cmdRestoreKey:
		k.State, k.PreviousState, k.Deleted = k.PreviousState, 0, change{}
	case cmdPurgeKey:
		k.Purged = true
		for _, alias := range k.Metadata.Aliases {
			s.remove(dbKey(prefixAlias, []byte(alias)))
		}
	}
	s.saveKey(k, now)
}

// repairBlob replaces a blob by the copy of a node that could decrypt it.
func (s *state) repairBlob(payload []byte) {
	var c struct {
		Epoch  uint64 `cbor:"3,keyasint"`
		Number uint64 `cbor:"4,keyasint"`
		Blob   []byte `cbor:"5,keyasint"`
	}
	s.decode(payload, &c)
	epochs := s.cluster.Epochs
	if c.Epoch == epochs.Current || c.Epoch == epochs.Next && c.Number > s.rotation.Rewrap.LastBlob {
		s.putBytes(blobKey(c.Epoch, c.Number), c.Blob)
	}
}
