package main

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// This file has the invariants of the replicated state. They are checked after every log entry, on
// the reference replica. node_invariants.go has those of the nodes.

// Violation is the error for a broken invariant.
type Violation struct {
	Rule   string `json:"rule"`   // the invariant
	Detail string `json:"detail"` // where and how it is broken
}

func (v *Violation) Error() string { return v.Rule + ": " + v.Detail }

func violated(rule, format string, args ...any) error {
	return &Violation{rule, fmt.Sprintf(format, args...)}
}

// These invariants are checked in several places.
const (
	entriesApply     = "every committed entry can be applied"
	leaderIsComplete = "a leader has every acknowledged entry"
	ordersEnd        = "every order ends after the faults stop"
	keysAreAsWritten = "a key is as clients wrote it"
	masterKeyIsKept  = "a unit replaces its master key only after all units of the order committed the new one"
)

// checkEntry checks a new log entry. before is a view of the reference replica before the entry,
// and from is the node that proposed the entry.
func (c *testCluster) checkEntry(e *entry, from *node, before *fsm.View) error {
	after, err := c.reference.View()
	if err != nil {
		return err
	}
	c.history.addView(e.log.Index, after)
	if c.sites != nil {
		if err := c.checkSites(before, after); err != nil {
			return err
		}
	}
	if e.repeated || e.rejection != nil {
		old, err := before.Digest()
		if err != nil {
			return err
		}
		if sum, err := after.Digest(); err != nil || sum != old {
			return errors.Join(err, violated("a rejected or repeated command does not change the state", "entry %d, %T, %v", e.log.Index, e.command, e.rejection))
		}
		return nil
	}
	c.history.recordEntry(e, from)
	c.history.recordDerived(after.Evidence())
	c.managedKeys.recordEntry(e)
	if err := errors.Join(c.clientKeys.recordEntry(e), c.checkProposals(e, before, after)); err != nil {
		return err
	}
	if c.compromised != nil {
		return nil // forged commands can damage the replicated state, but not the units
	}
	return errors.Join(c.managedKeys.checkRecords(after), c.checkState(after), c.checkRotation(before, after))
}

// checkState compares the blobs and keys in the replicated state with what clients wrote.
func (c *testCluster) checkState(view *fsm.View) error {
	cluster, index := view.Cluster(), view.Index()
	expected := c.clientKeys.blobsAt(index)
	maps.DeleteFunc(expected, func(n uint64, _ version) bool { return c.history.quarantined[n] })
	if cluster.Pattern != (fsm.Pattern{}) {
		if err := c.checkCurrentEpoch(view, expected); err != nil {
			return err
		}
	}
	if cluster.KeyCounts.Total() != uint64(len(expected)) {
		return violated("the key counts are those of the current epoch", "entry %d: counted %d blobs of %d", index, cluster.KeyCounts.Total(), len(expected))
	}
	for epoch := uint64(1); epoch <= cluster.Epochs.Last; epoch++ {
		if epoch == cluster.Epochs.Current || epoch == cluster.Epochs.Next || epoch == cluster.Epochs.Old {
			continue
		}
		if numbers, err := blobNumbers(view, epoch); err != nil || len(numbers) > 0 {
			return errors.Join(err, violated("only the current, the next and the old epoch have blobs", "entry %d: epoch %d has blobs %v", index, epoch, numbers))
		}
	}
	return c.checkKeys(view)
}

// blobNumbers returns the numbers of all blobs in an epoch.
func blobNumbers(view *fsm.View, epoch uint64) (numbers []uint64, err error) {
	return numbers, view.Blobs(epoch, 0, 1<<40, func(n uint64, _ []byte) (bool, error) {
		numbers = append(numbers, n)
		return true, nil
	})
}

