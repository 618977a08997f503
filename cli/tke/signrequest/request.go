// Package signrequest has the file that collects administrators' signatures on several
// workstations, and the text that shows what it says.
package signrequest

import (
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/durable"
)

// SigningRequest is an order, approvals of one step, or a revocation, that administrators sign one
// after the other. Its file has what is signed, the signatures so far, and the administrators. An
// order is stored as order.Evidence, approvals as wireApprovals, and a revocation as
// wireRevocationFile, all in DER.
type SigningRequest struct {
	Administrators *order.Administrators
	// SignedOrder and Order are the same order, encoded and decoded: the order to sign, or the
	// order in progress whose step is approved. They are nil if the approvals name crypto units.
	SignedOrder *order.SignedOrder
	Order       *order.Order
	Instance    order.ID
	Approvals   []UnitApproval
	// Later are the orders that follow Order, and are signed with it. Their file is wireOrdersFile.
	Later []Step
	// Imprints has the first administrators for each crypto unit of Order: see ForSetup.
	Imprints []order.SignedAdministrators
	// SignedRevocation and Revocation are nil unless the request is to revoke a certificate.
	SignedRevocation *order.SignedRevocation
	Revocation       *order.Revocation
	// Intake is nil unless the request is to take keys from a backup. Its file is wireIntakeFile.
	Intake *Intake
}

// UnitApproval is an approval of a step of an order, or of a change to one crypto unit.
type UnitApproval struct {
	Unit     uint32 // 0 if it approves a step of an order
	Signed   order.SignedApproval
	Approval *order.Approval
}

const (
	approvalsMagic  = "tumbler/v1/approvals"
	approvalsFormat = 1
	maxSize         = 1 << 20 // bytes
)

type wireApprovals struct {
	Magic          string `asn1:"utf8"`
	Format         int
	Instance       []byte
	Administrators []byte
	Order          []byte // SignedOrder; empty if the approvals name crypto units
	Approvals      []wireUnitApproval
}

type wireUnitApproval struct {
	Unit     int64
	Approval []byte // SignedApproval
}

// ForOrder returns the request to sign an order.
func ForOrder(o order.Order, list *order.Administrators) (*SigningRequest, error) {
	der, err := o.Encode()
	if err != nil {
		return nil, err
	}
	return &SigningRequest{Administrators: list, SignedOrder: &order.SignedOrder{Order: der}, Order: &o, Instance: o.Instance}, nil
}

// ForApproval returns the request to approve a step of the order in progress.
func ForApproval(a order.Approval, signed *order.SignedOrder, o *order.Order, list *order.Administrators) (*SigningRequest, error) {
	r := &SigningRequest{Administrators: list, SignedOrder: signed, Order: o, Instance: o.Instance}
	return r, r.AddApproval(0, a)
}

// AddApproval adds an approval that nobody has signed yet.
func (r *SigningRequest) AddApproval(unit uint32, a order.Approval) error {
	der, err := a.Encode()
	if err != nil {
		return err
	}
	r.Approvals = append(r.Approvals, UnitApproval{unit, order.SignedApproval{Approval: der}, &a})
	return nil
}

// IsOrder reports whether the request is for an order. Otherwise it is for approvals, a revocation
// or an intake.
func (r *SigningRequest) IsOrder() bool {
	return len(r.Approvals) == 0 && r.Revocation == nil && r.Intake == nil
}

// IsRestore reports whether the request is for the restore of a backup, which is not submitted to
// a cluster.
func (r *SigningRequest) IsRestore() bool {
	return r.IsOrder() && r.Order.Kind == order.Restore && !r.IsTakeover()
}

// Step returns the step that the approvals approve.
func (r *SigningRequest) Step() order.Step { return r.Approvals[0].Approval.Step }

// RequiredSignatures returns how many administrators must sign.
func (r *SigningRequest) RequiredSignatures() (int, error) {
	if r.IsSetup() {
		return len(r.Administrators.List), nil
	}
	if r.Revocation != nil || r.Intake != nil {
		return int(r.Administrators.SignatureThreshold), nil
	}
	if !r.IsOrder() {
		return int(r.Approvals[0].Approval.Threshold(r.Administrators)), nil
	}
	needed, err := r.Order.Threshold(r.Administrators)
	return int(needed), err
}

