package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
)

// Find is a FoundKey that can be encoded. It has a Key, a Version, a DataKey, or a Record with the
// Key that belongs to it.
type Find struct {
	ID       ID           `cbor:"1,keyasint"`
	Key      *Key         `cbor:"2,keyasint,omitzero"`
	Version  *KeyVersion  `cbor:"3,keyasint,omitzero"`
	Record   *VaultRecord `cbor:"4,keyasint,omitzero"`
	DataKey  *DataKey     `cbor:"5,keyasint,omitzero"`
	Material []Material   `cbor:"6,keyasint,omitempty"` // one for each of Versions
}

// Find returns the found key with exported fields. Both share their records.
func (f FoundKey) Find() Find {
	out := Find{ID: f.ID, Key: f.key, Version: f.version, Record: f.record, DataKey: f.dataKey}
	for _, v := range out.Versions() {
		out.Material = append(out.Material, Material{ID: v.MaterialID, Blobs: f.blobs[v.MaterialID]})
	}
	return out
}

// Versions returns the versions that need a blob.
func (f *Find) Versions() []KeyVersion {
	switch {
	case f.Version != nil:
		return []KeyVersion{*f.Version}
	case f.Key != nil:
		return f.Key.Versions
	}
	return nil
}

// FoundKey is the inverse of FoundKey.Find.
func (f *Find) FoundKey() FoundKey {
	out := FoundKey{ID: f.ID, Kind: "version", key: f.Key, version: f.Version, record: f.Record, blobs: map[ID][]PatternBlob{}}
	for _, m := range f.Material {
		out.blobs[m.ID] = m.Blobs
	}
	switch {
	case f.DataKey != nil:
		return f.DataKey.found()
	case f.Record != nil:
		out.Kind, out.Name = f.Record.Kind.row().name, f.Record.nameForPeople()
	case f.Key != nil:
		out.Kind, out.Name = "key", f.Key.Metadata.Name
	}
	return out
}

// IsValid reports whether the parts of the find belong together.
func (f *Find) IsValid() bool {
	fits := func(v KeyVersion, m Material) bool {
		return v.MaterialID == m.ID && !slices.ContainsFunc(m.Blobs, func(b PatternBlob) bool { return len(b.Blob) > MaxBlobSize })
	}
	k, r, class := f.Key, f.Record, ClassKMS
	switch {
	case !slices.EqualFunc(f.Versions(), f.Material, fits):
		return false
	case f.DataKey != nil:
		return k == nil && r == nil && f.Version == nil && f.DataKey.Key == f.ID
	case f.Version != nil:
		return k == nil && r == nil
	case r == nil:
	case r.ID != f.ID || r.Revision == 0 || !r.Kind.isRescued() || len(r.Body) > MaxVaultRecordSize || !r.hasValidFields():
		return false
	case k == nil:
		return !r.Kind.needsKey()
	case len(k.Metadata.Aliases) > 0 || k.CopiedFrom != ID{}: // no tag covers the key of a record
		return false
	default:
		class = r.Kind.row().key.class()
	}
	return k != nil && k.ID == f.ID && k.Class == class && k.Revision != 0 && !k.Purged && len(k.Versions) > 0 && k.State <= KeyDestroyed
}

// IntakePosition names one key of an order.Intake.
type IntakePosition struct {
	Intake Digest `cbor:"1,keyasint"`
	Number uint64 `cbor:"2,keyasint"` // grows from key to key
}

// LastTaken returns the position of the last TakeKey, or zero.
func (v *View) LastTaken() (IntakePosition, error) { return lastTaken(v.snap.get()) }

func lastTaken(from reader) (last IntakePosition, _ error) {
	if err := getRecord(from, dbKey(prefixLastTaken), &last); !errors.Is(err, ErrNotFound) {
		return last, err
	}
	return last, nil
}

