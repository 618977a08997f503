package cryptounit

import (
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// TestSetAdministratorsInImprintMode checks that a unit stays in imprint mode until it gets a
// signed list with thresholds, and that afterwards only an order changes the list.
func TestSetAdministratorsInImprintMode(t *testing.T) {
	c := newImprintInstance(t, 1, 0)
	withoutThresholds := func(people int) order.Administrators { return newAdministrators(people, 0, 0) }
	for _, list := range []order.Administrators{withoutThresholds(1), withoutThresholds(3), withoutThresholds(2), {}, withoutThresholds(3)} {
		if err := c.unit(1).SetAdministrators(list, nil); err != nil {
			t.Fatal(err)
		}
		c.crash(1)
		if now, err := order.DecodeAdministrators(c.unit(1).content.Administrators); err != nil || len(now.List) != len(list.List) || !now.InImprintMode() {
			t.Errorf("the unit has %+v, want %d administrators without thresholds (%v)", now, len(list.List), err)
		}
	}
	// Without thresholds the unit accepts no orders.
	c.expectRejected(1, ErrImprint, func(u *Unit) error {
		o := c.draftOrder(order.Init)
		o.Generator = 1
		_, err := u.Accept(c.signOrder(o, 2))
		return err
	})
	c.expectRejected(1, order.ErrTooFewSignatures, func(u *Unit) error { return u.SetAdministrators(c.administrators, nil) })
	c.expectRejected(1, order.ErrTooFewSignatures, func(u *Unit) error { return u.SetAdministrators(c.administrators, c.signAdministrators(u, 1)) })
	c.expectRejected(1, order.ErrTooFewSignatures, func(u *Unit) error { return u.SetAdministrators(withoutThresholds(3), c.signAdministrators(u, 1)) })
	for want, list := range map[error]order.Administrators{
		order.ErrSignatureThreshold:      newAdministrators(3, 4, 1),
		order.ErrRevocationThreshold:     newAdministrators(3, 1, 4),
		order.ErrSignatureThresholdZero:  newAdministrators(3, 0, 1),
		order.ErrRevocationThresholdZero: newAdministrators(3, 1, 0),
	} {
		c.expectRejected(1, want, func(u *Unit) error { return u.SetAdministrators(list, nil) })
	}
	other := newImprintInstance(t, 1, 0).unit(1)
	c.expectRejected(1, order.ErrInvalidSignature, func(u *Unit) error { return u.SetAdministrators(c.administrators, c.signAdministrators(other, 2)) })
	for range 2 { // the same list again is no error
		if err := c.unit(1).SetAdministrators(c.administrators, c.signAdministrators(c.unit(1), 2)); err != nil {
			t.Fatal(err)
		}
	}
	c.expectRejected(1, ErrNotImprint, func(u *Unit) error { return u.SetAdministrators(withoutThresholds(3), nil) })
	c.expectRejected(1, ErrNotImprint, func(u *Unit) error { return u.Zeroize(nil) })
}

// replaceUnit replaces a unit by a new one in imprint mode, as if its directory were lost.
func (c *testInstance) replaceUnit(n uint32) {
	c.t.Helper()
	c.unit(n).Close()
	c.configs[n-1].Dir = c.t.TempDir()
	c.open(n)
}

// draftEnrollment returns an order that enrolls one unit. change, if set, changes the order.
func (c *testInstance) draftEnrollment(n uint32, change func(*order.Order)) *order.Order {
	c.t.Helper()
	o := c.draftOrder(order.Enroll)
	self, _ := o.Unit(n)
	o.Subject.Units = []order.UnitRef{self}
	if change != nil {
		change(o)
	}
	return o
}

// administratorsDER returns the encoded list of administrators.
func (c *testInstance) administratorsDER() []byte {
	c.t.Helper()
	der, err := c.administrators.Encode()
	if err != nil {
		c.t.Fatal(err)
	}
	return der
}

// enroll enrolls a unit with an order that two administrators sign.
func (c *testInstance) enroll(n uint32) {
	c.t.Helper()
	if err := c.unit(n).Enroll(c.signOrder(c.draftEnrollment(n, nil), 2), c.administratorsDER()); err != nil {
		c.t.Fatal(err)
	}
}

func TestEnroll(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	c.replaceUnit(2)
	signed := c.signOrder(c.draftEnrollment(2, nil), 2)
	for range 2 { // the same order again is no error
		if err := c.unit(2).Enroll(signed, c.administratorsDER()); err != nil {
			t.Fatal(err)
		}
	}
	c.crash(2)
	s := c.unit(2).Status()
	if s.Cluster != c.cluster || s.Instance != c.instance || s.Incarnation != 1 || s.LastOrder != c.orderNumber ||
		s.Administrators.SignatureThreshold != 2 || len(s.Administrators.List) != 3 {
		t.Errorf("the enrolled unit does not have the cluster, the last order or the administrators: %+v", s)
	}
	if s.Registers != masterkey.Empty() {
		t.Errorf("after the enrollment the unit has a master key: %+v", s.Registers)
	}
}

func TestEnrollRejectsInvalidOrders(t *testing.T) {
	stranger := newAdministrators(4, 1, 1)
	stranger.List = stranger.List[3:] // a list with one administrator, who can sign alone
	foreign, err := stranger.Encode()
	if err != nil {
		t.Fatal(err)
	}
	imprint, err := (&order.Administrators{}).Encode()
	if err != nil {
		t.Fatal(err)
	}
	c := newInitializedInstance(t, 2, 1)
	old := c.signOrder(c.draftEnrollment(2, nil), 2)
	c.replaceUnit(2)
	enroll := func(signed order.SignedOrder, list []byte) func(*Unit) error {
		return func(u *Unit) error { return u.Enroll(signed, list) }
	}
	for _, r := range []struct {
		name string
		want error
		step func(*Unit) error
	}{
		{"too few signatures", order.ErrTooFewSignatures, enroll(c.signOrder(c.draftEnrollment(2, nil), 1), c.administratorsDER())},
		{"signed by other administrators than those on the list", order.ErrAdministratorsMismatch, enroll(c.signOrder(c.draftEnrollment(2, nil), 2), foreign)},
		{"a list that asks for no signature", ErrImprint, enroll(c.signOrder(c.draftEnrollment(2, nil), 2), imprint)},
		{"no list", order.ErrMalformed, enroll(c.signOrder(c.draftEnrollment(2, nil), 2), nil)},
		{"for the unit that was replaced", ErrOrderForeign, enroll(old, c.administratorsDER())},
		{"for another unit", order.ErrUnitNotNamed, enroll(c.signOrder(c.draftEnrollment(1, nil), 2), c.administratorsDER())},
		{"another kind", ErrOrderForeign,
			enroll(c.signOrder(c.draftEnrollment(2, func(o *order.Order) { o.Kind = order.Unenroll }), 2), c.administratorsDER())},
	} {
		t.Run(r.name, func(t *testing.T) { c.t = t; c.expectRejected(2, r.want, r.step) })
	}
	c.t = t
	c.expectRejected(2, ErrImprint, func(u *Unit) error { // a unit that is not enrolled accepts no orders
		_, err := u.Accept(c.signOrder(c.draftOrder(order.Rotate), 2))
		return err
	})
}

func TestEnrollRejectsUnitInUse(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	other := c.signOrder(c.draftEnrollment(2, func(o *order.Order) { o.CurrentPattern = masterkey.PatternOf([]byte("another")) }), 2)
	c.expectRejected(2, masterkey.ErrCurrentNotEmpty, func(u *Unit) error { return u.Enroll(other, nil) })
	elsewhere := c.signOrder(c.draftEnrollment(2, func(o *order.Order) { o.Cluster[0] ^= 2 }), 2)
	c.expectRejected(2, ErrOrderForeign, func(u *Unit) error { return u.Enroll(elsewhere, nil) })
	rotation := c.startOrder(order.Rotate, nil).accept()
	late := c.signOrder(c.draftEnrollment(2, func(o *order.Order) { o.Number = 1 }), 2)
	again := c.signOrder(c.draftEnrollment(2, nil), 2)
	c.expectRejected(2, ErrOtherOrderOpen, func(u *Unit) error { return u.Enroll(again, nil) })
	rotation.generate().load().commit().activate()
	c.expectRejected(2, ErrOrderNumber, func(u *Unit) error { return u.Enroll(late, nil) })
}

func TestRecoverNeedsAnEnrolledUnit(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	pattern := c.currentPattern(1)
	c.replaceUnit(2)
	if err := c.unit(2).SetAdministrators(c.administrators, c.signAdministrators(c.unit(2), 2)); err != nil {
		t.Fatal(err)
	}
	o := c.draftOrder(order.Recover)
	o.CurrentPattern, o.Subject.Pattern, o.Subject.Units = pattern, pattern, o.Units[1:2]
	c.expectRejected(2, ErrOrderForeign, acceptWith(c.signOrder(o, 2)))
}
