package fsm

import (
	"cmp"
	"errors"
	"math"
	"slices"
)

// DataKey is the plaintext of a ciphertext that an old service has made. It is encrypted under a
// key that needs both the root key and that ciphertext, so it needs no tag and no rewrap.
type DataKey struct {
	Key     ID     `cbor:"1,keyasint"` // the root key
	Hash    Digest `cbor:"2,keyasint"` // of the ciphertext and its additional data
	Version ID     `cbor:"3,keyasint"` // of the root key
	Sealed  []byte `cbor:"4,keyasint"`
}

func dataKeyName(key ID, hash Digest) []byte { return dbKey(prefixDataKey, key[:], hash[:]) }

// DataKey returns a remembered data key, or ErrNotFound.
func (v *View) DataKey(key ID, hash Digest) (d DataKey, err error) {
	err = getRecord(v.snap.get(), dataKeyName(key, hash), &d)
	return d, err
}

// Tally counts calls, and has the time of the last one.
type Tally struct {
	Count uint64 `cbor:"1,keyasint"`
	Last  Time   `cbor:"2,keyasint"`
}

// Plus returns the tally of the calls of both.
func (t Tally) Plus(other Tally) Tally { return Tally{t.Count + other.Count, max(t.Last, other.Last)} }

// BridgeUse says how much the copy of a root key has needed its old service. The state has one for
// each copied root key. It decides no access, so it is outside the key's record, and has no tag.
type BridgeUse struct {
	Key      ID             `cbor:"1,keyasint"`
	Versions []VersionCount `cbor:"2,keyasint,omitempty"` // those that data keys need, the oldest first
	Served   Tally          `cbor:"3,keyasint,omitzero"`  // calls of programs that the old service has answered
	Listed   Tally          `cbor:"4,keyasint,omitzero"`  // the same for ciphertexts from lists
	Failed   Tally          `cbor:"5,keyasint,omitzero"`  // calls of both kinds that needed it, and got no data key
}

// VersionCount says how many data keys are encrypted under a version of a root key.
type VersionCount struct {
	Number   uint32 `cbor:"1,keyasint"`
	DataKeys uint64 `cbor:"2,keyasint"`
}

// DataKeysBelow returns how many data keys need a version with a lower number.
func (u BridgeUse) DataKeysBelow(number uint32) (count uint64) {
	for _, v := range u.Versions {
		if v.Number < number {
			count += v.DataKeys
		}
	}
	return count
}

// DataKeys returns how many data keys the key has.
func (u BridgeUse) DataKeys() uint64 { return u.DataKeysBelow(math.MaxUint32) }

// move counts a data key for another version. from is 0 for a new data key.
func (u *BridgeUse) move(from, to uint32) {
	at, found := slices.BinarySearchFunc(u.Versions, to, func(v VersionCount, number uint32) int { return cmp.Compare(v.Number, number) })
	if !found {
		u.Versions = slices.Insert(u.Versions, at, VersionCount{Number: to})
	}
	u.Versions[at].DataKeys++
	if at = slices.IndexFunc(u.Versions, func(v VersionCount) bool { return v.Number == from }); at >= 0 {
		u.Versions[at].DataKeys--
	}
	u.Versions = slices.DeleteFunc(u.Versions, func(v VersionCount) bool { return v.DataKeys == 0 })
}

func bridgeUseKey(key ID) []byte { return dbKey(prefixBridgeUse, key[:]) }

// bridgeUse returns the counts of a key. They are zero if the key has no record.
func bridgeUse(from reader, key ID) (use BridgeUse, err error) {
	if err = getRecord(from, bridgeUseKey(key), &use); errors.Is(err, ErrNotFound) {
		return BridgeUse{Key: key}, nil
	}
	return use, err
}

// BridgeUse returns the counts of a key.
func (v *View) BridgeUse(key ID) (BridgeUse, error) { return bridgeUse(v.snap.get(), key) }

// BridgeUsesAfter returns the counts of at most limit keys with a higher id than after, by id.
func (v *View) BridgeUsesAfter(after ID, limit int) (uses []BridgeUse, err error) {
	err = scanRange(v.snap.get(), append(bridgeUseKey(after), 0), prefixEnd(dbKey(prefixBridgeUse)), func(key, value []byte) (bool, error) {
		uses = append(uses, BridgeUse{})
		return len(uses) < limit, decodeRecord(key, value, &uses[len(uses)-1])
	})
	return uses, err
}

func (t *tx) startBridgeUse(k *Key) {
	if k.HasBridge() {
		t.put(bridgeUseKey(k.ID), BridgeUse{Key: k.ID})
	}
}

// DefaultDataKeyLimit is the limit of Cluster.DataKeys until SetDataKeyLimit sets one.
const DefaultDataKeyLimit = 1_000_000

// DataKeyLimit returns how many data keys the bridges may remember.
func (v *View) DataKeyLimit() uint64 { return v.control.dataKeyLimit() }

func (c *controlState) dataKeyLimit() uint64 {
	return cmp.Or(c.cluster.DataKeyLimit, DefaultDataKeyLimit)
}

// SetDataKeyLimit sets how many data keys the bridges may remember. It removes none.
type SetDataKeyLimit struct {
	Limit uint64 `cbor:"1,keyasint"`
	By    string `cbor:"2,keyasint"`
}

func (c *SetDataKeyLimit) apply(t *tx) error {
	t.mutableCluster().DataKeyLimit = c.Limit
	return t.checkCaller(c.By)
}

// DataKeySource says where the proposer of RememberDataKey has the data key from.
type DataKeySource uint8

