package fsm

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"tumbler/cryptounit/order"
)

// Restoration is an order that restores a cluster from a backup. It is applied to the state in the
// backup, before a cluster starts with that state. It is no command: a running cluster cannot be
// restored.
type Restoration struct {
	Order          []byte    // order.SignedOrder, DER
	Administrators []byte    // who signed it: the administrators (DER) of the unit that the new cluster starts with
	Report         []byte    // report of that unit, made after it applied the order: order.SignedStatement, DER
	Retired        []Pattern // retired master keys of that unit
	At             Time
	Practice       bool // see Cluster.Practice
	Backup         Time // when the backup was made
	// Others are the units of a takeover after the first, in the order of their numbers.
	Others []RestoredUnit
}

// ApplyRestoration changes the state from a backup: it becomes the state of a new cluster with the
// order's units, in a new incarnation. Raft must not use the store yet. The caller has checked the
// signatures, and the unit has applied the order. If the error is a *CommandError, nothing was
// changed.
func (s *Store) ApplyRestoration(c Restoration) error {
	if err := s.checkStopped(); err != nil {
		return err
	}
	b := s.db.NewIndexedBatch()
	t := &tx{from: b, store: s, control: s.control, index: s.applied + 1}
	if err := errors.Join(t.restore(&c), t.close()); err != nil {
		return err
	}
	if err := t.write(b); err != nil {
		return s.fail(err)
	}
	s.control, s.applied, s.checksum = t.control, t.index, checksumOf(c.Order) // the order ends with a signature, whose bytes are as random as a checksum
	s.visible = s.applied
	if err := s.commit(b); err != nil {
		return s.fail(err)
	}
	return nil
}

func (t *tx) restore(c *Restoration) error {
	o, digest, err := decodeOrder(c.Order)
	if err != nil {
		return err
	}
	if err := t.checkRestoration(o, c); err != nil {
		return err
	}
	units, retired, err := t.restoredUnits(o, digest, c)
	if err != nil {
		return err
	}
	t.recordOrder(o, digest, &SubmitOrder{Order: c.Order, At: c.At}, c.Administrators)
	t.endStandingOrder(digest, c.At)
	if err := t.closeOpenOrder(o, digest, c.At); err != nil {
		return err
	}
	for _, u := range t.control.units {
		t.remove(dbKey(prefixUnit, u32(u.Number)))
	}
	t.mutableControl().units = units
	for _, u := range units {
		t.setGeneration(u.Number, u.Generation, u.Report)
	}
	t.removePrefix(dbKey(prefixToken)) // otherwise nodes could still join with old tokens
	t.setSites(Sites{}, c.At)          // after closeOpenOrder, so that it causes no cutover
	t.removePrefix(dbKey(prefixProposal))
	cluster := t.mutableCluster()
	cluster.Incarnation, cluster.LastOrder, cluster.Administrators, cluster.Retired = uint32(o.Subject.Incarnation), o.Number, c.Administrators, retired
	cluster.Practice, cluster.Epochs.Restored = c.Practice, cluster.Epochs.Current
	t.recordLoss(c)
	if cluster.FeatureLevel >= IncrementLevel {
		t.store.term = termMark{Incarnation: cluster.Incarnation, ID: digest[:]}
		t.put(termKey(t.index), t.store.term)
	}
	t.notifyWatchers()
	return nil
}

func (t *tx) checkRestoration(o *order.Order, c *Restoration) error {
	cluster := &t.control.cluster
	switch {
	case o.Kind != order.Restore:
		return ErrOrderKind.with("it is of kind %v, not %v", o.Kind, order.Restore)
	case cluster.Pattern == (Pattern{}):
		return ErrNoMasterKey
	case o.CurrentPattern != cluster.Pattern:
		return ErrOrderPattern.with("it names %v, the backup has %v", o.CurrentPattern, cluster.Pattern)
	case len(o.Subject.Units) != 1 && o.Takeover == nil:
		return ErrOrderUnits.with("the new cluster starts with one unit, the order names %d", len(o.Subject.Units))
	case len(o.Subject.Units) != 1+len(c.Others):
		return ErrOrderUnits.with("%d units have applied the order, which names %d", 1+len(c.Others), len(o.Subject.Units))
	case o.Subject.Incarnation <= uint64(cluster.Incarnation) || o.Subject.Incarnation > math.MaxUint32:
		return ErrOrderCluster.with("incarnation %d cannot follow %d", o.Subject.Incarnation, cluster.Incarnation)
	}
	if err := cmp.Or(t.control.checkOrder(o, c.At), t.checkTakeover(o, c)); err != nil {
		return err
	}
	list, err := order.DecodeAdministrators(c.Administrators)
	if err != nil {
		return ErrAdministratorsMismatch.with("%v", err)
	}
	if digest, err := list.Digest(); err != nil || digest != o.Administrators {
		return ErrAdministratorsMismatch.with("the order names other administrators or thresholds than the crypto unit has")
	}
	return t.checkUnitList(o)
}

// closeOpenOrder closes the order that was open in the backup. An order that had no cutover yet is
// cancelled. An order after its cutover is complete, because the units that it waited for are gone.
func (t *tx) closeOpenOrder(o *order.Order, digest Digest, at Time) error {
	open := t.control.openRotation()
	if open == nil {
		return nil
	}
	if open.State == StateActivating {
		t.complete(at)
		return nil
	}
	t.mutableRotation().Closed = at
	return t.undoRotation(o, digest, StateCancelled, at)
}

// retiredKeysOf returns the retired keys of a unit in the restored cluster, which has the given
// master keys. The master key of the cluster is not one of them, even if the unit has it as a
// retired key: the recovery after the restore makes it the current one again.
func (t *tx) retiredKeysOf(unit uint32, keys []Pattern, now Time) (retired []RetiredKey) {
	for _, p := range keys {
		if p == (Pattern{}) || p == t.control.cluster.Pattern {
			continue
		}
		since := now // the key is newer than the backup
		if at := slices.IndexFunc(t.control.cluster.Retired, func(k RetiredKey) bool { return k.Pattern == p }); at >= 0 {
			since = t.control.cluster.Retired[at].Since
		}
		retired = append(retired, RetiredKey{Pattern: p, Since: since, Units: []uint32{unit}})
	}
	return retired
}
