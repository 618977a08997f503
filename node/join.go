package node

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/retry"
	"tumbler/kms"
	"tumbler/node/internal/clock"
)

// joiner makes the node a member of a cluster: it creates one, or joins one.
type joiner struct {
	config       *Config
	log          hclog.Logger
	unit         *cryptounit.Unit
	store        *fsm.Store
	cluster      *cluster.Cluster
	replica      *replica
	peers        *peerMonitor
	clock        *clock.Clock
	caughtUp     *atomic.Bool
	beginOwnCall func(action, name string) *audit.Call
	fail         func(error)

	plan    atomic.Pointer[JoinPlan]    // the newest one
	problem atomic.Pointer[joinProblem] // not nil while the node follows a JoinPlan
}

// createCluster creates a Raft log with this node as the only member, and proposes the first
// command. If it was interrupted by a crash, the next call completes the rest. If that is not
// possible, the next call returns cluster.ErrInterrupted: then raft/ and state/ in data_dir must be
// emptied.
func (j *joiner) createCluster(ctx context.Context, c NewCluster, tokensExpire time.Time) (id fsm.ID, err error) {
	if j.store.FeatureLevel() != 0 {
		return id, fsm.ErrAlreadyBootstrapped
	}
	instance, err := order.ParseID(j.config.Instance)
	if err != nil {
		return id, fmt.Errorf("instance: %w", err)
	}
	if !j.cluster.Bootstrapped() {
		if unit := j.unit.Status(); !unit.Cluster.IsZero() {
			return id, fmt.Errorf("the crypto unit of this node belongs to cluster %v: %w", unit.Cluster, cluster.ErrLostLog)
		}
		if err := j.cluster.Bootstrap(ctx); err != nil {
			return id, err
		}
	}
	if err := j.peers.waitForTime(ctx); err != nil {
		return id, err
	}
	rand.Read(id[:])
	created := fsm.Change{At: fsm.TimeOf(j.clock.Now()), By: c.By}
	bootstrap := &fsm.Bootstrap{
		Cluster: id, Instance: instance, Incarnation: 1, FeatureLevel: supportedFeatureLevel(),
		APIKey: &fsm.APIKeyRecord{ID: c.APIKeyID, Hash: c.APIKeyHash, Name: firstAPIKeyName, Grants: []fsm.Grant{{Role: string(kms.RoleManager)}}, Created: created},
	}
	for _, t := range c.Tokens {
		bootstrap.Tokens = append(bootstrap.Tokens, fsm.TokenRecord{ID: t.ID, Hash: t.Hash, Unit: t.Node, Expires: fsm.TimeOf(tokensExpire), Created: created})
	}
	_, err = j.replica.Propose(ctx, bootstrap)
	return id, err
}

// join makes this node a member of the cluster of the node at address. After the token it sends the
// identity of this node's unit, the configured instance, and the feature level that this release
// supports. Node.admit checks them on the leader.
func (j *joiner) join(ctx context.Context, address, token string) error {
	if token != "" {
		token += "/" + j.unit.Status().Identity.String() + "/" + j.config.Instance + "/" + fmt.Sprint(supportedFeatureLevel())
	}
	return j.cluster.Join(ctx, address, token)
}

// joinProblem says why a node that follows a JoinPlan is not a member yet.
type joinProblem struct {
	reason     string
	rejected   bool // waiting alone does not help
	needsOrder bool // see JoinPlan.AfterOrder
}

const (
	joinRetryInterval = time.Second      // pause between two attempts to follow a JoinPlan
	joinStallTimeout  = 30 * time.Second // if a join makes no progress for this time, the node tries the next peer
)

var errJoinPlan = errors.New("cannot use the file")

// planJoin gives the node a JoinPlan while it runs.
func (j *joiner) planJoin(in client.JoinPlan) error {
	plan := JoinPlan{Peers: in.Members, Token: in.Token, AfterOrder: true}
	data, err := json.Marshal(plan)
	if err == nil {
		err = failpoint.Step("join-plan", func() error { return durable.Replace(filepath.Join(j.config.DataDir, JoinPlanFile), data) })
	}
	if err == nil {
		j.plan.Store(&plan)
	}
	return err
}

// run calls followJoinPlan at the start, and until the node is a member.
func (j *joiner) run(ctx context.Context) {
	for j.followJoinPlan(ctx); !j.caughtUp.Load() && retry.Sleep(ctx, joinRetryInterval); {
		if j.plan.Load() != nil {
			j.followJoinPlan(ctx)
		}
	}
}

