package admin

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// A parsedOrder is a decoded order whose signatures are not verified yet.
type parsedOrder struct {
	signed *order.SignedOrder
	order  *order.Order
}

func parseOrder(der []byte) (parsedOrder, error) {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return parsedOrder{}, fmt.Errorf("decoding the order: %w", err)
	}
	o, err := signed.Decode()
	if err != nil {
		return parsedOrder{}, fmt.Errorf("decoding the order: %w", err)
	}
	return parsedOrder{signed, o}, nil
}

func (p parsedOrder) digest() fsm.Digest { return p.signed.Digest() }

// unitsToRefresh returns the units that should submit new reports before the order is proposed,
// since the state compares the order with their reports. If all is true, each of them must answer.
// It is false for an order to unenroll a unit, which often never answers again. Other kinds of
// orders, such as cancel and quarantine, must work while units are down.
func (p parsedOrder) unitsToRefresh() (units []uint32, all bool) {
	switch p.order.Kind {
	case order.Init, order.Rotate, order.Recover, order.Standing:
		return p.order.Participants(), p.order.Since.IsZero() // a second lost node must not hold up the replacement of the first
	case order.Enroll:
		return unitNumbers(p.order.Subject.Units), true
	case order.Unenroll:
		return unitNumbers(p.order.Units), false
	case order.ChangeAdministrators, order.Quarantine, order.Restore, order.DestroyRetiredKey, order.Cancel, order.GrantAPIKey, order.EndStanding:
	}
	return nil, false
}

func unitNumbers(units []order.UnitRef) []uint32 {
	out := make([]uint32, len(units))
	for i, u := range units {
		out[i] = u.Number
	}
	return out
}

// checkThresholds returns an error if the order would set the signature threshold to 0, and so
// bring the units back to imprint mode.
func (p parsedOrder) checkThresholds() error {
	if p.order.Kind != order.ChangeAdministrators {
		return nil
	}
	next, err := order.DecodeAdministrators(p.order.Subject.Administrators)
	if err == nil && next.InImprintMode() {
		err = fmt.Errorf("%w: to bring a crypto unit back to imprint mode, zeroize it", order.ErrSignatureThresholdZero)
	}
	return err
}

// A parsedApproval is a decoded approval whose signatures are not verified yet.
type parsedApproval struct {
	signed   *order.SignedApproval
	approval *order.Approval
}

func parseApproval(der []byte) (parsedApproval, error) {
	signed, err := order.DecodeSignedApproval(der)
	if err != nil {
		return parsedApproval{}, fmt.Errorf("decoding the approval: %w", err)
	}
	approval, err := order.DecodeApproval(signed.Approval)
	if err != nil {
		return parsedApproval{}, fmt.Errorf("decoding the approval: %w", err)
	}
	return parsedApproval{signed, approval}, nil
}

// verifySignatures calls verify, the method Verify of a signed order or approval, with the
// administrators in a DER list.
func verifySignatures[T any](verify func(*order.Administrators) (T, error), administrators []byte) error {
	list, err := order.DecodeAdministrators(administrators)
	if err != nil {
		return fmt.Errorf("decoding the list of current administrators: %w", err)
	}
	_, err = verify(list)
	return err
}

// parseDigest parses the digest of an order.
func parseDigest(text string) (fsm.Digest, error) {
	b, err := hex.DecodeString(text)
	if err != nil || len(b) != len(fsm.Digest{}) {
		return fsm.Digest{}, invalid("%q is not the digest of an order: want 64 hex digits", text)
	}
	return fsm.Digest(b), nil
}

