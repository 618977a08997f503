package web_test

import (
	"fmt"
	"net/http"
	"testing"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestManyKeyRingsAndTheirLimits(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	first := b.get("/ui/key-rings")
	last := first
	for i := range kms.MaxKeyRings + 1 {
		last = b.send(first, "/key-rings", "ring", fmt.Sprintf("team-%02d", i))
	}
	last.want(t, "One key ring with this ID", ">team-50</a>")
	first = b.get("/ui/key-rings")
	first.want(t, "52 key rings", ">team-23</a>", "/ui/key-rings?after=")
	first.wantNot(t, ">team-24</a>")
	b.get("/ui/keys").wantNot(t, `<select name="ring"`)
	b.create("name", "orders", "ring", "team-50").want(t, "orders is active", `<input name="ring"`)

	b.send(last, "/limits", "keys", "many").wantRejected(t, http.StatusBadRequest, "whole number")
	b.send(last, "/limits", "rate", "50000", "keys", "1")
	_, secret := s.NewAPIKey(fsm.Grant{Role: "Manager", KeyRing: "team-50"})
	team := s.browser()
	team.send(team.post("/ui/signin", "key", secret), "/keys", "name", "more").wantRejected(t, http.StatusConflict, "than its limit allows (1)")
	team.get("/ui/key-rings").want(t, "One key ring", "each node: 50000", "Keys: 1 of 1", disabled("ring-limits", "This needs the role Manager for the instance"))
}
