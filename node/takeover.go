package node

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/takeover"
)

// errRestart makes Run close the node and open it again, so that a takeover can replace its log.
var errRestart = errors.New("the node starts again for a takeover")

// siteTakeover is this node's part in a takeover, see package takeover. This file accepts the
// order, takeover_steps.go carries it out, and takeover_notice.go stops the old nodes.
type siteTakeover struct {
	*Node
	dir     takeover.Dir
	earlier []*takeover.Done // the takeovers before this start, the oldest first

	mu         sync.Mutex // held while the stored plan changes
	restarting bool       // the stored plan is for the next start

	plan     atomic.Pointer[takeover.Plan]  // nil: no takeover is under way
	share    atomic.Pointer[takeover.Share] // nil until the old files are read
	done     atomic.Pointer[takeover.Done]  // nil: the node never took over
	waitsFor atomic.Value                   // a string
	problem  atomic.Value                   // a string: why the last attempt failed
	kept     atomic.Value                   // a string: see takeover.Dir.Kept
}

func loadText(v *atomic.Value) string {
	text, _ := v.Load().(string)
	return text
}

// open prepares data_dir, before the node opens its log and its store.
func (t *siteTakeover) open(n *Node) error {
	t.Node, t.dir = n, takeover.Dir(n.config.DataDir)
	plan, err := t.dir.Prepare(filepath.Join(n.config.DataDir, JoinPlanFile))
	if err != nil {
		return fmt.Errorf("continuing the takeover: %w", err)
	}
	t.plan.Store(plan)
	if t.earlier, err = t.dir.Done(); len(t.earlier) > 0 {
		t.done.Store(t.earlier[len(t.earlier)-1])
	}
	return cmp.Or(t.checkNotEnded(), err)
}

// isRevokedIn returns the check of certificates for a node with this store.
func (t *siteTakeover) isRevokedIn(store *fsm.Store) func([32]byte) bool {
	return func(key [32]byte) bool {
		plan := t.plan.Load()
		return store.IsRevoked(key) || plan != nil && slices.Contains(plan.Revoked, key)
	}
}

// progress says what a takeover waits for, or returns "" if none is under way.
func (t *siteTakeover) progress() string {
	if t.plan.Load() == nil {
		return ""
	}
	return "the node's site is taking over: " + cmp.Or(loadText(&t.problem), loadText(&t.waitsFor), "reading the files of the old cluster")
}

// firstIndex returns a log index that only backups from after the takeover reach, or 0 if the node
// did not come into this incarnation by a takeover.
func (t *siteTakeover) firstIndex(incarnation uint32) uint64 {
	if done := t.done.Load(); done != nil && done.Result.Incarnation == uint64(incarnation) {
		return done.Result.Index + 1
	}
	return 0
}

func (t *siteTakeover) hasState() bool { return t.store.FeatureLevel() != 0 }

func (t *siteTakeover) unitReport() ([]byte, error) {
	report, err := t.unit.Report()
	if err != nil {
		return nil, err
	}
	return report.Encode()
}

func (t *siteTakeover) status() (s client.TakeoverStatus, err error) {
	s = client.TakeoverStatus{Node: t.config.Number, Site: t.config.Site}
	s.Leader, _ = t.cluster.Leader()
	if done := t.done.Load(); done != nil {
		s.Done = &done.Result
	}
	if !t.followsLeader() || !t.cluster.IsVoter() {
		s.Progress = cmp.Or(t.notReadyReason(), "the node is joining the cluster")
	}
	if plan := t.plan.Load(); plan != nil {
		s.Accepted, s.Problem = plan.Order, loadText(&t.problem)
		if share := t.share.Load(); share != nil {
			s.Draft = share.Draft
		}
	} else if s.Draft, err = t.draft(); err != nil {
		s.Draft, s.Problem = nil, err.Error()
	}
	s.Report, err = t.unitReport()
	return s, err
}

func (t *siteTakeover) draft() (*client.TakeoverDraft, error) {
	view, err := t.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	addresses := map[uint32]string{}
	for _, m := range t.cluster.Members() {
		addresses[m.Number] = m.Address
	}
	addresses[t.config.Number] = t.cluster.Address()
	return takeover.Draft(view, t.config.Site, addresses)
}

