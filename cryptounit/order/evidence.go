package order

import (
	"errors"
	"fmt"
	"math"

	"tumbler/cryptounit/masterkey"
)

// Errors for messages that do not belong to the order.
var (
	ErrAdministratorsMismatch = errors.New("the order names other administrators or thresholds")
	ErrForeignEvidence        = errors.New("the evidence contains a message about another order, cluster or unit")
)

// Evidence is an order with all messages about it. Crypto units check it before each step. When the
// order is complete, its evidence is the receipt for auditors.
type Evidence struct {
	Order SignedOrder
	// Administrators is the list of the administrators who signed the order, as
	// Administrators.Encode returns it.
	Administrators []byte
	Statements     []SignedStatement
	Approvals      []SignedApproval
	// Cancel is the order that ends this one, of kind Cancel or Restore, or nil.
	Cancel *SignedOrder
	// Quarantines are the orders that quarantine blobs during this order.
	Quarantines []SignedOrder
	// LastBlob is the highest blob number, and KeyCounts the number of blobs of each class, when
	// the rewrap started.
	LastBlob  uint64
	KeyCounts Counts
}

// DecodedEvidence is Evidence after decoding. Its signatures are verified only if the evidence
// comes from Evidence.Verify.
type DecodedEvidence struct {
	Order      *Order
	Digest     Digest // digest of the order
	Statements []*Statement
	Approvals  []*Approval
	Cancel     *Order
	// Quarantined is the number of quarantined blobs of each class. A blob that two orders name
	// counts once.
	Quarantined Counts
	LastBlob    uint64
	KeyCounts   Counts

	quarantinedBlobs map[uint64]bool // numbers of the quarantined blobs
}

// Decode decodes the evidence, but verifies no signature. Only the replicated state uses it: the
// leader verifies the signatures before a message enters the log, and each crypto unit verifies
// them before it acts.
func (e *Evidence) Decode() (*DecodedEvidence, error) {
	return e.decodeWith(
		func(s *SignedOrder) (*Order, error) { return s.Decode() },
		func(s *SignedStatement, _ Identity) (*Statement, error) { return s.Decode() },
		func(s *SignedApproval) (*Approval, error) { return DecodeApproval(s.Approval) },
	)
}

// Verify decodes the evidence and verifies every signature. Administrators must be on the list
// admins, which the caller trusts. Units must have the identities that the order names.
func (e *Evidence) Verify(admins *Administrators) (*DecodedEvidence, error) {
	return e.decodeWith(
		func(s *SignedOrder) (*Order, error) { return s.Verify(admins) },
		func(s *SignedStatement, identity Identity) (*Statement, error) { return s.Verify(identity) },
		func(s *SignedApproval) (*Approval, error) { return s.Verify(admins) },
	)
}

// decodeWith decodes each message of the evidence with one of the three functions, and checks that
// the messages belong together.
func (e *Evidence) decodeWith(
	readOrder func(*SignedOrder) (*Order, error),
	readStatement func(*SignedStatement, Identity) (*Statement, error),
	readApproval func(*SignedApproval) (*Approval, error),
) (*DecodedEvidence, error) {
	o, err := readOrder(&e.Order)
	if err != nil {
		return nil, err
	}
	r := &DecodedEvidence{Order: o, Digest: e.Order.Digest(), LastBlob: e.LastBlob, KeyCounts: e.KeyCounts}
	for i := range e.Statements {
		claimed, err := e.Statements[i].Decode()
		if err != nil {
			return nil, err
		}
		unit, ok := o.Unit(claimed.Unit)
		if !ok {
			return nil, errUnitNotInOrder(claimed)
		}
		s, err := readStatement(&e.Statements[i], unit.Identity)
		if err != nil {
			return nil, err
		}
		if err := r.AddStatement(s); err != nil {
			return nil, err
		}
	}
	for i := range e.Approvals {
		a, err := readApproval(&e.Approvals[i])
		if err != nil {
			return nil, err
		}
		if err := r.AddApproval(a); err != nil {
			return nil, err
		}
	}
	for i := range e.Quarantines {
		q, err := readOrder(&e.Quarantines[i])
		if err != nil {
			return nil, err
		}
		if err := r.AddQuarantine(q); err != nil {
			return nil, err
		}
	}
	if e.Cancel != nil {
		cancel, err := readOrder(e.Cancel)
		if err != nil {
			return nil, err
		}
		return r, r.SetCancel(cancel)
	}
	return r, nil
}