// followJoinPlan makes this node a member, if data_dir has a JoinPlan. It also tries again after a
// rejection, because an operator may remove the cause.
func (j *joiner) followJoinPlan(ctx context.Context) {
	path := filepath.Join(j.config.DataDir, JoinPlanFile)
	data, err := durable.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	var plan JoinPlan
	if err == nil {
		plan, err = decodeJoinPlan(data)
	}
	if err != nil {
		j.fail(fmt.Errorf("%w %s: %w. Run `tumbler setup` with a new invitation", errJoinPlan, path, err))
		return
	}
	j.problem.Store(&joinProblem{reason: "the node is looking for its cluster"})
	defer j.problem.Store(nil)
	attempt := func() *joinProblem {
		if newer := j.plan.Swap(nil); newer != nil {
			plan = *newer
		}
		if plan.Create != nil {
			return j.createAsPlanned(ctx, plan)
		}
		if len(plan.Admit) > 0 {
			return j.admitAsPlanned(ctx, plan)
		}
		return j.joinAsPlanned(ctx, plan)
	}
	for problem := attempt(); problem != nil; problem = attempt() {
		if previous := j.problem.Swap(problem); *previous != *problem && ctx.Err() == nil {
			j.log.Warn("the node is not a member yet, and keeps trying", "reason", problem.reason)
		}
		if !retry.Sleep(ctx, joinRetryInterval) {
			return
		}
	}
	if err := errors.Join(failpoint.Step("join-plan-removal", func() error { return os.Remove(path) }), syncDir(j.config.DataDir)); err != nil {
		j.fail(err)
	}
}

// createAsPlanned creates the cluster, unless it exists already. It returns nil if this node is a
// member afterwards.
func (j *joiner) createAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	if !j.cluster.Bootstrapped() {
		for _, address := range plan.Peers {
			if j.cluster.IsMemberAt(ctx, address) {
				return &joinProblem{rejected: true, reason: "this node's invitation creates a new cluster, but the node at " + address + " belongs to one already. " +
					"To replace a lost node, administrators run " + fmt.Sprintf("`tumbler node replace %d`", j.config.Number)}
			}
		}
		if plan.Expired() {
			return &joinProblem{rejected: true, reason: "this node's invitation has expired: " + ExpiredInvitationAdvice}
		}
	}
	if j.store.FeatureLevel() != 0 { // the node was stopped after it had created the cluster
		return nil
	}
	call := j.beginOwnCall("setup.create", plan.Create.By)
	call.Detail, call.Grants = "API key "+plan.Create.APIKeyID.String(), []string{string(kms.RoleManager)}
	err := call.Start()
	if err == nil {
		_, err = j.createCluster(ctx, *plan.Create, plan.Expires)
	}
	if err != nil && !errors.Is(err, fsm.ErrAlreadyBootstrapped) {
		_ = call.End(audit.Failed, "create_failed") // the audit log reports its own failure
		return &joinProblem{rejected: true, reason: "cannot create the cluster: " + err.Error()}
	}
	_ = call.End(audit.Done, "")
	return nil
}

// admitAsPlanned creates the join tokens of a restored cluster.
func (j *joiner) admitAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	view, err := j.replica.Read(ctx) // afterwards the node knows the cluster's time
	if err != nil {
		return &joinProblem{reason: "waiting for the restored cluster to start (" + err.Error() + ")"}
	}
	view.Close()
	const by = "invitation"
	for _, t := range plan.Admit {
		call := j.beginOwnCall("setup.admit", by)
		call.Detail = fmt.Sprintf("join token %v for node %d", t.ID, t.Node)
		if err = call.Start(); err == nil {
			_, err = j.replica.Propose(ctx, &fsm.CreateToken{Token: fsm.TokenRecord{
				ID: t.ID, Hash: t.Hash, Unit: t.Node, Expires: fsm.TimeOf(plan.Expires), Created: fsm.Change{At: fsm.TimeOf(j.clock.Now()), By: by},
			}})
		}
		if err != nil && !errors.Is(err, fsm.ErrTokenExists) {
			_ = call.End(audit.Failed, "create_failed") // the audit log reports its own failure
			return &joinProblem{reason: "cannot create the join tokens of the other nodes yet: " + err.Error()}
		}
		_ = call.End(audit.Done, "")
	}
	return nil
}

