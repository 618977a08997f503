package main

import (
	"bytes"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
)

// This file has the invariants of nodes: their replicas and their crypto units. They are checked
// after every event that changed a node.

// checkChanges checks the invariants of what has changed since its last call.
func (n *node) checkChanges() error {
	if n.fatalErr != nil || n.started && !n.checkedStartup {
		n.checkedStartup = true
		if err := n.checkStartup(); err != nil {
			return err
		}
	}
	if n.checkedWrites != n.unitDir.writes {
		old := n.status
		n.checkedWrites, n.status = n.unitDir.writes, n.unit.Status()
		if err := n.checkUnitChange(old); err != nil {
			return err
		}
	}
	if index := n.store.AppliedIndex(); n.checkedIndex != index {
		n.checkedIndex = index
		return n.checkReplica()
	}
	return nil
}

// checkReplica compares the node's replica with the reference replica at the same index.
func (n *node) checkReplica() error {
	view, err := n.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if n.hasCorruptState(view) || view.Index() < n.highestIndex {
		return n.checkMasterKey(view)
	}
	sum, err := view.Digest()
	if err != nil {
		return err
	}
	want, known, err := n.cluster.history.digest(view.Index())
	if err != nil || known && sum != want {
		return errors.Join(err, violated("replicas with the same log have the same state", "node %d at entry %d", n.number, view.Index()))
	}
	return errors.Join(n.checkMasterKey(view), n.checkManagedKeys(view))
}

// hasCorruptState reports whether the replica differs from the reference replica because the disk
// corrupted a blob.
func (n *node) hasCorruptState(view *fsm.View) bool {
	h := n.cluster.history
	for number, epoch := range n.corruptedBlobs {
		blob, err := view.Blob(epoch, number)
		if h.quarantined[number] || err == nil && !bytes.Equal(blob.Blob, h.blobs[epoch][number]) {
			return true
		}
	}
	return false
}

// mustHaveMasterKey reports whether the node serves, with a unit that belongs to the cluster and
// has got a master key.
func (n *node) mustHaveMasterKey(view *fsm.View) bool {
	u, known := view.Unit(n.number)
	return n.cluster.compromised == nil && n.isServing() && known && u.Identity == n.status.Identity && u.IsEnrolled() && !u.IsFenced() &&
		view.Cluster().Pattern != fsm.Pattern{} && n.status.Registers.Current != masterkey.CurrentRegisterEmpty
}

// checkMasterKey checks that the unit has the master key of its own node's replica, while the node
// serves.
func (n *node) checkMasterKey(view *fsm.View) error {
	r, pattern := n.status.Registers, view.Cluster().Pattern
	if n.mustHaveMasterKey(view) && r.CurrentPattern != pattern && (r.New != masterkey.NewRegisterFullCommitted || r.NewPattern != pattern) {
		return violated("a unit keeps a master key while blobs need it", "node %d at entry %d: the unit has %v, but the blobs are under %v", n.number, view.Index(), r, pattern)
	}
	return nil
}

// checkUnitChange checks the last change of the unit's file. old is the status before.
func (n *node) checkUnitChange(old cryptounit.Status) error {
	c, h := n.cluster, n.cluster.history
	before, after := old.Registers, n.status.Registers
	// A generator whose file was rolled back may generate a second master key, and custodians may
	// send wrong parts. But units never commit different keys.
	mustBeUnique := c.compromised == nil && h.keyParts[n.status.OpenOrder] == nil
	if after.New == masterkey.NewRegisterFullCommitted || after.New != masterkey.NewRegisterEmpty && mustBeUnique {
		other, ok := h.patterns[n.status.OpenOrder]
		if ok && other != after.NewPattern {
			return violated("an order has only one new master key", "unit %d has %v, another unit had %v", n.number, after.NewPattern, other)
		}
		h.patterns[n.status.OpenOrder] = after.NewPattern
	}
	if old.Identity != n.status.Identity || old.Number == 0 {
		return nil
	}
	if err := errors.Join(n.checkAuthorized(old), n.checkStandingOrder(old), n.checkNewStandingOrder(old)); err != nil {
		return err
	}
	activated := before.CurrentPattern != after.CurrentPattern
	if before.New != masterkey.NewRegisterEmpty && after.New == masterkey.NewRegisterEmpty && !activated && !h.cancelled[old.OpenOrder] && !h.isDerived(old.OpenOrder) {
		return violated("only a signed cancel order clears the new register", "unit %d", n.number)
	}
	if !activated || c.compromised != nil {
		return nil
	}
	view, err := n.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	r, _ := view.Rotation()
	if r.State != fsm.StateActivating && r.State != fsm.StateComplete || r.NewPattern != after.CurrentPattern {
		return violated("a unit activates after its own node has applied the cutover", "unit %d activated, but the order is %v in its node's replica", n.number, r.State)
	}
	return n.checkMasterKey(view)
}

