package order

import (
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
)

// Kind says what an order changes.
type Kind uint8

// Values of Kind.
const (
	Init                 Kind = 1 // create the first master key
	Rotate               Kind = 2 // replace the master key
	Recover              Kind = 3 // give the existing master key to units that do not have it
	Enroll               Kind = 4 // add units to the instance
	Unenroll             Kind = 5 // remove units from the instance
	ChangeAdministrators Kind = 6 // new administrators or thresholds
	Quarantine           Kind = 7 // exclude blobs that no unit can decrypt, so that a rotation can continue
	Restore              Kind = 8 // restore the instance from a backup, with one unit
	DestroyRetiredKey    Kind = 9 // erase a replaced master key that recovery units keep
	Cancel               Kind = 10
	GrantAPIKey          Kind = 11 // create an API key with the role Manager
	Standing             Kind = 12 // allow rotations by a schedule, without further signatures
	EndStanding          Kind = 13 // end a standing order
)

func (k Kind) String() string {
	return nameOf(k, "init", "rotate", "recover", "enroll", "unenroll", "administrators", "quarantine", "restore", "destroy-retired", "cancel", "grant-api-key",
		"standing", "end-standing")
}

// StaysOpen reports whether orders of this kind have several steps. An order of another kind is
// complete as soon as it is accepted.
func (k Kind) StaysOpen() bool { return k == Init || k == Rotate || k == Recover }

// Policy says what programs may do during a rotation.
type Policy uint8

// Values of Policy.
const (
	Restricted Policy = 1 // programs cannot create, import or rotate keys
	Online     Policy = 2 // programs can do everything
)

func (p Policy) String() string { return nameOf(p, "restricted", "online") }

// ApprovalMode says whether a step of an order needs an approval.
type ApprovalMode uint8

// Values of ApprovalMode.
const (
	Automatic     ApprovalMode = 1
	NeedsApproval ApprovalMode = 2
)

func (a ApprovalMode) String() string { return nameOf(a, "automatic", "signed") }

// RetiredKeyPolicy says what recovery units do with the replaced master key.
type RetiredKeyPolicy uint8

// Values of RetiredKeyPolicy.
const (
	Keep    RetiredKeyPolicy = 1
	Destroy RetiredKeyPolicy = 2
	// AfterBreakIn is Destroy for a master key that an intruder may know. The rotation also ends
	// all tokens, sessions and logins, and replaces the key that authenticates records.
	AfterBreakIn RetiredKeyPolicy = 3
)

func (r RetiredKeyPolicy) String() string { return nameOf(r, "keep", "destroy", "after-break-in") }

// UnitRef names a crypto unit in an order by its number. The role and the identity must be those of
// the unit.
type UnitRef struct {
	Number   uint32
	Role     Role
	Identity Identity
}

// BlobRef names a blob by its number in the key store and the SHA-256 of its bytes.
type BlobRef struct {
	Number uint64
	Class  Class
	Digest Digest
}

// Subject has the fields of an order that only some kinds have. The table subjectFields lists them
// for each kind.
type Subject struct {
	// Order and OrderNumber are the digest and the number of the order that is cancelled or ended,
	// or whose blobs are quarantined.
	Order       Digest
	OrderNumber uint64
	// Units are the units that are enrolled or unenrolled, that get the master key, or that
	// continue after a restore. Only a takeover continues with more than one.
	Units []UnitRef
	// Pattern names the master key that is recovered or destroyed.
	Pattern masterkey.Pattern
	// Administrators is the new list of administrators, as Administrators.Encode returns it.
	Administrators []byte
	// Blobs are the blobs to quarantine, in ascending order of their numbers.
	Blobs []BlobRef
	// Backup is the digest of the backup that is restored, and Incarnation the new incarnation of
	// the cluster.
	Backup      Digest
	Incarnation uint64
	// APIKey is the new API key, as APIKey.Encode returns it.
	APIKey []byte
}

// Order is a change that a quorum of administrators signs.
type Order struct {
	Kind        Kind
	Cluster     ID
	Incarnation uint64 // number that grows each time the instance is restored from a backup
	Instance    ID
	// Number is higher than that of every earlier order.
	Number uint64
	// CurrentPattern names the current master key. It is zero for an Init.
	CurrentPattern masterkey.Pattern
	// Units are all units of the instance, including those that the order enrolls or unenrolls, in
	// ascending order of their numbers.
	Units []UnitRef
	// Generator is the number of the unit that generates the new master key or, for a Recover,
	// sends the existing one. If custodians bring the master key instead, Generator is 0, and Parts
	// is the number of key parts.
	Generator uint32
	Parts     uint32
	// Suite says how the master key or its parts are encrypted for the units.
	Suite   Suite
	Subject Subject
	// Administrators is the digest of the list of administrators by which the order must be signed.
	Administrators Digest
	Policy         Policy
	Commit         ApprovalMode     // how StepCommit is approved
	Activate       ApprovalMode     // how StepActivate is approved
	RetiredKey     RetiredKeyPolicy // for the master key that a rotation replaces
	// NotAfter is the last time, in whole seconds, at which a unit may accept the order. An
	// accepted order does not expire.
	NotAfter time.Time
	// Schedule is set only in an order of kind Standing.
	Schedule Schedule
	// DerivedFrom is the standing order (an encoded SignedOrder) that allows this rotation or its
	// cancel. A derived order has no signatures of its own. See DeriveRotation.
	DerivedFrom []byte
	// Retired names the retired keys that the source of a Recover also sends to the recovery units
	// among the targets, the oldest first. It needs feature level 3.
	Retired []masterkey.Pattern
	// RestorePoint is nil unless a Restore has increments or a chosen time. It needs feature
	// level 10.
	RestorePoint *RestorePoint
	// After is zero, or the digest of an order that must be complete before this one is accepted.
	// It needs feature level 11.
	After Digest
	// Since is zero unless a standing order continues an earlier one for other units. Then it says
	// when the present interval began, in whole seconds. It needs feature level 11.
	Since time.Time
	// Takeover is nil unless a Restore is the takeover by a site. It needs feature level 12.
	Takeover *Takeover
}

