package fsm

import (
	"math"

	"tumbler/internal/format/recordkind"
	"tumbler/internal/format/recordlist"
)

// RecordKind says what a VaultRecord describes. The state contains the numbers: never use one again
// for something else.
type RecordKind uint8

// Values of RecordKind.
const (
	KindVault      RecordKind = 1
	KindKeystore   RecordKind = 2
	KindTemplate   RecordKind = 3
	KindManagedKey RecordKind = 4
	KindApproval   RecordKind = 5 // a change that waits for a second user
	KindLease      RecordKind = 6 // says which node distributes keys

	KindToken  RecordKind = 7 // of PKCS #11
	KindObject RecordKind = 8 // in a token
	KindSubkey RecordKind = 9 // see SubkeyName

	KindKMIPAdapter     RecordKind = 10
	KindKMIPCertificate RecordKind = 11 // of a client
	KindKMIPObject      RecordKind = 12

	KindKeyRing RecordKind = 13 // see KeyRingSettings
	KindMount   RecordKind = 14 // of the transit interface

	KindRegistration RecordKind = 15 // of a resource with a KMS key
)

// recordKinds describes all kinds of records. A new kind needs only the next number, a name and a
// level:
//
//	16: {name: "note", level: 13},
//
// The state then assumes that such a record has key material. Backups, increments and rescues keep
// its newest revision, and it gets a new tag after a break-in. An intake, and a node that sets keys
// aside, look only for missing records: so new material belongs in a new record, not in a revision.
// The tests in kinds_test.go run for every row.
//
// General code reads the columns, and never asks which kind a record has. The hooks are in the
// file of the kind's service.
var recordKinds = [math.MaxUint8 + 1]kindRow{
	// Package orchestrator, and vaults.go.
	KindVault: {name: "vault", level: 1, key: ownKEK, rescue: asCreated},
	KindKeystore: {name: "keystore", level: 1, parent: KindVault, rescue: asCreated,
		places: recordlist.OfVaultEntry},
	KindTemplate: {name: "template", level: 1, parent: KindVault, sealing: noSealing, rescue: asCreated,
		places: recordlist.OfTemplate},
	KindManagedKey: {name: "managed key", level: 1, parent: KindVault,
		hasVersions: true, newKeys: countNewVersions, places: recordlist.OfManagedKey},
	KindApproval: {name: "approval", level: 1, parent: KindVault, rescue: noRescue,
		places: recordlist.OfVaultEntry},
	KindLease: {name: "lease", level: 1, rescue: noRescue, space: noSpace, isBookkeeping: true},

	// Package ep11, and ep11.go.
	KindToken: {name: "PKCS #11 token", level: 1, sealing: byRecordKey, rescue: asCreated,
		hasCredentials: true},
	KindObject: {name: "PKCS #11 object", level: 1, parent: KindToken, key: optionalEP11Key,
		naming: nameIsID, rescue: asCreated, space: spaceForChanges, newKeys: countEachChange,
		checkIntake: checkTokenRevision, places: recordlist.OfObject},
	KindSubkey: {name: "EP11 subkey", level: 1, key: fixedKey, rescue: asCreated, space: noSpace,
		isKnownByName: true, createKey: createSubkey},

	// Package internal/service/kmip, and kmip.go.
	KindKMIPAdapter: {name: "KMIP adapter", level: KMIPLevel, rescue: asCreated,
		isReadOften: true, hasValidFields: isValidAdapter},
	KindKMIPCertificate: {name: "KMIP certificate", level: KMIPLevel, parent: KindKMIPAdapter,
		rescue: onlyIfSure, admits: "KMIP client", idCanReturn: true, isReadOften: true},
	KindKMIPObject: {name: "KMIP object", level: KMIPLevel, parent: KindKMIPAdapter,
		naming: nameEndsWithID, hasValidFields: isValidKMIPObject, isDestroyed: hasNoTerms,
		newKeys: countNewKMIPObject, places: recordlist.OfKMIPObject},

	// Package kms, and key_rings.go. Roles name a key ring, so its record gives access.
	KindKeyRing: {name: "key ring", level: IndexLevel, rescue: onlyIfSure, isSetting: true},
	KindMount:   {name: "mount", level: IndexLevel, rescue: onlyIfSure, isSetting: true},

	// Package internal/service/core, and registrations.go. UpdateKey writes these records.
	KindRegistration: {name: "registration", level: IndexLevel, sealing: noSealing, rescue: asCreated,
		hasNoSecrets: true, checkIsMissed: checkRegistrationIsMissed},
}

