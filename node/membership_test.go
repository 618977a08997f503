package node

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"tumbler/api/admin"
	"tumbler/fsm"
)

// TestANodeOfAnotherInstanceDoesNotJoin: it would get the master key, and use it for the keys of
// another instance.
func TestANodeOfAnotherInstanceDoesNotJoin(t *testing.T) {
	n := newTestNode(t)
	if _, err := (adminBackend{n}).Bootstrap(t.Context(), "ada"); err != nil {
		t.Fatal(err)
	}
	text, id, hash := admin.NewToken()
	now := n.clock.Now()
	token := fsm.TokenRecord{ID: id, Hash: hash, Unit: 2, Expires: fsm.TimeOf(now.Add(time.Hour)), Created: fsm.Change{At: fsm.TimeOf(now), By: "ada"}}
	if _, err := n.replica.Propose(t.Context(), &fsm.CreateToken{Token: token}); err != nil {
		t.Fatal(err)
	}
	const other = "1b9d6bcd-bbfd-4b2d-9b5d-ab8dfbbd4bed"
	err := n.admit(t.Context(), 2, text+"/identity/"+other)
	if err == nil || !strings.Contains(err.Error(), other) || !strings.Contains(err.Error(), n.config.Instance) {
		t.Errorf("a node of instance %s: %v", other, err)
	}
	if err := n.admit(t.Context(), 2, fmt.Sprint(text, "/identity/", n.config.Instance, "/", fsm.FeatureLevel)); err != nil {
		t.Error(err)
	}
}
