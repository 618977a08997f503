package fsm

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/internal/format/proposal"
)

// Limits of the proposals in the state.
const (
	maxOpenProposals     = 16
	maxUnsignedProposals = 4 // so that operators without a signature key cannot fill the list
	maxEndedProposals    = 16
	maxProposalProblem   = 500 // characters of up to 4 bytes
)

// ProposalRecord is a proposal for which the cluster collects signatures, or one of the last that
// have ended.
type ProposalRecord struct {
	ID             Digest          `cbor:"1,keyasint"`
	Messages       [][]byte        `cbor:"2,keyasint"` // signed orders, approvals or a revocation, DER
	Administrators []byte          `cbor:"3,keyasint"` // who may sign: order.Administrators, DER
	Created        Change          `cbor:"4,keyasint"`
	Notification   uint64          `cbor:"5,keyasint,omitzero"` // the one that asks for signatures
	Problem        string          `cbor:"6,keyasint,omitzero"` // why the leader could not submit the next order
	Outcome        ProposalOutcome `cbor:"7,keyasint,omitzero"` // 0: it is open
	Ended          Change          `cbor:"8,keyasint,omitzero"`
}

// ProposalOutcome says how a proposal has ended. The state contains the numbers.
type ProposalOutcome uint8

// Values of ProposalOutcome.
const (
	ProposalDone      ProposalOutcome = 1
	ProposalWithdrawn ProposalOutcome = 2
	ProposalExpired   ProposalOutcome = 3
	ProposalOutdated  ProposalOutcome = 4 // another order came first
	ProposalCancelled ProposalOutcome = 5 // one of its orders was cancelled
)

// ProposalState is a proposal, and how far it has got.
type ProposalState struct {
	ProposalRecord
	Content *proposal.Proposal
	Missing int  // signatures
	Done    int  // how many of its orders the cluster has accepted
	IsBusy  bool // the last of those is still in progress
	// End is the outcome that the record has, or that the leader is about to give it.
	End ProposalOutcome
}

// NextOrder returns the signed order (DER) that the leader should submit now, or nil.
func (p ProposalState) NextOrder() []byte {
	if p.End != 0 || p.Missing > 0 || p.IsBusy || len(p.Content.Orders) == 0 {
		return nil
	}
	return p.Messages[p.Done]
}

// Proposals returns the open proposals, the oldest first. With ended it also returns the last ones
// that have ended.
func (v *View) Proposals(now time.Time, ended bool) ([]ProposalState, error) {
	return v.control.proposals(v.snap.get(), now, ended)
}

// Proposal returns the proposal with an ID, or ErrNotFound.
func (v *View) Proposal(id Digest, now time.Time) (ProposalState, error) {
	var r ProposalRecord
	if err := getRecord(v.snap.get(), dbKey(prefixProposal, id[:]), &r); err != nil {
		return ProposalState{}, err
	}
	return v.control.proposalState(v.snap.get(), r, now)
}

func (c *controlState) proposals(from reader, now time.Time, ended bool) (all []ProposalState, _ error) {
	records, err := getRecords[ProposalRecord](from, dbKey(prefixProposal))
	for _, r := range records {
		if r.Outcome == 0 || ended {
			p, err := c.proposalState(from, r, now)
			if err != nil {
				return nil, err
			}
			all = append(all, p)
		}
	}
	slices.SortStableFunc(all, func(a, b ProposalState) int { return cmp.Compare(a.Created.At, b.Created.At) })
	return all, err
}

func (c *controlState) proposalState(from reader, r ProposalRecord, now time.Time) (ProposalState, error) {
	content, err := proposal.Decode(r.Messages)
	list, listErr := order.DecodeAdministrators(r.Administrators)
	if err := cmp.Or(err, listErr); err != nil {
		return ProposalState{}, err
	}
	p := ProposalState{ProposalRecord: r, Content: content, Missing: max(0, content.Needed(list)-len(content.Signers()))}
	last := StateComplete
	for _, step := range content.Orders {
		state, err := stateOfOrder(from, step.Signed.Digest())
		if err != nil {
			return p, err
		}
		if state == StateNone {
			break
		}
		if p.Done++; step.Kind != order.Rotate { // a rotation has its own status from here on
			last = state
		}
	}
	switch {
	case r.Outcome != 0:
		p.End = r.Outcome
	case last == StateCancelling || last == StateCancelled:
		p.End = ProposalCancelled
	case last.Open():
		p.IsBusy = true
	case p.Done == len(r.Messages):
		p.End = ProposalDone
	case c.hasOutdated(p):
		p.End = ProposalOutdated
	case now.After(content.Expires(p.Done)), p.isScheduleOver(now):
		p.End = ProposalExpired
	}
	return p, nil
}

