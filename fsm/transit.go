package fsm

import (
	"cmp"
	"slices"
)

// ContextUse says what the context of a call does with a key of the transit interface.
type ContextUse uint8

// Values of ContextUse.
const (
	ContextAuthenticated ContextUse = 0 // like associated data
	ContextIgnored       ContextUse = 1
	ContextDerives       ContextUse = 2 // each context has its own key
	ContextConverges     ContextUse = 3 // it derives, and equal plaintexts give equal ciphertexts
)

// TransitSettings are the settings that the transit interface gives a key. A key from any other
// interface has the zero value.
type TransitSettings struct {
	// The first six never change, except that Size follows an imported version.
	Context       ContextUse `cbor:"1,keyasint,omitzero"`
	IsTransitKey  bool       `cbor:"2,keyasint,omitzero"` // its blobs have the use of a transit key, not of a root key or a signing key
	Exportable    bool       `cbor:"3,keyasint,omitzero"` // a copy for people: the crypto unit obeys the flag in the blob
	Imported      bool       `cbor:"4,keyasint,omitzero"`
	AllowRotation bool       `cbor:"5,keyasint,omitzero"` // an imported key may get generated versions
	Size          uint16     `cbor:"6,keyasint,omitzero"` // of an HMAC key, in bytes

	AllowBackup       bool         `cbor:"7,keyasint,omitzero"`
	DeletionForbidden bool         `cbor:"8,keyasint,omitzero"`
	RotationSeconds   uint32       `cbor:"9,keyasint,omitzero"`  // age of a version at which the key gets the next one; 0: never
	MinEncryption     uint32       `cbor:"10,keyasint,omitzero"` // lowest version that encrypts and signs; 0: any that is not switched off
	MinAvailable      uint32       `cbor:"11,keyasint,omitzero"` // see TrimKey
	BackedUp          TransitEvent `cbor:"12,keyasint,omitzero"`
	Restored          TransitEvent `cbor:"13,keyasint,omitzero"`
}

// PeriodBegins returns the time from which the period until the next rotation counts. A restored
// key gets a whole period: its programs may still use the server that it came from.
func (k *Key) PeriodBegins() Time {
	return max(k.CurrentVersion().Created.At, k.Metadata.Transit.Restored.At)
}

// TransitEvent says when something was last done with a key, and which version was its current one.
type TransitEvent struct {
	At      Time   `cbor:"1,keyasint"`
	Version uint32 `cbor:"2,keyasint"`
}

func (t *tx) checkTransitLevel(k *Key) error {
	if k.Metadata.Transit != (TransitSettings{}) && t.control.cluster.FeatureLevel < TransitLevel {
		return ErrFeatureLevel.with("the settings of a transit key need level %d", TransitLevel)
	}
	return nil
}

// DefaultMount is the mount that every instance has. It has the keys of all key rings.
// InstanceSettings.Mounts lists it only after a setting was changed.
const DefaultMount = "transit"

// Mount is a path of the transit interface with its own names of keys. A key in it has the alias
// Path/NAME.
type Mount struct {
	Path          string `cbor:"1,keyasint"`
	KeyRing       string `cbor:"2,keyasint"` // "" for DefaultMount
	ID            ID     `cbor:"3,keyasint"`
	Created       Change `cbor:"4,keyasint"`
	Description   string `cbor:"5,keyasint,omitempty"`
	DisableUpsert bool   `cbor:"6,keyasint,omitzero"` // an encryption does not create a missing key
	// The lifetimes of leases, in seconds, are only read back: transit has no leases.
	DefaultLease uint32 `cbor:"7,keyasint,omitzero"`
	MaxLease     uint32 `cbor:"8,keyasint,omitzero"`
}

// Mount returns the mount with this path, and whether the settings have it. View.Mount also finds
// those that have a record.
func (s *InstanceSettings) Mount(path string) (Mount, bool) {
	if i := slices.IndexFunc(s.Mounts, func(m Mount) bool { return m.Path == path }); i >= 0 {
		return s.Mounts[i], true
	}
	return Mount{Path: path}, path == DefaultMount
}

