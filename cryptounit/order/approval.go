package order

import (
	"fmt"
	"math"
	"time"

	"tumbler/cryptounit/masterkey"
)

// Step is a step of an order.
type Step uint8

// Values of Step.
const (
	StepPrepare      Step = 1  // make an importer key, to which the master key is encrypted
	StepGenerate     Step = 2  // generate the master key, and encrypt it for the other units
	StepLoad         Step = 3  // load the master key into the new register
	StepCommit       Step = 4  // allow the unit to encrypt under the master key in the new register
	StepRewrap       Step = 5  // encrypt the blobs under the new master key
	StepActivate     Step = 6  // move the master key from the new register to the current one
	StepClearNew     Step = 7  // clear the new register after a cancel
	StepSetImmediate Step = 8  // activate the master key of an Init with key parts
	StepClearCurrent Step = 9  // erase the current master key of one unit
	StepZeroize      Step = 10 // erase everything in one unit
)

func (s Step) String() string {
	return nameOf(s, "prepare", "generate", "load", "commit", "rewrap", "activate", "clear", "set-immediate", "clear-current", "zeroize")
}

// Approval is what administrators sign for one step. For commit, activate and set-immediate it
// names an order and the pattern of its master key. For clear-current and zeroize it names a unit.
type Approval struct {
	Step        Step
	Cluster     ID
	Incarnation uint64
	Order       Digest
	Pattern     masterkey.Pattern
	Unit        Identity
	// Generation must be the present generation of the unit's file. The step changes it, so the
	// approval is valid only once.
	Generation uint64
	// NotAfter is zero, or the last time at which the approval is accepted, in whole seconds. It
	// needs feature level 11.
	NotAfter time.Time
}

type wireApproval struct {
	Format      int64
	Step        int64
	Cluster     []byte
	Incarnation int64
	Order       []byte
	Pattern     []byte
	Unit        []byte
	Generation  int64
	NotAfter    int64 `asn1:"optional"` // Unix time in seconds
}

// Encode returns the DER of the approval. It returns ErrMalformed if the approval does not have the
// fields of its step.
func (a *Approval) Encode() ([]byte, error) {
	if err := a.check(); err != nil {
		return nil, err
	}
	return encode(wireApproval{
		formatVersion, int64(a.Step), emptyIfZero(a.Cluster[:]), int64(a.Incarnation),
		emptyIfZero(a.Order[:]), emptyIfZero(a.Pattern[:]), emptyIfZero(a.Unit[:]), int64(a.Generation), optionalSeconds(a.NotAfter),
	})
}

func (a *Approval) check() error {
	if a.Incarnation > math.MaxInt64 || a.Generation > math.MaxInt64 || !isOptionalTime(a.NotAfter) {
		return malformed("approval: the incarnation, the generation or the expiry is out of range")
	}
	switch a.Step {
	case StepCommit, StepActivate, StepSetImmediate:
		if a.Order.IsZero() || a.Pattern.IsZero() || !a.Unit.IsZero() || a.Generation != 0 {
			return malformed("approval: for %v it must name an order and a pattern, and no unit", a.Step)
		}
	case StepClearCurrent, StepZeroize:
		if !a.Order.IsZero() || a.Unit.IsZero() || a.Generation == 0 {
			return malformed("approval: for %v it must name a unit and its generation, and no order", a.Step)
		}
	case StepPrepare, StepGenerate, StepLoad, StepRewrap, StepClearNew:
		return malformed("approval: the step %v needs no approval", a.Step)
	default:
		return malformed("approval: the step %d is unknown", a.Step)
	}
	return nil
}

func DecodeApproval(der []byte) (*Approval, error) {
	var w wireApproval
	r := decode(der, &w, "approval")
	r.format(w.Format)
	a := &Approval{
		Step: Step(r.enum(w.Step, uint8(StepZeroize), "step")), Incarnation: r.u64(w.Incarnation, "incarnation"),
		Generation: r.u64(w.Generation, "generation"), NotAfter: r.optionalTime(w.NotAfter, "expiry"),
	}
	r.optional(a.Cluster[:], w.Cluster, "cluster")
	r.optional(a.Order[:], w.Order, "order")
	r.optional(a.Pattern[:], w.Pattern, "pattern")
	r.optional(a.Unit[:], w.Unit, "unit")
	return decoded(r, a)
}

