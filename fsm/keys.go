package fsm

import (
	"cmp"
	"errors"
	"slices"

	"tumbler/cryptounit/order"
)

// MaxBlobSize is the maximum size of a blob in bytes.
const MaxBlobSize = 16 << 10

// Material is the encrypted material of one key version. Usually it has one blob, encrypted under
// the current master key. From the start of a rewrap until the cutover or a cancel it must have two
// blobs with the same material: one under the current and one under the new master key.
// ServiceState says what the state accepts now.
type Material struct {
	Order Digest        `cbor:"1,keyasint"` // the open order that requires two blobs; zero: none
	Blobs []PatternBlob `cbor:"2,keyasint"`
	ID    ID            `cbor:"3,keyasint"` // random; becomes KeyVersion.MaterialID
}

// PatternBlob is a blob and the verification pattern of its master key.
type PatternBlob struct {
	Pattern Pattern `cbor:"1,keyasint"`
	Blob    []byte  `cbor:"2,keyasint"`
}

// checkNotRestricted returns an error while a rotation with the policy restricted allows no new
// material.
func (t *tx) checkNotRestricted() error {
	if t.control.serviceState().MasterKeyRotationInProgress {
		return ErrMasterKeyRotationInProgress
	}
	return nil
}

// storeMaterial stores the blobs of a new key version, and returns their number. It returns
// ErrMasterKeyChanged if they are not encrypted under the master keys that the state requires now.
func (t *tx) storeMaterial(class Class, m Material) (uint64, error) {
	service := t.control.serviceState()
	switch {
	case len(service.Patterns) == 0:
		return 0, ErrNoMasterKey
	case !slices.Contains(order.Classes(), class):
		return 0, ErrInvalid.with("unknown key class %d", class)
	case m.Order != service.Order || len(m.Blobs) != len(service.Patterns):
		return 0, ErrMasterKeyChanged.with("it was encrypted before a rewrap started or ended")
	}
	for i, blob := range m.Blobs {
		if blob.Pattern != service.Patterns[i] {
			return 0, ErrMasterKeyChanged.with("copy %d of the key is encrypted under %v, not under %v", i+1, blob.Pattern, service.Patterns[i])
		}
		if len(blob.Blob) == 0 || len(blob.Blob) > MaxBlobSize {
			return 0, ErrInvalid.with("copy %d of the key has %d bytes, not 1 to %d", i+1, len(blob.Blob), MaxBlobSize)
		}
	}
	cluster := t.mutableCluster()
	n := cluster.NextBlob
	cluster.NextBlob++
	cluster.KeyCounts[class-1]++
	t.putBytes(blobKey(cluster.Epochs.Current, n), m.Blobs[0].Blob)
	if len(m.Blobs) == 2 {
		t.putBytes(blobKey(cluster.Epochs.Next, n), m.Blobs[1].Blob)
	}
	return n, nil
}

// CreateKey creates or imports a key with its first version.
type CreateKey struct {
	TagVersion
	Key           ID          `cbor:"1,keyasint"`
	Class         Class       `cbor:"2,keyasint"`
	Metadata      KeyMetadata `cbor:"3,keyasint"`
	State         KeyState    `cbor:"4,keyasint"`
	Material      Material    `cbor:"5,keyasint"`
	Imported      bool        `cbor:"6,keyasint"`
	By            string      `cbor:"7,keyasint"`
	At            Time        `cbor:"8,keyasint"`
	Tag           AuthTag     `cbor:"9,keyasint"`            // tag of the record that ApplyTo returns, as in all commands with a tag
	Request       uint64      `cbor:"10,keyasint,omitempty"` // identifies the client's request, see Change.Request
	APIKeyDigests []Digest    `cbor:"11,keyasint,omitzero"`  // APIKeyRecord.Digest of all API keys that the proposing node has; nil: do not compare them
	OtherIDs      []ID        `cbor:"12,keyasint,omitempty"` // ids that the key may have from an earlier attempt of the same request
	// InstanceRevision is the revision that the settings of the instance must have, as in all
	// commands with this field. It matters only for KMS keys.
	InstanceRevision uint64 `cbor:"13,keyasint,omitempty"`
}

func (c *CreateKey) proposedAt() Time { return c.At }

func (c *CreateKey) changedKeys() []ID { return []ID{c.Key} }

func (c *CreateKey) hasOldBlobs(now *Cluster) bool { return c.Material.isOld(now) }

