package cryptounit

import (
	"slices"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// draftTakeover returns the order by which all units but the first take over.
func (c *testInstance) draftTakeover(state masterkey.Pattern) *order.Order {
	o := c.draftOrder(order.Restore)
	o.CurrentPattern, o.Subject = state, order.Subject{Units: o.Units[1:], Incarnation: 2}
	o.Takeover = &order.Takeover{Site: "b", Index: 9, Addresses: make([]string, len(o.Units))}
	return o
}

func TestATakeoverKeepsBothMasterKeysOfARotation(t *testing.T) {
	for _, hasCutover := range []bool{false, true} {
		c := newInitializedInstance(t, 2, 1)
		c.rotateUntilCommitted()
		current, other := c.currentPattern(3), c.unit(3).Status().Registers.NewPattern
		if hasCutover {
			current, other = other, current
		}
		signed := c.signOrder(c.draftTakeover(current), 2)
		for _, n := range []uint32{2, 3} {
			was := c.unit(n).Status()
			c.expectRejected(n, nil, func(u *Unit) error { return u.CheckTakeOver(signed) })
			c.expectSuccess(c.unit(n).TakeOver(signed))
			c.crash(n)
			c.expectRejected(n, nil, func(u *Unit) error { return u.TakeOver(signed) })
			s := c.unit(n).Status()
			if s.Identity != was.Identity || s.Incarnation != 2 || !s.OpenOrder.IsZero() || s.Registers.CurrentPattern != current {
				t.Errorf("cutover %t: unit %d is %+v", hasCutover, n, s)
			}
		}
		c.expectRetired(3, []masterkey.Pattern{other})
	}
}

func TestAUnitChecksATakeover(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	c.startOrder(order.Rotate, nil).accept().generate()
	rejects := func(want error, signers int, change func(*order.Order)) {
		t.Helper()
		o := c.draftTakeover(c.currentPattern(3))
		change(o)
		c.expectRejected(3, want, func(u *Unit) error { return u.TakeOver(c.signOrder(o, signers)) })
	}
	rejects(order.ErrTooFewSignatures, 1, func(*order.Order) {})
	rejects(order.ErrUnitNotNamed, 2, func(o *order.Order) { o.Subject.Units = o.Units[:2] })
	rejects(ErrOrderForeign, 2, func(o *order.Order) { o.Takeover, o.Subject.Backup = nil, order.Digest{7} })
	rejects(ErrOrderForeign, 2, func(o *order.Order) { o.Cluster[0]++ })
	rejects(ErrOrderForeign, 2, func(o *order.Order) { o.Incarnation, o.Subject.Incarnation = 2, 3 })
	rejects(ErrOrderForeign, 2, func(o *order.Order) { o.CurrentPattern = c.unit(3).Status().Registers.NewPattern })
	rejects(ErrOrderNumber, 2, func(o *order.Order) { o.Number = c.unit(3).Status().LastOrder })
	rejects(ErrOrderExpired, 2, func(o *order.Order) { o.NotAfter = c.now.Add(-time.Hour) })
}

func TestATakeoverCompletesTheOrdersThatAUnitHasMissed(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	retired := c.currentPattern(3)
	c.startOrder(order.Rotate, nil).complete()
	c.expectRetired(3, []masterkey.Pattern{retired})
	destruction, change := c.draftOrder(order.DestroyRetiredKey), c.draftOrder(order.ChangeAdministrators)
	c.administrators.List = slices.Clone(c.administrators.List)
	c.administrators.List[0].Name = "Zoe"
	destruction.Subject.Pattern, change.Subject.Administrators = retired, c.administratorsDER()
	takeOver := func(signers int, missed ...*order.Order) func(*Unit) error {
		o := c.draftTakeover(c.currentPattern(3))
		for _, m := range missed {
			der, err := new(c.signOrder(m, signers)).Encode()
			c.expectSuccess(err)
			o.Takeover.Missed = append(o.Takeover.Missed, der)
		}
		return func(u *Unit) error { return u.TakeOver(c.signOrder(o, 2)) }
	}
	c.expectRejected(3, order.ErrAdministratorsMismatch, takeOver(2))
	c.expectRejected(3, order.ErrTooFewSignatures, takeOver(1, destruction, change))
	c.expectSuccess(takeOver(2, destruction, change)(c.unit(3)))
	c.expectRetired(3, nil)
}