func errUnitNotInOrder(s *Statement) error {
	return fmt.Errorf("%w: there is a statement of unit %d, which the order does not name", ErrForeignEvidence, s.Unit)
}

// AddStatement adds a statement. It returns ErrForeignEvidence if the statement is not about this
// order, or has an importer key of another suite than the order.
func (r *DecodedEvidence) AddStatement(s *Statement) error {
	if s.Order != r.Digest || s.Cluster != r.Order.Cluster || s.Incarnation != r.Order.Incarnation {
		return fmt.Errorf("%w: the statement %v of unit %d is about order %v", ErrForeignEvidence, s.Kind, s.Unit, s.Order)
	}
	if _, ok := r.Order.Unit(s.Unit); !ok {
		return errUnitNotInOrder(s)
	}
	if s.Kind == Ready && len(s.ImporterKey) != r.Order.Suite.ImporterKeySize() {
		return fmt.Errorf("%w: the importer key of unit %d is not of suite %v, which the order names", ErrForeignEvidence, s.Unit, r.Order.Suite)
	}
	r.Statements = append(r.Statements, s)
	return nil
}

// AddApproval adds an approval. It returns ErrForeignEvidence if the approval is not about this
// order.
func (r *DecodedEvidence) AddApproval(a *Approval) error {
	if a.Order != r.Digest || a.Cluster != r.Order.Cluster || a.Incarnation != r.Order.Incarnation {
		return fmt.Errorf("%w: the approval of %v is about order %v", ErrForeignEvidence, a.Step, a.Order)
	}
	r.Approvals = append(r.Approvals, a)
	return nil
}

// AddQuarantine adds an order that quarantines blobs. It returns ErrForeignEvidence if that order
// does not name this one.
func (r *DecodedEvidence) AddQuarantine(q *Order) error {
	if q.Kind != Quarantine || q.Subject.Order != r.Digest || q.Cluster != r.Order.Cluster || q.Incarnation != r.Order.Incarnation {
		return fmt.Errorf("%w: order %d (%v) does not quarantine blobs of this order", ErrForeignEvidence, q.Number, q.Kind)
	}
	if r.quarantinedBlobs == nil {
		r.quarantinedBlobs = map[uint64]bool{}
	}
	for _, b := range q.Subject.Blobs {
		if !r.quarantinedBlobs[b.Number] {
			r.quarantinedBlobs[b.Number] = true
			r.Quarantined = r.Quarantined.Add(b.Class, 1)
		}
	}
	return nil
}

// SetCancel sets the order that ends this one. It returns ErrForeignEvidence unless that is a
// cancel that names this order, or a restore of its instance.
func (r *DecodedEvidence) SetCancel(cancel *Order) error {
	ends := cancel.Kind == Cancel && cancel.Subject.Order == r.Digest && cancel.Subject.OrderNumber == r.Order.Number ||
		cancel.Kind == Restore
	if !ends || cancel.Cluster != r.Order.Cluster || cancel.Incarnation != r.Order.Incarnation || cancel.Instance != r.Order.Instance {
		return fmt.Errorf("%w: order %d (%v) does not cancel this order", ErrForeignEvidence, cancel.Number, cancel.Kind)
	}
	r.Cancel = cancel
	return nil
}

// LatestStatement returns the last statement of a kind by a unit, or nil.
func (r *DecodedEvidence) LatestStatement(kind StatementKind, unit uint32) *Statement {
	for i := len(r.Statements) - 1; i >= 0; i-- {
		if s := r.Statements[i]; s.Kind == kind && s.Unit == unit {
			return s
		}
	}
	return nil
}

