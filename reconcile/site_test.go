package reconcile_test

import (
	"errors"
	"testing"

	"github.com/hashicorp/go-hclog"

	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

func TestOnlyANodeItselfRecordsItsSiteOnceTheUpgradeIsFinal(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{FeatureLevel: fsm.SiteLevel - 1})
	n := r.Nodes[0]
	submitter := reconcile.NewStatementSubmitter(reconcile.Config{Number: 1, Role: n.Role, Unit: n.Unit, Store: n.Store, RaftLog: n, Site: "a"})
	n.Reconciler = reconcile.NewReconciler(submitter, nil)
	if err := submitter.Register(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"", "a"} {
		if r.reconcileAll(); r.unitRecord(1).Site != want {
			t.Fatalf("the site is %q, want %q", r.unitRecord(1).Site, want)
		}
		r.ApplyUnchecked(&fsm.RaiseFeatureLevel{Level: fsm.SiteLevel})
	}
	u, leader := r.unitRecord(1), &reconcile.ProposalVerifier{Number: 1, Store: n.Store, Logger: hclog.NewNullLogger()}
	for _, site := range []string{"", "b"} {
		data := must[[]byte](t)(fsm.Encode(&fsm.RegisterUnit{Number: 1, Identity: u.Identity, Role: u.Role, Report: u.Report, Site: site}, fsm.RequestID{}))
		if _, err := fsm.DecodeResult(must[[]byte](t)(leader.Verify(t.Context(), 2, data))); !errors.Is(err, fsm.ErrInvalid) {
			t.Errorf("node 2 gives node 1 the site %q: %v", site, err)
		}
	}
}
