package kills_test

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// The leader passes these failpoints for each order of a proposal.
const beforeOrder, afterOrder = "before-proposal-order", "after-proposal-order"

// TestKillsInReplacements kills the leader and the new node while `tumbler node replace` replaces
// nodes under a standing order. Each replacement must end, and keep keys and due time.
func TestKillsInReplacements(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1, harness.QuickTakeover)
	r := &replacementTest{Cluster: c, keys: c.MustCreateKeys(keyCount)}
	c.MustRun("tke", "auto-mk-rotate") // so that there is a retired master key
	c.MustRun("tke", "standing-order", "create", "--every", "2h", "--until", "9d", "--keep", "2", "--yes")
	r.standing = *r.orderContext(t).StandingOrder
	c.CommandEnv = []string{"TUMBLER_CLOCK=" + c.Node(1).Path("clock")}
	r.setClocks(t, time.Hour) // an interval that began again would end an hour late

	ofLeader, ofNewNode := []string{afterOrder}, []string{"after-log-store", client.StateCommitting}
	if *every {
		ofLeader = []string{beforeOrder, afterOrder}
		ofNewNode = append(ofNewNode, "before-cluster-id", "after-cluster-id", "before-join-plan-removal", "after-join-plan-removal",
			client.StatePreparing, client.StateLoading, client.StateActivating)
	}
	c.Sub("LostNode", func(t *testing.T) {
		c.Kill(2)
		c.ReplaceNode(2)
		r.waitReports(t, 2)
		r.replace(t, 2, 2, ofLeader, ofNewNode)
	})
	c.Sub("Withdrawn", r.withdraw)
	if *every {
		c.Sub("RunningNode", func(t *testing.T) { r.replace(t, 2, r.addNode("operational"), ofLeader, ofNewNode) })
	} else {
		ofLeader, ofNewNode = nil, nil
	}
	c.Sub("RunningRecoveryNode", func(t *testing.T) {
		before, added := r.retiredKey(t), r.addNode("recovery")
		r.waitReports(t, 3)
		r.replace(t, 3, added, ofLeader, ofNewNode)
		after := r.retiredKey(t)
		require.Equal(t, before.Pattern, after.Pattern)
		require.Equal(t, []uint32{added}, after.Units)
	})
	c.Sub("RotationAtTheOldDueTime", func(t *testing.T) {
		r.setClocks(t, time.Until(r.standing.Next)-2*time.Second)
		c.WaitFor("the standing order to rotate", func() (bool, string) {
			now := r.orderContext(t)
			return now.StandingOrder.Rotations == 1 && now.Open == nil, now.StandingOrder.Summary
		})
		began, _ := harness.StateEnteredAt(c.Rotation(), client.StatePreparing)
		require.WithinRange(t, began, r.standing.Next, r.standing.Next.Add(10*time.Minute))
		r.checkNodes(t)
	})
}

type replacementTest struct {
	*harness.Cluster
	keys     *harness.Keys
	standing client.StandingOrder // before the first replacement
	removed  []uint32             // nodes that end by themselves
}

// replace replaces the node old by the node added. The leader dies at the failpoints ofLeader of
// each order, and the new node once at each of ofNewNode.
func (r *replacementTest) replace(t *testing.T, old, added uint32, ofLeader, ofNewNode []string) {
	for _, point := range ofNewNode {
		r.setFailpoint(t, point, die, added)
	}
	r.setFailpoint(t, beforeOrder, block, r.All()...)
	p := r.propose(t, old, added)
	require.Equal(t, 4, p.Orders)
	kills := map[string]bool{}
	for i := 0; len(ofLeader) > 0 && p.IsOpen() && p.Accepted < p.Orders; i++ {
		point := ofLeader[i%len(ofLeader)]
		isKilled := r.killLeaderAt(t, point, p.ID)
		if p = r.waitProposal(t, p.ID, func(client.Proposal) bool { return true }); isKilled {
			kills[fmt.Sprint(point, p.Accepted)] = true
			fmt.Printf("%-16s killed at %s, with %d of %d orders accepted\n", leader, point, p.Accepted, p.Orders)
		}
	}
	r.setFailpoint(t, beforeOrder, pass, r.All()...)
	r.finish(t, p.ID)
	for _, point := range ofNewNode {
		require.True(t, r.diedAt(point, added), "the new node has not reached %s", point)
	}
	// On a busy machine a leader can lose the answer to an order, and so miss a failpoint.
	require.GreaterOrEqual(t, len(kills), len(ofLeader)*p.Orders/2, "kills of the leader: %v", kills)
}