// checkAuthorized checks that the last change of the unit is authorized, even if its host is
// compromised. old is the status before.
func (n *node) checkAuthorized(old cryptounit.Status) error {
	h, open := n.cluster.history, n.status.OpenOrder
	before, after := old.Registers, n.status.Registers
	o := h.orders[open]
	if open != old.OpenOrder && !open.IsZero() && o == nil {
		return violated("a unit accepts only orders that administrators signed for its cluster", "unit %d accepted order %v", n.number, open)
	}
	if after.New != masterkey.NewRegisterEmpty && o != nil {
		if parts := h.keyParts[open]; parts != nil && !parts.canMake(after.NewPattern) {
			return violated("a unit loads only a master key that custodians gave it", "unit %d has %v", n.number, after.NewPattern)
		}
		if o.Generator != 0 && o.Generator != n.number && !h.signed[unitStep{open, order.Generated, after.NewPattern, o.Generator}] {
			return violated("a unit loads only a master key that the order's generator made", "unit %d has %v", n.number, after.NewPattern)
		}
	}
	if before.CurrentPattern == after.CurrentPattern {
		return nil
	}
	old.OpenOrder = n.activatedOrder(old)
	o = h.orders[old.OpenOrder]
	if after.Current == masterkey.CurrentRegisterEmpty || o == nil {
		return violated(masterKeyIsKept, "unit %d has no open order, or lost its master key: %v", n.number, after)
	}
	if moved := o.RetiredFor(n.number); o.Kind == order.Recover && len(old.Retired) == 0 && !slices.Equal(n.status.Retired, moved) {
		return violated("a new unit gets the retired keys that its order names", "unit %d has %v, not %v", n.number, n.status.Retired, moved)
	}
	for _, unit := range o.Targets() {
		if !h.signed[unitStep{old.OpenOrder, order.Committed, after.CurrentPattern, unit}] {
			return violated(masterKeyIsKept, "unit %d activated before unit %d committed", n.number, unit)
		}
	}
	return nil
}

// checkGeneration checks the unit's file after a start: it must contain the state of the last
// statement that left the node.
func (n *node) checkGeneration() error {
	status := n.unit.Status()
	submitted := n.cluster.history.submittedGeneration[status.Identity]
	if n.cluster.compromised == nil && n.newestUnitFile == nil && status.Generation < submitted {
		return violated("a unit writes its file before it signs a statement", "unit %d started with generation %d, but has signed %d", n.number, status.Generation, submitted)
	}
	return nil
}

// checkStartup checks the result of the startup check: it must detect a unit file that was rolled
// back, and must not reject another file.
func (n *node) checkStartup() error {
	if n.cluster.compromised != nil {
		return nil
	}
	h, status := n.cluster.history, n.unit.Status()
	if committed := h.committedGeneration[status.Identity]; n.started && status.Generation < committed {
		return violated("a unit with an old file does not serve", "unit %d serves with generation %d, but generation %d is in the log", n.number, status.Generation, committed)
	}
	if n.started && n.newestUnitFile != nil { // no later statement is in the log, so the older file is as good as the newest
		n.newestUnitFile = nil
		h.submittedGeneration[status.Identity] = status.Generation
	}
	if errors.Is(n.fatalErr, reconcile.ErrOldUnitFile) && n.newestUnitFile == nil {
		return violated("the startup check accepts the newest unit file", "unit %d: %v", n.number, n.fatalErr)
	}
	return nil
}
