package order

import (
	"fmt"
	"math"
	"reflect"

	"tumbler/cryptounit/masterkey"
)

// StatementKind says what a statement is about.
type StatementKind uint8

// Values of StatementKind. All except ReportOnly are about an order.
const (
	ReportOnly    StatementKind = 1 // the unit reports its state
	Ready         StatementKind = 2 // the unit accepted the order and made an importer key
	Generated     StatementKind = 3 // the unit has the master key of the order, and encrypted it for the other units
	Loaded        StatementKind = 4 // the master key is in the unit's new register
	Committed     StatementKind = 5 // the unit can encrypt under the master key in its new register
	Verified      StatementKind = 6 // every blob of a partition has the same content under both master keys
	Activated     StatementKind = 7 // the new master key is in the unit's current register
	Cleared       StatementKind = 8 // the unit's new register is empty after a cancel
	CannotDecrypt StatementKind = 9 // the unit cannot decrypt a blob
)

func (k StatementKind) String() string {
	return nameOf(k, "report", "ready", "generated", "loaded", "committed", "verified", "activated", "cleared", "cannot-open")
}

// Report is the state of a crypto unit.
type Report struct {
	Role      Role
	Instance  ID
	Registers masterkey.Registers
	// Administrators is the unit's list of administrators, as Administrators.Encode returns it.
	Administrators []byte
	LastOrder      uint64 // number of the last order that the unit accepted
	OpenOrder      Digest // order that the unit has not completed, or zero
	Retired        uint32 // number of retired keys
}

// EnvelopeRef names the envelope with the master key for a unit.
type EnvelopeRef struct {
	Unit   uint32
	Digest Digest
}

// Verification says that every blob of a partition has the same content under both master keys. A
// partition is a range of blob numbers.
type Verification struct {
	Partition uint32
	Pass      uint32 // number of the attempt to rewrap the partition, from 1
	LastBlob  uint64 // the blobs 1 to LastBlob are divided into partitions, see PartitionRange
	Counts    Counts // number of blobs in the partition
}

// Statement is what a crypto unit says about itself after a step. The unit signs it only after the
// unit's file contains the result of the step. The table statementFields lists the fields that each
// kind has.
type Statement struct {
	Kind         StatementKind
	Cluster      ID
	Incarnation  uint64
	Order        Digest // zero for ReportOnly
	Unit         uint32
	Generation   uint64 // number that grows with each change of the unit
	Report       *Report
	ImporterKey  []byte // public key to which the master key is encrypted for this unit
	Pattern      masterkey.Pattern
	Envelopes    []EnvelopeRef
	Verification *Verification
	Blob         *BlobRef
}

// statementFields lists the fields that each kind of statement has, in addition to the first six.
var statementFields = map[StatementKind]string{
	ReportOnly:    "report",
	Ready:         "report, importer key",
	Generated:     "pattern", // and envelopes, if other units must load the master key
	Loaded:        "pattern",
	Committed:     "pattern",
	Verified:      "verification",
	Activated:     "pattern",
	Cleared:       "",
	CannotDecrypt: "blob",
}

func (s *Statement) check() error {
	want, known := statementFields[s.Kind]
	r, v, b := s.Report, s.Verification, s.Blob
	switch n := len(s.ImporterKey); {
	case !known:
		return fmt.Errorf("kind %d is unknown", s.Kind)
	case s.Unit == 0 || s.Generation == 0 || s.Generation > math.MaxInt64 || s.Incarnation > math.MaxInt64:
		return fmt.Errorf("the unit or the generation is 0, or the generation or the incarnation is out of range")
	case (s.Kind == ReportOnly) != s.Order.IsZero():
		return fmt.Errorf("a report must name no order, and every other statement must name one")
	case n > 0 && n != SuiteHPKE.ImporterKeySize() && n != SuiteRSA.ImporterKeySize() && n != SuiteECDH.ImporterKeySize():
		return fmt.Errorf("the importer key has %d bytes, which no suite has", n)
	case r != nil && (r.Role != Operational && r.Role != Recovery || r.LastOrder > math.MaxInt64):
		return fmt.Errorf("report: the role %v is unknown, or the last order %d is out of range", r.Role, r.LastOrder)
	case v != nil && max(v.LastBlob, v.Counts[0], v.Counts[1], v.Counts[2]) > math.MaxInt64:
		return fmt.Errorf("verification of partition %d: the last blob (%d) or a number of blobs is out of range", v.Partition, v.LastBlob)
	case b != nil && (b.Number == 0 || b.Number > math.MaxInt64 || b.Class < SystemInternal || b.Class > EP11 || b.Digest.IsZero()):
		return fmt.Errorf("blob %d of class %d: the number or the class is out of range, or the digest is missing", b.Number, b.Class)
	}
	if r != nil {
		if err := r.Registers.Check(); err != nil {
			return fmt.Errorf("report: %w", err)
		}
	}
	if err := checkFields(want,
		field{"report", r != nil}, field{"importer key", len(s.ImporterKey) > 0}, field{"pattern", !s.Pattern.IsZero()},
		field{"envelopes", len(s.Envelopes) > 0 && s.Kind != Generated}, field{"verification", v != nil}, field{"blob", b != nil},
	); err != nil {
		return fmt.Errorf("%v: %w", s.Kind, err)
	}
	return nil
}

