package main

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// proposalScript drives a cluster under a standing order. The invariants judge every event.
type proposalScript struct {
	*testCluster
	t *testing.T
}

// newProposalScript returns a cluster with the operational nodes 1 and 2, and two recovery nodes.
func newProposalScript(t *testing.T) proposalScript {
	image, err := imageOf(clusterShape{2, 2, 2}, true)
	require.NoError(t, err)
	c, err := image.newCluster(218)
	require.NoError(t, err)
	t.Cleanup(c.close)
	s := proposalScript{c, t}
	s.settle()
	s.administer(20)
	s.settle()
	require.True(t, s.view().StandingOrder().InForce())
	return s
}

func (s proposalScript) view() *fsm.View { return s.history.views[s.lastIndex()] }

func (s proposalScript) settle() { require.NoError(s.t, s.runFaultFree()) }

func (s proposalScript) run(kind string, node uint32, r role, arg uint64) bool {
	happened, err := s.runEvent(Event{kind, node, r, arg})
	require.NoError(s.t, err)
	return happened
}

// administer lets the administrators take one step, while the leader submits nothing.
func (s proposalScript) administer(arg uint64) {
	for isStarted := false; !isStarted || s.nodes[0].workers[administering] != nil; {
		for _, n := range s.nodes {
			for s.run("apply", n.number, "", 7) {
			}
			s.run("resume-worker", n.number, reconciling, 0)
			s.run("resume-worker", n.number, reporting, 0)
		}
		s.run("resume-worker", 1, administering, 0)
		isStarted = isStarted || s.run("start-worker", 1, administering, arg)
	}
}

func (s proposalScript) until(holds func() bool) {
	for round := 0; !holds(); round++ {
		if round == maxFaultFreeRounds {
			s.t.Fatal(s.describe())
		}
		s.run("round", 1, "", 0)
	}
}

// replaceUntil loses a node, and goes on until so many orders of its replacement are accepted.
func (s proposalScript) replaceUntil(orders int) {
	require.True(s.t, s.run("lose-disks", 4, "", 0))
	s.until(func() bool {
		open := s.openProposals(s.view())
		return len(open) > 0 && open[0].Done >= orders
	})
}

// submitCopies submits the orders of the newest proposal, the last one first.
func (s proposalScript) submitCopies() {
	for i := range uint64(4) {
		require.True(s.t, s.run("submit-copy", 1, "", 4*i))
	}
}

// breakIn lets a rotation after a break-in overtake a signed proposal. Then a host gives its unit
// the standing order of that proposal.
func (s proposalScript) breakIn() {
	for s.administer(removesNode2); s.openProposals(s.view())[0].Missing > 0; {
		s.administer(7)
	}
	standing := *s.openProposals(s.view())[0].Content.Orders[1].Signed
	s.administer(findsBreakIn)
	s.settle()
	_ = s.nodes[3].unit.SetStandingOrder(standing)
	s.submitCopies()
}

const removesNode2 = 21 // see chooseOrder

// TestProposals brings proposals to each of their ends, under a standing order.
func TestProposals(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	const replaced, added, recovered = "unenroll enroll recover standing", "enroll recover standing", "recover standing"
	for name, test := range map[string]struct {
		steps   func(proposalScript)
		ends    []string
		inForce bool
	}{
		"OrdersOutOfTurn": {func(s proposalScript) {
			s.replaceUntil(0)
			s.until(func() bool { s.submitCopies(); return len(s.openProposals(s.view())) == 0 })
			s.now = s.view().StandingOrder().Next()
			s.until(func() bool { return s.view().StandingOrder().Rotations > 0 })
		}, []string{replaced}, true},
		"RunningNodes": {func(s proposalScript) {
			s.swapsUnit = true
			s.administer(removesNode2)
		}, []string{"unenroll standing", "enroll recover unenroll standing", added}, true},
		"Withdrawn": {func(s proposalScript) { s.replaceUntil(1); s.administer(withdraws) }, []string{"withdrawn", added}, true},
		"Cancelled": {func(s proposalScript) { s.replaceUntil(3); s.administer(8) }, []string{"cancelled", recovered}, true},
		"EndedByAnAdministrator": {func(s proposalScript) {
			s.replaceUntil(1)
			s.administer(endsStanding)
			s.settle()
			s.submitCopies()
		}, []string{"outdated"}, false},
		"BreakIn": {proposalScript.breakIn, []string{"outdated"}, false},
		"MadeDuringARotation": {func(s proposalScript) {
			s.administer(0) // rotates
			n, o := s.nodes[0], s.draftOrder(s.view(), order.Unenroll)
			o.Subject.Units = o.Units[1:2]
			n.startWorker(administering, func() { _ = n.proposeChange(s.view(), o, 7) })
		}, []string{"outdated"}, true},
		"StandingOrderExpires": {func(s proposalScript) {
			s.replaceUntil(3)
			s.now = s.view().StandingOrder().Until.Time().Add(time.Second)
		}, []string{"expired"}, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := newProposalScript(t)
			test.steps(s)
			s.settle()
			require.ElementsMatch(t, test.ends, slices.Collect(maps.Keys(s.result().Proposals)))
			require.Equal(t, test.inForce, s.view().StandingOrder().InForce())
		})
	}
}

// TestProposalsWithFaults runs the first seeds of `make sim` that have proposals.
func TestProposalsWithFaults(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	ends, copies := map[string]int{}, map[bool]int{}
	for seed := range level.Pick[uint64](250, 1000) {
		if hasProposals(seed) {
			r, err := runSeed(seed, false)
			require.NoError(t, err, "seed %d", seed)
			maps.Copy(ends, r.Proposals)
			copies[hasCompromisedHosts(seed)] += r.FaultsByKind["submit-copy"]
		}
	}
	require.Subset(t, slices.Collect(maps.Keys(ends)), []string{"unenroll enroll recover standing", "withdrawn"})
	require.Positive(t, copies[false], "orders out of turn")
	require.Positive(t, copies[true], "orders out of turn, with compromised hosts")
}
