package reconcile_test

import (
	"errors"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// must returns a function that returns v, and ends the test if err is not nil.
func must[T any](t *testing.T) func(v T, err error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

// testCluster has an operational unit with number 1 and a recovery unit with number 2.
type testCluster struct {
	*testcluster.Cluster
	t *testing.T
}

func newTestCluster(t *testing.T, o testcluster.Options) *testCluster {
	t.Helper()
	r := &testCluster{testcluster.New(t, o), t}
	r.RegisterUnits()
	return r
}

// wantRejected checks that the leader rejects a command, and does not put it into the log. what
// describes the command.
func (r *testCluster) wantRejected(what string, c fsm.Command, want error) {
	r.t.Helper()
	before := len(r.Commands)
	if _, err := r.Nodes[0].Propose(r.t.Context(), c); !errors.Is(err, want) {
		r.t.Errorf("%s: got %v, want %v", what, err, want)
	}
	if len(r.Commands) != before {
		r.t.Errorf("%s: the command is in the log", what)
	}
}

// unitRecord returns the record of a unit in the state.
func (r *testCluster) unitRecord(number uint32) fsm.Unit {
	r.t.Helper()
	view := r.View()
	defer view.Close()
	u, ok := view.Unit(number)
	if !ok {
		r.t.Fatalf("the state has no record of unit %d", number)
	}
	return u
}

// evidence returns the order of the current rotation with all its statements and approvals.
func (r *testCluster) evidence() *order.Evidence {
	r.t.Helper()
	view := r.View()
	defer view.Close()
	rotation := r.Rotation()
	receipt := must[fsm.Receipt](r.t)(view.Receipt(rotation.Order))
	return must[*order.Evidence](r.t)(receipt.Evidence(rotation))
}

// reconcileAll lets the units take their steps until no unit has a next one.
func (r *testCluster) reconcileAll() {
	r.t.Helper()
	for acted := true; acted; {
		acted = false
		for _, n := range r.Nodes {
			acted = must[bool](r.t)(n.Reconciler.Step(r.t.Context())) || acted
		}
	}
}