// Values of DataKeySource.
const (
	FromState DataKeySource = 0 // the state has it already
	FromCall  DataKeySource = 1 // the old service has unwrapped it for a program
	FromList  DataKeySource = 2 // or for somebody who has only its ciphertext
)

// RememberDataKey stores a data key, unless the state has it under the same version of the root key
// or a newer one. No rotation rejects it.
type RememberDataKey struct {
	DataKey DataKey `cbor:"1,keyasint"`
	// ExpectedRevision is that of the key, whose state and roles the proposer has checked.
	ExpectedRevision uint64        `cbor:"2,keyasint"`
	Source           DataKeySource `cbor:"3,keyasint,omitzero"`
	By               string        `cbor:"4,keyasint"`
	At               Time          `cbor:"5,keyasint"`
}

func (c *RememberDataKey) proposedAt() Time          { return c.At }
func (c *RememberDataKey) changedKeys() []ID         { return []ID{c.DataKey.Key} }
func (c *RememberDataKey) hasOldBlobs(*Cluster) bool { return false }
func (c *RememberDataKey) foundKeys() []FoundKey     { return []FoundKey{c.DataKey.found()} }

func (d DataKey) found() FoundKey {
	return FoundKey{ID: d.Key, Kind: "remembered data key", dataKey: &d}
}

func (c *RememberDataKey) apply(t *tx) error {
	k, err := t.key(c.DataKey.Key, c.ExpectedRevision)
	if err != nil {
		return err
	}
	before := t.control.cluster.DataKeys
	if err := t.addDataKey(&k, c); err != nil {
		return err
	}
	if t.control.cluster.DataKeys > max(before, t.control.dataKeyLimit()) {
		return ErrBridgeFull
	}
	return t.checkCaller(c.By)
}

// addDataKey stores the data key of a command, and counts the call that needed it.
func (t *tx) addDataKey(k *Key, c *RememberDataKey) error {
	d, name := &c.DataKey, dataKeyName(k.ID, c.DataKey.Hash)
	number := k.VersionNumber(d.Version)
	if !k.HasBridge() || number == 0 || len(d.Sealed) == 0 || len(d.Sealed) > MaxBlobSize {
		return ErrInvalid.with("it is not encrypted under a version of a copied root key")
	}
	use, err := bridgeUse(t.from, k.ID)
	if err != nil {
		return err
	}
	var earlier DataKey
	switch err := getRecord(t.from, name, &earlier); {
	case errors.Is(err, ErrNotFound):
		t.mutableCluster().DataKeys++
	case err != nil:
		return err
	}
	if from := k.VersionNumber(earlier.Version); from < number {
		t.put(name, d)
		t.keysInRecords++
		if use.move(from, number); from != 0 {
			t.requestCleanup()
		}
	}
	switch c.Source {
	case FromCall:
		use.Served = use.Served.Plus(Tally{1, c.At})
	case FromList:
		use.Listed = use.Listed.Plus(Tally{1, c.At})
	case FromState:
	}
	t.put(bridgeUseKey(k.ID), use)
	return nil
}

// VersionNumber returns the number of the version with this id, or 0 if the key has none.
func (k *Key) VersionNumber(id ID) uint32 {
	if at := slices.IndexFunc(k.Versions, func(v KeyVersion) bool { return v.ID == id }); at >= 0 {
		return k.Versions[at].Number
	}
	return 0
}

// checkKeepsDataKeys returns ErrKeyState if a data key needs a version that the key no longer has.
func (t *tx) checkKeepsDataKeys(k *Key) error {
	if !k.HasBridge() {
		return nil
	}
	use, err := bridgeUse(t.from, k.ID)
	if err == nil && use.DataKeysBelow(k.Metadata.Transit.MinAvailable) > 0 {
		return ErrKeyState.with("remembered data keys need version %d", use.Versions[0].Number)
	}
	return err
}

// removeDataKeys removes all that a bridge has stored for a purged key.
func (t *tx) removeDataKeys(k *Key) error {
	if !k.HasBridge() || !k.Purged {
		return nil
	}
	use, err := bridgeUse(t.from, k.ID)
	if t.remove(bridgeUseKey(k.ID)); use.DataKeys() > 0 {
		t.removePrefix(dbKey(prefixDataKey, k.ID[:]))
		t.mutableCluster().DataKeys -= use.DataKeys()
	}
	return err
}

// MaxBridgeFailures is the maximum length of CountBridgeFailures.Keys.
const MaxBridgeFailures = 500

// BridgeFailures has the failed calls with one key.
type BridgeFailures struct {
	Key    ID    `cbor:"1,keyasint"`
	Failed Tally `cbor:"2,keyasint"`
}

// CountBridgeFailures adds what one node has counted to BridgeUse.Failed. It ignores purged keys.
type CountBridgeFailures struct {
	Keys []BridgeFailures `cbor:"1,keyasint"` // each key at most once
}

func (c *CountBridgeFailures) apply(t *tx) error {
	if len(c.Keys) == 0 || len(c.Keys) > MaxBridgeFailures {
		return ErrInvalid.with("%d keys, not 1 to %d", len(c.Keys), MaxBridgeFailures)
	}
	for _, f := range c.Keys {
		var use BridgeUse
		if err := getRecord(t.from, bridgeUseKey(f.Key), &use); errors.Is(err, ErrNotFound) {
			continue
		} else if err != nil {
			return err
		}
		use.Failed = use.Failed.Plus(f.Failed)
		t.put(bridgeUseKey(f.Key), use)
	}
	return nil
}