// Signers returns the administrators who have signed. An invalid signature is an error.
func (r *SigningRequest) Signers() ([]order.Administrator, error) {
	if r.Intake != nil {
		return r.Intake.Signed.Signers(r.Administrators)
	}
	if r.Revocation != nil {
		return r.SignedRevocation.Signers(r.Administrators)
	}
	if r.IsOrder() {
		return r.SignedOrder.Signers(r.Administrators)
	}
	all, err := r.Approvals[0].Signed.Signers(r.Administrators)
	for _, a := range r.Approvals[1:] { // an administrator counts only after signing every approval
		signers, failed := a.Signed.Signers(r.Administrators)
		err = errors.Join(err, failed)
		all = slices.DeleteFunc(all, func(one order.Administrator) bool {
			return !slices.ContainsFunc(signers, func(other order.Administrator) bool { return string(one.Key) == string(other.Key) })
		})
	}
	return all, err
}

// MissingSignatures returns how many administrators still have to sign.
func (r *SigningRequest) MissingSignatures() (int, error) {
	needed, err := r.RequiredSignatures()
	if err != nil {
		return 0, err
	}
	signers, err := r.Signers()
	return max(0, needed-len(signers)), err
}

// Sign adds the signature of one administrator.
func (r *SigningRequest) Sign(by order.Signer) error {
	if r.IsSetup() {
		return r.signSetup(by)
	}
	if r.Intake != nil {
		return r.Intake.Signed.Sign(by)
	}
	if r.Revocation != nil {
		return r.SignedRevocation.Sign(by)
	}
	for _, step := range r.Steps() {
		if err := step.Signed.Sign(by); err != nil {
			return err
		}
	}
	for n := range r.Approvals {
		if err := r.Approvals[n].Signed.Sign(by); err != nil {
			return err
		}
	}
	return nil
}

// CheckExpiry returns an error if it is too late to submit the request.
func (r *SigningRequest) CheckExpiry(now time.Time) error {
	if r.Intake != nil && now.After(r.Intake.decoded.NotAfter) {
		return fmt.Errorf("the intake expired at %s: create it again (`tumbler cluster backup take-keys`), and have the new one signed", command.FormatTime(r.Intake.decoded.NotAfter))
	}
	if r.Revocation != nil && now.After(r.Revocation.NotAfter) {
		return fmt.Errorf("the revocation expired at %s: create it again (`tumbler pki revoke`), and have the new one signed", command.FormatTime(r.Revocation.NotAfter))
	}
	if slices.ContainsFunc(r.Approvals, func(a UnitApproval) bool { return a.Approval.HasExpired(now) }) {
		return errors.New("the approval has expired: create it again, and have the new one signed")
	}
	if r.IsOrder() && now.After(r.Order.NotAfter) {
		return fmt.Errorf("order %d expired at %s: create it again (%s), and have the new one signed", r.Order.Number, command.FormatTime(r.Order.NotAfter), CommandFor(r.Order))
	}
	return nil
}

// Encode returns the file's content (DER).
func (r *SigningRequest) Encode() ([]byte, error) {
	list, err := r.Administrators.Encode()
	if err != nil {
		return nil, err
	}
	if r.IsSetup() {
		return r.encodeSetup(list)
	}
	if r.Revocation != nil {
		return r.encodeRevocation(list)
	}
	if r.Intake != nil {
		return r.Intake.encode(list)
	}
	if len(r.Later) > 0 {
		return r.encodeOrders(list)
	}
	if r.IsOrder() {
		e := order.Evidence{Order: *r.SignedOrder, Administrators: list}
		return e.Encode()
	}
	w := wireApprovals{Magic: approvalsMagic, Format: approvalsFormat, Instance: r.Instance[:], Administrators: list}
	if r.SignedOrder != nil {
		if w.Order, err = r.SignedOrder.Encode(); err != nil {
			return nil, err
		}
	}
	for _, a := range r.Approvals {
		der, err := a.Signed.Encode()
		if err != nil {
			return nil, err
		}
		w.Approvals = append(w.Approvals, wireUnitApproval{int64(a.Unit), der})
	}
	return asn1.Marshal(w)
}

// Read reads a file that a command with --order wrote. It returns an error unless Encode would
// write the same bytes.
func Read(path string) (*SigningRequest, error) {
	der, err := durable.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if err := checkFormat(der); err != nil {
		return nil, fmt.Errorf("%s: %w. Nothing was signed", path, err)
	}
	r, err := decode(der)
	if err != nil {
		return nil, fmt.Errorf("%s: %w: nothing was signed. The file may be damaged, or written by another release", path, err)
	}
	return r, nil
}

