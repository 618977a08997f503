package rest_test

import (
	"net/http"
	"testing"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestListsUseTheTurnsOfTheirTeam(t *testing.T) {
	s := newTestServer(t)
	s.sendAs(kms.RoleManager, "POST", "/api/v2/key_rings/shop", "")
	for _, c := range []struct {
		method, path, own, busy string
		want                    bool
	}{
		{"GET", "/api/v2/keys", "shop", "shop", true}, {"HEAD", "/api/v2/keys", "shop", "shop", true},
		{"GET", "/v1/transit/keys?list=true", "shop", "shop", true}, {"GET", "/api/v4/managed_keys", "", "", true},
		{"GET", "/api/v2/keys", "shop", "", false}, {"GET", "/api/v2/keys", "", "shop", false},
		{"GET", "/api/v2/instance/policies", "", "", false},
	} {
		_, secret := s.cluster.NewAPIKey(fsm.Grant{Role: string(kms.RoleManager), KeyRing: c.own})
		header := http.Header{"Authorization": {"Bearer " + s.tokenFor(secret)}, "Bluemix-Instance": {kms.FormatID(instance)}}
		var got reply
		waits := testcluster.WaitsForTurn(t, s.requests, c.busy, "", func() { got = s.send(c.method, c.path, "", header) })
		if waits != c.want || got.status != http.StatusOK {
			t.Errorf("%+v: waits: %v, and gets %d %s", c, waits, got.status, got.body)
		}
	}
}