func (c *CreateKey) foundKeys() (found []FoundKey) {
	if f := c.found(); f.key != nil && c.Class == ClassKMS {
		found = append(found, f)
	}
	return found
}

func (c *CreateKey) levelOfContent() uint32 {
	return levelIf(c.Metadata.Transit != TransitSettings{}, TransitLevel)
}

// isChange is false for Tumbler's own keys, without which nobody could sign in.
func (c *CreateKey) isChange() bool { return c.Class != ClassSystem }

func (c *CreateKey) apply(t *tx) error {
	k, err := c.check(t)
	if err != nil {
		return err
	}
	if err := t.checkNotRestricted(); err != nil {
		return err
	}
	return c.store(t, k)
}

// applyInAnyRotation is like apply, but also creates the key during a rotation with the policy
// restricted.
func (c *CreateKey) applyInAnyRotation(t *tx) error {
	k, err := c.check(t)
	if err != nil {
		return err
	}
	return c.store(t, k)
}

// check returns the record of the new key, or the reason why the state cannot have it.
func (c *CreateKey) check(t *tx) (Key, error) {
	anyTaken, err := t.hasAnyKey(append([]ID{c.Key}, c.OtherIDs...)...)
	isTaken := false
	if anyTaken && err == nil {
		isTaken, err = t.hasAnyKey(c.Key)
	}
	if err != nil {
		return Key{}, err
	} else if isTaken {
		return Key{}, ErrKeyExists
	}
	if err := t.checkAPIKeys(c.APIKeyDigests); err != nil {
		return Key{}, err
	}
	k, err := c.ApplyTo(Key{})
	if err = cmp.Or(err, t.checkTransitLevel(&k)); err != nil {
		return Key{}, err
	}
	if anyTaken { // before the aliases: if the request has created the key already, that key has them
		if err := t.checkNotCreated(k.Created, c.OtherIDs); err != nil {
			return Key{}, err
		}
	}
	if k.Class == ClassKMS { // policies do not apply to system internal keys
		return k, t.checkInstanceRevision(c.InstanceRevision)
	}
	return k, nil
}

// store stores the record that check has returned, and the key's blobs.
func (c *CreateKey) store(t *tx, k Key) error {
	n, err := t.storeMaterial(c.Class, c.Material)
	if err != nil {
		return err
	}
	k.Versions[0].BlobNumber, k.Tag, t.result.BlobNumber = n, c.Tag, n
	return t.changeKey(&Key{}, &k)
}

