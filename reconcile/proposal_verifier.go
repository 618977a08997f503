package reconcile

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/proposal"
)

// ProposalVerifier checks the signatures and times in a command, on the leader, before the command
// goes into the Raft log. The replicated state does not check them. Without ProposalVerifier, a
// compromised node could put forged statements and orders into the state. No unit would act on
// them, but they could block a rotation forever: after the cutover to the new master key, it cannot
// be cancelled.
//
// The identity of a unit is its public key. ProposalVerifier checks that a statement is signed by
// the identity that it names. The state then checks that the unit has this identity. So a leader
// that does not know a new unit yet does not reject its statements.
type ProposalVerifier struct {
	Number uint32 // number of this node
	Store  *fsm.Store
	Logger hclog.Logger
	// Now returns the cluster's time, or the zero time if this node does not know it yet. nil:
	// times are not checked.
	Now func() time.Time
	// Authorities returns the CAs of this node. nil: only administrators can revoke certificates.
	Authorities func() *x509.CertPool
	// VotersWithout is cluster.Cluster.VotersWithout. nil: nodes have no certificates.
	VotersWithout func(ctx context.Context, key [32]byte) (remaining, voters int)
}

// Verify checks a command that node from has proposed. It returns nil if the command may go into
// the log, and otherwise the answer for that node. An error means that this node cannot check the
// command now. Verify rejects commands that this release cannot decode, because a node stops if it
// cannot apply a log entry.
func (v *ProposalVerifier) Verify(ctx context.Context, from uint32, data []byte) ([]byte, error) {
	if from == v.Number && !fsm.NeedsVerification(data) {
		return nil, nil
	}
	command, request, err := fsm.Decode(data)
	if err != nil {
		return fsm.EncodeCommandError(commandError(fsm.ErrInvalid, "%v", err))
	}
	// A command that only the leader may propose needs no verification. So if the leader has
	// proposed it, Verify has returned already.
	if rejected := fsm.CheckFollowerMayPropose(command, from); rejected != nil {
		return fsm.EncodeCommandError(rejected)
	}
	err = v.checkSignatures(command)
	if errors.Is(err, fsm.ErrOrderUnknown) || errors.Is(err, fsm.ErrAdministratorsMismatch) {
		// A new leader may not have applied all entries yet that the proposing node has applied.
		if err := v.Store.WaitApplied(ctx, request.AppliedIndex()); err != nil {
			return nil, err
		}
		err = v.checkSignatures(command)
	}
	if err == nil {
		err = v.checkTime(command)
	}
	if c, ok := command.(*fsm.RevokeCertificate); ok && err == nil {
		err = v.checkMajorityRemains(ctx, c, request)
	}
	if c, ok := command.(*fsm.RegisterUnit); ok && err == nil && c.Number != from {
		err = v.checkKeepsSite(c)
	}
	if errors.Is(err, fsm.ErrSignature) {
		v.Logger.Error("rejected a command with an invalid signature: the node that proposed it may be compromised",
			"node", from, "command", fmt.Sprintf("%T", command), "error", err)
	}
	if errors.Is(err, fsm.ErrClockSkew) {
		v.Logger.Warn("rejected a command with a wrong time: check the clock of the node that proposed it",
			"node", from, "command", fmt.Sprintf("%T", command), "error", err)
	}
	var rejected *fsm.CommandError
	if errors.As(err, &rejected) {
		return fsm.EncodeCommandError(rejected)
	}
	return nil, err
}

// checkKeepsSite returns an error if the command changes the site of its unit. The report does not
// cover the site, so another node could otherwise send it again with a wrong one.
func (v *ProposalVerifier) checkKeepsSite(c *fsm.RegisterUnit) error {
	view, err := v.Store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if known, _ := view.Unit(c.Number); known.Site != c.Site {
		return commandError(fsm.ErrInvalid, "only node %d may say which site it has", c.Number)
	}
	return nil
}

// checkSignatures checks all signatures in a command. Most commands have none.
func (v *ProposalVerifier) checkSignatures(command fsm.Command) error {
	if !fsm.HasSignatures(command) {
		return nil
	}
	switch c := command.(type) {
	case *fsm.SubmitStatement:
		return checkStatementSignature(c.Statement)
	case *fsm.RegisterUnit:
		return checkStatementSignature(c.Report)
	case *fsm.PutProposal:
		return checkProposalSignatures(c)
	}
	view, err := v.Store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	switch c := command.(type) {
	case *fsm.DiscardForgedStatement:
		return errors.Join(checkStatementSignature(c.Report), checkDiscard(view, c))
	case *fsm.SubmitOrder:
		return checkOrderSignatures(view, c.Order)
	case *fsm.SubmitApproval:
		return checkApprovalSignatures(view, c)
	case *fsm.ClearCurrent:
		return checkClearSignatures(view, c)
	case *fsm.RevokeCertificate:
		return v.checkRevocationSignature(view, c)
	}
	return commandError(fsm.ErrInvalid, "this release cannot verify the signatures in %T", command)
}

