package cryptounit

import (
	"bytes"
	"errors"
	"math"
	"slices"
	"testing"
	"time"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// standingInstance has operational unit 1 and recovery unit 2. Their standing order allows a
// rotation each hour, and keeps two retired keys.
type standingInstance struct {
	*testInstance
	signed order.SignedOrder
}

func newStandingInstance(t *testing.T) *standingInstance {
	c := &standingInstance{testInstance: newInitializedInstance(t, 1, 1)}
	o := c.draftOrder(order.Standing)
	o.Schedule = order.Schedule{Seconds: 3600, Until: c.now.AddDate(1, 0, 0), Keep: 2}
	c.expectRejected(1, order.ErrTooFewSignatures, func(u *Unit) error { return u.SetStandingOrder(c.signOrder(o, 1)) })
	c.signed = c.signOrder(o, 2)
	c.succeeds(errors.Join(c.unit(1).SetStandingOrder(c.signed), c.unit(2).SetStandingOrder(c.signed)))
	return c
}

func (c *standingInstance) succeeds(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// after moves the clocks, and derives the next rotation.
func (c *standingInstance) after(d time.Duration) *orderRun {
	c.now = c.now.Add(d)
	c.orderNumber++
	o, err := order.DeriveRotation(cryptounittest.Encode(&c.signed), c.orderNumber, c.currentPattern(1))
	c.succeeds(err)
	return &orderRun{testInstance: c.testInstance, order: o, envelopes: map[uint32]order.Envelope{},
		evidence: order.Evidence{Order: cryptounittest.SignOrder(o)}}
}

func (c *standingInstance) refuses(r *orderRun, want error) {
	c.t.Helper()
	c.crash(1)
	c.expectRejected(1, want, func(u *Unit) error { _, err := u.Accept(r.evidence.Order); return err })
}

func (c *standingInstance) cancelsItself(r *orderRun, units ...uint32) {
	c.t.Helper()
	cancel, err := order.DeriveCancel(r.order)
	c.succeeds(err)
	for _, n := range units {
		_, err := c.unit(n).ClearNew(&order.Evidence{Order: r.evidence.Order, Cancel: new(cryptounittest.SignOrder(cancel))})
		c.succeeds(err)
		c.crash(n)
	}
}

func TestStandingOrderAllowsOneRotationForEachInterval(t *testing.T) {
	c := newStandingInstance(t)
	var replaced []masterkey.Pattern
	for range 3 {
		c.refuses(c.after(59*time.Minute), ErrNotDue)
		replaced = append(replaced, c.currentPattern(2))
		c.after(time.Minute).accept().generate().load().commit().activate()
	}
	c.cancelsItself(c.after(time.Hour).accept().generate().load().commit(), 1, 2)
	if got := c.unit(2).Status().Retired; !slices.Equal(got, replaced[1:]) {
		t.Errorf("the recovery unit keeps %v, want %v", got, replaced[1:])
	}
	c.rotateUntilCommitted().activate() // a signed rotation also begins a new interval
	c.refuses(c.after(time.Minute), ErrNotDue)
	c.after(-1000 * time.Hour).accept().generate().load().commit().activate() // the clocks were ahead
	c.refuses(c.after(time.Minute), ErrNotDue)
	c.refuses(c.after(2*365*24*time.Hour), ErrOrderExpired)
}

func TestStandingOrderIgnoresTheClocksOfOthers(t *testing.T) {
	c := newStandingInstance(t)
	own := c.now
	c.configs[0].OwnClock = func() time.Time { return own }
	c.refuses(c.after(time.Hour), ErrNotDue)
}

func TestStandingOrderDeterminesEveryField(t *testing.T) {
	c := newStandingInstance(t)
	r := c.after(time.Hour)
	for name, change := range map[string]func(*order.Order){
		"policy":      func(o *order.Order) { o.Policy = order.Restricted },
		"retired key": func(o *order.Order) { o.RetiredKey = order.Destroy },
		"expiry":      func(o *order.Order) { o.NotAfter = o.NotAfter.Add(time.Second) },
		"units":       func(o *order.Order) { o.Units = o.Units[1:] },
		"nesting":     func(o *order.Order) { o.DerivedFrom = cryptounittest.Encode(&r.evidence.Order) },
		"kind": func(o *order.Order) {
			o.Kind, o.Generator, o.Subject.Pattern = order.DestroyRetiredKey, 0, o.CurrentPattern
		},
		"cancelled order": func(o *order.Order) {
			o.Kind, o.Generator, o.Subject = order.Cancel, 0, order.Subject{Order: order.Digest{1}, OrderNumber: o.Number}
		},
	} {
		changed := *r.order
		if change(&changed); !errors.Is(changed.Check(), order.ErrInvalidOrder) {
			t.Errorf("a derived order may change its %s", name)
		}
	}
	identity := c.unit(2).Status().Identity
	r.evidence.Order.Order = bytes.Replace(r.evidence.Order.Order, identity[:], bytes.Repeat([]byte{7}, 32), 1)
	c.refuses(r, order.ErrMalformed)
	c.signed.Signatures = c.signed.Signatures[:1]
	c.refuses(c.after(0), order.ErrTooFewSignatures)
}

func TestStandingRotationUsesUpNoNumbers(t *testing.T) {
	c := newStandingInstance(t)
	last := c.orderNumber
	c.orderNumber = math.MaxInt64 - 1
	r := c.after(time.Hour).accept()
	c.cancelsItself(r, 1, 2)
	c.refuses(r, ErrOrderNumber)
	c.orderNumber = last
	c.rotateUntilCommitted().activate()
}

func TestStandingOrderStaysEnded(t *testing.T) {
	for name, end := range map[string]func(*standingInstance){
		"by the state": func(c *standingInstance) { c.succeeds(c.unit(1).EndStandingOrder()) },
		"break-in": func(c *standingInstance) {
			c.startOrder(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn }).
				accept().generate().load().commit().activate()
		},
		"administrators": func(c *standingInstance) {
			o := c.draftOrder(order.ChangeAdministrators)
			o.Subject.Administrators = cryptounittest.Encode(&c.administrators)
			c.succeeds(c.unit(1).ChangeAdministrators(c.signOrder(o, 2)))
		},
		"an order with other units": func(c *standingInstance) {
			o := c.draftOrder(order.DestroyRetiredKey)
			o.Units, o.Subject.Pattern = o.Units[:1], o.CurrentPattern
			c.succeeds(c.unit(1).DestroyRetiredKey(c.signOrder(o, 2)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newStandingInstance(t)
			end(c)
			_ = c.unit(1).SetStandingOrder(c.signed) // the unit rejects or ignores it
			c.refuses(c.after(time.Hour), ErrNotDue)
		})
	}
}

func TestStandingOrderIsNotContinuedAfterABreakIn(t *testing.T) {
	c := newStandingInstance(t)
	o := c.draftOrder(order.Standing)
	o.Schedule, o.Since = order.Schedule{Seconds: 3600, Until: c.now.AddDate(1, 0, 0), Keep: 2}, c.now
	o.Number += 3 // it is the last order of a proposal that never starts
	c.signed = c.signOrder(o, 2)
	c.startOrder(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn }).complete()
	c.expectRejected(2, ErrOrderForeign, func(u *Unit) error { return u.SetStandingOrder(c.signed) })
}

func TestStandingRotationLosesNoKeyWhenItCancelsItself(t *testing.T) {
	c := newStandingInstance(t)
	r := c.after(time.Hour).accept().generate().load().commit()
	activate := func(u *Unit) (order.SignedStatement, error) { return u.Activate(&r.evidence) }
	c.cancelsItself(r, 1)
	c.expectRejected(1, ErrOrderNotOpen, func(u *Unit) error { _, err := activate(u); return err })
	next := c.after(0) // a further attempt does not push the key out
	_, err := c.unit(1).Accept(next.evidence.Order)
	c.succeeds(err)
	c.cancelsItself(next, 1)
	r.takeStep(2, activate)
	r.takeStep(1, activate)
	c.succeeds(c.unit(1).Check(c.generateBlob(2, c.keyHeader(1, UseRoot, order.KMS))))

	c.cancelsItself(c.after(time.Hour).accept().generate().load().commit(), 1, 2)
	c.after(0).accept().generate().load().commit()
	if kept := c.unit(1).Status().SetAside; !kept.IsZero() {
		t.Errorf("the unit still has the cancelled master key %v", kept)
	}
}

func (s *orderRun) complete() { s.accept().generate().load().commit().activate() }

func (c *standingInstance) destruction(p masterkey.Pattern) order.SignedOrder {
	o := c.draftOrder(order.DestroyRetiredKey)
	o.Subject.Pattern = p
	return c.signOrder(o, 2)
}

func TestStandingRotationOvertakesAbandonedOrders(t *testing.T) {
	c := newStandingInstance(t)
	first := c.currentPattern(2)
	// A restored unit can get a standing order, and later ones, while it has another master key.
	o := c.draftOrder(order.DestroyRetiredKey)
	o.CurrentPattern, o.Subject.Pattern = masterkey.Pattern{1}, first
	c.succeeds(c.unit(2).DestroyRetiredKey(c.signOrder(o, 2)))

	abandoned := c.destruction(first)
	c.after(time.Hour).complete()
	c.crash(2)
	c.expectRejected(2, ErrOrderForeign, func(u *Unit) error { return u.DestroyRetiredKey(abandoned) })

	s := c.unit(1).Status()
	approval := order.Approval{Step: order.StepClearCurrent, Unit: s.Identity, Generation: s.Generation}
	c.succeeds(c.unit(1).ClearCurrent(c.signApproval(approval, 2)))
	fresh := c.destruction(first)
	c.succeeds(errors.Join(c.unit(1).DestroyRetiredKey(fresh), c.unit(2).DestroyRetiredKey(fresh)))
}

func TestStandingOrderKeepsAKeyThatWasRetiredAgain(t *testing.T) {
	c := newStandingInstance(t)
	c.after(time.Hour).complete()
	u, back := c.unit(2), c.currentPattern(2)
	c.succeeds(u.update(func(c *content) error { // as if key parts had brought the oldest key back
		c.Retired = slices.Insert(c.Retired, 0, retiredKeyInfo{Pattern: back})
		c.retiredKeys = slices.Insert(c.retiredKeys, 0, c.currentKey)
		return nil
	}))
	c.after(time.Hour).complete()
	want := []masterkey.Pattern{back, c.currentPattern(2)}
	c.after(time.Hour).complete()
	if got := c.unit(2).Status().Retired; !slices.Equal(got, want) {
		t.Errorf("the recovery unit keeps %v, want %v", got, want)
	}
}

func TestStandingOrderForgetsATimeInTheFuture(t *testing.T) {
	c := newStandingInstance(t)
	c.now = c.now.Add(-time.Minute)
	c.succeeds(c.unit(1).CheckClock())
	c.refuses(c.after(0), ErrNotDue)
	c.after(-30 * time.Minute).complete()
	c.now = c.now.Add(-30 * time.Minute)
	c.succeeds(errors.Join(c.unit(1).CheckClock(), c.unit(2).CheckClock()))
	c.crash(1)
	c.after(time.Hour).complete()
	c.refuses(c.after(time.Minute), ErrNotDue)
}

func TestStandingCancelWithAHighNumberBlocksNothing(t *testing.T) {
	c := newStandingInstance(t)
	highest := func() *orderRun {
		defer func(last uint64) { c.orderNumber = last }(c.orderNumber)
		c.orderNumber = math.MaxInt64 - 1
		return c.after(time.Hour)
	}
	c.cancelsItself(highest(), 1)
	done := c.after(0)
	done.complete()
	c.cancelsItself(highest().accept(), 1)
	c.cancelsItself(c.after(0), 1) // so the unit is not fenced
	cancel, err := order.DeriveCancel(done.order)
	c.succeeds(err)
	done.evidence.Cancel = new(cryptounittest.SignOrder(cancel))
	c.expectRejected(1, ErrOrderNumber, func(u *Unit) error { _, err := u.ClearNew(&done.evidence); return err })
}