// LatestApproval returns the last approval of a step, or nil.
func (r *DecodedEvidence) LatestApproval(step Step) *Approval {
	for i := len(r.Approvals) - 1; i >= 0; i-- {
		if a := r.Approvals[i]; a.Step == step {
			return a
		}
	}
	return nil
}

// Pattern returns the verification pattern of the order's master key. It returns an error if no
// statement names a pattern yet. It returns ErrConflictingPatterns if two statements name different
// patterns, or if a Recover names another one than the statements, and ErrSameAsCurrent if a
// rotation would not change the master key.
func (r *DecodedEvidence) Pattern() (masterkey.Pattern, error) {
	var p masterkey.Pattern
	for _, s := range r.Statements {
		if s.Pattern.IsZero() {
			continue
		}
		if !p.IsZero() && s.Pattern != p {
			return p, fmt.Errorf("%w: %v and %v", ErrConflictingPatterns, p, s.Pattern)
		}
		p = s.Pattern
	}
	switch {
	case p.IsZero():
		return p, errNoPattern
	case r.Order.Kind == Rotate && p == r.Order.CurrentPattern:
		return p, ErrSameAsCurrent
	case r.Order.Kind == Recover && p != r.Order.Subject.Pattern:
		return p, fmt.Errorf("%w: the order recovers master key %v, but a statement names %v", ErrConflictingPatterns, r.Order.Subject.Pattern, p)
	}
	return p, nil
}

type wireEvidence struct {
	Format         int64
	Order          []byte
	Administrators []byte
	Statements     [][]byte
	Approvals      [][]byte
	Cancel         []byte
	Quarantines    [][]byte
	LastBlob       int64
	KeyCounts      []int64
}

// Encode returns the DER of the evidence.
func (e *Evidence) Encode() ([]byte, error) {
	if max(e.LastBlob, e.KeyCounts[0], e.KeyCounts[1], e.KeyCounts[2]) > math.MaxInt64 {
		return nil, malformed("evidence: the last blob or a number of blobs is out of range")
	}
	w := wireEvidence{Format: formatVersion, Administrators: e.Administrators, LastBlob: int64(e.LastBlob), KeyCounts: toWireCounts(e.KeyCounts)}
	var err error
	add := func(v encoder) []byte {
		der, failed := v.Encode()
		err = errors.Join(err, failed)
		return der
	}
	w.Order = add(&e.Order)
	for i := range e.Statements {
		w.Statements = append(w.Statements, add(&e.Statements[i]))
	}
	for i := range e.Approvals {
		w.Approvals = append(w.Approvals, add(&e.Approvals[i]))
	}
	for i := range e.Quarantines {
		w.Quarantines = append(w.Quarantines, add(&e.Quarantines[i]))
	}
	if e.Cancel != nil {
		w.Cancel = add(e.Cancel)
	}
	if err != nil {
		return nil, err
	}
	return encode(w)
}

// DecodeEvidence decodes evidence. It does not verify signatures.
func DecodeEvidence(der []byte) (*Evidence, error) {
	var w wireEvidence
	r := decode(der, &w, "evidence")
	r.format(w.Format)
	e := &Evidence{
		Administrators: w.Administrators, LastBlob: r.u64(w.LastBlob, "last blob"), KeyCounts: r.counts(w.KeyCounts),
		Statements: decodeAll(r, w.Statements, DecodeSignedStatement), Approvals: decodeAll(r, w.Approvals, DecodeSignedApproval),
		Quarantines: decodeAll(r, w.Quarantines, DecodeSignedOrder),
	}
	for _, signed := range decodeAll(r, [][]byte{w.Order}, DecodeSignedOrder) {
		e.Order = signed
	}
	if len(w.Cancel) > 0 {
		for _, signed := range decodeAll(r, [][]byte{w.Cancel}, DecodeSignedOrder) {
			e.Cancel = &signed
		}
	}
	return decoded(r, e)
}
