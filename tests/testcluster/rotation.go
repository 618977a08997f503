package testcluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/rewrap"
)

// MustPropose proposes a command, and stops the test if the state rejects it.
func (c *Cluster) MustPropose(command fsm.Command) fsm.Result {
	c.t.Helper()
	result, err := raftLog{c.Nodes[0]}.Propose(context.Background(), command)
	if err != nil {
		c.t.Fatalf("%T: %v", command, err)
	}
	return result
}

// View returns a view of the current state, which the caller closes. Every node has applied what
// the view shows.
func (c *Cluster) View() *fsm.View {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	view, err := c.Nodes[0].Store.View()
	if err != nil {
		c.t.Fatal(err)
	}
	return view
}

// Rotation returns the open rotation, or else the last one.
func (c *Cluster) Rotation() fsm.Rotation {
	c.t.Helper()
	view := c.View()
	defer view.Close()
	rotation, _ := view.Rotation()
	return rotation
}

// RegisterUnits lets each unit submit a new report. The state checks an order with the last
// reports.
func (c *Cluster) RegisterUnits() {
	c.t.Helper()
	for _, n := range c.Nodes {
		if err := n.Submitter.Register(context.Background()); err != nil {
			c.t.Fatal(err)
		}
	}
}

// Order returns an order for all enrolled units, signed by the administrators. If change is not
// nil, it changes the order before they sign.
func (c *Cluster) Order(kind order.Kind, change func(*order.Order)) *fsm.SubmitOrder {
	c.t.Helper()
	signed := c.Administrators.SignOrder(c.Draft(kind, change))
	return &fsm.SubmitOrder{Order: cryptounittest.Encode(&signed), At: fsm.TimeOf(c.Now())}
}

// Draft returns the order that Order signs.
func (c *Cluster) Draft(kind order.Kind, change func(*order.Order)) *order.Order {
	c.t.Helper()
	view := c.View()
	defer view.Close()
	o := DraftOrder(view, c.Administrators, kind, c.Now())
	if len(o.Units) == 0 { // no unit is enrolled before the first order is complete
		o = DraftOrder(view, c.Administrators, order.Init, c.Now())
		o.Kind = kind
	}
	for _, u := range o.Units {
		if kind.StaysOpen() && u.Role == order.Recovery && o.Generator == 0 {
			o.Generator = u.Number
		}
	}
	if change != nil {
		change(o)
	}
	return o
}

// DraftOrder returns an unsigned order for all enrolled units of a state. If kind is order.Init, it
// is for all units, since none is enrolled yet.
func DraftOrder(view *fsm.View, administrators *cryptounittest.Administrators, kind order.Kind, now time.Time) *order.Order {
	cluster := view.Cluster()
	digest, err := administrators.Digest()
	if err != nil {
		panic(err)
	}
	o := &order.Order{
		Kind: kind, Cluster: cluster.ID, Incarnation: uint64(cluster.Incarnation), Instance: cluster.Instance, Number: cluster.LastOrder + 1, CurrentPattern: cluster.Pattern,
		Suite: order.SuiteHPKE, Administrators: digest, Policy: order.Online, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: now.Add(time.Hour).UTC().Truncate(time.Second),
	}
	for _, u := range view.Units() {
		if u.IsEnrolled() || kind == order.Init {
			o.Units = append(o.Units, UnitRef(u))
		}
	}
	return o
}

// UnitRef returns a unit as an order names it.
func UnitRef(u fsm.Unit) order.UnitRef {
	return order.UnitRef{Number: u.Number, Role: u.Role, Identity: u.Identity}
}

// Submit lets the units register, and submits an order.
func (c *Cluster) Submit(kind order.Kind, change func(*order.Order)) {
	c.t.Helper()
	c.RegisterUnits()
	c.MustPropose(c.Order(kind, change))
}

// CancelOrder returns an order that cancels the rotation.
func (c *Cluster) CancelOrder() *fsm.SubmitOrder {
	c.t.Helper()
	r := c.Rotation()
	return c.Order(order.Cancel, func(o *order.Order) { o.Subject = order.Subject{Order: r.Order, OrderNumber: r.Number} })
}

// Approval returns an approval for a step of the rotation.
func (c *Cluster) Approval(step order.Step) *fsm.SubmitApproval {
	c.t.Helper()
	r := c.Rotation()
	signed := c.Administrators.SignApproval(order.Approval{Step: step, Cluster: ClusterID, Incarnation: 1, Order: r.Order, Pattern: r.NewPattern})
	return &fsm.SubmitApproval{Order: r.Order, Approval: cryptounittest.Encode(&signed), At: fsm.TimeOf(c.Now())}
}

// AdvanceTo lets units and leader do what the state has for them, until the last rotation is in a
// state.
func (c *Cluster) AdvanceTo(state fsm.RotationState) {
	c.t.Helper()
	c.AdvanceUntil(func(r fsm.Rotation) bool { return r.State == state })
}

// AdvanceUntil is AdvanceTo for another condition.
func (c *Cluster) AdvanceUntil(reached func(fsm.Rotation) bool) {
	c.t.Helper()
	if c.Work(reached); !reached(c.Rotation()) {
		c.t.Fatalf("nothing is left to do, and the rotation is %v", c.Rotation().State)
	}
}

