package web_test

import (
	"testing"

	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestListsWaitForTurns(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	for path, want := range map[string]bool{"/ui/keys": true, "/ui/vaults": true, "/ui/": false} {
		var got page
		if waits := testcluster.WaitsForTurn(t, s.web.Requests, "", "", func() { got = b.get(path) }); waits != want || got.status != 200 {
			t.Errorf("%s waits: %v, and is %v", path, waits, got)
		}
	}
}
