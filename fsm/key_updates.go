package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"time"
)

// DeletionAuthorization is the first of two authorizations to delete a key that has the policy
// DualAuthDelete.
type DeletionAuthorization struct {
	APIKey  ID     `cbor:"1,keyasint"`
	Person  string `cbor:"2,keyasint,omitempty"` // the OpenID provider's id for the person who used the API key; "": the caller had its secret
	Expires Time   `cbor:"3,keyasint"`
}

// Registration says that a root key protects a resource, such as a database.
type Registration struct {
	Resource           string `cbor:"1,keyasint"` // name of the resource (a CRN); unique for the key
	Description        string `cbor:"2,keyasint,omitempty"`
	Metadata           string `cbor:"3,keyasint,omitempty"`
	PreventKeyDeletion bool   `cbor:"4,keyasint,omitempty"`
	Version            ID     `cbor:"5,keyasint"` // the version of the key that the resource uses
	Created            Change `cbor:"6,keyasint"`
	Updated            Change `cbor:"7,keyasint"`
}

// UpdateKey changes the record of a key, but not its material. Fields with a zero value change
// nothing. The proposer has checked that the key allows the change.
type UpdateKey struct {
	TagVersion
	Key              ID      `cbor:"1,keyasint"`
	ExpectedRevision uint64  `cbor:"2,keyasint"`
	By               string  `cbor:"3,keyasint"`
	At               Time    `cbor:"4,keyasint"`
	Tag              AuthTag `cbor:"5,keyasint"`
	Request          uint64  `cbor:"6,keyasint,omitempty"`

	State         KeyState               `cbor:"7,keyasint,omitempty"` // KeyActive or KeySuspended
	KeyRing       string                 `cbor:"8,keyasint,omitempty"`
	AddAlias      string                 `cbor:"9,keyasint,omitempty"`
	RemoveAlias   string                 `cbor:"10,keyasint,omitempty"`
	Policies      *KeyPolicies           `cbor:"11,keyasint,omitempty"`
	Authorization *DeletionAuthorization `cbor:"12,keyasint,omitempty"` // an empty one removes the key's authorization
	Register      *Registration          `cbor:"13,keyasint,omitempty"` // replaces a registration of the same resource
	Unregister    string                 `cbor:"14,keyasint,omitempty"` // name of a resource
	Sync          bool                   `cbor:"15,keyasint,omitempty"` // make a notification of kind KeySync
	MinVersion    uint32                 `cbor:"16,keyasint,omitzero"`  // needs RetirementLevel
	Transit       *TransitSettings       `cbor:"17,keyasint,omitempty"` // needs TransitLevel
	Registered    *RegistrationChange    `cbor:"18,keyasint,omitzero"`  // needs IndexLevel
}

func (c *UpdateKey) proposedAt() Time { return c.At }

func (c *UpdateKey) changedKeys() []ID { return []ID{c.Key} }

func (c *UpdateKey) levelOfContent() uint32 {
	return max(levelIf(c.Transit != nil, TransitLevel), levelIf(c.Registered != nil, IndexLevel))
}

func (c *UpdateKey) takesDiskSpace() bool {
	return c.Registered != nil && c.Registered.New != nil && c.Registered.Old.Revision == 0
}

func (c *UpdateKey) apply(t *tx) error {
	if c.MinVersion != 0 && t.control.cluster.FeatureLevel < RetirementLevel {
		return ErrFeatureLevel.with("a lowest version needs level %d", RetirementLevel)
	}
	before, k, err := t.applyTo(c.Key, c.ExpectedRevision, c, c.Tag)
	if err = cmp.Or(err, t.checkTransitLevel(&k)); err != nil {
		return err
	}
	if c.KeyRing != "" && c.KeyRing != DefaultKeyRing {
		if _, err := findKeyRing(t.from, t.control.settings, c.KeyRing); errors.Is(err, ErrNotFound) {
			return ErrKeyRingUnknown.with("%q", c.KeyRing)
		} else if err != nil {
			return err
		}
	}
	if c.Registered != nil {
		if err := c.Registered.apply(t, &before); err != nil {
			return err
		}
	}
	if c.Sync {
		if err := checkSync(t.from, c.Key, c.At); err != nil {
			return err
		}
		t.addNotification(Notification{At: c.At, Kind: KeySync, Key: c.Key})
	}
	return t.changeKey(&before, &k)
}

