package grep11_test

import (
	"testing"

	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestFindObjectsUsesTheTurnsOfItsToken(t *testing.T) {
	var server *grep11.Server
	f := newFixture(t, func(s *grep11.Server) { server = s })
	session := &wire.Session{Token: f.newToken("shop").Token}
	f = f.as(fsm.Grant{Role: string(kms.RoleKeyOperator), Token: fsm.ID(session.Token)})
	find := func() { answer[wire.ObjectList](f, "Tokens.FindObjects", &wire.FindObjectsRequest{Session: session}) }
	for busy, want := range map[string]bool{string(session.Token): true, "": false} {
		if waits := testcluster.WaitsForTurn(t, server.Requests, "", busy, find); waits != want {
			t.Errorf("while team %x is busy, FindObjects waits: %v", busy, waits)
		}
	}
	byLabel := &wire.FindObjectsRequest{Session: session, Template: wire.AttributesOf(cryptoki.Template{cryptoki.CKA_LABEL: []byte("web")})}
	if testcluster.WaitsForTurn(t, server.Requests, "", string(session.Token), func() { answer[wire.ObjectList](f, "Tokens.FindObjects", byLabel) }) {
		t.Error("a search for a label waits for lists")
	}
}
