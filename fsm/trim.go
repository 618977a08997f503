package fsm

import (
	"cmp"
	"slices"
)

// TrimKey trims the versions of a key below a number. They must be switched off. It also removes
// the trimmed versions whose KeptUntil has come, and SweepPurged deletes their material.
type TrimKey struct {
	TagVersion
	Key              ID      `cbor:"1,keyasint"`
	ExpectedRevision uint64  `cbor:"2,keyasint"`
	Below            uint32  `cbor:"3,keyasint"` // becomes TransitSettings.MinAvailable
	By               string  `cbor:"4,keyasint"`
	At               Time    `cbor:"5,keyasint"`
	Tag              AuthTag `cbor:"6,keyasint"`
	Request          uint64  `cbor:"7,keyasint,omitempty"`
	// KeepUntil becomes KeptUntil of the versions that this command trims, and needs
	// AuthorityLevel. With 0 the command removes them at once.
	KeepUntil Time `cbor:"8,keyasint,omitzero"`
}

func (c *TrimKey) proposedAt() Time  { return c.At }
func (c *TrimKey) changedKeys() []ID { return []ID{c.Key} }

func (c *TrimKey) levelOfContent() uint32 {
	return levelIf(c.KeepUntil != 0, AuthorityLevel)
}

func (c *TrimKey) apply(t *tx) error {
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err != nil {
		return err
	}
	if len(k.Trimmed) > 0 {
		t.noteSweep(&before)
	}
	return cmp.Or(t.checkKeepsDataKeys(&k), t.changeKey(&before, &k))
}

// ApplyTo returns the record after the trim.
func (c *TrimKey) ApplyTo(k Key) (Key, error) {
	switch {
	case k.Class != ClassKMS:
		return k, ErrKeyNotFound
	case k.State == KeyDestroyed:
		return k, ErrKeyState.with("the key is destroyed")
	case c.Below < k.Metadata.Transit.MinAvailable || c.Below > max(k.MinVersion, 1) || c.Below > k.CurrentVersion().Number:
		return k, ErrInvalid.with("the versions below %d are not all switched off, or were trimmed", c.Below)
	}
	k.Versions = slices.Clone(k.Versions)
	for i, v := range k.Versions {
		if v.Number < c.Below && v.KeptUntil == 0 {
			k.Versions[i].KeptUntil = c.KeepUntil
			k.DeletionAuthorization = DeletionAuthorization{} // it is used up
		}
	}
	if n := slices.IndexFunc(k.Versions, func(v KeyVersion) bool { return v.Number >= c.Below || v.KeptUntil > c.At }); n > 0 {
		k.Trimmed, k.Versions = slices.Concat(k.Trimmed, k.Versions[:n]), k.Versions[n:]
	}
	k.Metadata.Transit.MinAvailable = c.Below
	return k.withChange(Change{At: c.At, By: c.By, Request: c.Request}), nil
}

// AvailableVersions returns the versions that are not trimmed.
func (k *Key) AvailableVersions() []KeyVersion {
	return k.Versions[max(0, slices.IndexFunc(k.Versions, func(v KeyVersion) bool { return v.KeptUntil == 0 })):]
}

// undoTrim restores the trimmed versions from a number on.
func (k *Key) undoTrim(lowest uint32) {
	if len(k.AvailableVersions()) == len(k.Versions) || lowest >= k.Metadata.Transit.MinAvailable {
		return
	}
	k.Versions, k.Metadata.Transit.MinAvailable = slices.Clone(k.Versions), lowest
	for i, v := range k.Versions {
		if v.Number >= lowest {
			k.Versions[i].KeptUntil = 0
		}
	}
}

// trimEntries returns the entry of a key in the index of those that keep trimmed versions. A
// deleted key keeps all its material until it is purged.
func trimEntries(k *Key) []indexEntry {
	if len(k.Versions) == 0 || k.Versions[0].KeptUntil == 0 || k.State == KeyDestroyed {
		return nil
	}
	return []indexEntry{{dbKey(prefixTrimmed, u64(uint64(k.Versions[0].KeptUntil)), k.ID[:]), []byte{}}}
}

// KeysWithEndedTrims calls f with the id of each key that has kept a trimmed version long enough,
// until f returns false.
func (v *View) KeysWithEndedTrims(now Time, f func(ID) bool) error {
	return scanRange(v.snap.get(), dbKey(prefixTrimmed), dbKey(prefixTrimmed, u64(uint64(now)+1)), func(key, _ []byte) (bool, error) {
		return f(idAtEnd(key)), nil
	})
}

// maxVersions is how many versions package kms lets a key have, besides as many trimmed ones.
const maxVersions = 2000

// noteFullKey makes a notification if a key that rotates by itself has just got its last possible
// version. It makes one a day for a key, and 100 in all, so that they do not replace all others.
func (t *tx) noteFullKey(k *Key, at Time) error {
	isFull := len(k.AvailableVersions()) >= maxVersions || len(k.Versions) >= 2*maxVersions
	rotates := k.Metadata.Policies.Rotation.Enabled || k.Metadata.Transit.RotationSeconds != 0
	if !isFull || !rotates || t.control.cluster.FeatureLevel < IndexLevel {
		return nil
	}
	all, err := getRecords[Notification](t.from, dbKey(prefixNotification))
	recent := slices.DeleteFunc(all, func(n Notification) bool { return n.Kind != KeyFull || at-n.At >= day })
	if len(recent) < MaxNotifications/10 && !slices.ContainsFunc(recent, func(n Notification) bool { return n.Key == k.ID }) {
		t.addNotification(Notification{At: at, Kind: KeyFull, Key: k.ID, Keys: uint64(len(k.Versions))})
	}
	return err
}