// ApplyTo returns the changed record.
func (c *UpdateKey) ApplyTo(k Key) (Key, error) {
	switch {
	case k.Class != ClassKMS:
		return k, ErrKeyNotFound
	case k.State == KeyDestroyed && (c.State != 0 || c.AddAlias != ""):
		return k, ErrKeyState.with("the key is destroyed")
	case c.State > KeySuspended:
		return k, ErrInvalid.with("an update cannot give a key state %d", c.State)
	case c.MinVersion > k.CurrentVersion().Number:
		return k, ErrInvalid.with("the key has no version %d", c.MinVersion)
	case c.State == KeyActive:
		k.State, k.DisabledAt = KeyActive, 0
	case c.State == KeySuspended:
		k.State, k.DisabledAt = KeySuspended, c.At
	}
	if c.KeyRing != "" {
		k.Metadata.KeyRing = c.KeyRing
	}
	k.Metadata.Aliases = without(k.Metadata.Aliases, c.RemoveAlias, c.AddAlias)
	if c.AddAlias != "" {
		k.Metadata.Aliases = append(k.Metadata.Aliases, c.AddAlias)
	}
	if c.MinVersion != 0 {
		k.MinVersion = c.MinVersion
		k.undoTrim(c.MinVersion)
	}
	if c.Transit != nil {
		k.Metadata.Transit = *c.Transit
	}
	if c.Policies != nil {
		k.Metadata.Policies = *c.Policies
	}
	if c.Authorization != nil {
		k.DeletionAuthorization = *c.Authorization
	}
	c.applyRegistrations(&k)
	return k.withChange(Change{At: c.At, By: c.By, Request: c.Request}), nil
}

func (c *UpdateKey) applyRegistrations(k *Key) {
	if c.Registered != nil {
		k.Registered = c.Registered.Totals
	}
	k.Registrations = slices.DeleteFunc(slices.Clone(k.Registrations), func(r Registration) bool { return r.Resource == c.Unregister })
	if c.Register != nil {
		if i := k.RegistrationIndex(c.Register.Resource); i >= 0 {
			k.Registrations[i] = *c.Register
		} else {
			k.Registrations = append(k.Registrations, *c.Register)
		}
	}
}

// without returns a copy of list without these texts.
func without(list []string, texts ...string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(text string) bool { return slices.Contains(texts, text) })
}

// RegistrationIndex returns the position of a resource in Registrations, or -1.
func (k *Key) RegistrationIndex(resource string) int {
	return slices.IndexFunc(k.Registrations, func(r Registration) bool { return r.Resource == resource })
}

// Limits for the notifications of kind KeySync in 24 hours. Without the first, programs could
// replace all notifications that operators have not read yet. Without the second, a caller with a
// role for one key could use up the first.
const (
	MaxSyncsPerDay       = MaxNotifications / 10
	MaxSyncsOfAKeyPerDay = 10

	day = Time(24 * time.Hour)
)

// CheckSync returns ErrTooManySyncs if the state would not make another notification of kind
// KeySync for this key.
func (v *View) CheckSync(key ID, at Time) error { return checkSync(v.snap.get(), key, at) }

func checkSync(from reader, key ID, at Time) error {
	all, err := getRecords[Notification](from, dbKey(prefixNotification))
	recent := slices.DeleteFunc(all, func(n Notification) bool { return n.Kind != KeySync || at-n.At >= day })
	if len(recent) >= MaxSyncsPerDay || len(slices.DeleteFunc(recent, func(n Notification) bool { return n.Key != key })) >= MaxSyncsOfAKeyPerDay {
		return ErrTooManySyncs
	}
	return err
}

