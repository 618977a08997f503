package fsm

import "slices"

// DefaultKeyRing is the key ring that every instance has. InstanceSettings.KeyRings does not list
// it.
const DefaultKeyRing = "default"

// InstanceSettings is what programs have set for the whole instance. Package kms decides what it
// means. Until the first UpdateInstance it is the zero value.
type InstanceSettings struct {
	Revision    uint64           `cbor:"1,keyasint"`           // grows with each change
	KeyRings    []KeyRing        `cbor:"2,keyasint,omitempty"` // those without a record, the oldest first
	Policies    InstancePolicies `cbor:"3,keyasint,omitzero"`
	ImportToken ImportToken      `cbor:"4,keyasint,omitzero"`
	// RecentChanges has the changes that a client may still repeat, the oldest first.
	RecentChanges []Change `cbor:"5,keyasint,omitempty"`
	Tag           AuthTag  `cbor:"6,keyasint"` // authenticates the record, see AuthTag

	// The next two need TransitLevel.
	Mounts []Mount `cbor:"7,keyasint,omitempty"` // those without a record, the oldest first
	// WrappingKey is the wrapping key that all key rings share below AuthorityLevel; zero: none.
	WrappingKey ID `cbor:"8,keyasint,omitzero"`

	// WrappingKeys needs AuthorityLevel. The oldest comes first, and some may be purged.
	WrappingKeys []WrappingKey `cbor:"9,keyasint,omitzero"`
}

// KeyRing is a group of keys. Roles can be for a key ring.
type KeyRing struct {
	Name    string `cbor:"1,keyasint"`
	Created Change `cbor:"2,keyasint"`
}

// ImportToken is a key pair with which programs encrypt the keys that they import.
type ImportToken struct {
	Key           ID     `cbor:"1,keyasint"` // the system internal key that has the private key; zero: there is no token
	Nonce         []byte `cbor:"2,keyasint"`
	Created       Time   `cbor:"3,keyasint"`
	Expires       Time   `cbor:"4,keyasint"`
	MaxRetrievals uint32 `cbor:"5,keyasint"` // how often programs may get the public key
	Retrievals    uint32 `cbor:"6,keyasint"`
	By            string `cbor:"7,keyasint,omitempty"` // id of the API key that has made the token
}

// Policy has what all policies have in common. A policy that was never set is the zero value.
type Policy struct {
	Enabled bool   `cbor:"1,keyasint"`
	Created Change `cbor:"2,keyasint"`
	Updated Change `cbor:"3,keyasint"`
}

// RotationPolicy gives root keys a new version at regular times.
type RotationPolicy struct {
	Policy
	Months uint8 `cbor:"4,keyasint"` // age of a version at which the key gets the next one
}

// NetworkPolicy says from which kind of network programs may call.
type NetworkPolicy struct {
	Policy
	PrivateOnly bool `cbor:"4,keyasint"`
}

// AddressPolicy says from which addresses programs may call.
type AddressPolicy struct {
	Policy
	Networks []string `cbor:"4,keyasint,omitempty"` // such as 192.0.2.0/24
}

// AccessPolicy says which kinds of keys programs may create and import.
type AccessPolicy struct {
	Policy
	KeyAccess
}

// KeyAccess has the attributes of an AccessPolicy.
type KeyAccess struct {
	CreateRootKey     bool `cbor:"4,keyasint"`
	CreateStandardKey bool `cbor:"5,keyasint"`
	ImportRootKey     bool `cbor:"6,keyasint"`
	ImportStandardKey bool `cbor:"7,keyasint"`
	EnforceToken      bool `cbor:"8,keyasint"` // imported material must be encrypted for the import token
}

// KeyPolicies are the policies of one key.
type KeyPolicies struct {
	Rotation       RotationPolicy `cbor:"1,keyasint,omitzero"`
	DualAuthDelete Policy         `cbor:"2,keyasint,omitzero"` // one user authorizes the deletion, and another one deletes the key
}

// InstancePolicies are the policies of the instance. New keys get its KeyPolicies.
type InstancePolicies struct {
	KeyPolicies
	AllowedNetwork        NetworkPolicy   `cbor:"3,keyasint,omitzero"`
	AllowedIP             AddressPolicy   `cbor:"4,keyasint,omitzero"`
	KeyCreateImportAccess AccessPolicy    `cbor:"5,keyasint,omitzero"`
	Metrics               Policy          `cbor:"6,keyasint,omitzero"`
	Mechanisms            MechanismPolicy `cbor:"7,keyasint,omitzero"` // needs MechanismLevel

	// The next two need TransitLevel.
	TransitExport Policy `cbor:"8,keyasint,omitzero"` // transit keys can be exportable
	VaultDefaults Policy `cbor:"9,keyasint,omitzero"` // new keys in DefaultMount get the defaults of all other mounts
}

