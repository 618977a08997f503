package main

import (
	"errors"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// faultKinds are the kinds of faults, and of events that end a fault. Those that occur more than
// once are chosen more often.
var faultKinds = []string{
	"lose-message", "lose-message", "lose-message", "lose-message", "repeat-proposal", "repeat-proposal", "repeat-proposal", "lose-answer", "lose-answer",
	"crash", "crash", "crash-at-write", "crash-at-write", "crash-at-write", "crash-at-write", "start", "start", "start", "start", "start", "start",
	"isolate", "isolate", "reconnect", "reconnect", "reconnect", "elect", "elect", "elect", "advance-clock", "advance-clock", "advance-clock",
	"flush", "snapshot", "install-snapshot", "install-snapshot", "lose-disks", "power-cut-and-lose-disks", "power-cut-and-lose-disks", "rejoin", "rejoin",
	"roll-back-unit-file", "roll-back-unit-file", "restore-unit-file", "restore-unit-file", "corrupt-blob", "replace-removed-unit", "replace-removed-unit",
}

// injectFault lets a fault occur, or ends one. It returns false if this is not possible now.
func (c *testCluster) injectFault(n *node, e Event) (bool, error) {
	switch e.Kind {
	case "lose-message": // the proposal or its answer is lost
		p := n.waitingProposal(e.Arg)
		if p != nil {
			p.err = errNoAnswer
		}
		return p != nil, nil
	case "repeat-proposal": // the proposal is committed twice
		p := n.waitingProposal(e.Arg)
		if p == nil || p.index == 0 || c.reachableLeader() == nil {
			return false, nil
		}
		return true, c.commitAgain(p)
	case "lose-answer": // the proposal is committed, but its answer is lost
		p := n.waitingProposal(e.Arg)
		if p == nil {
			return false, nil
		}
		delivered, err := c.proposeToLeader(p)
		if delivered {
			p.err = errNoAnswer
		}
		return delivered, err
	case "advance-clock":
		c.now = c.now.Add(time.Duration(1+e.Arg%6) * time.Second)
		return true, nil
	case "isolate", "reconnect":
		before := n.isolated
		n.isolated = e.Kind == "isolate"
		return n.isolated != before, nil
	case "submit-copy":
		return n.submitCopy(e.Arg)
	case "elect":
		return c.elect(n)
	}
	if c.compromised != nil && slices.Contains(attackKinds, e.Kind) {
		return c.attack(n, e)
	}
	if c.sites != nil && isSiteEvent(e.Kind) {
		return c.runSiteEvent(n, e)
	}
	if c.sites != nil && slices.Contains(dataLosses, e.Kind) {
		return false, nil
	}
	return c.injectNodeFault(n, e)
}

// waitingProposal returns a proposal for which a worker of the node waits, or nil if there is none.
func (n *node) waitingProposal(arg uint64) *proposal {
	if n.process == nil {
		return nil
	}
	for i := range roles {
		w := n.workers[roles[(arg+uint64(i))%uint64(len(roles))]]
		if w != nil && w.proposal != nil && w.proposal.err == nil {
			return w.proposal
		}
	}
	return nil
}

// injectNodeFault is injectFault for the process, the disks and the snapshots of a node.
func (c *testCluster) injectNodeFault(n *node, e Event) (bool, error) {
	up := n.process != nil
	switch e.Kind {
	case "crash":
		return up, n.crash(e.Arg)
	case "crash-at-write": // before or after one of the next durable steps
		if up {
			n.stepsToCrash = 1 + int(e.Arg%12)
		}
		return up, nil
	case "start":
		if up {
			return false, nil
		}
		return true, n.start()
	case "lose-disks":
		if n.hasNewDisks() || !c.canLoseDisks(n) {
			return false, nil
		}
		return true, n.replaceDisks()
	case "power-cut-and-lose-disks":
		if n.hasNewDisks() || !c.canLoseDisks(n) {
			return false, nil
		}
		return true, c.cutPowerAndLoseDisks(n)
	case "rejoin": // the leader removes a node that lost its log, and adds it again
		leader := c.reachableLeader()
		if !n.isReachable() || n.isMember() || leader == nil {
			return false, nil
		}
		n.memberLogID = n.logID
		c.replicate()
		return true, n.installSnapshot(leader)
	case "replace-removed-unit": // a node whose crypto unit was unenrolled gets empty disks, and so a new unit
		if !n.isUnitRemoved() || slices.ContainsFunc(c.nodes, func(m *node) bool { return !m.isMember() }) {
			return false, nil
		}
		return true, n.replaceDisks()
	case "roll-back-unit-file":
		if up || n.newestUnitFile != nil || !c.canLoseDisks(n) {
			return false, nil
		}
		n.newestUnitFile = n.unitDir.rollBack(e.Arg)
		return n.newestUnitFile != nil, nil
	case "restore-unit-file":
		if up || n.newestUnitFile == nil {
			return false, nil
		}
		n.restoreUnitFile()
		return true, nil
	case "corrupt-blob": // the disk will corrupt the next new blob
		if !up || n.corruptNextBlob {
			return false, nil
		}
		n.corruptNextBlob = true
		return true, nil
	case "flush":
		if !up {
			return false, nil
		}
		return true, n.store.Flush()
	case "snapshot":
		if !up || n.cursor < c.base || n.cursor == n.snapshotIndex {
			return false, nil
		}
		snapshot, err := n.store.Snapshot()
		if err != nil {
			return false, err
		}
		snapshot.Release()
		n.snapshotIndex = n.store.AppliedIndex()
		return true, nil
	case "install-snapshot":
		from := c.nodes[e.Arg%uint64(len(c.nodes))]
		if !n.isReachable() || !n.isMember() || !from.isReachable() || from.store.AppliedIndex() <= n.store.AppliedIndex() {
			return false, nil
		}
		return true, n.installSnapshot(from)
	}
	return false, nil
}

// installSnapshot replaces the state of the node by a new snapshot of another node.
func (n *node) installSnapshot(from *node) error {
	snapshot, err := from.store.Snapshot()
	if err != nil {
		return err
	}
	defer snapshot.Release()
	from.snapshotIndex = from.store.AppliedIndex()
	sink := &snapshotCopy{from: from.storeFS, to: n.storeFS}
	if err := snapshot.Persist(sink); err != nil {
		return err
	}
	if err := errors.Join(n.store.Restore(sink), n.storeFS.RemoveAll(sink.Dir())); err != nil {
		return err
	}
	n.snapshotIndex = n.store.AppliedIndex()
	n.cursor, n.lastLogIndex = n.snapshotIndex, max(n.lastLogIndex, n.snapshotIndex)
	n.highestIndex = max(n.highestIndex, from.highestIndex) // the other node may still apply entries again
	maps.Copy(n.corruptedBlobs, from.corruptedBlobs)
	if n.snapshotIndex != from.snapshotIndex {
		return violated("an installed snapshot has the index of its source", "node %d is at %d, but the snapshot has index %d", n.number, n.snapshotIndex, from.snapshotIndex)
	}
	return nil
}

// snapshotCopy copies a snapshot from the disk of one node to that of another, where
// fsm.Store.Restore reads it.
type snapshotCopy struct {
	raft.SnapshotSink
	io.Reader
	from, to vfs.FS
}

// AdoptDir copies the directory of the snapshot.
func (s *snapshotCopy) AdoptDir(path string) error {
	_, err := vfs.Clone(s.from, s.to, path, s.Dir(), vfs.CloneSync)
	return err
}

// Dir returns the directory of the copy.
func (*snapshotCopy) Dir() string { return "installed" }

func (*snapshotCopy) Close() error  { return nil }
func (*snapshotCopy) Cancel() error { return nil }

// hasNewDisks reports whether the node runs on empty disks, and has not received the cluster's
// state yet.
func (n *node) hasNewDisks() bool {
	return n.process != nil && !n.started && n.cursor < n.cluster.base
}

// canLoseDisks reports whether all other nodes still have their crypto units, with the master key.
// The simulation never lets two nodes lose their disks at the same time.
func (c *testCluster) canLoseDisks(lost *node) bool {
	view, err := c.reference.View()
	if err != nil {
		return false
	}
	defer view.Close()
	return !slices.ContainsFunc(c.nodes, func(n *node) bool {
		u, known := view.Unit(n.number)
		intact := n.newestUnitFile == nil && known && u.IsEnrolled() && !u.IsFenced() && n.identity == u.Identity && (n.process == nil || n.holdsMasterKey(view))
		return n != lost && !intact
	})
}

// isUnitRemoved reports whether an order has unenrolled the node's crypto unit.
func (n *node) isUnitRemoved() bool {
	if n.process == nil {
		return false
	}
	view, err := n.cluster.reference.View()
	if err != nil {
		return false
	}
	defer view.Close()
	u, known := view.Unit(n.number)
	return known && u.UnenrolledBy != (fsm.Digest{}) && u.Identity == n.identity
}

// cutPowerAndLoseDisks crashes all nodes, and replaces the disks of one. It starts that node again,
// and those that lack committed entries. If the node without a log could vote, these nodes would
// elect a leader that lacks entries.
func (c *testCluster) cutPowerAndLoseDisks(n *node) error {
	for _, m := range c.nodes {
		if err := m.crash(0); err != nil {
			return err
		}
		if m != n && m.lastLogIndex < c.lastIndex() {
			m.isolated = false
			if err := m.start(); err != nil {
				return err
			}
		}
	}
	n.isolated = false
	return n.replaceDisks()
}

// replaceDisks replaces the disks of the node by empty ones, and starts it again.
func (n *node) replaceDisks() error {
	if err := n.crash(0); err != nil {
		return err
	}
	n.storeFS, n.unitDir, n.newestUnitFile = testcluster.NewStoreFS(), newUnitDir(), nil
	n.logID++
	n.snapshotIndex, n.highestIndex, n.lastLogIndex = 0, 0, 0
	if n.cluster.leader == n.number {
		n.cluster.leader = 0
	}
	n.corruptedEntries, n.corruptedBlobs = map[uint64]*raft.Log{}, map[uint64]uint64{}
	return n.start()
}

// restoreUnitFile ends a rollback of the unit file. The node must be down.
func (n *node) restoreUnitFile() {
	n.unitDir.replaceUnitFile(n.newestUnitFile)
	n.newestUnitFile = nil
}