// orderContext returns what a workstation needs to create an order.
func (s *Server) orderContext(ctx context.Context, _ request) (client.OrderContext, error) {
	alive := s.aliveNodes()
	out := client.OrderContext{Units: []client.OrderUnit{}}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		if !v.ServiceState().Bootstrapped {
			return fsm.ErrNotBootstrapped
		}
		c := v.Cluster()
		out.Now = s.now().UTC()
		out.Cluster, out.Incarnation, out.Instance = uuidText(c.ID), c.Incarnation, uuidText(c.Instance)
		out.NextNumber, out.CurrentPattern, out.Administrators = c.LastOrder+1, hexText(c.Pattern), c.Administrators
		var err error
		if out.HeldBlobs, out.PKCS11Tokens, err = ep11Use(v); err != nil {
			return err
		}
		if out.StandingOrder, err = s.standingOrder(v); err != nil {
			return err
		}
		if record, err := v.Order(v.StandingOrder().Order); err == nil {
			out.SignedStandingOrder = record.Order
		}
		out.TakesProposals = c.FeatureLevel >= fsm.ProposalLevel && len(c.Administrators) > 0
		if out.Proposals, err = s.listProposals(v, false); err != nil {
			return err
		}
		for _, u := range v.Units() {
			if u.UnenrolledBy == (fsm.Digest{}) {
				out.Units = append(out.Units, client.OrderUnit{Number: u.Number, Role: u.Role.String(), Identity: u.Identity[:],
					Enrolled: u.IsEnrolled(), Alive: alive[u.Number], Fenced: u.IsFenced()})
			}
		}
		rotation, ok := v.Rotation()
		if !ok || !rotation.State.Open() {
			return nil
		}
		record, err := v.Order(rotation.Order)
		if err != nil {
			return err
		}
		out.Open = &client.OpenOrder{Digest: hexText(rotation.Order), Number: rotation.Number, Kind: rotation.Params.Kind,
			State: rotation.State.String(), Pattern: hexText(rotation.NewPattern), Order: record.Order}
		return nil
	})
	return out, err
}

// submitOrder verifies the signatures of an order, and proposes the order. If the cluster has
// accepted the same order before, it returns a success without proposing it again.
func (s *Server) submitOrder(ctx context.Context, _ request, in client.SubmitOrderRequest) (client.SubmittedOrder, error) {
	none := client.SubmittedOrder{}
	signed, err := parseOrder(in.Order)
	if err != nil {
		return none, err
	}
	var administrators []byte
	known := false
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		if !v.ServiceState().Bootstrapped {
			return fsm.ErrNotBootstrapped
		}
		if err := v.Cluster().CheckSubmittable(signed.order); err != nil {
			return err
		}
		if v.Sites().RefusesChanges() && fsm.IsChange(&fsm.SubmitOrder{Order: in.Order}) { // also a known order (rule 127)
			return fsm.ErrSecondSite
		}
		administrators = v.Cluster().Administrators
		record, err := v.Order(signed.digest())
		if known = err == nil; known && len(record.Administrators) > 0 {
			administrators = record.Administrators // the order was signed by these, and they may have changed since
		}
		if errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrOrderUnknown) {
			return nil
		}
		return err
	})
	if err != nil {
		return none, err
	}
	if len(administrators) == 0 {
		if administrators, err = s.firstAdministrators(ctx); err != nil {
			return none, err
		}
	}
	if err := signed.checkThresholds(); err != nil {
		return none, err
	}
	if err := verifySignatures(signed.signed.Verify, administrators); err != nil {
		return none, err
	}
	if !known {
		if err := s.proposeOrder(ctx, signed, in.Order); err != nil {
			return none, err
		}
	}
	return s.submittedOrder(signed)
}