// MechanismPolicy says which mechanisms GREP11 and PKCS #11 allow. The zero value allows all.
type MechanismPolicy struct {
	Profile string   `cbor:"1,keyasint"`
	Add     []string `cbor:"2,keyasint,omitempty"` // names of mechanisms and curves
	Remove  []string `cbor:"3,keyasint,omitempty"`
	Updated Change   `cbor:"4,keyasint"`
}

func (p MechanismPolicy) isSet() bool {
	return p.Profile != "" || p.Add != nil || p.Remove != nil || p.Updated != Change{}
}

// HasKeyRing reports whether the settings have a key ring with this name. View.KeyRing also finds
// those that have a record.
func (s *InstanceSettings) HasKeyRing(name string) bool {
	return name == DefaultKeyRing || slices.ContainsFunc(s.KeyRings, func(r KeyRing) bool { return r.Name == name })
}

// maxRecentInstanceChanges is the maximum length of InstanceSettings.RecentChanges.
const maxRecentInstanceChanges = 100

// WithChange returns a copy of the record with the next revision, which remembers the change. The
// copy shares its other slices with s.
func (s InstanceSettings) WithChange(change Change) InstanceSettings {
	s.Revision++
	s.RecentChanges = slices.DeleteFunc(slices.Clone(s.RecentChanges), func(c Change) bool { return change.At.Time().Sub(c.At.Time()) > RepeatTime })
	s.RecentChanges = append(s.RecentChanges[max(0, len(s.RecentChanges)+1-maxRecentInstanceChanges):], change)
	return s
}

// AuthenticatedData returns the bytes that the tag of the record covers: all other fields.
func (s InstanceSettings) AuthenticatedData() []byte {
	s.Tag = AuthTag{}
	return append([]byte("tumbler/v1/instance-record\x00"), must(encMode.Marshal(&s))...)
}

// InstanceSettings returns the settings of the instance. Views return the same pointer until the
// settings change, or the store is opened again.
func (v *View) InstanceSettings() *InstanceSettings { return v.control.settings }

// MaxMovedKeys is the maximum length of UpdateInstance.MovedKeys.
const MaxMovedKeys = 5000

// UpdateInstance replaces the settings of the instance.
type UpdateInstance struct {
	TagVersion
	Settings InstanceSettings `cbor:"1,keyasint"` // its revision must be the next one
	// TokenKey creates the key of a new import token. The key of the previous token is purged.
	TokenKey *CreateKey `cbor:"2,keyasint,omitempty"`
	// MovedKeys move keys out of the key rings that Settings no longer has. No other key may be in
	// these key rings.
	MovedKeys []UpdateKey `cbor:"3,keyasint,omitempty"`
	By        string      `cbor:"4,keyasint"`
	At        Time        `cbor:"5,keyasint"`
	// WrappingKey is like TokenKey, for InstanceSettings.WrappingKey or the last of WrappingKeys.
	WrappingKey *CreateKey `cbor:"6,keyasint,omitempty"`
	// Either Put or Delete can change the record of a key ring or a mount, as in ChangeVaults. The
	// fields above treat its content as a part of Settings. Both need IndexLevel.
	Put    *VaultRecord    `cbor:"7,keyasint,omitempty"`
	Delete *RecordRevision `cbor:"8,keyasint,omitempty"`
}

func (c *UpdateInstance) proposedAt() Time { return c.At }

func (c *UpdateInstance) changedKeys() (ids []ID) {
	for _, k := range c.MovedKeys {
		ids = append(ids, k.Key)
	}
	return ids
}

func (c *UpdateInstance) hasOldBlobs(now *Cluster) bool {
	return c.TokenKey != nil && c.TokenKey.hasOldBlobs(now) || c.WrappingKey != nil && c.WrappingKey.hasOldBlobs(now)
}

// foundKeys returns nothing: a rescue leaves out the key of an import token, and the wrapping key.
func (c *UpdateInstance) foundKeys() []FoundKey { return nil }

func (c *UpdateInstance) levelOfContent() uint32 {
	s := &c.Settings
	return max(
		levelIf(s.Policies.Mechanisms.isSet(), MechanismLevel),
		levelIf(len(s.Mounts) > 0 || s.WrappingKey != ID{}, TransitLevel),
		levelIf(s.Policies.TransitExport != Policy{} || s.Policies.VaultDefaults != Policy{}, TransitLevel),
		levelIf(len(s.WrappingKeys) > 0, AuthorityLevel),
		levelIf(c.Put != nil || c.Delete != nil, IndexLevel),
	)
}