// joinAsPlanned asks one peer after the other to admit this node. It returns nil if this node is a
// member afterwards.
func (j *joiner) joinAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	var first error
	for _, address := range plan.Peers {
		if j.cluster.IsVoter() {
			return nil
		}
		err := j.joinUnlessStalled(ctx, address, plan.Token)
		switch {
		case err == nil:
			call := j.beginOwnCall("setup.join", "invitation")
			call.Detail = "through " + address
			_ = call.End(audit.Done, "") // the node is a member nevertheless, and the audit log reports its own failure
			return nil
		case plan.AfterOrder && (strings.Contains(err.Error(), fsm.ErrIdentityChanged.Error()) || strings.Contains(err.Error(), fsm.ErrUnitUnenrolled.Error())):
			return &joinProblem{needsOrder: true, reason: "the node joins when administrators have signed that it replaces the old one (continue with `tumbler node replace`)"}
		case !errors.Is(err, cluster.ErrSeed) && !errors.Is(err, errJoinStalled):
			return &joinProblem{rejected: true, reason: "cannot join the cluster: " + err.Error()}
		case first == nil:
			first = err
		}
	}
	return &joinProblem{needsOrder: plan.AfterOrder, reason: "waiting for a member of the cluster to answer: set up the first node, and check that this one can reach it (" + first.Error() + ")"}
}

var errJoinStalled = errors.New("the join makes no progress")

// joinUnlessStalled is like join, but it returns errJoinStalled if nothing arrives for
// joinStallTimeout. The node at address may have died meanwhile.
func (j *joiner) joinUnlessStalled(ctx context.Context, address, token string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		var last cluster.JoinProgress
		for {
			if !retry.Sleep(ctx, joinStallTimeout) {
				return
			}
			now, _ := j.cluster.JoinProgress()
			if now.Received == last.Received && now.LastIndex == last.LastIndex {
				cancel(errJoinStalled)
			}
			last = now
		}
	}()
	err := j.join(ctx, address, token)
	if err != nil && errors.Is(context.Cause(ctx), errJoinStalled) {
		return fmt.Errorf("joining at %s: %w", address, errJoinStalled)
	}
	return err
}

// progress says how far this node has got with becoming a member. It returns "" if the node is
// not trying to become one.
func (j *joiner) progress() string {
	if j.caughtUp.Load() {
		return ""
	}
	const mebibytes = "the node is joining the cluster: it has received %s of %s MiB of the key store"
	switch p, running := j.cluster.JoinProgress(); {
	case !running:
	case p.Waiting != nil:
		return "the node is waiting until the cluster has a leader that admits it (" + p.Waiting.Error() + ")"
	case p.Total > 0 && (p.Received < p.Total || p.LastIndex == 0):
		return fmt.Sprintf(mebibytes, client.FormatCount(uint64(p.Received/mebibyte)), client.FormatCount(uint64(p.Total+mebibyte-1)/mebibyte))
	case p.LastIndex > 0:
		return "the node is joining the cluster: it has the log up to entry " + client.FormatCount(p.LastIndex)
	case j.problem.Load() == nil:
		return "the node is joining the cluster"
	}
	if problem := j.problem.Load(); problem != nil {
		return problem.reason
	}
	return ""
}

// SetupPath is the path at the health port at which a node answers callers on its own machine with
// a SetupStatus.
const SetupPath = "/setup"

// SetupStatus is what `tumbler setup` asks the node on its machine.
type SetupStatus struct {
	Number      uint32 `json:"number"`
	Fingerprint string `json:"fingerprint"`           // of the crypto unit
	Member      bool   `json:"member"`                // the node belongs to a cluster, and has caught up with it
	Rejected    bool   `json:"rejected,omitempty"`    // the node does not become a member unless an operator does what NotReady says
	NeedsOrder  bool   `json:"needs_order,omitempty"` // see JoinPlan.AfterOrder
	NotReady    string `json:"not_ready,omitempty"`   // why the node does not do its work
}

func (n *Node) serveSetupStatus(w http.ResponseWriter, r *http.Request) {
	if !fromLoopback(r) {
		http.NotFound(w, r)
		return
	}
	problem := n.joiner.problem.Load()
	status := SetupStatus{Number: n.config.Number, Fingerprint: n.unit.Status().Identity.String(), Member: n.caughtUp.Load() && problem == nil}
	status.NotReady = n.notReadyReason()
	status.NeedsOrder = problem != nil && problem.needsOrder
	status.Rejected = problem != nil && problem.rejected && status.NotReady == problem.reason
	writeJSON(w, http.StatusOK, status)
}
