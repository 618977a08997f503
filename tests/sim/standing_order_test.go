package main

import (
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

// TestStandingOrders lets clusters rotate by themselves, which few random runs are long enough for.
// After each activation a compromised host at once asks for the next rotation. Random events
// follow.
func TestStandingOrders(t *testing.T) {
	level.WithoutRace(t)
	setAside := false
	for _, seed := range []uint64{3, 10} {
		c, err := newClusterForSeed(seed)
		check := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
		}
		check(c, err)
		first, rotations := c.nodes[0], 0
		for round := 0; rotations < 2; round++ {
			if round == 1000 {
				t.Fatalf("seed %d: %d rotations: %s", seed, rotations, c.describe())
			}
			last := first.standing.activated
			if first.status.StandingOrder.IsZero() {
				check(c.runEvent(Event{Kind: "start-worker", Node: 1, Role: administering, Arg: 20}))
			}
			check(c.runRound())
			setAside = setAside || !first.status.SetAside.IsZero()
			if first.standing.activated.Equal(last) {
				continue
			}
			if rotations++; c.compromised != nil {
				var e order.Evidence
				check(nil, first.deriveOrders(&e, false))
				_, _ = first.unit.Accept(e.Order) // the invariants judge the result
				check(nil, first.checkChanges())
			}
		}
		check(c.runRandomEvents(150))
	}
	if !setAside {
		t.Error("no rotation cancelled itself after the commit")
	}
}