// checkCurrentEpoch checks that the current epoch has exactly the expected blobs, that each one
// decrypts to what the client wrote, and that no blob ever changes.
func (c *testCluster) checkCurrentEpoch(view *fsm.View, expected map[uint64]version) error {
	epoch, index, count := view.CurrentEpoch(), view.Index(), 0
	checked := c.history.blobs[epoch]
	if checked == nil {
		checked = map[uint64][]byte{}
		c.history.blobs[epoch] = checked
	}
	err := view.Blobs(epoch, 0, c.clientKeys.nextBlob, func(n uint64, blob []byte) (bool, error) {
		v, ok := expected[n]
		if !ok {
			return false, violated("purged blobs stay purged", "entry %d: epoch %d has blob %d, which belongs to no key", index, epoch, n)
		}
		count++
		if old := checked[n]; old != nil {
			if !bytes.Equal(old, blob) {
				return false, violated("a blob of the current epoch does not change", "entry %d: blob %d of epoch %d", index, n, epoch)
			}
			return true, nil
		}
		checked[n] = bytes.Clone(blob)
		return true, c.checkBlob(epoch, n, checked[n], v, view.Cluster().Pattern)
	})
	if err == nil && count != len(expected) {
		numbers, _ := blobNumbers(view, epoch)
		err = violated("every key has its blobs", "entry %d: epoch %d has blobs %v of %v", index, epoch, numbers, slices.Sorted(maps.Keys(expected)))
	}
	return err
}

// checkBlob checks that a blob decrypts to the plaintext of its version. If no running unit has the
// master key now, the check is postponed.
func (c *testCluster) checkBlob(epoch, n uint64, blob []byte, v version, pattern masterkey.Pattern) error {
	if c.history.undecryptable[n] {
		return nil
	}
	h, err := cryptounit.ParseHeader(blob)
	if err != nil || h.Pattern != pattern.Short() {
		return errors.Join(err, violated("a blob is encrypted under the master key of its epoch", "blob %d of epoch %d", n, epoch))
	}
	u := c.unitWithMasterKey(pattern)
	if u == nil {
		c.history.postponedChecks = append(c.history.postponedChecks, func() error { return c.checkBlob(epoch, n, blob, v, pattern) })
		return nil
	}
	if h.Use == cryptounit.UseKEK { // no unit exports it: checkManagedKeys checks its value
		if err := u.Check(blob); err != nil {
			return violated(keysAreAsWritten, "blob %d of epoch %d is a KEK that cannot be decrypted: %v", n, epoch, err)
		}
		return nil
	}
	plaintext, err := u.Export(cryptounit.KeyBlob{Blob: blob, Key: h.Key, Version: h.Version, Attributes: h.Attributes})
	if err != nil || !bytes.Equal(plaintext, v.plaintext) {
		return errors.Join(err, violated(keysAreAsWritten, "blob %d of epoch %d has another plaintext", n, epoch))
	}
	return nil
}

// unitWithMasterKey returns a running unit that has a master key, or nil if there is none.
func (c *testCluster) unitWithMasterKey(pattern masterkey.Pattern) *cryptounit.Unit {
	for _, n := range c.nodes {
		if n.process == nil {
			continue
		}
		r := n.status.Registers
		if r.CurrentPattern == pattern || r.New == masterkey.NewRegisterFullCommitted && r.NewPattern == pattern {
			return n.unit
		}
	}
	return nil
}

// checkKeys checks that clients find all keys with their versions, except purged ones.
func (c *testCluster) checkKeys(view *fsm.View) error {
	index := view.Index()
	for _, k := range c.clientKeys.keys {
		metadata, err := view.Key(k.id)
		status := k.statusAt(index)
		if status >= keyPurged {
			if !errors.Is(err, fsm.ErrNotFound) {
				return violated("a purged key stays purged", "entry %d: found key %x: %v", index, k.id[:8], err)
			}
			continue
		}
		if err != nil || (metadata.State == fsm.KeyDestroyed) != (status == keyDeleted) || len(metadata.Versions) != len(k.versions) {
			return errors.Join(err, violated(keysAreAsWritten, "entry %d: key %x has state %d and %d versions", index, k.id[:8], metadata.State, len(metadata.Versions)))
		}
		for i, v := range metadata.Versions {
			if v.BlobNumber != k.versions[i].blob {
				return violated(keysAreAsWritten, "entry %d: version %d of key %x has blob %d", index, i+1, k.id[:8], v.BlobNumber)
			}
		}
	}
	return nil
}

