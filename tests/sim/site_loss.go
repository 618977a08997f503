package main

import (
	"bytes"
	"errors"

	"github.com/cockroachdb/pebble/v2/vfs"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

const (
	takeoverWorks        = "a site can take over in every state"
	takeoverLosesNothing = "a takeover loses nothing that was acknowledged while the second site was required"
)

// tryTakeover checks what would happen if the other site were lost now, and this node took over
// after a power cut. It works on copies of the node's disks, so the run goes on. It takes no key
// from entries that the node does not know as committed: the promise must hold without them.
func (c *testCluster) tryTakeover(n *node) error {
	store, err := openReferenceStore(n.storeFS.CrashClone(vfs.CrashCloneCfg{}))
	if err != nil {
		return err
	}
	defer func() { _ = store.Close() }() // it is only a copy
	for index := store.AppliedIndex() + 1; index <= n.highestIndex; index++ {
		if err, failed := store.Apply(n.storedEntry(index)).(error); failed {
			return violated(entriesApply, "the rescue of node %d failed at entry %d: %v", n.number, index, err)
		}
	}
	rescued, err := store.View()
	if err != nil {
		return err
	}
	defer rescued.Close()
	state := rescued.ServiceState().Rotation
	c.FaultsByKind["take-over, rotation "+state.String()]++
	if rescued.Index() < c.sites.promised {
		return violated(takeoverLosesNothing, "site %s ends at entry %d, but programs rely on entry %d", n.site, rescued.Index(), c.sites.promised)
	}
	unit, restoration, err := n.restoreUnit(rescued)
	if err == nil {
		defer func() { _ = unit.Close() }() // it is only a copy
		err = store.ApplyRestoration(restoration)
	}
	if err != nil {
		return violated(takeoverWorks, "node %d at entry %d, rotation %v: %v", n.number, rescued.Index(), state, err)
	}
	view, err := store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if view.Sites() != (fsm.Sites{}) || view.ServiceState().Rotation.Open() {
		return violated(takeoverWorks, "the new cluster has the sites %+v and the rotation %v", view.Sites(), view.ServiceState().Rotation)
	}
	return errors.Join(c.managedKeys.checkRecords(rescued), c.checkTakenKeys(view, unit, rescued.Index()))
}

// restoreUnit lets the administrators sign a takeover, which a copy of the node's unit applies.
func (n *node) restoreUnit(rescued *fsm.View) (*cryptounit.Unit, fsm.Restoration, error) {
	c, r := n.cluster, fsm.Restoration{At: n.cluster.fsmTime(), Backup: n.cluster.fsmTime()}
	dir := cryptounittest.Dir{unitFile: bytes.Clone(n.unitDir.durable[unitFile])}
	unit, err := cryptounit.Open(cryptounit.Config{DirFS: dir, Number: n.number, Role: n.role, Sealer: cryptounittest.PlainSealer{}, Now: c.clock})
	if err != nil {
		return nil, r, err
	}
	s, o := unit.Status(), c.draftOrder(rescued, order.Restore)
	o.Number = max(o.Number, s.LastOrder+1)
	o.Subject = order.Subject{Incarnation: s.Incarnation + 1, Units: []order.UnitRef{{Number: s.Number, Role: s.Role, Identity: s.Identity}}}
	o.Takeover = &order.Takeover{Site: n.site, Index: rescued.Index(), Addresses: make([]string, len(o.Units))}
	signed := c.admins.SignOrder(o)
	r.Order, r.Administrators = cryptounittest.Encode(&signed), rescued.Cluster().Administrators
	rejection := unit.TakeOver(signed)
	report, err := unit.Report()
	if err := errors.Join(rejection, err); err != nil {
		return nil, r, errors.Join(err, unit.Close())
	}
	r.Report, r.Retired = cryptounittest.Encode(&report), unit.Status().Retired
	return unit, r, nil
}

// checkTakenKeys checks that the new cluster has all keys as clients left them after the entry at
// index, and that its only unit decrypts them.
func (c *testCluster) checkTakenKeys(view *fsm.View, unit *cryptounit.Unit, index uint64) error {
	for _, k := range c.clientKeys.keys {
		status := k.statusAt(index)
		record, err := view.Key(k.id)
		exists := k.versions[0].index <= index && status < keyPurged
		if exists != (err == nil) || (record.State == fsm.KeyDestroyed) != (status == keyDeleted) {
			return violated(takeoverLosesNothing, "entry %d: key %x has state %d: %v", index, k.id[:8], record.State, err)
		}
		for i, v := range k.versions {
			if exists && v.index <= index && !c.history.undecryptable[v.blob] && !k.opens(view, unit, i) {
				return violated(takeoverLosesNothing, "entry %d: version %d of key %x does not open", index, i+1, k.id[:8])
			}
		}
	}
	return nil
}

// opens reports whether a unit decrypts k.versions[i] to what the client wrote.
func (k *key) opens(view *fsm.View, unit *cryptounit.Unit, i int) bool {
	blob, err := view.CurrentBlob(k.versions[i].blob)
	if err != nil || k.isKEK { // no unit exports a KEK
		return err == nil && unit.Check(blob) == nil
	}
	plaintext, err := unit.Export(cryptounit.KeyBlob{Blob: blob, Key: k.id, Version: uint32(i + 1)})
	return err == nil && bytes.Equal(plaintext, k.versions[i].plaintext)
}