// isScheduleOver reports whether the next order is a standing order whose end has passed.
func (p ProposalState) isScheduleOver(now time.Time) bool {
	orders := p.Content.Orders
	return len(orders) > 0 && orders[p.Done].Kind == order.Standing && now.After(orders[p.Done].Schedule.Until)
}

// hasOutdated reports whether the state can never accept the next message of a proposal.
func (c *controlState) hasOutdated(p ProposalState) bool {
	switch {
	case string(p.Administrators) != string(c.cluster.Administrators):
		return true
	case len(p.Content.Orders) > 0:
		o := p.Content.Orders[p.Done].Order
		if o.CurrentPattern != c.cluster.Pattern && o.Kind != order.EndStanding && o.Kind != order.GrantAPIKey {
			return true // it was made during a rotation
		}
		return c.checkOrder(o, 0) != nil || o.Kind == order.Restore || c.checkContinued(o) != nil
	case len(p.Content.Approvals) > 0:
		open, approved := c.openRotation(), p.Content.Approvals[0].Order
		return !approved.IsZero() && (open == nil || open.Order != approved)
	}
	return false
}

// stateOfOrder returns StateNone if the cluster has not accepted the order, and StateComplete for
// an accepted one that has a single step.
func stateOfOrder(from reader, digest Digest) (RotationState, error) {
	var record OrderRecord
	var r Rotation
	err := getRecord(from, dbKey(prefixOrder, digest[:]), &record)
	if errors.Is(err, ErrNotFound) {
		return StateNone, nil
	}
	if err == nil {
		err = getRecord(from, dbKey(prefixRotation, u64(record.Number)), &r)
	}
	if errors.Is(err, ErrNotFound) || err == nil && r.Order != digest {
		return StateComplete, nil
	}
	return r.State, err
}

// checkSequence returns an error unless what must come before an order is complete.
func (t *tx) checkSequence(o *order.Order) error {
	if !o.After.IsZero() {
		if state, err := stateOfOrder(t.from, o.After); err != nil {
			return err
		} else if state != StateComplete {
			return ErrOrderSequence.with("order %d needs order %v", o.Number, o.After)
		}
	}
	if r := t.control.rotation; o.Kind == order.Unenroll && r != nil && r.Order == o.After { // the old unit may have the only other copy of retired keys
		for _, n := range r.Params.Targets {
			if u := t.control.unit(n); u == nil || u.IsFenced() || u.Down {
				return ErrOrderSequence.with("the new crypto unit %d is down or fenced", n)
			}
		}
	}
	return t.control.checkContinued(o)
}

// isContinued reports whether an order belongs to a signed proposal that lets the standing order go
// on afterwards.
func (t *tx) isContinued(digest Digest, at Time) (bool, error) {
	all, err := t.control.proposals(t.from, at.Time(), false)
	return slices.ContainsFunc(all, func(p ProposalState) bool {
		return p.Missing == 0 && p.Content.ContinuesStandingOrder() &&
			slices.ContainsFunc(p.Content.Orders, func(s proposal.Step) bool { return s.Signed.Digest() == digest })
	}), err
}

// PutProposal adds a proposal, or further signatures to the one with the same messages. The leader
// has verified the signatures with Administrators.
type PutProposal struct {
	Messages       [][]byte `cbor:"1,keyasint"`
	Administrators []byte   `cbor:"2,keyasint"`
	At             Time     `cbor:"3,keyasint"`
	By             string   `cbor:"4,keyasint"`
}

func (c *PutProposal) proposedAt() Time { return c.At }

func (c *PutProposal) apply(t *tx) error {
	content, err := proposal.Decode(c.Messages)
	if err == nil {
		err = content.CheckLife(c.At.Time())
	}
	if err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	if len(c.Administrators) == 0 || string(c.Administrators) != string(t.control.cluster.Administrators) {
		return ErrAdministratorsMismatch.with("the proposal is for other administrators than the instance has")
	}
	all, err := t.control.proposals(t.from, c.At.Time(), true)
	if err != nil {
		return err
	}
	id := content.ID()
	at := slices.IndexFunc(all, func(p ProposalState) bool { return p.ID == id })
	if at < 0 {
		return t.addProposal(ProposalRecord{ID: id, Messages: c.Messages, Administrators: c.Administrators, Created: Change{At: c.At, By: c.By}}, all)
	}
	p := all[at]
	switch {
	case p.End == ProposalDone || p.End == 0 && p.Missing == 0:
		return nil
	case p.End != 0:
		return ErrProposalEnded.with("%s", proposal.Short(id))
	}
	p.Content.Merge(content)
	if p.Messages, err = p.Content.Encode(); err == nil {
		_, err = proposal.Decode(p.Messages) // it may have too many signatures now
	}
	if err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	t.putProposal(p.ProposalRecord)
	return nil
}