// checkNotCreated returns ErrKeyExists if the request has already created a key with one of the
// ids.
func (t *tx) checkNotCreated(request Change, ids []ID) error {
	for _, id := range ids {
		found, err := t.exists(dbKey(prefixKey, id[:]))
		var k Key
		if err == nil && found {
			err = getRecord(t.from, dbKey(prefixKey, id[:]), &k)
		}
		if err == nil && k.Created.SameRequest(request) {
			err = ErrKeyExists.with("the same request has already created key %s", id)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ApplyTo returns the record of the new key.
func (c *CreateKey) ApplyTo(Key) (Key, error) {
	if c.State > KeyDeactivated {
		return Key{}, ErrKeyState.with("a new key cannot have state %d", c.State)
	}
	created := Change{At: c.At, By: c.By, Request: c.Request}
	return Key{
		ID: c.Key, Class: c.Class, Metadata: c.Metadata, State: c.State, Revision: 1, Created: created, Updated: created,
		Versions: []KeyVersion{{Number: 1, ID: c.Key, Imported: c.Imported, Created: created, MaterialID: c.Material.ID}},
	}, nil
}

// AddKeyVersion gives a key new material: a new version, or the material of a version whose blob is
// quarantined.
type AddKeyVersion struct {
	TagVersion
	Key              ID       `cbor:"1,keyasint"`
	ExpectedRevision uint64   `cbor:"2,keyasint"` // revision that the key must have, as in all commands with this field; 0: any
	Version          ID       `cbor:"3,keyasint"` // id of the new version
	Material         Material `cbor:"4,keyasint"`
	Imported         bool     `cbor:"5,keyasint"`
	// Replaces is the number of the version with the quarantined blob; 0: add a version. The
	// proposer has checked that the material is the same.
	Replaces uint32  `cbor:"6,keyasint,omitempty"`
	By       string  `cbor:"7,keyasint"`
	At       Time    `cbor:"8,keyasint"`
	Tag      AuthTag `cbor:"9,keyasint"`
	Request  uint64  `cbor:"10,keyasint,omitempty"`

	InstanceRevision uint64 `cbor:"11,keyasint,omitempty"`
	// Number is that of the new version if it skips numbers, and otherwise 0. See SetNumber.
	Number uint32 `cbor:"12,keyasint,omitzero"`
}

// SetNumber gives the new version of k the number that View.NextVersion has returned. Without a gap
// the command stays one that every feature level has.
func (c *AddKeyVersion) SetNumber(k *Key, number uint32) {
	if number != k.CurrentVersion().Number+1 {
		c.Number = number
	}
}

func (c *AddKeyVersion) proposedAt() Time { return c.At }

func (c *AddKeyVersion) changedKeys() []ID { return []ID{c.Key} }

func (c *AddKeyVersion) hasOldBlobs(now *Cluster) bool { return c.Material.isOld(now) }

func (c *AddKeyVersion) foundKeys() (found []FoundKey) {
	if c.Replaces == 0 {
		version := KeyVersion{ID: c.Version, Imported: c.Imported, Created: Change{c.At, c.By, c.Request}, MaterialID: c.Material.ID}
		found = append(found, FoundKey{ID: c.Key, Kind: "version", version: &version, blobs: c.Material.byID()})
	}
	return found
}

func (c *AddKeyVersion) levelOfContent() uint32 {
	return levelIf(c.Replaces != 0 && c.Imported, AuthorityLevel)
}

func (c *AddKeyVersion) apply(t *tx) error {
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err != nil {
		return err
	}
	if k.Class == ClassKMS { // policies do not apply to system internal keys
		if err := t.checkInstanceRevision(c.InstanceRevision); err != nil {
			return err
		}
	}
	version := &k.Versions[len(k.Versions)-1]
	if next := t.control.nextVersion(&before); c.Replaces == 0 && version.Number != next {
		return ErrRevisionConflict.with("its next version is %d, not %d", next, version.Number)
	}
	if c.Replaces != 0 {
		version = &k.Versions[k.versionIndex(c.Replaces)]
		quarantined, err := t.isQuarantined(version.BlobNumber)
		if err != nil {
			return err
		}
		if !quarantined {
			return ErrBlobUnknown.with("version %d is not quarantined", c.Replaces)
		}
		t.remove(dbKey(prefixQuarantine, u64(version.BlobNumber)))
	}
	if err := t.checkNotRestricted(); err != nil {
		return err
	}
	if version.BlobNumber, err = t.storeMaterial(k.Class, c.Material); err != nil {
		return err
	}
	t.result.BlobNumber = version.BlobNumber
	return cmp.Or(t.noteFullKey(&k, c.At), t.changeKey(&before, &k))
}

// ApplyTo returns the record with the new material.
func (c *AddKeyVersion) ApplyTo(k Key) (Key, error) {
	if k.State == KeyDestroyed {
		return k, ErrKeyState.with("the key is destroyed")
	}
	change := Change{At: c.At, By: c.By, Request: c.Request}
	k.Versions = slices.Clone(k.Versions)
	if c.Replaces == 0 {
		k.Versions = append(k.Versions, KeyVersion{
			Number: cmp.Or(c.Number, k.CurrentVersion().Number+1),
			ID:     c.Version, Imported: c.Imported, Created: change, MaterialID: c.Material.ID,
		})
		return k.withChange(change), nil
	}
	replaced := k.versionIndex(c.Replaces)
	if replaced < 0 {
		return k, ErrBlobUnknown.with("the key has no version %d", c.Replaces)
	}
	k.Versions[replaced].MaterialID = c.Material.ID
	k.Versions[replaced].Imported = k.Versions[replaced].Imported || c.Imported
	return k.withChange(change), nil
}

// MaxBulkKeys is the maximum number of keys in a CreateKeys.
const MaxBulkKeys = 2048

// CreateKeys creates or imports many keys: all of them, or none. Result.BlobNumber is the blob
// number of the first key. The others have the numbers after it. Result.Count says how many keys
// were created.
type CreateKeys struct {
	TagVersion
	Order    Digest    `cbor:"1,keyasint"` // Material.Order of every key
	Patterns []Pattern `cbor:"2,keyasint"` // PatternBlob.Pattern of the blobs of every key
	Class    Class     `cbor:"3,keyasint"`
	Keys     []BulkKey `cbor:"4,keyasint"`
	By       string    `cbor:"5,keyasint"`
	At       Time      `cbor:"6,keyasint"`
	Request  uint64    `cbor:"7,keyasint,omitempty"`
	OtherIDs []ID      `cbor:"8,keyasint,omitempty"` // ids that the first key may have from an earlier attempt of the same request

	InstanceRevision uint64 `cbor:"9,keyasint,omitempty"`
}

// BulkKey is one key of CreateKeys.
type BulkKey struct {
	Key        ID          `cbor:"1,keyasint"`
	Metadata   KeyMetadata `cbor:"2,keyasint"`
	Blobs      [][]byte    `cbor:"3,keyasint"` // one under each master key of CreateKeys.Patterns
	Imported   bool        `cbor:"4,keyasint"`
	MaterialID ID          `cbor:"5,keyasint"`
	Tag        AuthTag     `cbor:"6,keyasint"`
}

// CommandAt returns the command that creates the i-th key alone, without its blobs. Only the
// command for the first key has OtherIDs: if it is rejected, CreateKeys creates no key at all.
func (c *CreateKeys) CommandAt(i int) *CreateKey {
	k := &c.Keys[i]
	create := &CreateKey{
		Key: k.Key, Class: c.Class, Metadata: k.Metadata, State: KeyActive, Material: Material{Order: c.Order, ID: k.MaterialID},
		Imported: k.Imported, By: c.By, At: c.At, Tag: k.Tag, Request: c.Request, InstanceRevision: c.InstanceRevision,
	}
	if i == 0 {
		create.OtherIDs = c.OtherIDs
	}
	return create
}

func (c *CreateKeys) proposedAt() Time { return c.At }

func (c *CreateKeys) changedKeys() (ids []ID) {
	for _, k := range c.Keys {
		ids = append(ids, k.Key)
	}
	return ids
}

func (c *CreateKeys) hasOldBlobs(now *Cluster) bool {
	return len(c.Patterns) > 0 && c.Patterns[0] != now.Pattern
}

func (c *CreateKeys) foundKeys() (found []FoundKey) {
	for i, k := range c.Keys {
		create := c.CommandAt(i)
		for j := range min(len(k.Blobs), len(c.Patterns)) {
			create.Material.Blobs = append(create.Material.Blobs, PatternBlob{c.Patterns[j], k.Blobs[j]})
		}
		found = append(found, KeysIn(create)...)
	}
	return found
}

func (c *CreateKeys) apply(t *tx) error {
	if len(c.Keys) == 0 || len(c.Keys) > MaxBulkKeys {
		return ErrInvalid.with("%d keys, not 1 to %d", len(c.Keys), MaxBulkKeys)
	}
	if err := c.checkDistinct(); err != nil {
		return err
	}
	first := t.control.cluster.NextBlob
	for i, k := range c.Keys {
		create := c.CommandAt(i)
		create.Material.Blobs = make([]PatternBlob, len(k.Blobs))
		for j, blob := range k.Blobs {
			if j < len(c.Patterns) {
				create.Material.Blobs[j].Pattern = c.Patterns[j]
			}
			create.Material.Blobs[j].Blob = blob
		}
		err := create.apply(t)
		var rejection *CommandError
		if errors.As(err, &rejection) {
			return rejection.with("key %d of %d (%q): %s", i+1, len(c.Keys), k.Metadata.Name, rejection.Detail)
		}
		if err != nil {
			return err
		}
	}
	t.result = Result{Index: t.index, BlobNumber: first, Count: uint64(len(c.Keys))}
	return nil
}

// checkDistinct returns an error if two keys have the same id or alias. CreateKey.apply cannot
// see this: it reads the state before this entry.
func (c *CreateKeys) checkDistinct() error {
	keys := make(map[ID]bool, len(c.Keys))
	aliases := map[string]bool{}
	for i, k := range c.Keys {
		if keys[k.Key] {
			return ErrKeyExists.with("key %d of %d (%q) has the id of an earlier key", i+1, len(c.Keys), k.Metadata.Name)
		}
		keys[k.Key] = true
		for _, alias := range k.Metadata.Aliases {
			if aliases[alias] {
				return ErrAliasTaken.with("key %d of %d has the alias %q of an earlier key", i+1, len(c.Keys), alias)
			}
			aliases[alias] = true
		}
	}
	return nil
}