// kindRow is a row of recordKinds. All columns after level are optional.
type kindRow struct {
	name  string // for people
	level uint32 // see commandType.level
	// parent is the kind of the record that VaultRecord.Vault names; 0: that field is zero. It must
	// have a lower number, since a rescue takes the kinds in order.
	parent RecordKind

	key     keyRule
	sealing sealingRule
	naming  namingRule
	rescue  rescueRule
	space   spaceRule

	admits         string // what people call the client that has access while the record exists
	hasCredentials bool   // a change of the body may take access away
	hasVersions    bool   // two histories are compared with VersionsOf, and not by revision
	idCanReturn    bool   // a new record may get the id of a deleted one
	isBookkeeping  bool   // a change causes no increment and no clean-up, and a loss no report
	isKnownByName  bool   // the cluster makes it by itself, and each history with another id
	isReadOften    bool   // every call of a client reads the same record
	isSetting      bool   // it is a part of the settings of the instance, see UpdateInstance.Put
	hasNoSecrets   bool   // a change causes no clean-up

	// hasValidFields checks RootKey, RootVersion and Terms. nil: they must be empty.
	hasValidFields func(*VaultRecord) bool
	// isDestroyed reports whether a client has destroyed the record. Only that, and its undoing,
	// may rename the record. nil: the state cannot tell.
	isDestroyed func(*VaultRecord) bool
	// createKey stores the key of a new record. nil: CreateKey.apply.
	createKey func(*tx, *VaultRecord, *CreateKey) error
	// checkIntake checks the state before an intake adds the record. It may be nil.
	checkIntake func(*tx, *TakeKey) error
	// checkIsMissed is for records that a key counts. It returns ErrKeyState if the key has all of
	// them, so that a rescue must not add this one, and ErrKeyNotFound without the key. It may be
	// nil. Without counts it reads only the key.
	checkIsMissed func(_ reader, _ *VaultRecord, counts bool) error
	// newKeys returns how many keys without a blob a change adds, for View.NewKeys. nil:
	// countEachChange if the kind is rescued withChanges, or else none.
	newKeys func(*tx, recordChange) int
	// places returns the lists that have a record with this body, see record_lists.go. nil: the
	// kind has no such lists, and no counter. Never change it for a kind that is released.
	places func(body []byte) []recordlist.Place
}

// keyRule says which key belongs to a record. The key has the record's id. It comes in
// ChangeVaults.Keys, every rotation rewraps it, and it is purged with the record.
type keyRule uint8

const (
	noKey keyRule = iota
	// ownKEK is one of Tumbler's own keys, for a kind without a parent. It seals the values of the
	// record's children, but not its own. Only the service can seal them again after a cutover.
	// Until it does, the old version stays and works, and Retirement.VaultsLeft counts it.
	ownKEK
	fixedKey        // a system internal key that never gets another version
	optionalEP11Key // a certificate has none, for instance
)

// class returns the class of the key, or 0.
func (k keyRule) class() Class {
	return [...]Class{ownKEK: ClassSystem, fixedKey: ClassSystem, optionalEP11Key: ClassEP11}[k]
}

// sealingRule says to which of Tumbler's own keys VaultRecord.KeyVersion refers. The state keeps
// that version for as long as the record needs it.
type sealingRule uint8

const (
	byParentKEK sealingRule = iota // or by none, if no parent has a KEK
	byRecordKey                    // only for a kind without a parent
	noSealing
)

// namingRule says what VaultRecord.Name is. Names with an id cannot collide, so one command may
// create many such records.
type namingRule uint8

const (
	nameIsChosen namingRule = iota
	nameIsID
	nameEndsWithID // it only sorts, and people do not see it
)

// rescueRule says what a state takes from elsewhere: from a log, a backup or another history. A
// backup itself has the records of all kinds.
type rescueRule uint8

const (
	// withChanges is for a body that may have key material. A rescue takes new records and later
	// revisions: of two histories, the higher revision wins. A node sets aside the records that its
	// leader's snapshot lacks.
	withChanges rescueRule = iota
	// asCreated is for a record that key material needs. A rescue takes a missing record, and only
	// lists its changes.
	asCreated
	// onlyIfSure is for a record that gives access. It returns only into a hole, and only if the
	// index or the committed log shows that the state had it.
	onlyIfSure
	noRescue
)

// spaceRule says which changes a nearly full disk rejects, besides those with ChangeVaults.Grows.
type spaceRule uint8

const (
	spaceForNew     spaceRule = iota // other changes go on: a wrong PIN must always be counted
	spaceForChanges                  // any change may make the record much larger
	noSpace                          // existing keys cannot be used without the record
)

// unknownKind is the row of every other number. The state stores no such record. The level only
// decides how it is rejected, which all releases must agree on.
var unknownKind = kindRow{level: KMIPLevel, rescue: noRescue}

func (k RecordKind) isKnown() bool { return recordKinds[k].name != "" }

func (k RecordKind) row() *kindRow {
	if !k.isKnown() {
		return &unknownKind
	}
	return &recordKinds[k]
}

// kindsThat returns the known kinds that pass a test, in the order of their numbers.
func kindsThat(test func(RecordKind) bool) (kinds []RecordKind) {
	for number := range len(recordKinds) {
		if k := RecordKind(number); k.isKnown() && test(k) {
			kinds = append(kinds, k)
		}
	}
	return kinds
}

func (k RecordKind) hasMaterial() bool    { return k.row().rescue == withChanges }
func (k RecordKind) isRescued() bool      { return k.hasMaterial() || k.row().rescue == asCreated }
func (k RecordKind) ownsKEK() bool        { return k.row().key == ownKEK }
func (k RecordKind) needsKey() bool       { return k.row().key.class() == ClassSystem }
func (k RecordKind) needsRecordKey() bool { return k.row().sealing == byRecordKey }

func (k RecordKind) isSealedByParent() bool {
	return k.row().sealing == byParentKEK && k.row().parent.ownsKEK()
}

// Traits returns what Tumbler's other packages need to know about the kind.
func (k RecordKind) Traits() recordkind.Traits {
	row := k.row()
	return recordkind.Traits{
		Parent: uint8(row.parent), HasKey: row.key != noKey, OwnsKEK: k.ownsKEK(),
		IsSealedByParent: k.isSealedByParent(), NeedsRecordKey: k.needsRecordKey(),
		HasMaterial: k.hasMaterial(), IsKnownByName: row.isKnownByName, IsReadOften: row.isReadOften,
		IsCounted: row.checkIsMissed != nil,
	}
}