// Unit returns the unit with the given number. It returns false if the order does not name that
// unit.
func (o *Order) Unit(number uint32) (UnitRef, bool) {
	i := slices.IndexFunc(o.Units, func(u UnitRef) bool { return u.Number == number })
	if i < 0 {
		return UnitRef{}, false
	}
	return o.Units[i], true
}

// Participants returns the numbers of the units that take part in the order: all units or, for a
// Recover, the generator and the units that get the master key.
func (o *Order) Participants() []uint32 {
	numbers := unitNumbers(o.Units)
	if o.Kind != Recover {
		return numbers
	}
	targets := o.Targets()
	return slices.DeleteFunc(numbers, func(n uint32) bool { return n != o.Generator && !slices.Contains(targets, n) })
}

// Targets returns the numbers of the units whose master key registers the order changes.
func (o *Order) Targets() []uint32 {
	if o.Kind == Recover {
		return unitNumbers(o.Subject.Units)
	}
	return unitNumbers(o.Units)
}

// Loaders returns the numbers of the units that must load the master key: all targets except the
// generator, which already has the key.
func (o *Order) Loaders() []uint32 {
	return slices.DeleteFunc(o.Targets(), func(n uint32) bool { return n == o.Generator })
}

func unitNumbers(units []UnitRef) []uint32 {
	numbers := make([]uint32, len(units))
	for i, u := range units {
		numbers[i] = u.Number
	}
	return numbers
}

// The wire structs describe the DER of the messages. They use only INTEGER, OCTET STRING, SEQUENCE
// and UTF8String. Their fields are never reordered or removed.

type wireUnit struct {
	Number   int64
	Role     int64
	Identity []byte
}

type wireBlob struct {
	Number int64
	Class  int64
	Digest []byte
}

type wireSubject struct {
	Order          []byte
	OrderNumber    int64
	Units          []wireUnit
	Pattern        []byte
	Administrators []byte
	Blobs          []wireBlob
	Backup         []byte
	Incarnation    int64
	APIKey         []byte
}

type wireOrder struct {
	Format         int64
	Kind           int64
	Cluster        []byte
	Incarnation    int64
	Instance       []byte
	Number         int64
	CurrentPattern []byte
	Units          []wireUnit
	Generator      int64
	Parts          int64
	Suite          int64
	Subject        wireSubject
	Administrators []byte
	Policy         int64
	Commit         int64
	Activate       int64
	RetiredKey     int64
	NotAfter       int64 // Unix time in seconds

	// An order without these fields has the same bytes as at feature level 1.
	Schedule    wireSchedule `asn1:"optional"`
	DerivedFrom []byte       `asn1:"optional,omitempty"`
	Retired     [][]byte     `asn1:"optional,omitempty,tag:0"` // the tag tells it from Schedule

	RestorePoint wireRestorePoint `asn1:"optional,tag:1"`
	After        []byte           `asn1:"optional,omitempty,tag:2"`
	Since        int64            `asn1:"optional,tag:3"` // Unix time in seconds
	Takeover     wireTakeover     `asn1:"optional,tag:4"`
}

// Encode returns the DER of the order. It returns the error of Check if the order is invalid.
func (o *Order) Encode() ([]byte, error) {
	if err := o.Check(); err != nil {
		return nil, err
	}
	return encode(o.toWire())
}

