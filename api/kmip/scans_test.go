package kmip_test

import (
	"testing"

	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestLocateUsesTheTurnsOfItsAdapter(t *testing.T) {
	f := newFixture(t)
	for busy, want := range map[string]bool{kms.FormatID(f.adapter.ID): true, "": false} {
		if waits := testcluster.WaitsForTurn(t, f.server.Requests(), "", busy, func() { f.do(kmip.Locate) }); waits != want {
			t.Errorf("while team %q is busy, Locate waits: %v", busy, waits)
		}
	}
}