// checkStatementSignature returns an error unless the identity in a statement has signed it.
func checkStatementSignature(der []byte) error {
	signed, err := order.DecodeSignedStatement(der)
	if err != nil {
		return commandError(fsm.ErrStatementMalformed, "%v", err)
	}
	if _, err := signed.Verify(signed.Identity); err != nil {
		return commandError(fsm.ErrSignature, "%v", err)
	}
	return nil
}

// checkProposalSignatures returns an error unless administrators of the command's list have made
// every signature. The state compares that list with its own.
func checkProposalSignatures(c *fsm.PutProposal) error {
	p, err := proposal.Decode(c.Messages)
	list, listErr := order.DecodeAdministrators(c.Administrators)
	if err := errors.Join(err, listErr); err != nil {
		return commandError(fsm.ErrOrderMalformed, "%v", err)
	}
	if err := p.Verify(list); err != nil {
		return commandError(fsm.ErrSignature, "%v", err)
	}
	return nil
}

// checkDiscard returns an error unless the command names the unit's newest statement in the state,
// and the unit did not sign that statement.
func checkDiscard(view *fsm.View, c *fsm.DiscardForgedStatement) error {
	known, _ := view.Unit(c.Number)
	if len(known.GenerationProof) == 0 || sha256.Sum256(known.GenerationProof) != c.ProofDigest {
		return commandError(fsm.ErrStatementConflict, "the newest statement of crypto unit %d is not the one that the command names", c.Number)
	}
	if checkStatementSignature(known.GenerationProof) == nil {
		return commandError(fsm.ErrStatementConflict, "crypto unit %d has signed the statement, so it is not forged", c.Number)
	}
	return nil
}

// checkOrderSignatures returns an error unless enough administrators have signed an order. The list
// of administrators comes from this node's disk, which an attacker may have changed. So the list
// counts only if the order has its digest. When a node applies the order, it compares that digest
// with the digest of the current administrators.
func checkOrderSignatures(view *fsm.View, der []byte) error {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return commandError(fsm.ErrOrderMalformed, "%v", err)
	}
	o, err := signed.Decode()
	if err != nil {
		return commandError(fsm.ErrOrderMalformed, "%v", err)
	}
	if err := view.Cluster().CheckSubmittable(o); err != nil {
		return err
	}
	lists, err := candidateAdministrators(view, signed.Digest(), o)
	if err != nil {
		return err
	}
	for _, der := range lists {
		list, err := order.DecodeAdministrators(der)
		if err != nil {
			continue
		}
		if _, err = signed.Verify(list); err == nil {
			return nil
		}
		if !errors.Is(err, order.ErrAdministratorsMismatch) {
			return commandError(fsm.ErrSignature, "%v", err)
		}
	}
	return commandError(fsm.ErrAdministratorsMismatch, "order %d needs the administrators with digest %v, and neither the cluster nor a crypto unit has this list",
		o.Number, o.Administrators)
}

// candidateAdministrators returns the lists of administrators that may have to sign an order. If
// the state has already accepted this order, it returns the list from that time. If the order
// cancels another one, or excludes blobs from it that no unit can decrypt (quarantine), it returns
// the administrators of that other order.
func candidateAdministrators(view *fsm.View, digest fsm.Digest, o *order.Order) ([][]byte, error) {
	if record, err := view.Order(digest); !errors.Is(err, fsm.ErrNotFound) {
		return [][]byte{record.Administrators}, err
	}
	if o.Kind == order.Cancel || o.Kind == order.Quarantine {
		list, err := orderAdministrators(view, o.Subject.Order)
		return [][]byte{list}, err
	}
	var lists [][]byte
	if list := view.Cluster().Administrators; len(list) > 0 {
		lists = append(lists, list)
	}
	for _, u := range view.Units() { // before the first order, only the reports of the units have a list
		signed, err := order.DecodeSignedStatement(u.Report)
		if err != nil {
			continue
		}
		if statement, err := signed.Decode(); err == nil && statement.Kind == order.ReportOnly {
			lists = append(lists, statement.Report.Administrators)
		}
	}
	return lists, nil
}

// orderAdministrators returns the administrators of an order that the state has accepted.
func orderAdministrators(view *fsm.View, digest fsm.Digest) ([]byte, error) {
	record, err := view.Order(digest)
	if errors.Is(err, fsm.ErrNotFound) {
		return nil, commandError(fsm.ErrOrderUnknown, "the cluster has not accepted an order with digest %v", digest)
	}
	return record.Administrators, err
}

