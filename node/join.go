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
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/strictjson"
)

// JoinPlanFile is the file in data_dir with a JoinPlan, as JSON. The node deletes it when it is a
// member. The plan is not in the configuration, so that a node whose disk is lost or not mounted
// never creates a second cluster.
const JoinPlanFile = "join.json"

// JoinPlan tells a new node how it becomes a member without an operator: it creates the cluster, or
// it joins with a token. `tumbler setup` writes the plan.
type JoinPlan struct {
	Peers   []string    `json:"peers"`            // addresses of the other nodes' ports for nodes, as host:port
	Expires time.Time   `json:"expires"`          // after this time the node does not create the cluster, and the tokens are not valid
	Token   string      `json:"token,omitempty"`  // join token, unless the node creates the cluster
	Create  *NewCluster `json:"create,omitempty"` // not nil if the node creates the cluster
	// AfterOrder says that the cluster admits the node only after administrators have signed for
	// it.
	AfterOrder bool `json:"after_order,omitempty"`
	// Admit is only for a node that is restored from a backup. It has the tokens of the other
	// nodes, which were invited before the restore.
	Admit []InvitedToken `json:"admit,omitempty"`
}

// NewCluster has the first API key and the first join tokens of a cluster, without their secrets.
type NewCluster struct {
	By         string         `json:"by"` // name of the operator
	APIKeyID   order.ID       `json:"api_key_id"`
	APIKeyHash order.Digest   `json:"api_key_hash"`
	Tokens     []InvitedToken `json:"tokens,omitempty"`
}

// InvitedToken is the join token of one node, without its secret.
type InvitedToken struct {
	Node uint32       `json:"node"`
	ID   order.ID     `json:"id"`
	Hash order.Digest `json:"hash"`
}

const firstAPIKeyName = "bootstrap"

// PlanCluster returns the plans for the nodes of a new cluster, and the secret of its first API
// key. Node N is at addresses[N-1], and has plans[N-1]. Node 1 creates the cluster. by is the name
// of the operator.
func PlanCluster(addresses []string, by string, expires time.Time) (plans []JoinPlan, apiKey string, err error) {
	key, apiKey, err := order.NewAPIKey(firstAPIKeyName)
	if err != nil {
		return nil, "", err
	}
	create := &NewCluster{By: by, APIKeyID: key.ID, APIKeyHash: key.Hash}
	plans = []JoinPlan{{Peers: addresses[1:], Expires: expires, Create: create}}
	for i := 1; i < len(addresses); i++ {
		token, id, hash := admin.NewToken()
		create.Tokens = append(create.Tokens, InvitedToken{Node: uint32(i + 1), ID: id, Hash: hash})
		plans = append(plans, JoinPlan{Peers: append(addresses[:i:i], addresses[i+1:]...), Expires: expires, Token: token})
	}
	return plans, apiKey, nil
}

// PlanRestore returns the plans for the nodes of a cluster that will be restored at address: first
// that of the restored node, and then one for each number in others.
func PlanRestore(address string, others []uint32, expires time.Time) []JoinPlan {
	plans := []JoinPlan{{Peers: []string{}, Expires: expires}}
	for _, number := range others {
		token, id, hash := admin.NewToken()
		plans[0].Admit = append(plans[0].Admit, InvitedToken{Node: number, ID: id, Hash: hash})
		plans = append(plans, JoinPlan{Peers: []string{address}, Expires: expires, Token: token, AfterOrder: true})
	}
	return plans
}

// Validate returns an error if a node cannot follow the plan.
func (p JoinPlan) Validate() error {
	switch {
	case (p.Create != nil) != (len(p.Admit) > 0) && p.Token == "":
		return nil
	case p.Create != nil || len(p.Admit) > 0 || len(p.Peers) == 0:
		return errors.New("it must either create a cluster, or have a join token and the address of a member")
	}
	_, _, err := admin.ParseToken(p.Token)
	return err
}

// Expired reports whether it is too late for the plan, by the clock of this machine.
func (p JoinPlan) Expired() bool { return wallClock().After(p.Expires) }

// ExpiredInvitationAdvice says what to do if a JoinPlan has expired.
const ExpiredInvitationAdvice = "write a new one with `tumbler setup invite`. If no node of the cluster runs yet, begin again with a new directory (--dir)"

func decodeJoinPlan(data []byte) (plan JoinPlan, err error) {
	if err := strictjson.Unmarshal(data, &plan); err != nil {
		return plan, err
	}
	return plan, plan.Validate()
}

