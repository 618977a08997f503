package fsm

import (
	"crypto/sha256"
	"errors"
	"slices"
	"strings"

	"tumbler/cryptounit/order"
)

// From IndexLevel on, each new registration is a record of KindRegistration. Its name is the id of
// its key, a space and the resource, and its body is a Registration. The key's record has only
// their totals, under its tag. So a key stays guarded if such a record is removed from a disk, or
// lost. Earlier registrations, and those of CopyKey, stay in Key.Registrations.

// RegistrationTally identifies a set of registrations. That of the empty set is zero.
type RegistrationTally struct {
	Count uint32 `cbor:"1,keyasint"`
	// Sum adds the SHA-256 of each record's AuthenticatedData, big-endian and modulo 2^256. So an
	// older copy of a record cannot take the place of another record.
	Sum Digest `cbor:"2,keyasint"`
}

// add adds a digest if sign is 1, and subtracts it if sign is -1.
func (t *RegistrationTally) add(digest Digest, sign int) {
	t.Count = uint32(max(0, int(t.Count)+sign))
	carry := 0
	for i, digit := range slices.Backward(digest[:]) {
		carry += int(t.Sum[i]) + sign*int(digit)
		t.Sum[i], carry = byte(carry), carry>>8
	}
}

// RegistrationTotals describes the records of KindRegistration that belong to a key.
type RegistrationTotals struct {
	All        RegistrationTally `cbor:"1,keyasint,omitzero"`
	Preventing RegistrationTally `cbor:"2,keyasint,omitzero"` // those with PreventKeyDeletion
}

// Replace returns the totals without one record and with another. Each may be empty.
func (t RegistrationTotals) Replace(before, after *VaultRecord) RegistrationTotals {
	t.add(before, -1)
	t.add(after, 1)
	return t
}

func (t *RegistrationTotals) add(record *VaultRecord, sign int) {
	if record.Revision == 0 {
		return
	}
	digest := sha256.Sum256(record.AuthenticatedData())
	t.All.add(digest, sign)
	if r, err := record.Registration(); err != nil || r.PreventKeyDeletion {
		t.Preventing.add(digest, sign)
	}
}

// RegistrationCounts returns how many registrations the key has, wherever they are stored, and how
// many of them prevent its deletion.
func (k *Key) RegistrationCounts() (all, preventing int) {
	count := func(t RegistrationTally) int {
		if t == (RegistrationTally{}) {
			return 0
		}
		return max(1, int(t.Count)) // a sum that is left over still guards the key
	}
	all, preventing = len(k.Registrations)+count(k.Registered.All), count(k.Registered.Preventing)
	for i := range k.Registrations {
		if k.Registrations[i].PreventKeyDeletion {
			preventing++
		}
	}
	return max(all, preventing), preventing
}

func registrationName(key ID, resource string) string { return key.String() + " " + resource }

// RegistrationID returns the id of the record that registers a resource with the key. It depends on
// when the key was created, since another history may have given the key's id to another key.
func (k *Key) RegistrationID(resource string) ID {
	sum := sha256.Sum256(slices.Concat([]byte("tumbler/v1/registration\x00"), k.ID[:], u64(uint64(k.Created.At)), []byte(resource)))
	return ID(sum[:])
}

// RegistrationRecord returns the record of a registration, without its tag. It has the next
// revision of the key, so no two records of a resource ever have the same revision.
func (k *Key) RegistrationRecord(r Registration) VaultRecord {
	return VaultRecord{
		ID: k.RegistrationID(r.Resource), Kind: KindRegistration, Name: registrationName(k.ID, r.Resource),
		Revision: k.Revision + 1, Body: must(encMode.Marshal(r)),
	}
}

func (r *VaultRecord) isRegistration() bool { return r.Kind == KindRegistration }

// Registration decodes the body of a record of KindRegistration.
func (r *VaultRecord) Registration() (Registration, error) {
	return asRecord[Registration]([]byte{prefixVaultRecord}, r.Body)
}

// registeredKey returns the parts of the name of a record of KindRegistration.
func (r *VaultRecord) registeredKey() (key ID, resource string) {
	text, resource, _ := strings.Cut(r.Name, " ")
	key, _ = order.ParseID(text) // no key has the id zero
	return key, resource
}