// HasExpired reports whether it is too late for the approval.
func (a *Approval) HasExpired(now time.Time) bool {
	return !a.NotAfter.IsZero() && now.After(a.NotAfter)
}

// Threshold returns how many of the given administrators must sign the approval: one for activate
// and set-immediate, otherwise a quorum.
func (a *Approval) Threshold(admins *Administrators) uint32 {
	if a.Step == StepActivate || a.Step == StepSetImmediate {
		return 1
	}
	return admins.SignatureThreshold
}

// SignedApproval is an encoded Approval with signatures of administrators.
type SignedApproval struct {
	Approval   []byte
	Signatures []Signature
}

// Sign adds the signature of the administrator by.
func (s *SignedApproval) Sign(by Signer) error {
	return addSignature(&s.Signatures, by, "approval", s.Approval)
}

// Signers returns the administrators who have signed so far. It returns an error if a signature is
// invalid, or if a signer is not on the list.
func (s *SignedApproval) Signers(admins *Administrators) ([]Administrator, error) {
	return verifySigners(s.Signatures, admins, "approval", s.Approval)
}

// Verify returns the approval if enough of the given administrators have signed it, and nobody
// else.
func (s *SignedApproval) Verify(admins *Administrators) (*Approval, error) {
	a, err := DecodeApproval(s.Approval)
	if err != nil {
		return nil, err
	}
	if err := verifyQuorum(s.Signatures, admins, a.Threshold(admins), "approval", s.Approval); err != nil {
		return nil, fmt.Errorf("verifying the approval of %v: %w", a.Step, err)
	}
	return a, nil
}

// Encode returns the DER of the approval with its signatures.
func (s *SignedApproval) Encode() ([]byte, error) { return encodeSigned(s.Approval, s.Signatures) }

// DecodeSignedApproval decodes an approval with its signatures. It does not verify the signatures.
func DecodeSignedApproval(der []byte) (*SignedApproval, error) {
	r, document, sigs := decodeSigned(der, "signed approval")
	if r.err == nil {
		_, r.err = DecodeApproval(document)
	}
	return decoded(r, &SignedApproval{document, sigs})
}

// SignedAdministrators is the first list of administrators of a unit in imprint mode, which is the
// state of a unit that has no administrators yet. Administrators on the list sign it together with
// the unit's identity, so the list is valid for that unit only.
type SignedAdministrators struct {
	Administrators []byte // as Administrators.Encode returns them
	Signatures     []Signature
}

type wireImprint struct {
	Unit           []byte
	Administrators []byte
}

// SignFor adds the signature of the administrator by for one unit.
func (s *SignedAdministrators) SignFor(unit Identity, by Signer) error {
	document, err := encode(wireImprint{unit[:], s.Administrators})
	if err != nil {
		return err
	}
	return addSignature(&s.Signatures, by, "imprint", document)
}

// VerifyFor returns the list if a quorum of the administrators on it has signed it for this unit. A
// list with thresholds of 0, which leaves the unit in imprint mode, needs no signature.
func (s *SignedAdministrators) VerifyFor(unit Identity) (*Administrators, error) {
	admins, err := DecodeAdministrators(s.Administrators)
	if err != nil {
		return nil, err
	}
	if admins.InImprintMode() && len(s.Signatures) == 0 {
		return admins, nil
	}
	document, err := encode(wireImprint{unit[:], s.Administrators})
	if err != nil {
		return nil, err
	}
	if err := verifyQuorum(s.Signatures, admins, admins.SignatureThreshold, "imprint", document); err != nil {
		return nil, fmt.Errorf("verifying the first administrators of unit %v: %w", unit, err)
	}
	return admins, nil
}