// Work lets units and leader do what the state has for them, until the last rotation meets a
// condition or nothing is left to do.
func (c *Cluster) Work(stop func(fsm.Rotation) bool) {
	c.t.Helper()
	for before := uint64(0); before != c.Nodes[0].Store.AppliedIndex(); {
		before = c.Nodes[0].Store.AppliedIndex()
		for _, n := range c.Nodes {
			for _, act := range []func() error{n.reconcile, n.rewrap, n.lead} {
				if stop(c.Rotation()) {
					return
				}
				if n.Unreachable.Get() != nil {
					continue
				}
				if err := act(); err != nil {
					c.t.Fatalf("node %d while the rotation is %v: %v", n.Number, c.Rotation().State, err)
				}
			}
		}
	}
}

// reconcile lets the unit take one step.
func (n *Node) reconcile() error {
	_, err := n.Reconciler.Step(context.Background())
	return err
}

// rewrap lets the unit do what the leader has assigned to it.
func (n *Node) rewrap() error {
	ctx := context.Background()
	for _, job := range rewrap.Jobs(n.cluster.Rotation(), n.Number) {
		run := n.Runner.RewrapPartition
		if job.Verify {
			run = n.Runner.VerifyPartition
		}
		n.Runner.ReportResult(ctx, job, run(ctx, job))
	}
	return n.Repairer.CheckSuspectBlobs(ctx)
}

// lead does the leader's work, if the node is the first one.
func (n *Node) lead() error {
	if n.Number != 1 {
		return nil
	}
	view := n.cluster.View()
	defer view.Close()
	for _, command := range n.cluster.leader.Next(view, func(number uint32) bool { return n.cluster.Nodes[number-1].Unreachable.Get() == nil }, true, n.cluster.Now()) {
		if _, err := (raftLog{n}).Propose(context.Background(), command); err != nil {
			return err
		}
	}
	return nil
}

// KeyID returns the id that CreateKeys gives to key i.
func KeyID(i int) (id fsm.ID) {
	binary.BigEndian.PutUint64(id[:], uint64(i))
	return id
}

// CreateKeys creates the root keys first to last, with size bytes each. size must be even. If a
// cluster has only keys of CreateKeys, from 1 on without gaps, the blob of key i has the number i.
func (c *Cluster) CreateKeys(first, last, size int) {
	c.t.Helper()
	view := c.View()
	pattern := view.Cluster().Pattern
	view.Close()
	for from := first; from <= last; from += 200 {
		create := &fsm.CreateKeys{Class: fsm.ClassKMS, Patterns: []fsm.Pattern{pattern}, At: 1}
		for i := from; i <= min(from+199, last); i++ {
			h := cryptounit.Header{Use: cryptounit.UseRoot, Class: fsm.ClassKMS, Instance: InstanceID, Key: KeyID(i), Version: 1}
			blobs, err := c.Nodes[0].Unit.ImportKey(h, bytes.Repeat([]byte{byte(i), 1}, size/2), pattern)
			if err != nil {
				c.t.Fatal(err)
			}
			create.Keys = append(create.Keys, fsm.BulkKey{Key: KeyID(i), Blobs: blobs})
		}
		c.MustPropose(create)
	}
}

// DamageBlobs changes blobs of the current epoch on the node's disk.
func (n *Node) DamageBlobs(numbers ...uint64) {
	view := n.cluster.View()
	epoch := view.CurrentEpoch()
	view.Close()
	n.EditStore(func(db *pebble.DB) error {
		for _, number := range numbers {
			key := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64([]byte{'b'}, epoch), number)
			value, closer, err := db.Get(key)
			if err != nil {
				return err
			}
			value = slices.Clone(value)
			value[len(value)-1] ^= 1
			if err := errors.Join(closer.Close(), db.Set(key, value, pebble.NoSync)); err != nil {
				return err
			}
		}
		return nil
	})
}

// QuarantineSuspects quarantines all blobs that no unit can decrypt.
func (c *Cluster) QuarantineSuspects() {
	c.t.Helper()
	rotation, view := c.Rotation(), c.View()
	subject := order.Subject{Order: rotation.Order, OrderNumber: rotation.Number}
	for _, s := range view.Evidence().Statements {
		if s.Kind == order.CannotDecrypt && s.Unit == 1 {
			subject.Blobs = append(subject.Blobs, *s.Blob)
		}
	}
	view.Close()
	c.MustPropose(c.Order(order.Quarantine, func(o *order.Order) { o.Subject = subject }))
}

// Quarantine damages the first version of each key on the disk of every node. Then it completes a
// rotation, in which the administrators quarantine these versions.
func (c *Cluster) Quarantine(keys ...string) {
	c.t.Helper()
	view := c.View()
	var blobs []uint64
	for _, key := range keys {
		id, _ := kms.ParseID(key)
		record, err := view.Key(id)
		if err != nil {
			c.t.Fatal(err)
		}
		blobs = append(blobs, record.Versions[0].BlobNumber)
	}
	view.Close()
	for _, n := range c.Nodes {
		n.DamageBlobs(blobs...)
	}
	c.Submit(order.Rotate, nil)
	c.AdvanceTo(fsm.StateBlocked)
	c.QuarantineSuspects()
	c.AdvanceTo(fsm.StateComplete)
}