// withdraw stops a replacement in its recovery, while the new node is dead. The same command must
// then do the remaining steps.
func (r *replacementTest) withdraw(t *testing.T) {
	r.Kill(2)
	r.ReplaceNode(2)
	r.setFailpoint(t, client.StateCommitting, die, 2)
	r.waitReports(t, 2)
	p := r.propose(t, 2, 2)
	r.WaitExit(2)
	r.Leader()
	r.TrackOpenOrder()
	r.MustRun("tke", "order", "withdraw", p.ID)
	r.MustRun("tke", "rotation", "cancel", "--keynum", "1", "--yes", "--detach")
	r.StartWithoutWaiting(2)
	r.WaitRotationState(client.StateCancelled)
	p = r.waitProposal(t, p.ID, hasEnded)
	require.Equal(t, client.ProposalWithdrawn, p.State)
	require.False(t, r.orderContext(t).StandingOrder.InForce)
	r.waitReports(t, 3)
	require.False(t, r.Ready(2), "the new node serves although its recovery was cancelled")

	p = r.propose(t, 2, 2)
	require.Equal(t, 2, p.Orders, "only the recovery and the standing order are left")
	r.finish(t, p.ID)
}

// propose signs a replacement with all keys, and returns its proposal.
func (r *replacementTest) propose(t *testing.T, old, added uint32) (p client.Proposal) {
	args := []string{"node", "replace", fmt.Sprint(old), "--yes", "--detach", "--address", r.Node(1).Address()}
	if added != old {
		args, r.removed = append(args, "--with", r.Node(added).Address()), append(r.removed, old)
	}
	r.orderContext(t) // the lost node may have been the leader
	r.mustRunJSON(t, &p, args...)
	return p
}

// killLeaderAt lets the proposal go on until a node has died at a failpoint. The next leader waits
// before its first order. It returns false if the proposal has ended instead.
func (r *replacementTest) killLeaderAt(t *testing.T, point, id string) (isKilled bool) {
	if r.setFailpoint(t, point, die, r.All()...); point != beforeOrder {
		r.setFailpoint(t, beforeOrder, pass, r.All()...)
	}
	admin := r.Admin(1)
	r.WaitFor("the leader to reach "+point, func() (bool, string) {
		if isKilled = r.diedAt(point, r.All()...); isKilled {
			return true, ""
		}
		p, err := r.poll(t, admin, id, 300*time.Millisecond) // less than an election takes
		return err == nil && hasEnded(p), fmt.Sprint(p.Progress, p.Problem, err)
	})
	if r.setFailpoint(t, beforeOrder, block, r.All()...); point != beforeOrder {
		r.setFailpoint(t, point, pass, r.All()...)
	}
	return isKilled
}

func hasEnded(p client.Proposal) bool { return !p.IsOpen() }

func (r *replacementTest) waitProposal(t *testing.T, id string, holds func(client.Proposal) bool) (p client.Proposal) {
	admin := r.Admin(1)
	r.WaitFor("proposal "+id, func() (bool, string) {
		var err error
		p, err = r.poll(t, admin, id, 3*time.Second)
		return err == nil && holds(p), fmt.Sprint(p.Progress, p.Problem, err)
	})
	return p
}

// poll starts killed nodes again, as a supervisor does, and reads a proposal.
func (r *replacementTest) poll(t *testing.T, admin *client.Client, id string, timeout time.Duration) (client.Proposal, error) {
	r.restartKilled(t)
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	return admin.Proposal(ctx, id)
}

func (r *replacementTest) restartKilled(t *testing.T) {
	for _, n := range r.Nodes {
		if state := n.ExitState(); state != nil && state.Exited() {
			require.Contains(t, r.removed, n.Number, "a node has ended by itself")
		} else if state != nil {
			r.StartWithoutWaiting(n.Number)
		}
	}
}