// TakeKey adds key material of another history to the state. The proposer's crypto unit has
// verified the intake and the material, and has made the blobs and tags for this state. The leader
// verifies nothing: a node that could forge this command can also forge a CreateKey.
type TakeKey struct {
	TagVersion
	Find Find `cbor:"1,keyasint"`
	// Position must follow View.LastTaken, so that an intake takes nothing twice.
	Position IntakePosition `cbor:"2,keyasint"`
	Previous Digest         `cbor:"3,keyasint"` // order.Intake.Previous
	// ExpectedRevision is that of the record that gets more versions; 0: the record is new.
	ExpectedRevision uint64  `cbor:"4,keyasint"`
	InstanceRevision uint64  `cbor:"5,keyasint"`
	Tag              AuthTag `cbor:"6,keyasint"` // for a version: of the result of Key.WithVersion
	At               Time    `cbor:"7,keyasint"`
	TokenRevision    uint64  `cbor:"8,keyasint,omitzero"` // for a PKCS #11 object
}

func (c *TakeKey) proposedAt() Time  { return c.At }
func (c *TakeKey) changedKeys() []ID { return []ID{c.Find.ID} }

func (c *TakeKey) levelOfContent() uint32 {
	if k := c.Find.Key; k != nil && k.Registered != (RegistrationTotals{}) {
		return IndexLevel
	}
	if c.Find.Record == nil {
		return 0
	}
	return c.Find.Record.Kind.row().level
}

func (c *TakeKey) hasOldBlobs(now *Cluster) bool {
	return slices.ContainsFunc(c.Find.Material, func(m Material) bool { return m.isOld(now) })
}

func (c *TakeKey) foundKeys() []FoundKey {
	if !c.Find.IsValid() {
		return nil
	}
	return []FoundKey{c.Find.FoundKey()}
}

// CheckMayTakeKeys returns the error with which the state rejects every TakeKey now, or nil.
func (v *View) CheckMayTakeKeys() error {
	return cmp.Or(checkFeatureLevel(&TakeKey{}, v.control.cluster.FeatureLevel), v.control.checkMayTakeKeys())
}

func (c *controlState) checkMayTakeKeys() error {
	if r := c.openRotation(); r != nil {
		return ErrOrderOpen.with("take the keys when order %d has ended", r.Number)
	}
	return nil
}

func (c *TakeKey) apply(t *tx) error {
	if err := cmp.Or(t.control.checkMayTakeKeys(), t.checkInstanceRevision(c.InstanceRevision), c.check(t)); err != nil {
		return err
	}
	t.put(dbKey(prefixLastTaken), c.Position)
	return t.take(c.Find.FoundKey(), KeyTaker{
		VersionsOf:   func(*VaultRecord) []Time { return nil }, // the proposer has compared them
		Authenticate: func([]byte, ID, ID) (uint32, error) { return c.Find.Version.Number, nil },
		OnAliasTaken: func(string) {},
		Retag: func(before []byte, tag AuthTag, after []byte) (AuthTag, error) {
			if c.Find.Version != nil {
				return c.Tag, nil
			} else if !bytes.Equal(before, after) {
				return tag, errors.New("another key has just got its alias: try again")
			}
			return tag, nil
		},
	})
}

func (c *TakeKey) check(t *tx) error {
	last, err := lastTaken(t.from)
	switch {
	case err != nil:
	case !c.Find.IsValid() || c.Find.Version != nil && c.ExpectedRevision == 0:
		return ErrInvalid.with("its parts do not belong together")
	case last.Intake != c.Previous && (last.Intake != c.Position.Intake || last.Number >= c.Position.Number):
		return ErrOrderNumber.with("its signatures are used up: run `tumbler cluster backup take-keys` again")
	case c.Find.Version != nil:
		var k Key
		if k, err = t.key(c.Find.ID, c.ExpectedRevision); err == nil && k.Class != ClassKMS {
			return ErrInvalid.with("only a KMS key can get a version")
		}
	case c.Find.Record != nil:
		return c.checkRecord(t, c.Find.Record)
	}
	return err
}

func (c *TakeKey) checkRecord(t *tx, r *VaultRecord) error {
	own, err := t.vaultRecord(RecordRevision{r.ID, c.ExpectedRevision})
	switch {
	case err != nil:
	case own.Revision != 0 && (own.Kind != r.Kind || !r.Kind.row().hasVersions || own.Vault != r.Vault):
		return ErrInvalid.with("another record has its id")
	case r.Kind.row().checkIntake != nil:
		return r.Kind.row().checkIntake(t, c)
	}
	return err
}
