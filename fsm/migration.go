package fsm

import (
	"cmp"
	"errors"
)

// CopyKey creates a key that an old service has, with its id and its registrations.
type CopyKey struct {
	TagVersion
	Create        CreateKey      `cbor:"1,keyasint"`           // its Tag is that of the record that CopyKey.ApplyTo returns
	From          ID             `cbor:"2,keyasint"`           // becomes Key.CopiedFrom
	Registrations []Registration `cbor:"3,keyasint,omitempty"` // they get the first version
}

func (c *CopyKey) proposedAt() Time              { return c.Create.At }
func (c *CopyKey) changedKeys() []ID             { return c.Create.changedKeys() }
func (c *CopyKey) hasOldBlobs(now *Cluster) bool { return c.Create.hasOldBlobs(now) }

func (c *CopyKey) foundKeys() []FoundKey {
	k, err := c.ApplyTo(Key{})
	if err != nil {
		return nil
	}
	k.Tag = c.Create.Tag
	return []FoundKey{{ID: k.ID, Name: k.Metadata.Name, Kind: "key", key: &k, blobs: c.Create.Material.byID()}}
}

func (c *CopyKey) apply(t *tx) error {
	_, refused := c.Create.check(t)
	k, err := c.ApplyTo(Key{})
	if err := cmp.Or(refused, err, t.checkNotRestricted()); err != nil {
		return err
	}
	t.startBridgeUse(&k)
	return c.Create.store(t, k)
}

// ApplyTo returns the record of the new key. The first version of a root key does not get the id of
// the key: the old service has written that id into the ciphertexts of its own first version.
func (c *CopyKey) ApplyTo(Key) (Key, error) {
	if c.From == (ID{}) || c.Create.Class != ClassKMS {
		return Key{}, ErrInvalid.with("only a KMS key of another instance can be copied")
	}
	k, err := c.Create.ApplyTo(Key{})
	if err != nil {
		return k, err
	}
	if k.CopiedFrom = c.From; k.HasBridge() {
		k.Versions[0].ID = c.Create.Material.ID
	}
	for _, r := range c.Registrations {
		r.Version = k.Versions[0].ID
		k.Registrations = append(k.Registrations, r)
	}
	return k, nil
}

// HasBridge reports whether the key is the copy of a root key. An old service has made ciphertexts
// with its id, which only a Bridge opens.
func (k *Key) HasBridge() bool { return k.CopiedFrom != ID{} && !k.Metadata.Extractable }

// MaxBridges is the maximum number of bridges.
const MaxBridges = 20

// Bridge is the connection to an old service. The record has no tag: all that decides where a
// ciphertext goes is in Sealed, which the crypto unit authenticates.
type Bridge struct {
	Instance ID     `cbor:"1,keyasint"` // of the old service
	KEK      ID     `cbor:"2,keyasint"` // the system internal key that encrypts Sealed, and nothing else
	Sealed   []byte `cbor:"3,keyasint"` // the addresses, the CA and the API key
	Created  Change `cbor:"4,keyasint"`
}

func bridgeKey(instance ID) []byte { return dbKey(prefixBridge, instance[:]) }

// Bridge returns the bridge to an instance, or ErrNotFound.
func (v *View) Bridge(instance ID) (b Bridge, err error) {
	err = getRecord(v.snap.get(), bridgeKey(instance), &b)
	return b, err
}

// Bridges returns all bridges, by their instances.
func (v *View) Bridges() ([]Bridge, error) {
	return getRecords[Bridge](v.snap.get(), dbKey(prefixBridge))
}

// SetBridge removes the bridge to an instance, if there is one, and purges its KEK. With a new KEK
// it stores another bridge in its place. Remembered data keys stay.
type SetBridge struct {
	Instance ID         `cbor:"1,keyasint"`
	KEK      *CreateKey `cbor:"2,keyasint,omitzero"`
	Sealed   []byte     `cbor:"3,keyasint,omitempty"`
	By       string     `cbor:"4,keyasint"`
	At       Time       `cbor:"5,keyasint"`
}

func (c *SetBridge) proposedAt() Time              { return c.At }
func (c *SetBridge) changedKeys() []ID             { return []ID{c.Instance} }
func (c *SetBridge) takesDiskSpace() bool          { return c.KEK != nil }
func (c *SetBridge) hasOldBlobs(now *Cluster) bool { return c.KEK != nil && c.KEK.hasOldBlobs(now) }

// foundKeys returns nothing: after a rescue, a Manager switches the bridge on again.
func (c *SetBridge) foundKeys() []FoundKey { return nil }

func (c *SetBridge) apply(t *tx) error {
	var before Bridge
	err := getRecord(t.from, bridgeKey(c.Instance), &before)
	change, isNew := Change{At: c.At, By: c.By}, errors.Is(err, ErrNotFound)
	if err == nil {
		t.remove(bridgeKey(c.Instance))
		err = t.purgeOwnedKey(before.KEK, ClassSystem, change)
	}
	if err != nil && !isNew {
		return err
	}
	if c.KEK == nil {
		return t.checkCaller(c.By)
	}
	switch all, err := getRecords[Bridge](t.from, dbKey(prefixBridge)); {
	case err != nil:
		return err
	case c.KEK.Class != ClassSystem || c.Instance == ID{} || len(c.Sealed) == 0:
		return ErrInvalid.with("a bridge needs an instance, a system internal key, and its sealed settings")
	case isNew && len(all) >= MaxBridges:
		return ErrTooManyBridges
	}
	t.put(bridgeKey(c.Instance), Bridge{c.Instance, c.KEK.Key, c.Sealed, change})
	return cmp.Or(c.KEK.apply(t), t.checkCaller(c.By))
}