// checkRemovedMounts returns ErrMountNotEmpty if a mount is gone that has a key which is not
// destroyed.
func checkRemovedMounts(from reader, before, after *InstanceSettings) error {
	for _, m := range before.Mounts {
		if _, stays := after.Mount(m.Path); stays {
			continue
		}
		err := scanPrefix(from, dbKey(prefixAlias, []byte(m.Path+"/")), func(alias, id []byte) (bool, error) {
			var k Key
			err := getRecord(from, dbKey(prefixKey, id), &k)
			if err == nil && k.State != KeyDestroyed && k.Metadata.KeyRing == m.KeyRing {
				err = ErrMountNotEmpty.with("%s", alias[1:])
			}
			return true, err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// CreateKeyWithVersions imports a key with all its versions.
type CreateKeyWithVersions struct {
	TagVersion
	Key        ID                `cbor:"1,keyasint"`
	Metadata   KeyMetadata       `cbor:"2,keyasint"`
	MinVersion uint32            `cbor:"3,keyasint"`
	Versions   []ImportedVersion `cbor:"4,keyasint"` // by ascending numbers, which may have gaps
	By         string            `cbor:"5,keyasint"`
	At         Time              `cbor:"6,keyasint"`
	Tag        AuthTag           `cbor:"7,keyasint"`
	Request    uint64            `cbor:"8,keyasint,omitempty"`

	InstanceRevision uint64 `cbor:"9,keyasint,omitempty"`
}

// ImportedVersion is one version of CreateKeyWithVersions.
type ImportedVersion struct {
	Number   uint32   `cbor:"1,keyasint"`
	Created  Time     `cbor:"2,keyasint"` // where the key comes from
	Material Material `cbor:"3,keyasint"` // its ID is also that of the version, except for version 1
}

func (c *CreateKeyWithVersions) proposedAt() Time  { return c.At }
func (c *CreateKeyWithVersions) changedKeys() []ID { return []ID{c.Key} }

func (c *CreateKeyWithVersions) hasOldBlobs(now *Cluster) bool {
	return len(c.Versions) > 0 && c.Versions[0].Material.isOld(now)
}

func (c *CreateKeyWithVersions) foundKeys() []FoundKey {
	k, err := c.ApplyTo(Key{})
	if err != nil {
		return nil
	}
	k.Tag = c.Tag
	found := FoundKey{ID: c.Key, Name: c.Metadata.Name, Kind: "key", key: &k, blobs: map[ID][]PatternBlob{}}
	for _, v := range c.Versions {
		found.blobs[v.Material.ID] = v.Material.Blobs
	}
	return []FoundKey{found}
}

// withoutVersions returns a command that creates the same key, except for its versions.
func (c *CreateKeyWithVersions) withoutVersions() *CreateKey {
	return &CreateKey{
		Key: c.Key, Class: ClassKMS, Metadata: c.Metadata, State: KeyActive,
		By: c.By, At: c.At, Request: c.Request, InstanceRevision: c.InstanceRevision,
	}
}

func (c *CreateKeyWithVersions) apply(t *tx) error {
	_, refused := c.withoutVersions().check(t)
	k, err := c.ApplyTo(Key{})
	if err := cmp.Or(refused, err, t.checkNotRestricted()); err != nil {
		return err
	}
	for i, v := range c.Versions {
		if k.Versions[i].BlobNumber, err = t.storeMaterial(ClassKMS, v.Material); err != nil {
			return err
		}
	}
	k.Tag, t.result.BlobNumber = c.Tag, k.Versions[0].BlobNumber
	return t.changeKey(&Key{}, &k)
}

// ApplyTo returns the record of the new key.
func (c *CreateKeyWithVersions) ApplyTo(Key) (Key, error) {
	k, err := c.withoutVersions().ApplyTo(Key{})
	k.Versions, k.MinVersion = nil, c.MinVersion
	for _, v := range c.Versions {
		if v.Number <= k.CurrentVersion().Number {
			return k, ErrInvalid.with("version %d is out of order", v.Number)
		}
		version := KeyVersion{Number: v.Number, ID: v.Material.ID, Imported: true, Created: Change{At: v.Created, By: c.By}, MaterialID: v.Material.ID}
		if v.Number == 1 {
			version.ID = c.Key
		}
		k.Versions = append(k.Versions, version)
	}
	if len(k.Versions) == 0 || c.MinVersion > k.CurrentVersion().Number {
		return k, ErrInvalid.with("the key would have no version that is switched on")
	}
	return k, err
}