func (o *Order) toWire() wireOrder {
	return wireOrder{
		Format: formatVersion, Kind: int64(o.Kind), Cluster: o.Cluster[:], Incarnation: int64(o.Incarnation),
		Instance: o.Instance[:], Number: int64(o.Number), CurrentPattern: emptyIfZero(o.CurrentPattern[:]),
		Units: toWireUnits(o.Units), Generator: int64(o.Generator), Parts: int64(o.Parts), Suite: int64(o.Suite),
		Subject: wireSubject{
			Order: emptyIfZero(o.Subject.Order[:]), OrderNumber: int64(o.Subject.OrderNumber),
			Units: toWireUnits(o.Subject.Units), Pattern: emptyIfZero(o.Subject.Pattern[:]),
			Administrators: o.Subject.Administrators, Blobs: toWireBlobs(o.Subject.Blobs),
			Backup: emptyIfZero(o.Subject.Backup[:]), Incarnation: int64(o.Subject.Incarnation), APIKey: o.Subject.APIKey,
		},
		Administrators: o.Administrators[:], Policy: int64(o.Policy), Commit: int64(o.Commit),
		Activate: int64(o.Activate), RetiredKey: int64(o.RetiredKey), NotAfter: o.NotAfter.Unix(),
		Schedule: toWireSchedule(o.Schedule), DerivedFrom: o.DerivedFrom, Retired: toWirePatterns(o.Retired),
		RestorePoint: toWireRestorePoint(o.RestorePoint), After: emptyIfZero(o.After[:]), Since: optionalSeconds(o.Since),
		Takeover: toWireTakeover(o.Takeover),
	}
}

// DecodeOrder decodes an order. It returns ErrMalformed for anything that Encode does not write.
func DecodeOrder(der []byte) (*Order, error) {
	var w wireOrder
	r := decode(der, &w, "order")
	r.format(w.Format)
	o := &Order{
		Kind: Kind(r.enum(w.Kind, uint8(EndStanding), "kind")), Incarnation: r.u64(w.Incarnation, "incarnation"),
		Number: r.u64(w.Number, "number"), Units: r.units(w.Units), Generator: r.u32(w.Generator, "generator"),
		Parts: r.u32(w.Parts, "parts"), Suite: Suite(r.enum(w.Suite, 255, "suite")),
		Policy: Policy(r.enum(w.Policy, 255, "policy")), Commit: ApprovalMode(r.enum(w.Commit, 255, "commit")),
		Activate: ApprovalMode(r.enum(w.Activate, 255, "activate")), RetiredKey: RetiredKeyPolicy(r.enum(w.RetiredKey, 255, "retired key")),
		NotAfter: time.Unix(w.NotAfter, 0).UTC(), Schedule: r.schedule(w.Schedule), DerivedFrom: w.DerivedFrom,
		Retired: r.patterns(w.Retired), RestorePoint: r.restorePoint(w.RestorePoint), Since: r.optionalTime(w.Since, "since"),
		Takeover: r.takeover(w.Takeover),
		Subject: Subject{
			OrderNumber: r.u64(w.Subject.OrderNumber, "subject order number"), Units: r.units(w.Subject.Units),
			Administrators: w.Subject.Administrators, Blobs: r.blobs(w.Subject.Blobs),
			Incarnation: r.u64(w.Subject.Incarnation, "subject incarnation"), APIKey: w.Subject.APIKey,
		},
	}
	r.fixed(o.Cluster[:], w.Cluster, "cluster")
	r.fixed(o.Instance[:], w.Instance, "instance")
	r.optional(o.CurrentPattern[:], w.CurrentPattern, "current pattern")
	r.fixed(o.Administrators[:], w.Administrators, "administrators")
	r.optional(o.After[:], w.After, "after")
	r.optional(o.Subject.Order[:], w.Subject.Order, "subject order")
	r.optional(o.Subject.Pattern[:], w.Subject.Pattern, "subject pattern")
	r.optional(o.Subject.Backup[:], w.Subject.Backup, "subject backup")
	return decoded(r, o)
}

// optionalSeconds returns the Unix time, or 0 for the zero time.
func optionalSeconds(t time.Time) int64 { return max(t.Unix(), 0) }

func isOptionalTime(t time.Time) bool {
	return t.IsZero() || t.Unix() > 0 && t.Nanosecond() == 0 && t.Unix() < 1<<33
}

func (r *wireReader) optionalTime(seconds int64, what string) (t time.Time) {
	if seconds < 0 {
		r.fail(what, "it is negative")
	} else if seconds > 0 {
		t = time.Unix(seconds, 0).UTC()
	}
	return t
}

func toWireUnits(units []UnitRef) []wireUnit {
	w := make([]wireUnit, len(units))
	for i, u := range units {
		w[i] = wireUnit{int64(u.Number), int64(u.Role), u.Identity[:]}
	}
	return w
}

func (r *wireReader) units(w []wireUnit) []UnitRef {
	var units []UnitRef
	for _, u := range w {
		ref := UnitRef{Number: r.u32(u.Number, "unit number"), Role: Role(r.enum(u.Role, uint8(Recovery), "unit role"))}
		r.fixed(ref.Identity[:], u.Identity, "unit identity")
		units = append(units, ref)
	}
	return units
}

func toWireBlobs(blobs []BlobRef) []wireBlob {
	w := make([]wireBlob, len(blobs))
	for i, b := range blobs {
		w[i] = wireBlob{int64(b.Number), int64(b.Class), b.Digest[:]}
	}
	return w
}

func (r *wireReader) blobs(w []wireBlob) []BlobRef {
	var blobs []BlobRef
	for _, b := range w {
		ref := BlobRef{Number: r.u64(b.Number, "blob number"), Class: Class(r.enum(b.Class, uint8(EP11), "blob class"))}
		r.fixed(ref.Digest[:], b.Digest, "blob digest")
		blobs = append(blobs, ref)
	}
	return blobs
}