// checkFormat returns an error if a newer release has written the file.
func checkFormat(der []byte) error {
	var first struct {
		Magic  string `asn1:"utf8"`
		Format int
	}
	if _, err := asn1.Unmarshal(der, &first); err == nil && first.Magic == approvalsMagic && first.Format > approvalsFormat {
		return fmt.Errorf("it has format %d, and this release reads format %d: use a newer release", first.Format, approvalsFormat)
	}
	return order.CheckFormat(der)
}

func decode(der []byte) (*SigningRequest, error) {
	var keys wireIntakeFile
	if _, err := asn1.Unmarshal(der, &keys); err == nil && keys.Magic == intakeMagic { // it can be larger
		return decodeIntake(der, keys)
	}
	if len(der) > maxSize {
		return nil, fmt.Errorf("the file has more than %d bytes", maxSize)
	}
	var setup wireSetupFile
	if _, err := asn1.Unmarshal(der, &setup); err == nil && setup.Magic == setupMagic {
		return decodeSetup(der, setup)
	}
	var w wireApprovals
	if rest, err := asn1.Unmarshal(der, &w); err == nil && len(rest) == 0 && w.Magic == approvalsMagic {
		return decodeApprovals(der, w)
	}
	var orders wireOrdersFile
	if _, err := asn1.Unmarshal(der, &orders); err == nil && orders.Magic == ordersMagic {
		return decodeOrders(der, orders)
	}
	var file wireRevocationFile
	if _, err := asn1.Unmarshal(der, &file); err == nil && file.Magic == revocationMagic {
		return decodeRevocation(der, file)
	}
	e, err := order.DecodeEvidence(der)
	if err != nil {
		return nil, err
	}
	if len(e.Statements)+len(e.Approvals)+len(e.Quarantines) > 0 || e.Cancel != nil {
		return nil, errors.New("this is the receipt of an order, not an order to sign")
	}
	r := &SigningRequest{SignedOrder: &e.Order}
	if r.Order, err = e.Order.Decode(); err != nil {
		return nil, err
	}
	if r.Order.IsDerived() {
		return nil, errors.New("this order is derived from a standing order, and takes no signatures")
	}
	r.Instance = r.Order.Instance
	if err := r.decodeAdministrators(e.Administrators); err != nil {
		return nil, err
	}
	if digest, err := r.Administrators.Digest(); err != nil || digest != r.Order.Administrators {
		return nil, order.ErrAdministratorsMismatch
	}
	return r, nil
}

func decodeApprovals(der []byte, w wireApprovals) (*SigningRequest, error) {
	r := &SigningRequest{}
	if w.Format != approvalsFormat {
		return nil, fmt.Errorf("the file has format %d, and this release reads format %d", w.Format, approvalsFormat)
	}
	if len(w.Instance) != len(r.Instance) {
		return nil, fmt.Errorf("the instance's ID has %d bytes, not %d", len(w.Instance), len(r.Instance))
	}
	copy(r.Instance[:], w.Instance)
	if err := r.decodeAdministrators(w.Administrators); err != nil {
		return nil, err
	}
	if len(w.Order) > 0 {
		signed, err := order.DecodeSignedOrder(w.Order)
		if err != nil {
			return nil, err
		}
		r.SignedOrder = signed
		if r.Order, err = signed.Verify(r.Administrators); err != nil { // a quorum of the same administrators signed it
			return nil, fmt.Errorf("checking the order that is approved: %w", err)
		}
	}
	if len(w.Approvals) == 0 || len(w.Approvals) > order.MaxUnits {
		return nil, fmt.Errorf("the file has %d approvals", len(w.Approvals))
	}
	for _, each := range w.Approvals {
		signed, err := order.DecodeSignedApproval(each.Approval)
		if err != nil {
			return nil, err
		}
		a := UnitApproval{Signed: *signed, Unit: uint32(each.Unit)}
		if a.Approval, err = order.DecodeApproval(signed.Approval); err != nil {
			return nil, err
		}
		r.Approvals = append(r.Approvals, a)
	}
	if err := r.checkApprovals(); err != nil {
		return nil, err
	}
	again, err := r.Encode()
	if err != nil || string(again) != string(der) {
		return nil, fmt.Errorf("the file is not encoded as this release encodes it (%w)", errors.Join(order.ErrMalformed, err))
	}
	return r, nil
}