// proposeOrder lets the units submit new reports, with which the state compares the order, and then
// proposes the order.
func (s *Server) proposeOrder(ctx context.Context, signed parsedOrder, der []byte) error {
	if signed.order.Kind == order.Unenroll {
		removed := unitNumbers(signed.order.Subject.Units)
		if err := s.viewLocal(func(v *fsm.View) error { return s.checkSecondSiteRemains(v, removed...) }); err != nil {
			return err
		}
		if err := s.checkMajorityRemains(ctx, removed); err != nil {
			return err
		}
		if err := s.checkMasterKeyRemains(ctx, removed); err != nil {
			return err
		}
	}
	units, all := signed.unitsToRefresh()
	lowDisk, err := s.backend.Units.Refresh(ctx, units)
	if err != nil && all {
		err = fmt.Errorf("getting new reports from the crypto units: %w", err)
		if failed := s.clientError(err); failed.Code == client.CodeUnitUnreachable {
			failed.Hint = "check that the node of every crypto unit runs: nothing was changed"
			return failed
		}
		return err
	}
	if signed.order.Kind != order.Rotate { // only a rotation writes every key a second time
		lowDisk = nil
	} else if err := s.backend.Node.PrepareRotation(ctx); err != nil {
		return &client.Error{Code: client.CodeNotReady, Message: "cannot prepare the rotation: " + err.Error(),
			Hint: "the rotation has not started: see `tumbler cluster status`, or ask another node"}
	}
	submit := &fsm.SubmitOrder{Order: der, At: fsm.TimeOf(s.now()), LowDiskUnits: lowDisk}
	if signed.order.Kind == order.GrantAPIKey {
		if err := s.proposeGrant(ctx, *signed.signed, submit); !errors.Is(err, fsm.ErrOwnKeyChanged) {
			return err
		}
		return s.proposeGrant(ctx, *signed.signed, submit) // with the new record key
	}
	_, err = s.backend.Proposer.Propose(ctx, submit)
	return err
}

// proposeGrant proposes an order for an API key, with the tag of its record.
func (s *Server) proposeGrant(ctx context.Context, signed order.SignedOrder, submit *fsm.SubmitOrder) error {
	// The version is read first, so it is never newer than the tag.
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		submit.RecordKey = v.Retirement().RecordKey
		return nil
	})
	if err == nil {
		submit.Tag, err = s.backend.Node.TagGrant(ctx, signed, submit.At)
	}
	if err == nil {
		_, err = s.backend.Proposer.Propose(ctx, submit)
	}
	return err
}

// checkMajorityRemains returns an error if the cluster would have no leader once the nodes with the
// numbers in removed are gone. It asks the remaining voters: more than half of them must answer.
func (s *Server) checkMajorityRemains(ctx context.Context, removed []uint32) error {
	var voters []uint32
	for _, m := range s.backend.Cluster.Members() {
		if m.Voter && !slices.Contains(removed, m.Number) {
			voters = append(voters, m.Number)
		}
	}
	alive := s.countReachable(ctx, voters)
	if alive > len(voters)/2 {
		return nil
	}
	return &client.Error{Code: codeNoMajority,
		Message: fmt.Sprintf("without node %s, only %d of the remaining %d members answer, and more than half must", joinNumbers(removed), alive, len(voters)),
		Hint:    "start the nodes that are down first: nothing was changed"}
}

// checkMasterKeyRemains returns an error unless a crypto unit that is not in removed has the master
// key. It asks the units for new reports. The reports in the state may be old: a unit may have been
// zeroized since.
func (s *Server) checkMasterKeyRemains(ctx context.Context, removed []uint32) error {
	var pattern fsm.Pattern
	if err := s.viewLocal(func(v *fsm.View) error { pattern = v.Cluster().Pattern; return nil }); err != nil || pattern == (fsm.Pattern{}) {
		return err
	}
	known, err := s.knownUnits()
	if err != nil {
		return err
	}
	for _, u := range s.liveUnits(ctx, known) {
		if u.Enrolled && u.Report != nil && !slices.Contains(removed, u.Number) && u.Registers.Current.Pattern == hexText(pattern) {
			return nil
		}
	}
	return &client.Error{Code: codeLastMasterKeyCopy,
		Message: fmt.Sprintf("apart from crypto unit %s, no unit that answers holds the master key %s", joinNumbers(removed), hexText(pattern)),
		Hint:    hintCopyMasterKey + ": nothing was changed"}
}

