package app

import (
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// TestPanicLocksNothing has each handler panic, and checks that the next request does not wait for
// ever.
func TestPanicLocksNothing(t *testing.T) {
	a := newApp(&ceremony.Ceremony{}, &net.TCPAddr{Port: 1}, t.TempDir()) // reading the cluster panics, since there is no client
	a.situation.administrators, a.situation.active = &order.Administrators{}, &ceremony.ActiveOrder{}
	for _, request := range []string{"GET /", "GET /live", "POST /step", "POST /choose"} {
		method, path, _ := strings.Cut(request, " ")
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("%s did not panic", request)
				}
			}()
			a.pages.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(method, path, http.NoBody))
		}()
		for name, lock := range map[string]interface {
			TryLock() bool
			Unlock()
		}{"mu": &a.mu, "stepping": &a.stepping} {
			if !lock.TryLock() {
				t.Fatalf("%s: %s stays locked", request, name)
			}
			lock.Unlock()
		}
	}
}

// TestCommitBeforeTheLastPart has a file with a signed commit, while the node does not know yet
// that all key parts are loaded.
func TestCommitBeforeTheLastPart(t *testing.T) {
	list := &order.Administrators{}
	o := &order.Order{Kind: order.Rotate, Parts: 2, Commit: order.NeedsApproval, Units: []order.UnitRef{{Number: 1}}}
	a := &app{Ceremony: &ceremony.Ceremony{}}
	a.situation = situation{administrators: list, active: &ceremony.ActiveOrder{Administrators: list, Evidence: &order.DecodedEvidence{Order: o}},
		keys: []workstation.SigKeyInfo{{KeyNum: 1, Name: "Bob"}}, parts: []workstation.KeyPartInfo{{KeyNum: 1, Description: "Bob's part"}}}
	a.session.request = &signrequest.SigningRequest{Administrators: list, Order: o, Approvals: []signrequest.UnitApproval{{Approval: &order.Approval{Step: order.StepCommit}}}}
	next, _ := a.next()
	if headline, _ := a.headline(next); headline != "Bob, load part 1 of 2" {
		t.Errorf("the page says %q", headline)
	}
}