// RegistrationChange is the part of an UpdateKey that adds, replaces or removes one record. With
// neither Old nor New, it gives up the registrations whose records are lost.
type RegistrationChange struct {
	// Totals becomes Key.Registered. Every node checks it against its own records.
	Totals RegistrationTotals `cbor:"1,keyasint"`
	Old    RecordRevision     `cbor:"2,keyasint,omitzero"`
	New    *VaultRecord       `cbor:"3,keyasint,omitzero"`
}

// apply changes the records. k is the key before the change.
func (c *RegistrationChange) apply(t *tx, k *Key) (err error) {
	var totals RegistrationTotals
	if c.New == nil && c.Old.Revision == 0 {
		totals, err = storedTotals(t.from, k.ID)
	} else {
		totals, err = c.replace(t, k)
	}
	if err == nil && totals != c.Totals {
		return ErrRecordsDiffer.with("the registrations of key %s", k.ID)
	}
	return err
}

func (c *RegistrationChange) replace(t *tx, k *Key) (none RegistrationTotals, _ error) {
	old, after := c.Old, &VaultRecord{}
	if c.New != nil {
		r, err := c.New.Registration()
		if err != nil || !slices.Equal(c.New.AuthenticatedData(), k.RegistrationRecord(r).AuthenticatedData()) {
			return none, ErrInvalid.with("record %s is no registration of key %s", c.New.ID, k.ID)
		}
		old.ID, after = c.New.ID, c.New
	}
	before, err := t.vaultRecord(old)
	switch _, resource := before.registeredKey(); {
	case err != nil:
	case before.Revision != 0 && (before.Kind != KindRegistration || before.ID != k.RegistrationID(resource)):
		err = ErrInvalid.with("record %s is no registration of key %s", before.ID, k.ID)
	case c.New != nil:
		t.storeRecord(&before, after)
	default:
		err = t.removeRecord(&before, Change{})
	}
	return k.Registered.Replace(&before, after), err
}

// asRecords returns a command that writes and removes the same records. c may be nil.
func (c *RegistrationChange) asRecords() *ChangeVaults {
	switch {
	case c != nil && c.New != nil:
		return &ChangeVaults{Put: []VaultRecord{*c.New}}
	case c != nil && c.Old.Revision != 0:
		return &ChangeVaults{Delete: []RecordRevision{c.Old}}
	}
	return &ChangeVaults{}
}

func registrationPrefix(key ID, resource string) []byte {
	return append(namePrefix(KindRegistration, ID{}), registrationName(key, resource)...)
}

// RegisteredResources calls f for each resource that has a record of KindRegistration for a key,
// begins with prefix, and sorts behind after, in order, until f returns false or an error. It reads
// only an index.
func (v *View) RegisteredResources(key ID, prefix, after string, f func(resource string) (bool, error)) error {
	start := len(registrationPrefix(key, ""))
	lower, upper := registrationPrefix(key, max(prefix, after+"\x00")), prefixEnd(registrationPrefix(key, prefix))
	if slices.Compare(lower, upper) >= 0 {
		return nil
	}
	return scanRange(v.snap.get(), lower, upper, func(name, _ []byte) (bool, error) { return f(string(name[start:])) })
}

// eachRegistration calls f for the records of a key that exist.
func eachRegistration(from reader, key ID, f func(*VaultRecord) error) error {
	return scanPrefix(from, registrationPrefix(key, ""), func(_, value []byte) (bool, error) {
		id, r := idAtEnd(value), new(VaultRecord)
		switch err := getRecord(from, dbKey(prefixVaultRecord, id[:]), r); {
		case errors.Is(err, ErrNotFound):
			return true, nil
		case err != nil:
			return false, err
		}
		return true, f(r)
	})
}

func storedTotals(from reader, key ID) (totals RegistrationTotals, err error) {
	err = eachRegistration(from, key, func(r *VaultRecord) error { totals.add(r, 1); return nil })
	return totals, err
}

// maxSweptRegistrations is the number of removed records after which a SweepPurged takes no further
// key.
const maxSweptRegistrations = 1000

// removeRegistrations removes the records of a purged key.
func (t *tx) removeRegistrations(k *Key) error {
	if !k.Purged || k.Registered == (RegistrationTotals{}) {
		return nil
	}
	return eachRegistration(t.from, k.ID, func(r *VaultRecord) error {
		t.sweptRegistrations++
		return t.removeRecord(r, Change{})
	})
}
