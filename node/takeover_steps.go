package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/internal/operation/takeover"
	"tumbler/internal/retry"
)

const (
	takeoverPollInterval  = 200 * time.Millisecond // between two questions to the nodes of the site
	takeoverCallTimeout   = 10 * time.Second
	restartCheckTimeout   = 20 * time.Second
	takeoverTokenLifetime = 7 * 24 * time.Hour
)

// run carries out the plan, if there is one, and offers all notices to the old nodes.
func (t *siteTakeover) run(ctx context.Context) {
	for _, done := range t.earlier {
		t.offerNotice(ctx, done)
	}
	backoff := retry.Backoff{First: time.Second, Longest: 30 * time.Second}
	for attempt := 1; t.plan.Load() != nil; attempt++ {
		err := t.carryOut(ctx, t.plan.Load())
		if err == nil {
			err = t.endPlan()
		}
		if ctx.Err() != nil || errors.Is(err, errRestart) {
			return
		}
		if err != nil {
			t.problem.Store(firstLine(err))
			t.log.Error("cannot continue the takeover, will try again", "error", err)
			retry.Sleep(ctx, backoff.Pause(attempt))
		}
	}
	if done := t.done.Load(); done != nil && !slices.Contains(t.earlier, done) {
		t.offerNotice(ctx, done)
	}
	t.watchKept(ctx)
}

// watchKept keeps siteTakeover.kept up to date, until no old files are left.
func (t *siteTakeover) watchKept(ctx context.Context) {
	for {
		path, err := t.dir.Kept()
		if err == nil {
			t.kept.Store(path)
		}
		if err == nil && path == "" || !retry.Sleep(ctx, recountInterval) {
			return
		}
	}
}

// unlessRestarting calls change, unless the node has accepted a later order.
func (t *siteTakeover) unlessRestarting(change func() error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.restarting {
		return errRestart
	}
	return change()
}

func (t *siteTakeover) endPlan() error {
	return t.unlessRestarting(func() error {
		err := t.dir.EndPlan()
		if err == nil {
			t.plan.Store(nil)
		}
		return err
	})
}

// carryOut returns nil when the node has the state of the new cluster, and errRestart if it has
// created that cluster.
func (t *siteTakeover) carryOut(ctx context.Context, plan *takeover.Plan) error {
	signed, o, err := takeover.Decode(plan.Order)
	if err != nil || t.hasState() {
		return err
	}
	rescued, err := t.dir.Rescue(ctx, plan, o, supportedFeatureLevel())
	if err != nil {
		return err
	}
	defer func() { _ = rescued.Close() }() // it is a copy
	if err := t.unlessRestarting(rescued.Pin); err != nil {
		return err
	}
	share := rescued.Share
	if share.TokenID, share.TokenHash, err = admin.ParseToken(plan.Token); err != nil {
		return err
	}
	t.share.Store(&share)
	for isJoining := false; !t.hasState(); {
		if !isJoining {
			if isJoining, err = t.step(ctx, plan, signed, o, rescued); err != nil {
				return err
			}
		}
		if t.problem.Store(""); !retry.Sleep(ctx, takeoverPollInterval) {
			return ctx.Err()
		}
	}
	return nil
}

// step asks all nodes of the site, and does what their answers allow.
func (t *siteTakeover) step(
	ctx context.Context, plan *takeover.Plan, signed *order.SignedOrder, o *order.Order, rescued *takeover.Rescued,
) (isJoining bool, _ error) {
	var shares []takeover.Share
	for _, u := range o.Subject.Units {
		share, err := t.askShare(ctx, u.Number, takeover.Addresses(o)[u.Number], signed.Digest())
		switch {
		case err != nil:
			t.waitsFor.Store(fmt.Sprintf("waiting for node %d (%s)", u.Number, firstLine(err)))
		case share.Done != nil:
			return true, t.joinNewCluster(plan, o, share.Done)
		default:
			shares = append(shares, share)
		}
	}
	if len(shares) < len(o.Subject.Units) {
		return false, nil
	}
	first, err := takeover.Newest(o, shares)
	if err == nil {
		err = t.unlessRestarting(func() error { return t.applyToUnit(signed, o) })
	}
	if err != nil {
		return false, err
	}
	t.waitsFor.Store(fmt.Sprintf("node %d has the newest state, and creates the new cluster", first))
	if _, waiting := takeover.NoticeOf(plan, shares).Verify(new(t.unit.Status().Administrators)); waiting == nil && first == t.config.Number {
		return false, t.createNewCluster(*plan, o, rescued, shares)
	}
	return false, nil
}

