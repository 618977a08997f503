package fsm

import (
	"errors"
	"math"
)

// EncryptionLimit is how many messages one key may encrypt with AES-GCM and random ivs (NIST SP
// 800-38D, section 8.3). The state makes a notification for each quarter of it.
const EncryptionLimit uint64 = 1 << 32

// MaxEncryptionCounts is the maximum length of CountEncryptions.Counts.
const MaxEncryptionCounts = 500

// EncryptionCount is a number of messages that one version of a root key has encrypted with
// AES-GCM.
type EncryptionCount struct {
	Key      ID     `cbor:"1,keyasint"`
	Version  uint32 `cbor:"2,keyasint"`
	Messages uint64 `cbor:"3,keyasint"`
}

// CountEncryptions adds what one node has counted to the counts of the cluster. It ignores versions
// that do not exist, since a key may have been purged meanwhile. Counts decide no access, so they
// are outside the key's record, and have no tag.
type CountEncryptions struct {
	Counts []EncryptionCount `cbor:"1,keyasint"` // at most one for each version
	At     Time              `cbor:"2,keyasint"`
}

func (c *CountEncryptions) apply(t *tx) error {
	if len(c.Counts) == 0 || len(c.Counts) > MaxEncryptionCounts {
		return ErrInvalid.with("%d counts, not 1 to %d", len(c.Counts), MaxEncryptionCounts)
	}
	seen := map[string]bool{}
	for _, count := range c.Counts {
		name := encryptionsKey(count.Key, count.Version)
		if seen[string(name)] {
			return ErrInvalid.with("two counts for version %d of key %s", count.Version, count.Key)
		}
		seen[string(name)] = true
		k, err := t.sharedKey(count.Key)
		if errors.Is(err, ErrKeyNotFound) || err == nil && k.versionIndex(count.Version) < 0 {
			continue
		}
		if err != nil {
			return err
		}
		before, err := encryptions(t.from, name)
		if err != nil {
			return err
		}
		count.Messages = before + min(count.Messages, math.MaxUint64-before)
		t.put(name, count)
		if quarter := EncryptionLimit / 4; count.Messages/quarter > before/quarter {
			t.addNotification(Notification{At: c.At, Kind: KeyWearing, Key: k.ID, Keys: count.Messages})
		}
	}
	return nil
}

// removeEncryptions removes the counts of some versions of a key.
func (t *tx) removeEncryptions(k *Key, versions []KeyVersion) {
	if k.Class != ClassKMS || t.control.cluster.FeatureLevel < RetirementLevel {
		return
	}
	for _, v := range versions {
		t.remove(encryptionsKey(k.ID, v.Number))
	}
}

func encryptionsKey(key ID, version uint32) []byte {
	return dbKey(prefixEncryptions, key[:], u64(uint64(version)))
}

func encryptions(from reader, name []byte) (uint64, error) {
	var count EncryptionCount
	err := getRecord(from, name, &count)
	if errors.Is(err, ErrNotFound) {
		return 0, nil
	}
	return count.Messages, err
}

// Encryptions returns the sum of all CountEncryptions for a version of a key.
func (v *View) Encryptions(key ID, version uint32) (uint64, error) {
	return encryptions(v.snap.get(), encryptionsKey(key, version))
}
