package standing

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

// cluster has a standing order: each hour for 30 days, with one retired key. Unit 3 is for
// recovery.
type cluster struct {
	*testcluster.Cluster
	t         *testing.T
	now       time.Time
	scheduler Scheduler
}

func newCluster(t *testing.T) *cluster {
	options := testcluster.Options{Operational: 2, Administrators: 2, SignatureThreshold: 2}
	c := &cluster{Cluster: testcluster.New(t, options), t: t, now: time.Now().Truncate(time.Second)}
	c.Now = func() time.Time { return c.now }
	c.CreateKeys(1, 3, 32)
	c.Submit(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: 3600, Until: c.now.AddDate(0, 0, 30), Keep: 1}
	})
	c.work()
	return c
}

func (c *cluster) work() { c.Work(func(fsm.Rotation) bool { return false }) }

// after lets time pass, lets the leader act, and checks the state of the last rotation.
func (c *cluster) after(d time.Duration, want fsm.RotationState) {
	c.t.Helper()
	c.now = c.now.Add(d)
	view := c.View()
	defer view.Close()
	up := func(unit uint32) bool { return c.Nodes[unit-1].Unreachable.Get() == nil }
	if command := c.scheduler.Next(view, up, c.now); command != nil {
		c.RegisterUnits()
		c.MustPropose(command)
	}
	if got := c.Rotation().State; got != want {
		c.t.Fatalf("the rotation is %v, want %v", got, want)
	}
}

func (c *cluster) rejects(command fsm.Command) {
	c.t.Helper()
	if _, err := c.Nodes[0].Propose(c.t.Context(), command); !errors.Is(err, fsm.ErrStandingOrder) {
		c.t.Fatalf("%T: got %v", command, err)
	}
}

func (c *cluster) notified(kind fsm.NotificationKind) {
	c.t.Helper()
	view := c.View()
	defer view.Close()
	all, err := view.Notifications(0)
	if !slices.ContainsFunc(all, func(n fsm.Notification) bool { return n.Kind == kind }) {
		c.t.Errorf("there is no notification %v (%v)", kind, err)
	}
}

func TestRotationStartsCancelsItselfAndIsTriedAgain(t *testing.T) {
	c := newCluster(t)
	c.after(59*time.Minute, fsm.StateComplete)
	c.rejects(&fsm.StartStandingRotation{At: fsm.TimeOf(c.now)})
	c.Nodes[1].Unreachable.Set(errors.New("down"))
	c.after(time.Minute, fsm.StateComplete)
	c.Nodes[1].Unreachable.Set(nil)
	c.after(0, fsm.StatePreparing)
	c.after(0, fsm.StatePreparing)
	c.AdvanceTo(fsm.StateRewrapping)
	c.after(time.Hour, fsm.StateRewrapping) // it has made progress
	c.after(11*time.Minute, fsm.StateCancelling)
	c.notified(fsm.StandingRotationStuck)
	c.Nodes[0].Restart()
	c.work()
	c.after(9*time.Minute, fsm.StateCancelled)
	c.after(time.Minute, fsm.StatePreparing)
	c.AdvanceTo(fsm.StateActivating)
	c.rejects(&fsm.CancelStandingRotation{Order: c.Rotation().Order})
	c.work()
	c.after(2*time.Hour, fsm.StateComplete) // nobody has replaced Tumbler's own keys
	c.after(maxReplacementWait, fsm.StatePreparing)
	c.work()
	view := c.View()
	defer view.Close()
	listed, kept := view.Cluster().Retired, c.Nodes[2].Unit.Status().Retired
	if len(listed) != 1 || !slices.Equal(kept, []fsm.Pattern{listed[0].Pattern}) || view.StandingOrder().Rotations != 2 {
		t.Errorf("the state lists %v, and the unit keeps %v, under %+v", listed, kept, view.StandingOrder())
	}
	c.Submit(order.Rotate, nil)
	c.rejects(&fsm.CancelStandingRotation{Order: c.Rotation().Order})
}