// createCluster creates a Raft log with this node as the only member, and proposes the first
// command. If it was interrupted by a crash, the next call completes the rest. If that is not
// possible, the next call returns cluster.ErrInterrupted: then raft/ and state/ in data_dir must be
// emptied.
func (n *Node) createCluster(ctx context.Context, c NewCluster, tokensExpire time.Time) (id fsm.ID, err error) {
	if n.store.FeatureLevel() != 0 {
		return id, fsm.ErrAlreadyBootstrapped
	}
	instance, err := order.ParseID(n.config.Instance)
	if err != nil {
		return id, fmt.Errorf("instance: %w", err)
	}
	if !n.cluster.Bootstrapped() {
		if unit := n.unit.Status(); !unit.Cluster.IsZero() {
			return id, fmt.Errorf("the crypto unit of this node belongs to cluster %v: %w", unit.Cluster, cluster.ErrLostLog)
		}
		if err := n.cluster.Bootstrap(ctx); err != nil {
			return id, err
		}
	}
	if err := n.peers.waitForTime(ctx); err != nil {
		return id, err
	}
	rand.Read(id[:])
	created := fsm.Change{At: fsm.TimeOf(n.clock.Now()), By: c.By}
	bootstrap := &fsm.Bootstrap{
		Cluster: id, Instance: instance, Incarnation: 1, FeatureLevel: supportedFeatureLevel(),
		APIKey: &fsm.APIKeyRecord{ID: c.APIKeyID, Hash: c.APIKeyHash, Name: firstAPIKeyName, Grants: []fsm.Grant{{Role: string(kms.RoleManager)}}, Created: created},
	}
	for _, t := range c.Tokens {
		bootstrap.Tokens = append(bootstrap.Tokens, fsm.TokenRecord{ID: t.ID, Hash: t.Hash, Unit: t.Node, Expires: fsm.TimeOf(tokensExpire), Created: created})
	}
	_, err = n.replica.Propose(ctx, bootstrap)
	return id, err
}

// join makes this node a member of the cluster of the node at address. After the token it sends the
// identity of this node's unit, the configured instance, and the feature level that this release
// supports. Node.admit checks them on the leader.
func (n *Node) join(ctx context.Context, address, token string) error {
	if token != "" {
		token += "/" + n.unit.Status().Identity.String() + "/" + n.config.Instance + "/" + fmt.Sprint(supportedFeatureLevel())
	}
	return n.cluster.Join(ctx, address, token)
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
func (n *Node) planJoin(in client.JoinPlan) error {
	plan := JoinPlan{Peers: in.Members, Token: in.Token, AfterOrder: true}
	data, err := json.Marshal(plan)
	if err == nil {
		err = failpoint.Step("join-plan", func() error { return durable.Replace(filepath.Join(n.config.DataDir, JoinPlanFile), data) })
	}
	if err == nil {
		n.joinPlan.Store(&plan)
	}
	return err
}

// followJoinPlans calls followJoinPlan at the start, and until the node is a member.
func (n *Node) followJoinPlans(ctx context.Context) {
	for n.followJoinPlan(ctx); !n.caughtUp.Load() && sleep(ctx, joinRetryInterval); {
		if n.joinPlan.Load() != nil {
			n.followJoinPlan(ctx)
		}
	}
}

// followJoinPlan makes this node a member, if data_dir has a JoinPlan. It also tries again after a
// rejection, because an operator may remove the cause.
func (n *Node) followJoinPlan(ctx context.Context) {
	path := filepath.Join(n.config.DataDir, JoinPlanFile)
	data, err := durable.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	var plan JoinPlan
	if err == nil {
		plan, err = decodeJoinPlan(data)
	}
	if err != nil {
		n.fail(fmt.Errorf("%w %s: %w. Run `tumbler setup` with a new invitation", errJoinPlan, path, err))
		return
	}
	n.joinProblem.Store(&joinProblem{reason: "the node is looking for its cluster"})
	defer n.joinProblem.Store(nil)
	attempt := func() *joinProblem {
		if newer := n.joinPlan.Swap(nil); newer != nil {
			plan = *newer
		}
		if plan.Create != nil {
			return n.createAsPlanned(ctx, plan)
		}
		if len(plan.Admit) > 0 {
			return n.admitAsPlanned(ctx, plan)
		}
		return n.joinAsPlanned(ctx, plan)
	}
	for problem := attempt(); problem != nil; problem = attempt() {
		if previous := n.joinProblem.Swap(problem); *previous != *problem && ctx.Err() == nil {
			n.log.Warn("the node is not a member yet, and keeps trying", "reason", problem.reason)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(joinRetryInterval):
		}
	}
	if err := errors.Join(failpoint.Step("join-plan-removal", func() error { return os.Remove(path) }), syncDir(n.config.DataDir)); err != nil {
		n.fail(err)
	}
}

// createAsPlanned creates the cluster, unless it exists already. It returns nil if this node is a
// member afterwards.
func (n *Node) createAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	if !n.cluster.Bootstrapped() {
		for _, address := range plan.Peers {
			if n.cluster.IsMemberAt(ctx, address) {
				return &joinProblem{rejected: true, reason: "this node's invitation creates a new cluster, but the node at " + address + " belongs to one already. " +
					"To replace a lost node, administrators run " + fmt.Sprintf("`tumbler node replace %d`", n.config.Number)}
			}
		}
		if plan.Expired() {
			return &joinProblem{rejected: true, reason: "this node's invitation has expired: " + ExpiredInvitationAdvice}
		}
	}
	if n.store.FeatureLevel() != 0 { // the node was stopped after it had created the cluster
		return nil
	}
	call := n.beginOwnCall("setup.create", plan.Create.By)
	call.Detail, call.Grants = "API key "+plan.Create.APIKeyID.String(), []string{string(kms.RoleManager)}
	err := call.Start()
	if err == nil {
		_, err = n.createCluster(ctx, *plan.Create, plan.Expires)
	}
	if err != nil && !errors.Is(err, fsm.ErrAlreadyBootstrapped) {
		_ = call.End(audit.Failed, "create_failed") // the audit log reports its own failure
		return &joinProblem{rejected: true, reason: "cannot create the cluster: " + err.Error()}
	}
	_ = call.End(audit.Done, "")
	return nil
}

