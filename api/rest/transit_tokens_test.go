package rest_test

import (
	"fmt"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

const renewSelf, createToken = "/v1/auth/token/renew-self", "/v1/auth/token/create"

// with returns a client with the token that a request gets.
func (v vault) with(request string, body object) vault {
	v.t.Helper()
	v.vaultToken = fmt.Sprint(v.must(request, body).Auth["client_token"])
	return v
}

// login returns a client that has logged in with the API key of v.
func (v vault) login() vault {
	v.t.Helper()
	id := v.must("GET /v1/auth/token/lookup-self", nil).text("accessor")
	return v.with("/v1/auth/approle/login", object{"role_id": id, "secret_id": v.vaultToken})
}

func TestATokenIsRenewedUpToItsLimit(t *testing.T) {
	v := newVault(t)
	renewed, idle := v.login(), v.login()
	for range 15 {
		v.clock.Add(int64(45 * time.Minute))
		if auth := renewed.must(renewSelf, nil).Auth; auth["renewable"] != true || auth["client_token"] != renewed.vaultToken {
			t.Fatalf("the renewal gives %v", auth)
		}
		renewed.must("encrypt/root", plain)
	}
	idle.wantError(renewSelf, nil, 403, "expired")
	if left := renewed.must(renewSelf, object{"increment": "100h"}).Auth["lease_duration"].(float64); left > 45*60 {
		t.Errorf("after 11 hours and a quarter the token has %v seconds left", left)
	}
	v.clock.Add(int64(45 * time.Minute))
	renewed.wantError("encrypt/root", plain, 403, "expired")
}

func TestARevokedTokenStaysRevokedAfterItsFirstEnd(t *testing.T) {
	v := newVault(t)
	token := v.login()
	token.must(renewSelf, object{"increment": "10h"})
	token.must("/v1/auth/token/revoke-self", nil)
	v.clock.Add(int64(5 * time.Hour))
	v.login().must("/v1/auth/token/revoke-self", nil) // makes the state forget tokens that have ended
	token.wantError("encrypt/root", plain, 403, "permission denied")
}

func TestAChildHasNoMoreThanItsParent(t *testing.T) {
	v := newVault(t)
	key, err := v.service.Metadata(v.context(), v.manager(), "root")
	v.check(err)
	id, _ := kms.ParseID(key.ID)
	parent := v.as(fsm.Grant{Role: "Writer", Key: id}).login()
	parent.wantError(createToken, object{"policies": []string{"Manager"}}, 400, "subset of parent")
	parent.wantError(createToken, object{"policies": []string{"default"}}, 400, "tumbler kms apikey create")
	child := parent.with(createToken, object{"policies": []string{"default", "reader"}, "ttl": "100h"})
	child.wantError(createToken, object{"policies": []string{"Writer"}}, 400, "subset of parent")
	grandchild := child.with(createToken, nil)
	for _, token := range []vault{child, grandchild} {
		token.must("encrypt/root", plain)
		token.wantError("keys/root/rotate", nil, 403, "permission denied")
		token.wantError("GET keys/signer", nil, 403, "permission denied")
		token.wantField("/v1/sys/capabilities-self", object{"path": "transit/keys/root"}, "capabilities", "[read]")
		if left := token.must(renewSelf, object{"increment": "100h"}).Auth["lease_duration"].(float64); left > 3600 {
			t.Errorf("a child outlives its parent: %v seconds", left)
		}
	}
	if left := child.must(renewSelf, object{"increment": 1}).Auth["lease_duration"].(float64); left < 3000 {
		t.Errorf("a renewal lets a token end before its child: %v seconds", left)
	}
	v.must("/v1/auth/token/revoke", object{"token": child.vaultToken})
	child.wantError("encrypt/root", plain, 403, "revoked")
	grandchild.wantError("encrypt/root", plain, 403, "revoked")
	parent.must("keys/root/rotate", nil)
}

func TestAGrandchildDoesNotGetBackWhatItsParentLacks(t *testing.T) {
	v := newVault(t)
	v.check(v.service.CreateKeyRing(v.context(), v.manager(), "shop"))
	_, v.vaultToken = v.cluster.NewAPIKey(fsm.Grant{Role: "Writer", KeyRing: "shop"}, fsm.Grant{Role: "Reader", KeyRing: "default"})
	v.must("encrypt/root", plain)
	child := v.with(createToken, object{"policies": "Writer"})
	for _, token := range []vault{child, child.with(createToken, object{"policies": "Reader"})} {
		token.wantError("GET keys/root", nil, 404, "[]")
	}
}
