package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cockroachdb/datadriven"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// unitRef returns a unit in the form in which an order names it. If the order enrolls or recovers
// units, unitRef also adds the unit to o.Units.
func (s *scenario) unitRef(o *order.Order, n uint32) order.UnitRef {
	status := s.units[n-1].Status()
	ref := order.UnitRef{Number: n, Role: status.Role, Identity: status.Identity}
	if _, named := o.Unit(n); !named && (o.Kind == order.Recover || o.Kind == order.Enroll) {
		o.Units = append(o.Units, ref)
		slices.SortFunc(o.Units, func(a, b order.UnitRef) int { return cmp.Compare(a.Number, b.Number) })
	}
	return ref
}

// noteAcceptedOrder updates the test cluster after an order was accepted.
func (s *scenario) noteAcceptedOrder(kind order.Kind, units []uint32, next *cryptounittest.Administrators) {
	switch kind { //nolint:exhaustive // orders of other kinds change nothing here
	case order.Unenroll:
		s.removedUnits = append(s.removedUnits, units...)
	case order.Enroll:
		s.joinedUnits = slices.DeleteFunc(s.joinedUnits, func(n uint32) bool { return slices.Contains(units, n) })
	case order.ChangeAdministrators:
		s.administrators = next
	}
}

// join registers a new unit in imprint mode. Arguments: unit=N, role=recovery. The number is the
// next one, or that of an unenrolled unit.
func (s *scenario) join(d *datadriven.TestData) string {
	n, role, dir := uintArg(d, "unit", 0), order.Operational, s.testCluster.t.TempDir()
	if stringArg(d, "role") == "recovery" {
		role = order.Recovery
	}
	u := openUnit(s.t, dir, n, role)
	if int(n) > len(s.units) {
		s.units, s.dirs = append(s.units, nil), append(s.dirs, "")
	}
	s.units[n-1], s.dirs[n-1] = u, dir
	s.removedUnits = slices.DeleteFunc(s.removedUnits, func(removed uint32) bool { return removed == n })
	if !slices.Contains(s.joinedUnits, n) {
		s.joinedUnits = append(s.joinedUnits, n)
	}
	return describeResult(s.testCluster.propose(s.registerCommand(n), nil))
}

// applyUnitOrders lets each unit apply the orders that View.NextUnitOrder has for it, and submits a
// new report of the unit. Arguments: except=N.
func (s *scenario) applyUnitOrders(d *datadriven.TestData) string {
	var b strings.Builder
	for i := range s.units {
		n := uint32(i + 1)
		if slices.Contains(s.removedUnits, n) || slices.Contains(uintArgs(d, "except"), n) {
			continue
		}
		for record, ok := s.nextUnitOrder(n); ok; record, ok = s.nextUnitOrder(n) {
			s.applyUnitOrder(n, record)
			fmt.Fprintf(&b, "unit %d applied order %d\n", n, record.Number)
			s.mustPropose(s.registerCommand(n))
		}
	}
	return cmp.Or(b.String(), "nothing to do\n")
}

// nextUnitOrder returns the next order that a unit must apply on its own. It chooses the order as
// package reconcile does.
func (s *scenario) nextUnitOrder(n uint32) (OrderRecord, bool) {
	v := s.view()
	defer v.Close()
	u, known := v.Unit(n)
	if !known || !u.IsEnrolled() {
		return OrderRecord{}, false
	}
	enrolled := must(v.Order(u.EnrolledBy))
	for from := max(s.units[n-1].Status().LastOrder+1, enrolled.Number); ; {
		record, ok, err := v.NextUnitOrder(from)
		if err != nil {
			s.testCluster.t.Fatal(err)
		}
		if !ok || record.Kind != order.Enroll.String() || record.Digest == u.EnrolledBy {
			return record, ok
		}
		from = record.Number + 1
	}
}