// SameExceptGeneration reports whether s and t say the same about an order. Only their generations
// and reports may differ.
func (s *Statement) SameExceptGeneration(t *Statement) bool {
	if s.Kind != t.Kind || s.Unit != t.Unit || s.Kind == ReportOnly {
		return false
	}
	a, b := *s, *t
	a.Generation, b.Generation = 0, 0
	a.Report, b.Report = nil, nil
	return reflect.DeepEqual(a, b)
}

// SignedStatement is an encoded Statement with the signature of the crypto unit.
type SignedStatement struct {
	Statement []byte
	UnitSignature
}

// SignStatement signs a statement. sign must return the Ed25519 signature that belongs to identity.
func SignStatement(s *Statement, identity Identity, sign func(message []byte) []byte) (*SignedStatement, error) {
	der, err := s.Encode()
	if err != nil {
		return nil, err
	}
	signature, err := signAsUnit(identity, sign, "statement/"+s.Kind.String(), der)
	return &SignedStatement{der, signature}, err
}

// Decode returns the statement. It does not verify the signature.
func (s *SignedStatement) Decode() (*Statement, error) { return DecodeStatement(s.Statement) }

// Verify returns the statement if identity signed it.
func (s *SignedStatement) Verify(identity Identity) (*Statement, error) {
	statement, err := s.Decode()
	if err != nil {
		return nil, err
	}
	if !s.verify(identity, "statement/"+statement.Kind.String(), s.Statement) {
		return nil, fmt.Errorf("%w: unit %d, %v", ErrStatementSignature, statement.Unit, statement.Kind)
	}
	return statement, nil
}

// VerifyReport decodes a signed statement. It returns the statement if it is a report that the unit
// with this number and identity has signed.
func VerifyReport(der []byte, unit uint32, identity Identity) (*Statement, error) {
	signed, err := DecodeSignedStatement(der)
	if err != nil {
		return nil, err
	}
	s, err := signed.Verify(identity)
	if err != nil {
		return nil, err
	}
	if s.Kind != ReportOnly || s.Unit != unit {
		return nil, malformed("the statement is a %v of unit %d, not a report of unit %d", s.Kind, s.Unit, unit)
	}
	return s, nil
}

type wireReport struct {
	Role           int64
	Instance       []byte
	Current        int64
	CurrentPattern []byte
	New            int64
	NewPattern     []byte
	Administrators []byte
	LastOrder      int64
	OpenOrder      []byte
	Retired        int64
}

type wireEnvelopeRef struct {
	Unit   int64
	Digest []byte
}

type wireVerification struct {
	Partition int64
	Pass      int64
	LastBlob  int64
	Counts    []int64
}

// In wireStatement, a part that only some kinds have is a list with at most one element.
type wireStatement struct {
	Format       int64
	Kind         int64
	Cluster      []byte
	Incarnation  int64
	Order        []byte
	Unit         int64
	Generation   int64
	Report       []wireReport
	ImporterKey  []byte
	Pattern      []byte
	Envelopes    []wireEnvelopeRef
	Verification []wireVerification
	Blob         []wireBlob
}

