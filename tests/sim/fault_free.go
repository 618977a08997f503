package main

import (
	"fmt"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/fsm"
)

// maxFaultFreeRounds is the number of rounds within which every order must end after the last
// fault.
const maxFaultFreeRounds = 200

// runFaultFree stops all faults, and runs rounds until the cluster is idle. It returns a *Violation
// if this takes too long.
func (c *testCluster) runFaultFree() error {
	if err := c.stopFaults(); err != nil {
		return err
	}
	for range maxFaultFreeRounds {
		before := c.lastIndex()
		progress, err := c.runRound()
		if err != nil {
			return err
		}
		if idle, err := c.isIdle(); idle || err != nil {
			return err
		}
		if c.lastIndex() == before && !progress {
			c.now = c.now.Add(2 * time.Second) // only a timeout can help
		}
	}
	return violated(ordersEnd, "%s", c.describe())
}

// stopFaults repairs all nodes and the network, and elects a leader.
func (c *testCluster) stopFaults() error {
	for _, n := range c.nodes {
		n.isolated, n.stepsToCrash, n.corruptNextBlob = false, 0, false
		if n.newestUnitFile != nil {
			if err := n.crash(1); err != nil {
				return err
			}
			n.restoreUnitFile()
		}
		if n.process == nil {
			if err := n.start(); err != nil {
				return err
			}
		}
		for _, w := range n.workers { // proposals that have not reached the leader are lost
			if w.proposal != nil && w.proposal.index == 0 && w.proposal.answer == nil {
				w.proposal.err = errNoAnswer
			}
		}
	}
	for _, n := range c.nodes {
		if elected, err := c.elect(n); elected || err != nil {
			return err
		}
	}
	return violated(ordersEnd, "no node can be elected")
}

// runRound lets every node do all of its work once, without new faults. It reports whether a node
// applied an entry or a worker continued.
func (c *testCluster) runRound() (progress bool, err error) {
	run := func(e Event) bool {
		if err != nil {
			return false
		}
		var happened bool
		happened, err = c.runEvent(e)
		return happened
	}
	if l := c.reachableLeader(); l == nil || !l.isServing() {
		elected := false
		for _, n := range c.nodes {
			elected = elected || n.isServing() && run(Event{Kind: "elect", Node: n.number})
		}
		for _, n := range c.nodes {
			elected = elected || l == nil && run(Event{Kind: "elect", Node: n.number})
		}
	}
	for _, n := range c.nodes {
		e := Event{Node: n.number, Arg: 7}
		for _, e.Kind = range []string{"restore-unit-file", "start", "replace-removed-unit", "rejoin", "note-link-up"} {
			run(e)
		}
		for e.Kind = "apply"; run(e); {
			progress = true
		}
		for _, e.Role = range roles {
			e.Kind = "resume-worker"
			progress = run(e) || progress
			if e.Role == calling || e.Role == managing || e.Role == reporting || e.Role == administering && (n != c.firstServingNode() || !c.needsAdministrators()) {
				continue
			}
			e.Kind = "start-worker"
			run(e)
		}
	}
	return progress, err
}

// firstServingNode returns the node where administrators submit orders, or nil if no node serves.
func (c *testCluster) firstServingNode() *node {
	for _, n := range c.nodes {
		if n.isServing() {
			return n
		}
	}
	return nil
}

// needsAdministrators reports whether the cluster needs an order, an approval or a key part to make
// progress.
func (c *testCluster) needsAdministrators() bool {
	view, err := c.reference.View()
	if err != nil {
		return false
	}
	defer view.Close()
	r, ok := view.Rotation()
	if ok && r.State.Open() {
		return r.State == fsm.StateBlocked || r.Params.SignedActivation && r.State == fsm.StateRewrapped || r.State < fsm.StateRewrapping && c.isStuck(view, r) ||
			c.needsCustodians(view, r) || c.hasWrongPart(r)
	}
	if view.Cluster().Pattern == (fsm.Pattern{}) || len(c.openProposals(view)) > 0 {
		return true
	}
	for _, u := range view.Units() {
		if !u.IsEnrolled() || c.isLost(u) || reportedRegisters(u).Current == masterkey.CurrentRegisterEmpty {
			return true
		}
	}
	return false
}

// isIdle reports whether no order and no proposal is open, all nodes serve with the newest state,
// and all units have the master key.
func (c *testCluster) isIdle() (bool, error) {
	view, err := c.reference.View()
	if err != nil {
		return false, err
	}
	defer view.Close()
	r, ok := view.Rotation()
	if !ok || r.State.Open() || len(c.openProposals(view)) > 0 || view.Cluster().PurgedKeys > 0 || len(c.workers()) > 0 || len(view.Units()) != len(c.nodes) {
		return false, nil
	}
	for _, n := range c.nodes {
		u, known := view.Unit(n.number)
		if !n.isServing() || n.cursor != c.lastIndex() || !known || !u.IsEnrolled() || u.IsFenced() || n.status.Identity != u.Identity || !n.holdsMasterKey(view) {
			return false, nil
		}
	}
	return true, nil
}

// holdsMasterKey reports whether the unit's current register has the cluster's master key, and its
// new register is empty.
func (n *node) holdsMasterKey(view *fsm.View) bool {
	r := n.status.Registers
	return r.CurrentPattern == view.Cluster().Pattern && r.New == masterkey.NewRegisterEmpty
}

// describe returns the state of the cluster as text for an error message.
func (c *testCluster) describe() string {
	view, err := c.reference.View()
	if err != nil {
		return err.Error()
	}
	defer view.Close()
	r, _ := view.Rotation()
	text := fmt.Sprintf("entry %d, leader %d, order %d (%s) is %v for units %v, needs administrators: %v, suspect blobs %v, unreachable units %v, last order: %s",
		view.Index(), c.leader, r.Number, r.Params.Kind, r.State, r.Params.Units, c.needsAdministrators(), r.SuspectBlobs, r.Unreachable, c.lastOrderResult)
	for _, n := range c.nodes {
		if n.process == nil {
			text += fmt.Sprintf("; node %d is down", n.number)
			continue
		}
		u, _ := view.Unit(n.number)
		text += fmt.Sprintf("; node %d at entry %d: started %v, fatal error %v, enrolled %v, fenced %v, lost %v, registers %v",
			n.number, n.cursor, n.started, n.fatalErr, u.IsEnrolled(), u.IsFenced(), c.isLost(u), n.unit.Status().Registers)
		for _, w := range c.workers() {
			if w.node == n {
				text += fmt.Sprintf(", worker %s can continue: %v", w.role, w.ready())
			}
		}
	}
	return text
}
