package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// admit decides on the leader whether a node may join, and uses up its token. sent has the token,
// the identity of the node's unit, the instance for which the node is configured, and the feature
// level that it supports, separated by slashes: see joiner.join.
func (n *Node) admit(ctx context.Context, number uint32, sent string) error {
	token, rest, _ := strings.Cut(sent, "/")
	identity, rest, _ := strings.Cut(rest, "/")
	instance, supported, _ := strings.Cut(rest, "/")
	id, hash, err := admin.ParseToken(token)
	if err != nil {
		return err
	}
	view, err := n.replica.Read(ctx)
	if err != nil {
		return err
	}
	u, known := view.Unit(number)
	tokens, err := view.Tokens()
	otherInstance, created := checkInstance(view, instance), view.ServiceState().Bootstrapped
	rotation, hasRotation := view.Rotation()
	view.Close()
	if err != nil {
		return err
	}
	if !created { // the joining node tries again after this error
		return fmt.Errorf("the first node is still creating the cluster: %w", cluster.ErrNoLeader)
	}
	if known && u.UnenrolledBy != (fsm.Digest{}) { // the leader could still take the new node for the previous one
		isOrderOpen := hasRotation && rotation.State.Open()
		if !isOrderOpen && !slices.Contains(memberNumbers(n.cluster.Members()), number) { // see syncMembership
			return fmt.Errorf("the leader is still removing the previous crypto unit %d: %w", number, cluster.ErrNoLeader)
		}
		return fmt.Errorf("%w: try again when `tumbler cluster members` no longer lists node %d, and no order is open", fsm.ErrUnitUnenrolled, number)
	}
	// Nothing is proposed without a valid token. Otherwise a stranger could fill the log.
	at := slices.IndexFunc(tokens, func(t fsm.TokenRecord) bool { return t.ID == id && t.Hash == hash })
	if at < 0 {
		return fsm.ErrTokenUnknown
	}
	if otherInstance != nil {
		return otherInstance
	}
	if unit := tokens[at].Unit; unit != 0 && unit != number {
		return fmt.Errorf("the join token is for node %d, but node %d wants to join: create another token", unit, number)
	}
	// The node would stop at the first entry that it does not know, and stay a member.
	if level, _ := strconv.ParseUint(supported, 10, 32); uint32(max(level, 1)) < n.store.FeatureLevel() { // every release supports level 1
		return fmt.Errorf("the cluster is at feature level %d, which the release of node %d does not support: install the release of the other nodes there",
			n.store.FeatureLevel(), number)
	}
	if known && u.IsEnrolled() && u.Identity.String() != identity {
		return fmt.Errorf("%w: if that unit is lost, remove it first (`tumbler tke unenroll --units %d`)", fsm.ErrIdentityChanged, number)
	}
	_, err = n.replica.Propose(ctx, &fsm.UseToken{ID: id, Hash: hash, Unit: number, At: fsm.TimeOf(n.clock.Now())})
	return err
}

// checkInstance returns an error if the node is configured for another instance than that of the
// state.
func checkInstance(view *fsm.View, configured string) error {
	if instance := view.Cluster().Instance.String(); instance != configured {
		return fmt.Errorf("%w %.40q, but the cluster's instance is %s: correct the configuration, and start the node again", errWrongInstance, configured, instance)
	}
	return nil
}

var errWrongInstance = errors.New("the node is configured for instance")

func (n *Node) checkInstance() error {
	view, err := n.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	return checkInstance(view, n.config.Instance)
}

// mayRemove returns an error if a member must not be removed.
func (n *Node) mayRemove(ctx context.Context, number uint32) error {
	view, err := n.replica.Read(ctx)
	if err != nil {
		return err
	}
	defer view.Close()
	return admin.ValidateRemoval(view, number, func() bool { return n.cluster.HasLostLog(ctx, number) })
}

// membershipTimeout limits one change of the membership, because the leader's other work waits for
// it.
const membershipTimeout = 5 * time.Second

// syncMembership removes nodes from the cluster whose units an order has removed from the instance.
// It also removes units from the state that are not enrolled and have no node. It makes one change
// at a time. If too few nodes answer for the removal of one member, it tries the next one, because
// that may be one of the nodes that do not answer.
func (l *leaderLoop) syncMembership(ctx context.Context, view *fsm.View) (err error) {
	members := memberNumbers(l.cluster.Members())
	rotation, ok := view.Rotation()
	isOrderOpen := ok && rotation.State.Open()
	for _, u := range view.Units() {
		isMember := slices.Contains(members, u.Number)
		switch {
		case u.IsEnrolled():
		case isMember && u.UnenrolledBy != fsm.Digest{}:
			if err = l.removeMember(ctx, u.Number); !errors.Is(err, cluster.ErrNoMajority) {
				return err
			}
		case !isMember && !isOrderOpen: // while an order is open, the state rejects changes of units
			_, err := l.replica.Propose(ctx, &fsm.RemoveUnit{Number: u.Number})
			return err
		}
	}
	return err
}