// Encode returns the DER of the statement. It returns ErrMalformed if the statement does not have
// the fields of its kind.
func (s *Statement) Encode() ([]byte, error) {
	if err := s.check(); err != nil {
		return nil, malformed("statement: %w", err)
	}
	w := wireStatement{
		Format: formatVersion, Kind: int64(s.Kind), Cluster: emptyIfZero(s.Cluster[:]), Incarnation: int64(s.Incarnation),
		Order: emptyIfZero(s.Order[:]), Unit: int64(s.Unit), Generation: int64(s.Generation),
		ImporterKey: s.ImporterKey, Pattern: emptyIfZero(s.Pattern[:]),
	}
	if r := s.Report; r != nil {
		w.Report = []wireReport{{
			int64(r.Role), emptyIfZero(r.Instance[:]), int64(r.Registers.Current), emptyIfZero(r.Registers.CurrentPattern[:]),
			int64(r.Registers.New), emptyIfZero(r.Registers.NewPattern[:]), r.Administrators,
			int64(r.LastOrder), emptyIfZero(r.OpenOrder[:]), int64(r.Retired),
		}}
	}
	for i := range s.Envelopes {
		w.Envelopes = append(w.Envelopes, wireEnvelopeRef{int64(s.Envelopes[i].Unit), s.Envelopes[i].Digest[:]})
	}
	if v := s.Verification; v != nil {
		w.Verification = []wireVerification{{int64(v.Partition), int64(v.Pass), int64(v.LastBlob), toWireCounts(v.Counts)}}
	}
	if s.Blob != nil {
		w.Blob = toWireBlobs([]BlobRef{*s.Blob})
	}
	return encode(w)
}

func DecodeStatement(der []byte) (*Statement, error) {
	var w wireStatement
	r := decode(der, &w, "statement")
	r.format(w.Format)
	s := &Statement{
		Kind: StatementKind(r.enum(w.Kind, uint8(CannotDecrypt), "kind")), Incarnation: r.u64(w.Incarnation, "incarnation"),
		Unit: r.u32(w.Unit, "unit"), Generation: r.u64(w.Generation, "generation"),
	}
	if len(w.ImporterKey) > 0 {
		s.ImporterKey = w.ImporterKey
	}
	r.optional(s.Cluster[:], w.Cluster, "cluster")
	r.optional(s.Order[:], w.Order, "order")
	r.optional(s.Pattern[:], w.Pattern, "pattern")
	for _, e := range w.Envelopes {
		name := EnvelopeRef{Unit: r.u32(e.Unit, "envelope unit")}
		r.fixed(name.Digest[:], e.Digest, "envelope digest")
		s.Envelopes = append(s.Envelopes, name)
	}
	if len(w.Report) > 1 || len(w.Verification) > 1 || len(w.Blob) > 1 {
		r.fail("statement", "more than one report, verification or blob")
	}
	for _, report := range w.Report {
		s.Report = r.report(report)
	}
	for _, v := range w.Verification {
		s.Verification = &Verification{
			Partition: r.u32(v.Partition, "partition"), Pass: r.u32(v.Pass, "pass"), LastBlob: r.u64(v.LastBlob, "last blob"), Counts: r.counts(v.Counts),
		}
	}
	for _, blob := range r.blobs(w.Blob) {
		s.Blob = &blob
	}
	return decoded(r, s)
}

func (r *wireReader) report(w wireReport) *Report {
	report := &Report{
		Role: Role(r.enum(w.Role, uint8(Recovery), "role")), Administrators: w.Administrators,
		LastOrder: r.u64(w.LastOrder, "last order"), Retired: r.u32(w.Retired, "retired keys"),
		Registers: masterkey.Registers{
			Current: masterkey.CurrentRegisterState(r.enum(w.Current, 255, "current register")),
			New:     masterkey.NewRegisterState(r.enum(w.New, 255, "new register")),
		},
	}
	r.optional(report.Instance[:], w.Instance, "instance")
	r.optional(report.Registers.CurrentPattern[:], w.CurrentPattern, "current pattern")
	r.optional(report.Registers.NewPattern[:], w.NewPattern, "new pattern")
	r.optional(report.OpenOrder[:], w.OpenOrder, "open order")
	return report
}

func toWireCounts(c Counts) []int64 { return []int64{int64(c[0]), int64(c[1]), int64(c[2])} }

func (r *wireReader) counts(w []int64) (c Counts) {
	if len(w) != len(c) {
		r.fail("counts", "there are %d, not one for each class", len(w))
		return c
	}
	for i, n := range w {
		c[i] = r.u64(n, "count")
	}
	return c
}

// Encode returns the DER of the statement with its signature.
func (s *SignedStatement) Encode() ([]byte, error) {
	return encodeUnitSigned(s.Statement, s.UnitSignature)
}

// DecodeSignedStatement decodes a statement with its signature. It does not verify the signature.
func DecodeSignedStatement(der []byte) (*SignedStatement, error) {
	r, document, signature := decodeUnitSigned(der, "signed statement")
	if r.err == nil {
		_, r.err = DecodeStatement(document)
	}
	return decoded(r, &SignedStatement{document, signature})
}