// checkApprovals returns an error unless the approvals are of one step, and name either the order
// that is shown, or different crypto units.
func (r *SigningRequest) checkApprovals() error {
	units, numbers := map[order.Identity]bool{}, map[uint32]bool{}
	for _, a := range r.Approvals {
		switch {
		case a.Approval.Step != r.Step():
			return fmt.Errorf("the file approves two steps, %v and %v", r.Step(), a.Approval.Step)
		case a.Approval.Order.IsZero() != (a.Unit != 0) || a.Approval.Order.IsZero() == (r.SignedOrder != nil):
			return errors.New("the file does not have the order or crypto unit that is approved")
		case r.SignedOrder == nil && (units[a.Approval.Unit] || numbers[a.Unit]):
			return fmt.Errorf("the file names crypto unit %d twice", a.Unit)
		case r.SignedOrder != nil && (len(r.Approvals) > 1 || a.Approval.Order != r.SignedOrder.Digest() || a.Approval.Cluster != r.Order.Cluster ||
			a.Approval.Incarnation != r.Order.Incarnation || r.Instance != r.Order.Instance):
			return errors.New("the file approves a step of another order than the one that it has")
		}
		units[a.Approval.Unit], numbers[a.Unit] = true, true
	}
	return nil
}

func (r *SigningRequest) decodeAdministrators(der []byte) (err error) {
	if r.Administrators, err = order.DecodeAdministrators(der); err != nil {
		return err
	}
	if r.Administrators.InImprintMode() {
		return errors.New("the file has no signature threshold: set the thresholds of the crypto units first (`tumbler tke auto-init`)")
	}
	return nil
}

// Digest returns the digest of the order, or a zero digest for approvals that name crypto units.
func (r *SigningRequest) Digest() order.Digest {
	if r.Intake != nil {
		return r.Intake.Signed.Digest()
	}
	if r.SignedOrder == nil {
		return order.Digest{}
	}
	return r.SignedOrder.Digest()
}

// Incarnation identifies the cluster for which the request is.
func (r *SigningRequest) Incarnation() workstation.Incarnation {
	if r.Intake != nil {
		return workstation.Incarnation{Instance: r.Instance, Number: r.Intake.decoded.Incarnation}
	}
	if r.Revocation != nil {
		return workstation.Incarnation{Instance: r.Instance, Number: r.Revocation.Incarnation}
	}
	if r.Order != nil {
		return workstation.Incarnation{Instance: r.Instance, Number: r.Order.Incarnation}
	}
	return workstation.Incarnation{Instance: r.Instance, Number: r.Approvals[0].Approval.Incarnation}
}

// NamedUnits returns the identities of the crypto units that the request names, by number. For a
// restore order it returns none: its crypto units were part of the lost cluster.
func (r *SigningRequest) NamedUnits() map[uint32]order.Identity {
	units := map[uint32]order.Identity{}
	if r.Order != nil && !r.IsRestore() {
		for _, u := range r.Order.Units {
			units[u.Number] = u.Identity
		}
	}
	for _, a := range r.Approvals {
		if a.Unit != 0 {
			units[a.Unit] = a.Approval.Unit
		}
	}
	return units
}

// CheckComplete returns an error if signatures are missing.
func (r *SigningRequest) CheckComplete(path string) error {
	signers, err := r.Signers()
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	needed, err := r.RequiredSignatures()
	if err != nil {
		return err
	}
	if len(signers) < needed {
		return command.ReturnCodeErrorf(command.ReturnTooFewSignatures, 0, "%s has %d of %s: add more with `tumbler tke order sign %s`", path, len(signers), command.Plural(needed, "signature"), path)
	}
	return nil
}

// ShowSaved prints what to do next with the file that has the request. missing is the number of
// missing signatures.
func (r *SigningRequest) ShowSaved(w io.Writer, path string, missing int) {
	noun, signature := "order", "signature"
	if r.Revocation != nil {
		noun = "revocation"
	} else if r.Intake != nil {
		noun = "intake"
	} else if !r.IsOrder() {
		noun = "approval"
	}
	if needed, err := r.RequiredSignatures(); err == nil && missing < needed {
		signature = "more signature"
	}
	switch {
	case missing > 0:
		command.PrintLine(w, "The %s was written to %s. It needs %s before you can submit it.", noun, path, command.Plural(missing, signature))
		command.PrintLine(w, "Next: `tumbler tke order sign %s` on the workstations of other administrators.", path)
	case r.IsRestore():
		command.PrintLine(w, "The order was written to %s, and has all its signatures.\nNext: copy the file to the machine where `tumbler cluster backup restore` waits, next to the order file that it wrote.", path)
	default:
		command.PrintLine(w, "The %s was written to %s, and has all its signatures.\nNext: `tumbler tke order submit %s`.", noun, path, path)
	}
	if r.IsOrder() && !r.IsRestore() {
		command.PrintLine(w, "It can be submitted until %s.", command.FormatTime(r.Order.NotAfter))
	}
}