func TestStandingOrderEnds(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"expiry": func(c *cluster) { c.after(31*24*time.Hour, fsm.StateComplete) },
		"one administrator, who signed before a rotation began": func(c *cluster) {
			c.now = c.now.Add(time.Hour)
			signed := cryptounittest.SignOrder(c.Draft(order.EndStanding, func(o *order.Order) {
				o.Subject = order.Subject{Order: c.Nodes[0].Unit.Status().StandingOrder, OrderNumber: o.Number - 1}
			}), c.Administrators.Keys[1])
			c.after(0, fsm.StatePreparing)
			c.MustPropose(&fsm.SubmitOrder{Order: cryptounittest.Encode(&signed), At: fsm.TimeOf(c.now)})
			c.AdvanceTo(fsm.StateCancelled)
		},
		"break-in": func(c *cluster) { c.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn }) },
		"units":    func(c *cluster) { c.Submit(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[1:2] }) },
		"administrators": func(c *cluster) {
			c.Submit(order.ChangeAdministrators, func(o *order.Order) {
				o.Subject.Administrators = cryptounittest.Encode(cryptounittest.NewAdministrators(1, c.Administrators.Keys...))
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t)
			end(c)
			c.work()
			c.notified(fsm.StandingOrderEnded)
			c.rejects(&fsm.StartStandingRotation{At: fsm.TimeOf(c.now.Add(2 * time.Hour))})
			for _, n := range c.Nodes {
				if !n.Unit.Status().StandingOrder.IsZero() {
					t.Errorf("unit %d still has the standing order", n.Number)
				}
			}
		})
	}
}

func TestStandingOrderDoesNotEnterTheLogOfLevel1(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{NotBootstrapped: true})
	c.MustPropose(&fsm.Bootstrap{Cluster: testcluster.ClusterID, Instance: testcluster.InstanceID, Incarnation: 1, FeatureLevel: 1})
	c.RegisterUnits()
	before := len(c.Commands)
	_, err := c.Nodes[0].Propose(t.Context(), c.Order(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: 3600, Until: o.NotAfter, Keep: 1}
	}))
	if !errors.Is(err, fsm.ErrFeatureLevel) || len(c.Commands) != before {
		t.Errorf("got %v, and %d new log entries", err, len(c.Commands)-before)
	}
}

func TestFencedUnitCatchesUp(t *testing.T) {
	c := newCluster(t)
	c.after(time.Hour, fsm.StatePreparing)
	c.work()
	c.after(maxReplacementWait, fsm.StatePreparing)
	c.AdvanceTo(fsm.StateActivating)
	late := c.Nodes[2]
	late.Unreachable.Set(errors.New("down"))
	c.MustPropose(&fsm.FenceUnit{Order: c.Rotation().Order, Unit: late.Number, At: fsm.TimeOf(c.now)})
	c.AdvanceTo(fsm.StateComplete)
	c.Submit(order.DestroyRetiredKey, func(o *order.Order) { o.Subject.Pattern = c.Rotation().OldPattern })
	late.Unreachable.Set(nil)
	c.work()
	if s := late.Unit.Status(); len(s.Retired) != 0 || s.Registers.CurrentPattern != c.Rotation().NewPattern {
		t.Errorf("the unit has %+v", s)
	}
}

func TestRewrapIsNotAnnounced(t *testing.T) {
	c := newCluster(t)
	c.after(time.Hour, fsm.StatePreparing)
	c.AdvanceTo(fsm.StateComplete)
	view := c.View()
	defer view.Close()
	all, err := view.Notifications(0)
	aboutRewrap := func(n fsm.Notification) bool { return n.Kind == fsm.RewrapStarted || n.Kind == fsm.RewrapComplete }
	if err != nil || slices.ContainsFunc(all, aboutRewrap) {
		t.Errorf("got %v, %v", all, err)
	}
}

func TestReconcilerChecksTheClock(t *testing.T) {
	c := newCluster(t)
	c.now = c.now.Add(-30 * time.Minute)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, n := range c.Nodes {
		reconcile.NewReconciler(n.Submitter, func(bool) {}).Run(ctx)
	}
	c.after(0, fsm.StatePreparing)
	c.now = c.now.Add(30 * time.Minute)
	c.AdvanceTo(fsm.StateComplete)
}

func TestStatementCannotPostponeTheSchedule(t *testing.T) {
	c := newCluster(t)
	c.after(time.Hour, fsm.StatePreparing)
	c.AdvanceTo(fsm.StateComplete)
	view := c.View()
	defer view.Close()
	unit, _ := view.Unit(2)
	verifier := reconcile.ProposalVerifier{Number: 1, Store: c.Nodes[0].Store, Logger: hclog.NewNullLogger(), Now: c.Now}
	for ahead, rejected := range map[time.Duration]bool{-time.Hour: false, time.Minute: false, 30 * time.Minute: true} {
		data, err := fsm.Encode(&fsm.SubmitStatement{Statement: unit.GenerationProof, At: fsm.TimeOf(c.now.Add(ahead))}, fsm.RequestID{})
		if err != nil {
			t.Fatal(err)
		}
		if answer, err := verifier.Verify(t.Context(), 2, data); err != nil || (answer != nil) != rejected {
			t.Errorf("%v ahead: got %q, %v", ahead, answer, err)
		}
	}
}
