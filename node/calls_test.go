package node

import (
	"encoding/json"
	"testing"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cryptounit/order"
)

// TestAdministratorsAreKeptIfRegistrationFails: this node has no cluster, so its unit cannot
// register. That must not look as if nothing was changed.
func TestAdministratorsAreKeptIfRegistrationFails(t *testing.T) {
	n := newTestNode(t)
	list, err := (&order.Administrators{}).Encode()
	if err != nil {
		t.Fatal(err)
	}
	body, err := json.Marshal(setAdministratorsRequest{Administrators: list})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := n.handleSetAdministrators(t.Context(), cluster.Peer{}, body); err != nil {
		t.Errorf("the unit has its administrators, but the call returns an error: %v", err)
	}
}

func TestNodesAgreeByAMajority(t *testing.T) {
	none, a, b := client.NodeDigest{Error: "ask again"}, client.NodeDigest{Digest: "a"}, client.NodeDigest{Digest: "b"}
	for name, c := range map[string]struct {
		nodes    []client.NodeDigest
		majority string
		want     bool
	}{
		"all":               {[]client.NodeDigest{a, a, a}, "a", true},
		"one is down":       {[]client.NodeDigest{a, a, none}, "a", true},
		"one has another":   {[]client.NodeDigest{a, a, b}, "a", false},
		"none has a digest": {[]client.NodeDigest{none, none, none}, "", false},
	} {
		if got := digestsAgree(c.nodes, c.majority); got != c.want {
			t.Errorf("%s: the nodes agree: %t, want %t", name, got, c.want)
		}
	}
}