// admitAsPlanned creates the join tokens of a restored cluster.
func (n *Node) admitAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	view, err := n.replica.Read(ctx) // afterwards the node knows the cluster's time
	if err != nil {
		return &joinProblem{reason: "waiting for the restored cluster to start (" + err.Error() + ")"}
	}
	view.Close()
	const by = "invitation"
	for _, t := range plan.Admit {
		call := n.beginOwnCall("setup.admit", by)
		call.Detail = fmt.Sprintf("join token %v for node %d", t.ID, t.Node)
		if err = call.Start(); err == nil {
			_, err = n.replica.Propose(ctx, &fsm.CreateToken{Token: fsm.TokenRecord{
				ID: t.ID, Hash: t.Hash, Unit: t.Node, Expires: fsm.TimeOf(plan.Expires), Created: fsm.Change{At: fsm.TimeOf(n.clock.Now()), By: by},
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
func (n *Node) joinAsPlanned(ctx context.Context, plan JoinPlan) *joinProblem {
	var first error
	for _, address := range plan.Peers {
		if n.cluster.IsVoter() {
			return nil
		}
		err := n.joinUnlessStalled(ctx, address, plan.Token)
		switch {
		case err == nil:
			call := n.beginOwnCall("setup.join", "invitation")
			call.Detail = "through " + address
			_ = call.End(audit.Done, "") // the node is a member nevertheless, and the audit log reports its own failure
			return nil
		case plan.AfterOrder && (strings.Contains(err.Error(), fsm.ErrIdentityChanged.Error()) || strings.Contains(err.Error(), fsm.ErrUnitUnenrolled.Error())):
			return &joinProblem{needsOrder: true, reason: "the node joins when administrators have signed that it replaces the old one (go on with `tumbler node replace`)"}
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
func (n *Node) joinUnlessStalled(ctx context.Context, address, token string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		var last cluster.JoinProgress
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(joinStallTimeout):
			}
			now, _ := n.cluster.JoinProgress()
			if now.Received == last.Received && now.LastIndex == last.LastIndex {
				cancel(errJoinStalled)
			}
			last = now
		}
	}()
	err := n.join(ctx, address, token)
	if err != nil && errors.Is(context.Cause(ctx), errJoinStalled) {
		return fmt.Errorf("joining at %s: %w", address, errJoinStalled)
	}
	return err
}

// joiningReason says how far this node has got with becoming a member. It returns "" if the node is
// not trying to become one.
func (n *Node) joiningReason() string {
	if n.caughtUp.Load() {
		return ""
	}
	const mebibytes = "the node is joining the cluster: it has received %s of %s MiB of the key store"
	switch p, running := n.cluster.JoinProgress(); {
	case !running:
	case p.Waiting != nil:
		return "the node is waiting until the cluster has a leader that admits it (" + p.Waiting.Error() + ")"
	case p.Total > 0 && (p.Received < p.Total || p.LastIndex == 0):
		return fmt.Sprintf(mebibytes, client.FormatCount(uint64(p.Received/mebibyte)), client.FormatCount(uint64(p.Total+mebibyte-1)/mebibyte))
	case p.LastIndex > 0:
		return "the node is joining the cluster: it has the log up to entry " + client.FormatCount(p.LastIndex)
	case n.joinProblem.Load() == nil:
		return "the node is joining the cluster"
	}
	if problem := n.joinProblem.Load(); problem != nil {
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
	problem := n.joinProblem.Load()
	status := SetupStatus{Number: n.config.Number, Fingerprint: n.unit.Status().Identity.String(), Member: n.caughtUp.Load() && problem == nil}
	status.NotReady = n.notReadyReason()
	status.NeedsOrder = problem != nil && problem.needsOrder
	status.Rejected = problem != nil && problem.rejected && status.NotReady == problem.reason
	writeJSON(w, http.StatusOK, status)
}