// accept checks an order, stores the plan for it, and makes the node start again.
func (t *siteTakeover) accept(in client.TakeoverRequest) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	signed, o, err := takeover.Decode(in.Order)
	if err != nil || t.hasAccepted(signed.Digest()) {
		return err
	}
	plan, err := t.newPlan(signed, o)
	if err != nil {
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("node %d does not accept the takeover: %v", t.config.Number, err)}
	}
	if in.DryRun {
		return nil
	}
	plan.Order = in.Order
	plan.Token, _, _ = admin.NewToken()
	t.log.Warn("this node leaves its cluster for good, because its site takes over", "order", signed.Digest().String())
	return t.restartWith(plan)
}

func (t *siteTakeover) hasAccepted(digest order.Digest) bool {
	if plan := t.plan.Load(); plan != nil {
		signed, _, err := takeover.Decode(plan.Order)
		return err == nil && signed.Digest() == digest
	}
	done := t.done.Load()
	return done != nil && done.Result.Order == digest.String()
}

// restartWith stores a plan, and makes the node start again. It does so after a failed write too,
// since the plan may be on the disk. The caller holds mu.
func (t *siteTakeover) restartWith(plan *takeover.Plan) error {
	t.restarting = true
	defer t.fail(errRestart)
	return t.dir.SavePlan(plan)
}

// newPlan returns the plan for an order, if the node may carry it out.
func (t *siteTakeover) newPlan(signed *order.SignedOrder, o *order.Order) (*takeover.Plan, error) {
	if err := t.unit.CheckTakeOver(*signed); err != nil {
		return nil, err
	}
	// The transit engine or the token may have been lost with the other site.
	if err := t.startCheck.checkRestart(restartCheckTimeout); err != nil {
		return nil, fmt.Errorf("it could not start again, so keep it running, and see docs/operate/takeover.md: %s", firstLine(err))
	}
	switch leader, hasLeader := t.cluster.Leader(); {
	case hasLeader:
		return nil, fmt.Errorf("its cluster works, and has node %d as its leader", leader)
	case t.restarting:
		return nil, errRestart
	case t.config.Maintenance:
		return nil, errors.New("it is in maintenance mode: start it without --maintenance")
	case t.startProblem() != "":
		return nil, errors.New("it could not start again: " + t.startProblem())
	case o.Takeover.Site != t.config.Site:
		return nil, fmt.Errorf("it is at site %q, not %q", t.config.Site, o.Takeover.Site)
	}
	earlier := t.plan.Load()
	if earlier == nil || t.hasState() {
		return t.planToLeave(o)
	}
	// The order may continue a cluster that this node has not joined yet: takeover.Newest decides.
	_, replaced, err := takeover.Decode(earlier.Order)
	if err != nil || o.Subject.Incarnation <= replaced.Subject.Incarnation {
		return nil, cmp.Or(err, takeover.ErrOutdated)
	}
	return &takeover.Plan{Step: takeover.StepRepeat, Kept: earlier.Kept, Pattern: earlier.Pattern, Revoked: earlier.Revoked}, nil
}

func (t *siteTakeover) planToLeave(o *order.Order) (*takeover.Plan, error) {
	view, err := t.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	if uint64(view.Cluster().Incarnation) != o.Incarnation || view.Index() > o.Takeover.Index {
		return nil, fmt.Errorf("its cluster has gone on since the order was made, so %w", takeover.ErrOutdated)
	}
	size, err := t.store.CleanupBytes()
	if err != nil {
		return nil, err
	}
	release, err := t.backupMaker.space.claim(size + 2*t.config.Disk.reserveBytes())
	if err != nil {
		return nil, err
	}
	release()
	plan := &takeover.Plan{Step: takeover.StepLeave, Kept: o.Subject.Incarnation, Pattern: t.unit.Status().Registers.CurrentPattern}
	revoked, err := view.Revocations()
	for _, r := range revoked {
		plan.Revoked = append(plan.Revoked, r.Key)
	}
	return plan, errors.Join(err, t.dir.CheckMovable(plan.Kept))
}