func (t *siteTakeover) askShare(ctx context.Context, number uint32, address string, digest order.Digest) (share takeover.Share, _ error) {
	if number == t.config.Number {
		return t.ownShare()
	}
	ctx, cancel := context.WithTimeout(ctx, takeoverCallTimeout)
	defer cancel()
	body, err := t.cluster.CallAt(ctx, number, address, callTakeoverShare, digest[:])
	if err == nil {
		err = json.Unmarshal(body, &share)
	}
	return share, err
}

func (t *siteTakeover) ownShare() (share takeover.Share, err error) {
	t.mu.Lock() // the unit must not apply the order between the report and the list of keys
	defer t.mu.Unlock()
	rescued := t.share.Load()
	if rescued == nil {
		return share, errors.New("it is reading the files of the old cluster")
	}
	share = *rescued
	share.Retired = t.unit.Status().Retired
	share.Report, err = t.unitReport()
	return share, err
}

// handleShare answers another node of the order whose digest is the body. This node has a plan
// only after it has left the old cluster, so it cannot confirm more than it tells.
func (t *siteTakeover) handleShare(_ context.Context, caller cluster.Peer, body []byte) ([]byte, error) {
	isAsked := func(der []byte) bool {
		signed, o, err := takeover.Decode(der)
		return err == nil && len(body) == len(order.Digest{}) && signed.Digest() == order.Digest(body) &&
			slices.ContainsFunc(o.Subject.Units, func(u order.UnitRef) bool { return u.Number == caller.Number })
	}
	if done := t.done.Load(); done != nil && isAsked(done.Notice.Order) {
		return json.Marshal(takeover.Share{Done: done})
	}
	if plan := t.plan.Load(); plan == nil || !isAsked(plan.Order) {
		return nil, errors.New("it does not have the order yet")
	}
	share, err := t.ownShare()
	if err != nil {
		return nil, err
	}
	return json.Marshal(share)
}

func (t *siteTakeover) applyToUnit(signed *order.SignedOrder, o *order.Order) error {
	if t.unit.Status().Incarnation == o.Subject.Incarnation {
		return nil
	}
	call := t.beginTakeoverCall("takeover.apply", signed, o)
	if err := call.Start(); err != nil {
		return err
	}
	outcome, err := audit.Done, t.unit.TakeOver(*signed)
	if err != nil {
		outcome = audit.Failed
		t.handleUnitError(err)
	}
	_ = call.End(outcome, "") // the audit log reports its own failure
	return err
}

func (t *siteTakeover) beginTakeoverCall(action string, signed *order.SignedOrder, o *order.Order) *audit.Call {
	call := t.beginOwnCall(action, "site "+o.Takeover.Site)
	call.Detail = fmt.Sprintf("order %d %v, incarnation %d", o.Number, signed.Digest(), o.Subject.Incarnation)
	return call
}

func (t *siteTakeover) createNewCluster(plan takeover.Plan, o *order.Order, rescued *takeover.Rescued, shares []takeover.Share) (err error) {
	failpoint.At("takeover-restore")
	if plan.Done, err = rescued.Restore(&plan, shares, t.unit, t.cluster.Address(), wallClock()); err != nil {
		return err
	}
	admission := JoinPlan{Peers: []string{}, Expires: wallClock().Add(takeoverTokenLifetime)}
	for i, u := range o.Subject.Units {
		if u.Number != t.config.Number {
			admission.Admit = append(admission.Admit, InvitedToken{Node: u.Number, ID: shares[i].TokenID, Hash: shares[i].TokenHash})
		}
	}
	if len(admission.Admit) > 0 {
		if plan.JoinPlan, err = json.Marshal(admission); err != nil {
			return err
		}
	}
	plan.Step = takeover.StepInstall
	return t.unlessRestarting(func() error {
		if err := t.restartWith(&plan); err != nil {
			t.log.Error("cannot store the plan of the takeover, will try again", "error", err)
		}
		return errRestart
	})
}

func (t *siteTakeover) joinNewCluster(plan *takeover.Plan, o *order.Order, done *takeover.Done) error {
	if _, err := done.Notice.Verify(new(t.unit.Status().Administrators)); err != nil {
		return err
	}
	if err := t.dir.SaveDone(done); err != nil {
		return err
	}
	t.done.Store(done)
	t.waitsFor.Store("joining the new cluster")
	return t.joiner.planJoin(client.JoinPlan{Members: []string{takeover.Addresses(o)[done.Result.FromNode]}, Token: plan.Token})
}
