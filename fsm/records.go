package fsm

import (
	"bytes"
	"slices"
	"strings"
)

// MaxVaultRecordSize is the maximum size of VaultRecord.Body in bytes. A Group of such records fits
// into MaxCommandSize.
const MaxVaultRecordSize = 100 << 10

// VaultRecord is the general record of the services beside package kms. Despite its name, it is
// not only for vaults: Kind says what it holds. ChangeVaults is the command that writes all kinds.
//
// The service decides what the body means. For every kind, the state promises that names are
// unique, and that a record keeps the records and the version of a key that it needs. So the
// key-encryption key (KEK) of a vault exists for as long as anything is encrypted under it. The
// kind's row in kinds.go can add more rules.
type VaultRecord struct {
	ID       ID         `cbor:"1,keyasint"` // unique among all kinds. The KEK of a vault is the system internal key with the vault's id
	Kind     RecordKind `cbor:"2,keyasint"`
	Vault    ID         `cbor:"3,keyasint,omitzero"`  // the vault or token that the record is in, or zero
	Name     string     `cbor:"4,keyasint"`           // unique among the records with the same Kind and Vault
	Uses     []ID       `cbor:"5,keyasint,omitempty"` // other records that this one needs, besides its vault
	Due      Time       `cbor:"6,keyasint,omitempty"` // when the orchestrator must look at the record again; 0: never
	Revision uint64     `cbor:"7,keyasint"`           // grows with each change, from 1
	Body     []byte     `cbor:"8,keyasint"`
	Tag      AuthTag    `cbor:"9,keyasint"` // authenticates the record, see AuthTag
	// KeyVersion is the version of the KEK that seals the values in Body. For a token it is
	// the oldest version of the record key that its PINs need. See StoredVersion. For a KMIP
	// object it is the number of a version of RootKey.
	KeyVersion uint32 `cbor:"10,keyasint,omitzero"`

	RootKey ID     `cbor:"11,keyasint,omitzero"`  // of a KMIP adapter or object. The key cannot be deleted
	Terms   []Term `cbor:"12,keyasint,omitempty"` // by which RecordsWithTerms finds a KMIP object. A destroyed one has none
	// RootVersion is the id of version KeyVersion. Another history may have given its number to
	// other material.
	RootVersion ID `cbor:"13,keyasint,omitzero"`
}

// AuthenticatedData returns the bytes that the tag of the record covers: all other fields.
func (r VaultRecord) AuthenticatedData() []byte {
	r.Tag = AuthTag{}
	return append([]byte("tumbler/v1/vault-record\x00"), must(encMode.Marshal(&r))...)
}

// IsDestroyed reports whether the fields beside the body show that a client has destroyed the
// record. For most kinds they never do.
func (r *VaultRecord) IsDestroyed() bool {
	isDestroyed := r.Kind.row().isDestroyed
	return isDestroyed != nil && isDestroyed(r)
}

func (r *VaultRecord) hasValidFields() bool {
	switch row := r.Kind.row(); {
	case row.naming == nameEndsWithID && !strings.HasSuffix(r.Name, r.ID.String()):
		return false
	case row.hasValidFields != nil:
		return row.hasValidFields(r)
	}
	return r.RootKey == ID{} && r.RootVersion == ID{} && len(r.Terms) == 0
}

func (r *VaultRecord) nameForPeople() string {
	if r.Kind.row().naming == nameEndsWithID {
		return ""
	}
	return r.Name
}

// needs returns the ids of all records that r needs.
func (r *VaultRecord) needs() []ID {
	if r.Vault == (ID{}) {
		return r.Uses
	}
	return append([]ID{r.Vault}, r.Uses...)
}

func kindPrefix(kind RecordKind) []byte { return dbKey(prefixRecordName, []byte{byte(kind)}) }

func namePrefix(kind RecordKind, vault ID) []byte {
	return dbKey(prefixRecordName, []byte{byte(kind)}, vault[:])
}

func (r *VaultRecord) nameKey() []byte { return append(namePrefix(r.Kind, r.Vault), r.Name...) }

// indexKeys returns the keys of the record's entries in the indexes. The value of each ends with
// the record's id. An empty record has none.
func (r *VaultRecord) indexKeys() [][]byte {
	if r.Revision == 0 {
		return nil
	}
	keys := [][]byte{r.nameKey()}
	for _, used := range r.needs() {
		keys = append(keys, dbKey(prefixRecordUser, used[:], []byte{byte(r.Kind)}, r.ID[:]))
	}
	if r.Due != 0 {
		keys = append(keys, dbKey(prefixRecordDue, u64(uint64(r.Due)), r.ID[:]))
	}
	keys = append(keys, r.keyRingIndexKeys()...)
	return append(keys, r.kmipIndexKeys()...)
}

// keysNotIn returns the keys that are not among others.
func keysNotIn(keys, others [][]byte) [][]byte {
	return slices.DeleteFunc(slices.Clone(keys), func(key []byte) bool {
		return slices.ContainsFunc(others, func(other []byte) bool { return bytes.Equal(key, other) })
	})
}

// VaultRecord returns a record, or ErrNotFound.
func (v *View) VaultRecord(id ID) (VaultRecord, error) {
	return getCached(v, dbKey(prefixVaultRecord, id[:]), asRecord[VaultRecord])
}

// VaultRecordByName returns the id of the record with this name, or ErrNotFound. For a vault, vault
// is zero.
func (v *View) VaultRecordByName(kind RecordKind, vault ID, name string) (ID, error) {
	id, err := getBytes(v.snap.get(), append(namePrefix(kind, vault), name...))
	return idAtEnd(id), err
}

// VaultRecords returns the ids of the records of one kind in a vault, in the order of their names.
// For vaults, vault is zero.
func (v *View) VaultRecords(kind RecordKind, vault ID) ([]ID, error) {
	prefix := namePrefix(kind, vault)
	return v.indexedIDs(prefix, prefixEnd(prefix), -1)
}

// VaultRecordUsers returns the ids of the records of one kind that need a record.
func (v *View) VaultRecordUsers(id ID, kind RecordKind) ([]ID, error) {
	prefix := dbKey(prefixRecordUser, id[:], []byte{byte(kind)})
	return v.indexedIDs(prefix, prefixEnd(prefix), -1)
}

// DueVaultRecords returns the ids of at most limit records that are due at from, at to, or between
// them. The earliest come first.
func (v *View) DueVaultRecords(from, to Time, limit int) ([]ID, error) {
	if to < from {
		return nil, nil
	}
	return v.indexedIDs(dbKey(prefixRecordDue, u64(uint64(from))), dbKey(prefixRecordDue, u64(uint64(to)+1)), limit)
}

// indexedIDs returns the values of at most limit entries of an index. A negative limit means all.
func (v *View) indexedIDs(lower, upper []byte, limit int) (ids []ID, err error) {
	err = scanRange(v.snap.get(), lower, upper, func(_, value []byte) (bool, error) {
		ids = append(ids, idAtEnd(value))
		return len(ids) != limit, nil
	})
	return ids, err
}

// RecordsFrom calls f for each record of one kind in a vault whose name is not lower than first, in
// the order of their names, until f returns false or an error.
func (v *View) RecordsFrom(kind RecordKind, vault ID, first string, f func(name string, id ID) (bool, error)) error {
	prefix := namePrefix(kind, vault)
	return scanRange(v.snap.get(), slices.Concat(prefix, []byte(first)), prefixEnd(prefix), func(key, value []byte) (bool, error) {
		return f(string(key[len(prefix):]), idAtEnd(value))
	})
}