func (s *scenario) applyUnitOrder(n uint32, record OrderRecord) {
	signed := must(order.DecodeSignedOrder(record.Order))
	u := s.units[n-1]
	var err error
	switch record.Kind {
	case order.Enroll.String():
		err = u.Enroll(*signed, record.Administrators)
	case order.ChangeAdministrators.String():
		err = u.ChangeAdministrators(*signed)
	case order.DestroyRetiredKey.String():
		err = u.DestroyRetiredKey(*signed)
	}
	if err != nil {
		s.testCluster.t.Fatalf("unit %d, %s: %v", n, record.Kind, err)
	}
}

// removeUnit removes unit=N from the state, as the leader does with a unit that is not enrolled and
// has no node.
func (s *scenario) removeUnit(d *datadriven.TestData) string {
	return describeResult(s.testCluster.propose(&RemoveUnit{Number: uintArg(d, "unit", 0)}, nil))
}

// describeUnits returns what the state knows of each unit, and what the unit itself has.
func (s *scenario) describeUnits(*datadriven.TestData) string {
	v := s.view()
	defer v.Close()
	var b strings.Builder
	for _, u := range v.Units() {
		enrollment := "not enrolled"
		switch {
		case u.UnenrolledBy != (Digest{}):
			enrollment = "unenrolled"
		case u.IsEnrolled():
			enrollment = "enrolled"
		}
		status := s.units[u.Number-1].Status()
		key := "no key"
		switch {
		case status.Registers.Current == masterkey.CurrentRegisterEmpty:
		case status.Registers.CurrentPattern == v.Cluster().Pattern:
			key = "the master key"
		default:
			key = "another key"
		}
		administrator := "none"
		if list := status.Administrators.List; len(list) > 0 {
			administrator = list[0].Name
		}
		fmt.Fprintf(&b, "unit %d: %s, has %s, administrator %s\n", u.Number, enrollment, key, administrator)
	}
	return b.String()
}

func (s *scenario) describeRetiredKeys(*datadriven.TestData) string {
	v := s.view()
	defer v.Close()
	var b strings.Builder
	for i, k := range v.Cluster().Retired {
		fmt.Fprintf(&b, "key %d: in units %v", i+1, k.Units)
		if k.DestroyOrder != 0 {
			b.WriteString(", to be destroyed")
		} else if !slices.ContainsFunc(must(v.MovableRetiredKeys()), func(m RetiredKey) bool { return m.Pattern == k.Pattern }) {
			b.WriteString(", was destroyed before")
		}
		b.WriteString("\n")
	}
	return cmp.Or(b.String(), "none\n")
}

// keptBackup is a snapshot of the state, and the file of each unit at that time.
type keptBackup struct {
	state string
	files [][]byte
}

// backup saves the state and the file of every unit under a name.
func (s *scenario) backup(d *datadriven.TestData) string {
	a := keptBackup{state: filepath.Join(s.testCluster.t.TempDir(), "state")}
	saveSnapshot(s.testCluster.t, s.store, a.state)
	for _, u := range s.units {
		file, _, err := u.SealedFile()
		if err != nil {
			s.testCluster.t.Fatal(err)
		}
		a.files = append(a.files, file)
	}
	s.backups[firstArg(d)] = a
	return "kept\n"
}