// removeMember removes a member from the cluster. Raft still sends this change to the member, and
// all log entries before it. So the member learns from its own state why it must stop.
func (l *leaderLoop) removeMember(ctx context.Context, number uint32) error {
	failpoint.At("remove-member")
	ctx, cancel := context.WithTimeout(ctx, membershipTimeout)
	defer cancel()
	if err := l.cluster.Remove(ctx, number); err != nil {
		return err
	}
	l.log.Warn("removed a node from the cluster, because its crypto unit was removed from the instance", "removed", number)
	return nil
}

// errRemoved stops a node whose unit was removed.
var errRemoved = errors.New("this node's crypto unit was removed from its instance, and the node from its cluster: it no longer serves keys. " +
	"To use the machine again, copy the audit log (audit/ in data_dir) elsewhere, empty data_dir, start the node, let it join with a new token, " +
	"and have its crypto unit enrolled (`tumbler tke enroll`)")

// removalCheckInterval is how often a node checks whether it was removed, and how long it waits for
// one answer.
const removalCheckInterval = time.Second

// watchRemoval stops the node if it was removed from the cluster.
func (n *Node) watchRemoval(ctx context.Context) {
	for ctx.Err() == nil {
		next := time.After(removalCheckInterval)
		_, changed := n.store.Watch()
		if err := n.checkRemoved(ctx); err != nil {
			n.fail(err)
			return
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-next:
		}
	}
}

// checkRemoved returns errRemoved if the unit was removed and the node is no longer a member. As
// long as the node is a member, its vote may be needed for its own removal, so checkRemoved only
// sets removedByOrder: from then on the node serves no keys. A node that was down during its
// removal does not get the log entry, and so it asks other nodes.
func (n *Node) checkRemoved(ctx context.Context) error {
	self := membershipRequest{n.config.Number, n.unit.Status().Identity}
	view, err := n.store.View()
	if err != nil {
		return nil // if the store fails, it stops the node itself
	}
	status := membershipOf(view, self)
	view.Close()
	// A node that joins again with the same unit first receives old entries, and one of them may
	// remove that unit.
	if status.Removed != 0 && n.caughtUp.Load() {
		n.removedByOrder.Store(status.Removed)
		if !slices.Contains(memberNumbers(n.cluster.Members()), self.Number) {
			return fmt.Errorf("%w (order %d)", errRemoved, status.Removed)
		}
	}
	for _, number := range n.cluster.RemovedBy() { // empty while this node is a voter: a single compromised member cannot stop it
		if status, err := n.askMembershipStatus(ctx, number, self); err == nil && !status.Known {
			return fmt.Errorf("%w (according to node %d)", errRemoved, number)
		}
	}
	return nil
}

// membershipRequest asks another node whether its state has a unit.
type membershipRequest struct {
	Number   uint32       `json:"number"`
	Identity fsm.Identity `json:"identity"`
}

type membershipStatus struct {
	Known   bool   `json:"known"`   // the state has the unit, and no order has removed it
	Removed uint64 `json:"removed"` // number of the order that removed it, or 0
}

func (n *Node) askMembershipStatus(ctx context.Context, number uint32, unit membershipRequest) (status membershipStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, removalCheckInterval)
	defer cancel()
	body, err := json.Marshal(unit)
	if err != nil {
		return status, err
	}
	answer, err := n.cluster.Call(ctx, number, callMembershipStatus, body)
	if err != nil {
		return status, err
	}
	return status, json.Unmarshal(answer, &status)
}

func (n *Node) handleMembershipStatus(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var in membershipRequest
	if err := json.Unmarshal(body, &in); err != nil {
		return nil, err
	}
	view, err := n.replica.Read(ctx)
	if err != nil {
		return nil, err
	}
	defer view.Close()
	return json.Marshal(membershipOf(view, in))
}

func membershipOf(view *fsm.View, unit membershipRequest) (status membershipStatus) {
	u, ok := view.Unit(unit.Number)
	switch {
	case !ok || u.Identity != unit.Identity:
	case u.UnenrolledBy == (fsm.Digest{}):
		status.Known = true
	default:
		if record, err := view.Order(u.UnenrolledBy); err == nil {
			status.Removed = record.Number
		}
	}
	return status
}