// updateAliases makes the aliases of a key lead to it. It returns ErrAliasTaken if one of them
// belongs to another key that is not destroyed.
//
// An alias of a destroyed key is free, but leads to that key until another key takes it. So people
// can still restore or purge a key by its alias.
func (t *tx) updateAliases(before, after *Key) error {
	isRestored := before.State == KeyDestroyed && after.State != KeyDestroyed
	for _, alias := range after.Metadata.Aliases {
		if !isRestored && slices.Contains(before.Metadata.Aliases, alias) {
			continue
		}
		holder, err := t.aliasHolder(alias)
		if err != nil {
			return err
		}
		if holder.Revision != 0 && holder.State != KeyDestroyed {
			return ErrAliasTaken.with("%q", alias)
		}
		t.putBytes(dbKey(prefixAlias, []byte(alias)), after.ID[:])
	}
	for _, alias := range before.Metadata.Aliases {
		if !after.Purged && slices.Contains(after.Metadata.Aliases, alias) {
			continue
		}
		holder, err := t.aliasHolder(alias)
		if err != nil {
			return err
		}
		if holder.ID == after.ID {
			t.remove(dbKey(prefixAlias, []byte(alias)))
		}
	}
	return nil
}

// aliasHolder returns the key to which an alias leads, or an empty record.
func (t *tx) aliasHolder(alias string) (holder Key, err error) {
	key := dbKey(prefixAlias, []byte(alias))
	if found, err := t.exists(key); err != nil || !found {
		return holder, err
	}
	id, err := getBytes(t.from, key)
	if err == nil {
		err = getRecord(t.from, dbKey(prefixKey, id), &holder)
	}
	if errors.Is(err, ErrNotFound) {
		err = nil
	}
	return holder, err
}

// policyAndRegistrationEntries returns the entries of a key in two more indexes: that of the active
// keys which a policy rotates, and that of the keys with registrations.
func policyAndRegistrationEntries(k *Key) (entries []indexEntry) {
	schedule := func(months uint8, at Time) {
		key := dbKey(prefixSchedule, []byte{months}, u64(uint64(at)), k.ID[:])
		entries = append(entries, indexEntry{key, binary.AppendUvarint(nil, uint64(k.Metadata.Expires))})
	}
	if policy := k.Metadata.Policies.Rotation; policy.Enabled && k.State == KeyActive {
		schedule(policy.Months, k.PeriodBegins())
	}
	if period := Time(k.Metadata.Transit.RotationSeconds) * 1e9; period != 0 && k.State == KeyActive {
		schedule(0, k.PeriodBegins()+period) // due 0 months after that time
	}
	if all, _ := k.RegistrationCounts(); all > 0 && k.State != KeyDestroyed {
		entries = append(entries, indexEntry{dbKey(prefixRegistered, k.ID[:]), []byte{}})
	}
	return entries
}

// KeysDueForRotation calls f with the id of each active key whose current version is as old as its
// rotation policy or its TransitSettings allow, until f returns false. It may name a key twice.
// month is the length of a month in nanoseconds, at most that of a year.
func (v *View) KeysDueForRotation(now, month Time, f func(ID) bool) (err error) {
	more := true
	for months := Time(0); months <= math.MaxUint8 && months*month < now && more && err == nil; months++ {
		createdBy := now - months*month
		group := dbKey(prefixSchedule, []byte{byte(months)})
		err = scanRange(v.snap.get(), group, slices.Concat(group, u64(uint64(createdBy)+1)), func(key, value []byte) (bool, error) {
			if expires, _ := binary.Uvarint(value); stateAt(KeyActive, Time(expires), now) == KeyActive {
				more = f(idAtEnd(key))
			}
			return more, nil
		})
	}
	return err
}

// RegisteredKeys returns the ids of the keys that have registrations and are not destroyed, in
// ascending order.
func (v *View) RegisteredKeys() (ids []ID, err error) {
	err = scanPrefix(v.snap.get(), dbKey(prefixRegistered), func(key, _ []byte) (bool, error) {
		ids = append(ids, idAtEnd(key))
		return true, nil
	})
	return ids, err
}