// countReachable asks the crypto units of these nodes for a report, and returns how many answer
// within reportTimeout.
func (s *Server) countReachable(ctx context.Context, nodes []uint32) int {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	var alive atomic.Int64
	var all sync.WaitGroup
	for _, n := range nodes {
		all.Go(func() {
			if _, err := s.backend.Units.Report(ctx, n); err == nil {
				alive.Add(1)
			}
		})
	}
	all.Wait()
	return int(alive.Load())
}

// submittedOrder returns the answer to a client whose order the cluster has accepted.
func (s *Server) submittedOrder(signed parsedOrder) (client.SubmittedOrder, error) {
	out := client.SubmittedOrder{Digest: hexText(signed.digest()), Number: signed.order.Number, Kind: signed.order.Kind.String(), State: client.StateNone}
	err := s.viewLocal(func(v *fsm.View) error {
		if rotation, ok := v.Rotation(); ok {
			out.State = rotation.State.String()
		}
		return nil
	})
	return out, outcomeUnknown(err)
}

// outcomeUnknown wraps err in ErrOutcomeUnknown. Use it for errors that occur after the cluster has
// accepted a change.
func outcomeUnknown(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: the cluster has accepted the change, but then an error occurred on this node: %w", ErrOutcomeUnknown, err)
}

// firstAdministrators returns the administrators that all crypto units have, as a DER list. Before
// the first order, the state does not know them. It returns an error unless all units answer and
// have the same administrators.
func (s *Server) firstAdministrators(ctx context.Context) ([]byte, error) {
	known, err := s.knownUnits()
	if err != nil {
		return nil, err
	}
	var first []byte
	for i, u := range s.liveUnits(ctx, known) {
		if u.Report == nil {
			return nil, &client.Error{Code: client.CodeUnitUnreachable, Message: fmt.Sprintf("crypto unit %d does not answer: %s", u.Number, u.Error),
				Hint: "every unit takes part in the first order: start the unit's node, or remove the node"}
		}
		if u.Administrators.ImprintMode() {
			return nil, &client.Error{Code: client.CodeImprintMode,
				Message: fmt.Sprintf("the administrators of crypto unit %d are not set up yet (imprint mode)", u.Number), Hint: hintSetAdministrators}
		}
		statement, err := verifyReport(u.Report, known[i])
		if err != nil {
			return nil, err
		}
		if first == nil {
			first = statement.Report.Administrators
		}
		if !bytes.Equal(first, statement.Report.Administrators) {
			return nil, fsm.ErrAdministratorsMismatch
		}
	}
	if first == nil {
		return nil, &client.Error{Code: client.CodeImprintMode, Message: "the cluster does not know any crypto unit yet",
			Hint: "start the nodes, or look at their logs"}
	}
	return first, nil
}

// approve verifies an approval of a step of the open order, and proposes it.
func (s *Server) approve(ctx context.Context, r request, in client.ApprovalRequest) (client.Result, error) {
	digest, err := parseDigest(r.PathValue("digest"))
	if err != nil {
		return client.Result{}, err
	}
	approval, err := parseApproval(in.Approval)
	if err != nil {
		return client.Result{}, err
	}
	if approval.approval.Order != digest {
		return client.Result{}, invalid("the approval is for order %v, but the request is for order %v", approval.approval.Order, digest)
	}
	var administrators []byte
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		if !v.ServiceState().Bootstrapped {
			return fsm.ErrNotBootstrapped
		}
		if _, err := v.Order(digest); err != nil {
			return fsm.ErrOrderUnknown
		}
		administrators = v.Cluster().Administrators
		return nil
	})
	if err != nil {
		return client.Result{}, err
	}
	if err := verifySignatures(approval.signed.Verify, administrators); err != nil {
		return client.Result{}, err
	}
	_, err = s.backend.Proposer.Propose(ctx, &fsm.SubmitApproval{Order: digest, Approval: in.Approval, At: fsm.TimeOf(s.now())})
	return client.Result{Message: "the approval was accepted"}, err
}