func (t *tx) addProposal(r ProposalRecord, others []ProposalState) error {
	p, err := t.control.proposalState(t.from, r, r.Created.At.Time())
	if err != nil {
		return err
	}
	others = slices.DeleteFunc(others, func(p ProposalState) bool { return p.Outcome != 0 })
	isSigned := func(p ProposalState) bool { return len(p.Content.Signers()) > 0 }
	switch {
	case p.End != 0 && p.End != ProposalDone:
		return ErrProposalEnded.with("it has expired, or another order came first")
	case len(others) >= maxOpenProposals && (p.Missing > 0 || len(p.Content.Signers()) < 2) || len(others) >= 2*maxOpenProposals: // one administrator must not stop a quorum
		return ErrTooManyProposals.with("at most %d are allowed", maxOpenProposals)
	case !isSigned(p) && len(slices.DeleteFunc(others, isSigned)) >= maxUnsignedProposals:
		return ErrTooManyProposals.with("at most %d without a signature are allowed", maxUnsignedProposals)
	}
	if p.Missing > 0 {
		t.addNotification(Notification{At: r.Created.At, Kind: SignaturesNeeded, Order: r.ID})
		r.Notification = t.control.cluster.LastNotification
	}
	t.putProposal(r)
	return nil
}

func (t *tx) putProposal(r ProposalRecord) {
	t.put(dbKey(prefixProposal, r.ID[:]), r)
	t.notifyWatchers()
}

// EndProposal ends a proposal. If the state does not show an outcome by itself, the proposal counts
// as withdrawn. To end one again is no error.
type EndProposal struct {
	ID Digest `cbor:"1,keyasint"`
	At Time   `cbor:"2,keyasint"`
	By string `cbor:"3,keyasint,omitzero"`
	// Submitted says that a workstation has submitted the approvals or the revocation.
	Submitted bool `cbor:"4,keyasint,omitzero"`
	// OnlyIfDue never withdraws. The leader sets it, since its view may be old.
	OnlyIfDue bool `cbor:"5,keyasint,omitzero"`
}

func (c *EndProposal) proposedAt() Time { return c.At }

func (c *EndProposal) apply(t *tx) error {
	all, err := t.control.proposals(t.from, c.At.Time(), true)
	if err != nil {
		return err
	}
	at := slices.IndexFunc(all, func(p ProposalState) bool { return p.ID == c.ID })
	if at < 0 {
		return ErrProposalUnknown.with("%s", proposal.Short(c.ID))
	}
	p := all[at]
	if p.Outcome != 0 || c.OnlyIfDue && p.End == 0 {
		return nil
	}
	p.Outcome, p.Ended = cmp.Or(p.End, ProposalWithdrawn), Change{At: c.At, By: c.By}
	if c.Submitted && p.Missing == 0 && len(p.Content.Orders) == 0 {
		p.Outcome = ProposalDone
	}
	t.putProposal(p.ProposalRecord)
	if all = slices.DeleteFunc(all, func(p ProposalState) bool { return p.Outcome == 0 }); len(all) >= maxEndedProposals {
		oldest := slices.MinFunc(all, func(a, b ProposalState) int { return cmp.Compare(a.Ended.At, b.Ended.At) })
		t.remove(dbKey(prefixProposal, oldest.ID[:]))
	}
	if err := (&DismissNotifications{Numbers: []uint64{p.Notification}}).apply(t); err != nil {
		return err
	}
	if p.Outcome != ProposalDone {
		t.addNotification(Notification{At: c.At, Kind: ProposalEnded, Order: p.ID})
		if s := t.control.standing; s.Paused && p.Done > 0 {
			t.addNotification(Notification{At: c.At, Kind: StandingOrderEnded, Order: s.EndedBy, OrderNumber: s.Number})
		}
	}
	return nil
}

// NoteProposal stores why the leader cannot submit the next order of a proposal, so that every
// node can say it. Only the leader may propose the command.
type NoteProposal struct {
	ID      Digest `cbor:"1,keyasint"`
	Problem string `cbor:"2,keyasint"`
}

func (c *NoteProposal) apply(t *tx) error {
	var r ProposalRecord
	switch err := getRecord(t.from, dbKey(prefixProposal, c.ID[:]), &r); {
	case errors.Is(err, ErrNotFound):
		return ErrProposalUnknown.with("%s", proposal.Short(c.ID))
	case err != nil:
		return err
	case len(c.Problem) > 4*maxProposalProblem:
		return ErrInvalid.with("the text has more than %d characters", maxProposalProblem)
	}
	r.Problem = c.Problem
	t.putProposal(r)
	return nil
}