// finish waits until a proposal is done, and checks the nodes and the standing order.
func (r *replacementTest) finish(t *testing.T, id string) {
	require.Equal(t, client.ProposalDone, r.waitProposal(t, id, hasEnded).State)
	for _, n := range r.removed {
		r.MustExitWithMessage(n, "was removed from its instance")
	}
	r.checkNodes(t)
	got, want := *r.orderContext(t).StandingOrder, r.standing
	want.Digest, want.Number = got.Digest, got.Number
	want.Units = slices.DeleteFunc(r.All(), func(n uint32) bool { return slices.Contains(r.removed, n) })
	require.Equal(t, want, got)
}

// checkNodes checks that three nodes are ready and have the same state, and that keys unwrap on
// each operational one.
func (r *replacementTest) checkNodes(t *testing.T) {
	admin := r.Admin()
	r.WaitFor("three nodes with the same state", func() (bool, string) {
		r.restartKilled(t)
		report, err := admin.Digest(t.Context())
		return err == nil && report.Agreed && len(report.Nodes) == 3, fmt.Sprint(report, err)
	})
	r.WaitReady()
	r.keys.MustUnwrapAll()
}

func (r *replacementTest) waitReports(t *testing.T, want int) {
	admin := r.Admin(1)
	r.WaitFor("the reports of the units", func() (bool, string) {
		all, err := admin.Units(t.Context())
		up := slices.DeleteFunc(all.Units, func(u client.Unit) bool { return len(u.Report) == 0 })
		return len(up) >= want, fmt.Sprint(len(up), err)
	})
}

// What a node does at a failpoint.
const pass, block, die = "pass", "", "kill 1"

func (r *replacementTest) setFailpoint(t *testing.T, point, action string, nodes ...uint32) {
	for _, n := range nodes {
		if name := fmt.Sprintf("node-%d/points/%s", n, point); action == pass {
			require.NoError(t, os.RemoveAll(r.Path(name)))
		} else {
			r.ReplaceFile(name, action)
		}
	}
}

// diedAt reports whether one of the nodes has reached a failpoint that was set to die.
func (r *replacementTest) diedAt(point string, nodes ...uint32) bool {
	return slices.ContainsFunc(nodes, func(n uint32) bool {
		_, err := os.Stat(r.Node(n).Path("points/" + point))
		return os.IsNotExist(err)
	})
}

func (r *replacementTest) addNode(role string) uint32 {
	n := r.AddNode(role)
	r.SetClock(time.Hour, n)
	return n
}

// setClocks sets all clocks ahead, and waits until every node takes that as the cluster's time.
func (r *replacementTest) setClocks(t *testing.T, ahead time.Duration) {
	r.SetClock(ahead, r.All()...)
	for _, n := range r.Nodes {
		admin := r.Admin(n.Number)
		r.WaitFor("the new time", func() (bool, string) {
			if !n.Running() {
				return true, ""
			}
			known, err := admin.OrderContext(t.Context())
			return err == nil && (time.Until(known.Now)-ahead).Abs() < time.Minute, fmt.Sprint(known.Now, err)
		})
	}
}

// orderContext returns what a workstation reads before it signs. It waits for a leader.
func (r *replacementTest) orderContext(t *testing.T) (known client.OrderContext) {
	admin := r.Admin(1)
	r.WaitFor("node 1 to answer", func() (bool, string) {
		var err error
		known, err = admin.OrderContext(t.Context())
		return err == nil, fmt.Sprint(err)
	})
	return known
}

// retiredKey returns the only retired master key.
func (r *replacementTest) retiredKey(t *testing.T) client.RetiredKey {
	var list struct{ Retired []client.RetiredKey }
	r.mustRunJSON(t, &list, "tke", "retired-key", "list")
	require.Len(t, list.Retired, 1)
	return list.Retired[0]
}

func (r *replacementTest) mustRunJSON(t *testing.T, result any, args ...string) {
	out := r.MustRun(append(args, "--output", "json")...)
	require.NoError(t, json.NewDecoder(strings.NewReader(out[max(strings.Index(out, "{"), 0):])).Decode(result), out)
}
