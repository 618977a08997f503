package admin

import (
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// TestOverview looks at the overview before, during and after a rotation.
func TestOverview(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Now = time.Now
	overview := func() client.Overview {
		t.Helper()
		o, err := w.client.Overview(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return o
	}
	w.CreateKeys(1, 3, 32)
	before := overview()
	first := before.Cluster.CurrentPattern
	if len(before.Units) != 5 || !before.Units[0].Leader || !before.Units[4].Ready || before.Units[4].Role != "recovery" || len(before.History) != 1 ||
		before.History[0].Order.Kind != "init" || len(before.Signatures.Administrators) != 3 || before.Signatures.Sign != 2 {
		t.Errorf("the overview of a new cluster is %+v", before)
	}
	want := client.Registers{Current: client.Register{State: client.RegisterValid, Pattern: first}, New: client.Register{State: client.RegisterEmpty}}
	for _, u := range before.Units {
		if u.Registers != want || !u.Enrolled {
			t.Errorf("unit %d is %+v", u.Number, u)
		}
	}

	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateRewrapping)
	w.memberList[0].Leader, w.memberList[2].Alive = false, false
	during, err := w.client.WaitOverview(t.Context(), before.Version, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	want.New = client.Register{State: client.RegisterFullCommitted, Pattern: during.Rotation.PatternAfter}
	if during.Units[3].Registers != want || during.Units[3].Ready || during.Units[2].Alive || during.Rotation.State != client.StateRewrapping ||
		during.Version <= before.Version || len(during.History) != 1 {
		t.Errorf("the overview during a rotation without a leader is %+v", during)
	}

	w.AdvanceTo(fsm.StateComplete)
	after := overview()
	if len(after.History) != 2 || after.History[0].PatternAfter != after.Cluster.CurrentPattern || after.Cluster.CurrentPattern == first ||
		after.Units[1].Registers.Current.Pattern != after.Cluster.CurrentPattern || after.Units[1].Registers.New.Pattern != "" {
		t.Errorf("the overview after a rotation is %+v", after)
	}
}

func TestOverviewOfANodeWithoutCluster(t *testing.T) {
	t.Parallel()
	w := newTestClusterWith(t, testcluster.Options{NotBootstrapped: true})
	o, err := w.client.Overview(t.Context())
	if err != nil || o.Cluster.Bootstrapped || o.Rotation != nil || len(o.History) != 0 || len(o.Units) != 0 {
		t.Errorf("the overview is %+v, %v", o, err)
	}
}