// restore starts a cluster of unit=N alone, with the state of backup state=NAME and the unit's file
// of backup file=NAME, by default the same backup. wrong=WHAT makes the order, the report or the
// list of administrators wrong, so that the state rejects the restore.
func (s *scenario) restore(d *datadriven.TestData) string {
	n, state, wrong := uintArg(d, "unit", 0), stringArg(d, "state"), stringArg(d, "wrong")
	file := cmp.Or(stringArg(d, "file"), state)
	var stores [2]*Store
	for i := range stores {
		stores[i] = openStore(s.t, s.t.(interface{ TempDir() string }).TempDir())
		if err := stores[i].Recover(s.backups[state].state, 1<<40, 0, logLookup(nil)); err != nil {
			s.testCluster.t.Fatal(err)
		}
	}
	dir := filepath.Join(s.testCluster.t.TempDir(), "unit")
	var signed order.SignedOrder
	config := cryptounit.Config{Dir: dir, Number: n, Role: s.units[n-1].Status().Role, Sealer: cryptounittest.PlainSealer{}}
	u, err := cryptounit.Restore(config, s.backups[file].files[n-1],
		func(status cryptounit.Status) (order.SignedOrder, error) {
			signed = s.signRestoreOrder(stores[0], status, wrong)
			return signed, nil
		})
	if err != nil {
		return "rejected by the unit\n"
	}
	s.t.Cleanup(func() { u.Close() })
	c := s.restorationOf(u, signed, wrong)
	for _, store := range stores {
		before := hashStore(s.testCluster.t, store)
		err := store.ApplyRestoration(c)
		var rejection *CommandError
		if errors.As(err, &rejection) && hashStore(s.testCluster.t, store) != before {
			s.testCluster.t.Error("a rejected order changed the state")
		}
		if err != nil && store == stores[0] {
			return describeResult(Result{}, err)
		}
	}
	s.replaceCluster(stores, u, dir)
	return s.state(d)
}

// signRestoreOrder returns a signed order that restores a cluster from the state in store, with the
// unit that has this status.
func (s *scenario) signRestoreOrder(store *Store, status cryptounit.Status, wrong string) order.SignedOrder {
	v := must(store.View())
	defer v.Close()
	cluster := v.Cluster()
	o := &order.Order{
		Kind: order.Restore, Cluster: cluster.ID, Incarnation: uint64(cluster.Incarnation), Instance: cluster.Instance,
		Number: max(cluster.LastOrder, status.LastOrder) + 1, CurrentPattern: cluster.Pattern, Suite: order.SuiteHPKE,
		Administrators: must(status.Administrators.Digest()),
		Policy:         order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: time.Now().Add(time.Hour).UTC().Truncate(time.Second),
		Subject: order.Subject{
			Backup: order.Digest{1}, Incarnation: status.Incarnation + 1,
			Units: []order.UnitRef{{Number: status.Number, Role: status.Role, Identity: status.Identity}},
		},
	}
	for _, u := range v.Units() {
		if u.IsEnrolled() {
			o.Units = append(o.Units, order.UnitRef{Number: u.Number, Role: u.Role, Identity: u.Identity})
		}
	}
	switch wrong {
	case "units":
		o.Units = o.Units[1:]
	case "pattern":
		o.CurrentPattern = status.Registers.CurrentPattern
	case "incarnation":
		o.Subject.Incarnation = 1 << 32
	}
	return s.administrators.SignOrder(o)
}

// restorationOf returns what package node gives to ApplyRestoration.
func (s *scenario) restorationOf(u *cryptounit.Unit, signed order.SignedOrder, wrong string) Restoration {
	status := u.Status()
	list, report := must(status.Administrators.Encode()), must(u.Report())
	switch wrong {
	case "report":
		report = must(s.units[0].Report())
	case "administrators":
		list = nil
	}
	return Restoration{Order: must(signed.Encode()), Administrators: list, Report: must(report.Encode()), Retired: status.Retired, At: s.clock}
}

// replaceCluster lets the scenario continue with the restored cluster.
func (s *scenario) replaceCluster(stores [2]*Store, u *cryptounit.Unit, dir string) {
	n := u.Status().Number
	s.store, s.other, s.restored = stores[0], stores[1], true
	s.log, s.index, s.orderNumber = nil, stores[0].AppliedIndex(), u.Status().LastOrder
	s.removedUnits, s.joinedUnits = nil, nil
	for i := range s.units {
		if i != int(n-1) {
			s.units[i].Close()
			s.removedUnits = append(s.removedUnits, uint32(i+1))
		}
	}
	s.units[n-1], s.dirs[n-1] = u, dir
}
