package proposal

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Chain makes orders consecutive. The first one must be complete. Each later one gets its number,
// cluster, administrators and expiry from it, and is valid only after the one before.
func Chain(orders []order.Order) (steps []Step, err error) {
	for n, o := range orders {
		if n > 0 {
			steps[n-1].pass(&o)
			o.NotAfter = orders[0].NotAfter.Add(Grace)
		}
		der, err := o.Encode()
		if err != nil {
			return nil, err
		}
		steps = append(steps, Step{&o, &order.SignedOrder{Order: der}})
	}
	return steps, checkChain(steps)
}

// pass gives next the fields that follow from this step.
func (s Step) pass(next *order.Order) {
	next.Number, next.After, next.Administrators = s.Number+1, s.Signed.Digest(), s.Administrators
	next.Cluster, next.Instance, next.CurrentPattern = s.Cluster, s.Instance, s.CurrentPattern
	next.Incarnation, next.Units = cmp.Or(s.Subject.Incarnation, s.Incarnation), UnitsAfter(s.Order)
	if next.Kind == order.Enroll {
		next.Units = join(next.Units, next.Subject.Units)
	}
}

// checkChain returns an error unless each later order is as Chain makes it. So a signer who has
// seen the first order and the subjects of the others knows every crypto unit that they name.
func checkChain(steps []Step) error {
	for n, s := range steps {
		isUnitChange := s.Kind == order.Enroll || s.Kind == order.Unenroll || s.Kind == order.Recover
		switch {
		case s.Takeover != nil:
			return errors.New("has a takeover, which no cluster carries out")
		case s.IsDerived():
			return errors.New("has an order that takes no signatures")
		case len(steps) > 1 && !isUnitChange && (s.Kind != order.Restore || n > 0) && (s.Kind != order.Standing || n < len(steps)-1):
			return fmt.Errorf("cannot have an order of kind %v as step %d", s.Kind, n+1)
		case slices.ContainsFunc(steps[:n], func(earlier Step) bool { return earlier.Kind == s.Kind }): // a second enroll could hide a unit of the first
			return fmt.Errorf("has two orders of kind %v", s.Kind)
		case s.Kind == order.Enroll && slices.ContainsFunc(s.Subject.Units, func(u order.UnitRef) bool { return !slices.Contains(s.Units, u) }):
			return errors.New("enrolls a crypto unit that is not among the units of its order")
		case s.Kind == order.Restore && len(s.Subject.Units) != 1: // nobody compares their fingerprints
			return errors.New("restores a cluster with more than one crypto unit")
		case n == 0:
			continue
		}
		want := *s.Order
		steps[n-1].pass(&want)
		if der, err := want.Encode(); err != nil || string(der) != string(s.Signed.Order) {
			return fmt.Errorf("has an order, %d, that does not follow from the one before", s.Number)
		}
	}
	return nil
}

// UnitsAfter returns the crypto units that the instance has after an order.
func UnitsAfter(o *order.Order) []order.UnitRef {
	if o.Kind == order.Restore {
		return o.Subject.Units
	}
	return slices.DeleteFunc(slices.Clone(o.Units), func(u order.UnitRef) bool {
		return o.Kind == order.Unenroll && slices.Contains(o.Subject.Units, u)
	})
}

func join(units, more []order.UnitRef) []order.UnitRef {
	return slices.SortedFunc(slices.Values(slices.Concat(units, more)), func(a, b order.UnitRef) int { return cmp.Compare(a.Number, b.Number) })
}

// NodeChange adds a node, removes one, or both.
type NodeChange struct {
	Old, New order.UnitRef // either may be zero. New may be enrolled already
	// Source gives the master key to New, together with the Retired keys. 0: New has the key.
	Source  uint32
	Retired []masterkey.Pattern
	// Schedule and Since are those of the standing order that goes on. They are zero if none does.
	Schedule order.Schedule
	Since    time.Time
}

// Orders returns the orders of the change, for Chain. draft is an order of any kind for the
// present cluster. The old unit stays until the new one has the master keys, unless the new one
// needs its number.
func (c NodeChange) Orders(draft order.Order) (orders []order.Order) {
	add := func(kind order.Kind, units ...order.UnitRef) *order.Order {
		o := draft
		o.Kind, o.Subject.Units = kind, units
		orders = append(orders, o)
		return &orders[len(orders)-1]
	}
	if c.Old.Number != 0 && c.Old.Number == c.New.Number {
		add(order.Unenroll, c.Old)
	}
	if c.New.Number != 0 && !slices.Contains(draft.Units, c.New) {
		add(order.Enroll, c.New).Units = join(draft.Units, []order.UnitRef{c.New})
	}
	if c.Source != 0 {
		o := add(order.Recover, c.New)
		o.Generator, o.Retired, o.Subject.Pattern = c.Source, c.Retired, draft.CurrentPattern
	}
	if c.Old.Number != 0 && c.Old.Number != c.New.Number {
		add(order.Unenroll, c.Old)
	}
	if !c.Since.IsZero() {
		o := add(order.Standing)
		o.Policy, o.Schedule, o.Since = order.Online, c.Schedule, c.Since.UTC().Truncate(time.Second)
	}
	return orders
}

// DescribeKind returns what an order of a kind does.
func DescribeKind(k order.Kind) string {
	switch k {
	case order.Init:
		return "create the first master key"
	case order.Rotate:
		return "replace the master key"
	case order.Recover:
		return "give the master key to crypto units that do not have it"
	case order.Enroll:
		return "add crypto units to the instance"
	case order.Unenroll:
		return "remove crypto units from the instance"
	case order.ChangeAdministrators:
		return "change administrators and thresholds"
	case order.Quarantine:
		return "exclude keys that no crypto unit can decrypt"
	case order.Restore:
		return "restore the cluster from a backup"
	case order.DestroyRetiredKey:
		return "destroy a retired master key"
	case order.Cancel:
		return "cancel an order"
	case order.Standing:
		return "let the master key rotate by itself"
	case order.EndStanding:
		return "end a standing order"
	case order.GrantAPIKey:
		return "create an API key that can use and delete every key, and create more API keys"
	}
	return fmt.Sprintf("%v, which this release does not know", k)
}

// EndsStandingOrder reports whether an order changes what a standing order was signed for.
func EndsStandingOrder(o *order.Order) bool {
	return o.RetiredKey == order.AfterBreakIn ||
		slices.Contains([]order.Kind{order.Enroll, order.Unenroll, order.ChangeAdministrators}, o.Kind)
}