// checkRotation checks what a log entry changed in the epochs and in the current rotation.
func (c *testCluster) checkRotation(before, view *fsm.View) error {
	old, cluster, index := before.Cluster(), view.Cluster(), view.Index()
	r, ok := view.Rotation()
	if !ok {
		return nil
	}
	if cluster.Epochs.Current != old.Epochs.Current {
		if err := c.checkCutover(view, r, old.Epochs.Next); err != nil {
			return err
		}
	} else if cluster.Pattern != old.Pattern {
		return violated("a new master key has a new epoch", "entry %d", index)
	}
	rotates := r.Params.Kind == order.Rotate.String()
	rewraps := r.State == fsm.StateRewrapping || r.State == fsm.StateVerifying || r.State == fsm.StateRewrapped || r.State == fsm.StateBlocked
	activates := r.State == fsm.StateActivating && rotates
	if (cluster.Epochs.Next != 0) != rewraps || (cluster.Epochs.Old != 0) != activates {
		return violated("the next epoch exists during a rewrap, and the old one during the activation", "entry %d: the order is %v, epochs %+v", index, r.State, cluster.Epochs)
	}
	if activates {
		numbers, err := blobNumbers(view, cluster.Epochs.Old)
		live := c.clientKeys.blobsAt(index)
		purged := func(n uint64) bool { _, ok := live[n]; return !ok }
		want := slices.Sorted(maps.Keys(c.history.blobs[cluster.Epochs.Old]))
		want = slices.DeleteFunc(want, func(n uint64) bool { return c.history.quarantined[n] || purged(n) })
		if err != nil || !slices.Equal(want, slices.DeleteFunc(numbers, purged)) {
			return errors.Join(err, violated("the old epoch keeps its blobs until all units have activated", "entry %d: it has %v of %v", index, numbers, want))
		}
	}
	if r.State == fsm.StateComplete && rotates && c.history.completed != r.Order {
		c.history.completed = r.Order
		return c.checkOldMasterKeyIsGone(view, r)
	}
	return nil
}

// checkCutover checks a log entry that changed the current epoch. next is the number of the next
// epoch before it. All units must have committed the new master key. Each blob must be verified by
// a unit that rewrapped nothing in its partition, or created in both epochs.
func (c *testCluster) checkCutover(view *fsm.View, r fsm.Rotation, next uint64) error {
	h, index := c.history, view.Index()
	if r.State != fsm.StateActivating && r.State != fsm.StateComplete {
		return violated("only a cutover changes the current epoch", "entry %d: the order is %v", index, r.State)
	}
	for _, unit := range r.Params.Targets {
		if !h.committed[unitStep{order: r.Order, kind: order.Committed, unit: unit}] {
			return violated("all units commit the new master key before the cutover", "entry %d: unit %d did not", index, unit)
		}
	}
	if r.Params.Kind != order.Rotate.String() {
		return nil
	}
	if current := view.CurrentEpoch(); current != next {
		return violated("the cutover makes the next epoch the current one", "entry %d: epoch %d is current, not %d", index, current, next)
	}
	for n, v := range c.clientKeys.blobsAt(index) {
		if h.quarantined[n] {
			continue
		}
		partition, ok := partitionOf(n, r.Rewrap.LastBlob)
		if !ok {
			if !v.pair {
				return violated("a blob that is created during a rewrap is in both epochs", "entry %d: blob %d", index, n)
			}
			continue
		}
		pass := partitionPass{r.Order, partition, r.Rewrap.Partitions[partition].Pass}
		verifiers := maps.Clone(h.verifiers[pass])
		maps.DeleteFunc(verifiers, func(unit uint32, _ bool) bool { return h.writers[pass][unit] })
		if len(verifiers) == 0 {
			return violated("another unit verifies each blob before the cutover", "entry %d: blob %d, rewrapped by %v, verified by %v", index, n, h.writers[pass], h.verifiers[pass])
		}
	}
	return nil
}

// checkOldMasterKeyIsGone checks that no unit can decrypt blobs of earlier epochs after a complete
// rotation. It ignores fenced units.
func (c *testCluster) checkOldMasterKeyIsGone(view *fsm.View, r fsm.Rotation) error {
	const rule = "after a complete rotation no unit has the old master key"
	for _, n := range c.nodes {
		u, known := view.Unit(n.number)
		named, ok := view.Evidence().Order.Unit(n.number)
		if n.process == nil || n.newestUnitFile != nil || !known || u.IsFenced() || !slices.Contains(r.Params.Targets, n.number) || !ok || named.Identity != n.status.Identity {
			continue
		}
		if n.status.Registers.CurrentPattern != r.NewPattern {
			return violated(rule, "entry %d: unit %d has %v", view.Index(), n.number, n.status.Registers)
		}
		for epoch, blobs := range c.history.blobs {
			for number, blob := range blobs {
				if epoch < view.CurrentEpoch() && n.unit.Check(blob) == nil {
					return violated(rule, "entry %d: unit %d decrypts blob %d of epoch %d", view.Index(), n.number, number, epoch)
				}
			}
		}
	}
	return nil
}