// checkApprovalSignatures returns an error unless enough administrators of an order have signed the
// approval for one of its steps. The approval does not have the digest of the list of
// administrators. So checkApprovalSignatures also checks that the administrators on the list have
// signed the order.
func checkApprovalSignatures(view *fsm.View, c *fsm.SubmitApproval) error {
	signed, err := order.DecodeSignedApproval(c.Approval)
	if err != nil {
		return commandError(fsm.ErrApprovalMalformed, "%v", err)
	}
	der, err := orderAdministrators(view, c.Order)
	if err != nil {
		return err
	}
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		return err
	}
	if err := checkSignedBy(view, c.Order, list); err != nil {
		return commandError(fsm.ErrSignature, "order %v: %v", c.Order, err)
	}
	if _, err := signed.Verify(list); err != nil {
		return commandError(fsm.ErrSignature, "%v", err)
	}
	return nil
}

// checkSignedBy returns an error unless enough administrators on the list have signed the order
// with that digest, which the state has accepted.
func checkSignedBy(view *fsm.View, digest fsm.Digest, list *order.Administrators) error {
	record, err := view.Order(digest)
	if err != nil {
		return err
	}
	signed, err := order.DecodeSignedOrder(record.Order)
	if err != nil {
		return err
	}
	if signed.Digest() != digest {
		return errors.New("the record of an order on this node has another order in it: somebody may have changed the disk")
	}
	_, err = signed.Verify(list)
	return err
}

// checkClearSignatures returns an error unless enough administrators of a unit have signed the
// approval to clear its current register. The list of administrators is in the unit's last report.
func checkClearSignatures(view *fsm.View, c *fsm.ClearCurrent) error {
	signed, err := order.DecodeSignedApproval(c.Approval)
	if err != nil {
		return commandError(fsm.ErrApprovalMalformed, "%v", err)
	}
	a, err := order.DecodeApproval(signed.Approval)
	if err != nil {
		return commandError(fsm.ErrApprovalMalformed, "%v", err)
	}
	for _, u := range view.Units() {
		if u.Identity != a.Unit {
			continue
		}
		list, err := reportedAdministrators(u)
		if err != nil {
			return commandError(fsm.ErrStatementMalformed, "%v", err)
		}
		if _, err := signed.Verify(list); err != nil {
			return commandError(fsm.ErrSignature, "%v", err)
		}
		return nil
	}
	return commandError(fsm.ErrUnitUnknown, "no crypto unit has the identity %v", a.Unit)
}

// reportedAdministrators returns the administrators in a unit's last report.
func reportedAdministrators(u fsm.Unit) (*order.Administrators, error) {
	statement, err := order.VerifyReport(u.Report, u.Number, u.Identity)
	if err != nil {
		return nil, err
	}
	return order.DecodeAdministrators(statement.Report.Administrators)
}

// commandError returns a copy of an error of the replicated state, with a detail in its message.
func commandError(of *fsm.CommandError, format string, args ...any) *fsm.CommandError {
	return &fsm.CommandError{Code: of.Code, Detail: fmt.Sprintf(format, args...)}
}

// maxTimeDeviation is how far the time in a command may be from the cluster's time. It is long
// because a command may have to wait for a new leader.
const maxTimeDeviation = 10 * time.Minute

var errTimeUnknown = errors.New("the leader does not know the cluster's time yet")

// checkTime returns fsm.ErrClockSkew if the time in a command is wrong. It checks only commands
// whose time has an effect: for instance, the time of a deletion decides when the key may be
// purged. The node that proposes the command sets the time, and its clock may be hours behind if
// its virtual machine was just resumed.
func (v *ProposalVerifier) checkTime(command fsm.Command) error {
	for _, t := range fsm.CheckedTimes(command) {
		check := v.checkNear
		if t.MayBePast {
			check = v.checkNotAhead
		}
		if err := check(t.At); err != nil {
			return err
		}
	}
	return nil
}

// checkNear returns fsm.ErrClockSkew if a time is too far from the cluster's time.
func (v *ProposalVerifier) checkNear(at fsm.Time) error {
	if v.Now == nil {
		return nil
	}
	now := v.Now()
	if now.IsZero() {
		return errTimeUnknown
	}
	if wrong := at.Time().Sub(now); wrong.Abs() > maxTimeDeviation {
		return commandError(fsm.ErrClockSkew, "the time in the command differs from the cluster's time by %v", wrong.Abs().Round(time.Second))
	}
	return nil
}

// checkNotAhead returns fsm.ErrClockSkew if a standing order is in force and a time is in the
// future. See fsm.CheckedTime.MayBePast.
func (v *ProposalVerifier) checkNotAhead(at fsm.Time) error {
	view, err := v.Store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if v.Now == nil || !view.StandingOrder().InForce() {
		return nil
	}
	now := v.Now()
	if now.IsZero() {
		return errTimeUnknown
	}
	if ahead := at.Time().Sub(now); ahead > order.MaxAhead {
		return commandError(fsm.ErrClockSkew, "the time in the command is %v ahead of the cluster's time",
			ahead.Round(time.Second))
	}
	return nil
}