func (c *UpdateInstance) apply(t *tx) error {
	if err := t.checkInstanceRevision(c.Settings.Revision - 1); err != nil {
		return err
	}
	old, current, err := c.changeRecord(t)
	if err != nil {
		return err
	}
	before, after := t.control.settings.withRecord(&old), c.Settings.withRecord(&current)
	t.mutableControl().settings = new(c.Settings)
	t.put(keyInstance, &c.Settings)
	if err := c.replaceKey(t, c.TokenKey, before.ImportToken.Key, after.ImportToken.Key); err != nil {
		return err
	}
	if err := c.changeWrappingKeys(t, before, after); err != nil {
		return err
	}
	if err := checkRemovedMounts(t.from, before, after); err != nil {
		return err
	}
	moved, err := c.moveKeys(t)
	if err != nil {
		return err
	}
	for _, ring := range before.KeyRings {
		if after.HasKeyRing(ring.Name) {
			continue
		}
		err := scanKeyRing(t.from, ring.Name, func(id ID, _ KeyState) (bool, error) {
			if !moved[id] {
				return false, ErrKeyRingNotEmpty.with("key %s is in key ring %q", id, ring.Name)
			}
			return true, nil
		})
		if err != nil {
			return err
		}
	}
	t.result = Result{Index: t.index, Revision: after.Revision}
	return t.checkCaller(c.By)
}

// replaceKey creates the key that the settings name with next, if create is not nil. It purges the
// key that they named before, unless previous is zero.
func (c *UpdateInstance) replaceKey(t *tx, create *CreateKey, previous, next ID) error {
	switch {
	case create == nil && next == previous:
		return nil
	case create == nil || create.Key != next || next == ID{} || create.Class != ClassSystem:
		return ErrInvalid.with("a new import token or wrapping key needs a new system internal key")
	}
	if err := create.apply(t); err != nil || previous == (ID{}) {
		return err
	}
	return t.purgeOwnedKey(previous, ClassSystem, Change{At: c.At, By: c.By})
}

// moveKeys applies c.MovedKeys, and returns the ids of the keys.
func (c *UpdateInstance) moveKeys(t *tx) (map[ID]bool, error) {
	if len(c.MovedKeys) > MaxMovedKeys {
		return nil, ErrInvalid.with("%d keys to move, the maximum is %d", len(c.MovedKeys), MaxMovedKeys)
	}
	moved := map[ID]bool{}
	for _, m := range c.MovedKeys {
		// Each command reads the state before this entry. So two commands must not change the same
		// key, or the same alias.
		onlyMoves := UpdateKey{Key: m.Key, ExpectedRevision: m.ExpectedRevision, KeyRing: DefaultKeyRing, By: m.By, At: m.At, Tag: m.Tag}
		if moved[m.Key] || m != onlyMoves {
			return nil, ErrInvalid.with("key %s must be moved once, to the default key ring, without another change", m.Key)
		}
		moved[m.Key] = true
		if err := m.apply(t); err != nil {
			return nil, err
		}
	}
	return moved, nil
}

// checkInstanceRevision returns ErrInstanceChanged unless the settings of the instance have this
// revision. So a command whose proposer has checked key rings or policies is applied only while
// they are still the same.
func (t *tx) checkInstanceRevision(revision uint64) error {
	if current := t.control.settings.Revision; revision != current {
		return ErrInstanceChanged.with("they have revision %d, not %d", current, revision)
	}
	return nil
}

// KeysInKeyRing calls f with the id and the stored state of each key in a key ring, until f returns
// false or an error. Deleted keys come last.
func (v *View) KeysInKeyRing(name string, f func(ID, KeyState) (bool, error)) error {
	return scanKeyRing(v.snap.get(), name, f)
}

func scanKeyRing(from reader, name string, f func(ID, KeyState) (bool, error)) (err error) {
	more := true
	for _, state := range []KeyState{KeyPreActive, KeyActive, KeyActive | indexExpires, KeySuspended, KeyDeactivated, KeyDestroyed} {
		names := dbKey(prefixIndex, []byte{byte(state)}, []byte(name), []byte{0, positionName})
		if more && err == nil {
			err = scanPrefix(from, names, func(key, _ []byte) (bool, error) {
				var err error
				more, err = f(idAtEnd(key), state&^indexExpires)
				return more, err
			})
		}
	}
	return err
}

// idAtEnd returns the id with which the key of an index entry ends.
func idAtEnd(key []byte) (id ID) {
	copy(id[:], key[max(0, len(key)-len(id)):])
	return id
}
