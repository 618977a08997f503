package rest_test

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var transitType = object{"type": "transit"}

func TestMountHasItsOwnNamesAndBelongsToAKeyRing(t *testing.T) {
	v := newVault(t)
	for _, ring := range []string{"shop", "bank"} {
		v.check(v.service.CreateKeyRing(v.context(), v.manager(), ring))
	}
	shop, bank := v.as(fsm.Grant{Role: "Manager", KeyRing: "shop"}), v.as(fsm.Grant{Role: "Manager", KeyRing: "bank"})
	shop.wantError("/v1/sys/mounts/shop/cards", transitType, 403, "permission denied")
	shop.namespace = "shop"
	shop.must("/v1/sys/mounts/shop/cards", transitType)
	shop.namespace = ""
	shop.must("/v1/shop/cards/keys/root", nil)
	ciphertext := object{"ciphertext": shop.must("/v1/shop/cards/encrypt/root", plain).text("ciphertext")}
	v.wantField("/v1/shop/cards/decrypt/root", ciphertext, "plaintext", message)
	v.wantError("decrypt/root", ciphertext, 400, "another key")
	v.wantField("LIST /v1/shop/cards/keys", nil, "keys", "[root]")
	v.wantField("LIST keys", nil, "keys", "[root signer]")
	if got := v.sendAs(kms.RoleReader, "GET", "/api/v2/keys/shop%2Fcards%2Froot/metadata", "").body; !bytes.Contains(got, []byte(`"keyRingID":"shop"`)) {
		t.Errorf("/api/v2 shows the key of the mount as %s", got)
	}

	bank.wantError("/v1/shop/cards/decrypt/root", ciphertext, 400, "KEY_NOT_FOUND_ERR")
	bank.wantError("/v1/shop/cards/encrypt/new", plain, 400, "KEY_NOT_FOUND_ERR")
	for _, request := range []string{"/v1/shop/cards/keys/new", "/v1/shop/cards/config/keys", "/v1/sys/mounts/shop/cards/tune", "DELETE /v1/sys/mounts/shop/cards", "config/keys"} {
		bank.wantError(request, nil, 403, "permission denied")
	}
	bank.wantField("GET /v1/sys/mounts", nil, "shop/cards/", nil)
	v.namespace = "bank"
	v.wantError("/v1/shop/cards/decrypt/root", ciphertext, 404, "no mount")
	v.namespace = ""

	for _, path := range []string{"shop", "shop/cards/a", "transit/a", "sys", "a/encrypt", "a%20b", "a//b", strings.Repeat("a", 129)} {
		v.wantError("/v1/sys/mounts/"+path, transitType, 400, "path")
	}
	shop.wantError("DELETE /v1/sys/mounts/shop/cards", nil, 400, "has keys")
	v.wantError("DELETE /v1/sys/mounts/transit", nil, 400, "has keys")
	shop.wantError("DELETE /v1/shop/cards/keys/root", nil, 400, "deletion is not allowed")
	if got := v.sendAs(kms.RoleManager, "DELETE", "/api/v2/keys/shop%2Fcards%2Froot?force=true", ""); got.status != http.StatusConflict {
		t.Errorf("/api/v2 deletes a key that does not allow it: %d", got.status)
	}
	key, err := v.service.Metadata(v.context(), v.manager(), "shop/cards/root")
	v.check(err)
	alias := "/api/v2/keys/" + key.ID + "/aliases/shop%2Fcards%2Froot"
	for _, c := range []struct {
		role         kms.Role
		method, path string
		want         int
	}{
		{kms.RoleWriter, "DELETE", alias, 403}, {kms.RoleManager, "DELETE", alias, 204},
		{kms.RoleManager, "POST", "/api/v2/keys/root/aliases/shop%2Fcards%2Froot", 400}, {kms.RoleWriter, "POST", alias, 201},
	} {
		if got := v.sendAs(c.role, c.method, c.path, ""); got.status != c.want {
			t.Errorf("%+v: %d %s", c, got.status, got.body)
		}
	}
	bank.wantField("/v1/sys/capabilities-self", object{"path": "shop/cards/keys/new"}, "capabilities", "[deny]")
	shop.must("/v1/shop/cards/keys/root/config", object{"deletion_allowed": true})
	shop.must("DELETE /v1/shop/cards/keys/root", nil)
	shop.must("DELETE /v1/sys/mounts/shop/cards", nil)
	shop.wantError("/v1/shop/cards/keys/root", nil, 404, "vault secrets enable")
}

func TestEachKeyKeepsItsDefaults(t *testing.T) {
	v := newVault(t)
	v.must("/v1/sys/mounts/transit", transitType)
	v.must("encrypt/before", object{"plaintext": message, "context": message})
	v.setPolicies(`{"vault_defaults":true}`)
	v.must("keys/after", nil)
	for _, policies := range []string{`{"vault_defaults":true}`, `{"vault_defaults":false}`} {
		v.setPolicies(policies)
		for key, isVaults := range map[string]bool{"root": false, "before": false, "after": true} {
			bound := v.must("encrypt/"+key, object{"plaintext": message, "context": message}).text("ciphertext")
			if status, _ := v.call("decrypt/"+key, object{"ciphertext": bound}); (status == http.StatusOK) != isVaults {
				t.Errorf("%s decrypts without the context: %d", key, status)
			}
			if status, _ := v.call("hmac/"+key, object{"batch_input": []object{input, {}}}); (status == http.StatusOK) != isVaults {
				t.Errorf("%s has the status %d for a failed item", key, status)
			}
			v.wantField("GET keys/"+key, nil, "deletion_allowed", !isVaults)
			v.wantField("GET keys/"+key, nil, "derived", false)
		}
	}
}

func TestOnlyAWriterCreatesAKeyByEncrypting(t *testing.T) {
	v := newVault(t)
	v.as(fsm.Grant{Role: "Reader"}).wantError("encrypt/new", plain, 400, "KEY_NOT_FOUND_ERR")
	v.wantError("encrypt/new", object{"batch_input": []object{plain, {}}}, 400, "plaintext is missing")
	v.wantError("GET keys/new", nil, 404, "[]")
	v.wantField("decrypt/new", v.as(fsm.Grant{Role: "Writer"}).encrypted("new"), "plaintext", message)
	v.must("DELETE keys/new", nil)
	v.setPolicies(`{"vault_defaults":true}`)
	v.wantError("encrypt/new", plain, 400, "deleted")
}

// TestTransitWaitsForItsFeatureLevel checks that no node writes what the last release cannot read,
// and that the calls of that release work.
func TestTransitWaitsForItsFeatureLevel(t *testing.T) {
	t.Parallel()
	v := vault{testServer: newTestServerWith(t, testcluster.Options{FeatureLevel: fsm.TransitLevel - 1})}.as(fsm.Grant{Role: "Manager"})
	v.must("keys/root", nil)
	v.must("keys/root/rotate", nil)
	v.must("keys/root/config", object{"min_decryption_version": 2, "min_encryption_version": 2, "deletion_allowed": true})
	v.must("keys/signer", object{"type": "rsa-2048"})
	v.wantField("verify/signer", v.signed("signer"), "valid", true)
	v.wantField("keys/bucket", object{"type": "chacha20-poly1305", "derived": true}, "type", "aes256-gcm96")
	v.must("/v1/sys/mounts/transit", transitType)
	for request, body := range map[string]object{
		"keys/a": nil, "keys/new": {"type": "aes128-gcm96"}, "keys/periodic": {"auto_rotate_period": "2h"}, "keys/root/config": {"deletion_allowed": false},
		"keys/root/trim": {"min_available_version": 2}, "GET wrapping_key": nil, "/v1/sys/mounts/other": transitType, "config/keys": {"disable_upsert": true},
		"/v1/auth/token/create": nil,
	} {
		v.wantError(request, body, 400, "upgrade")
	}
	if auth := v.login().must("/v1/auth/token/renew-self", nil).Auth; auth["renewable"] != false {
		t.Errorf("the token is %v", auth)
	}
}

func TestStatusNeedsNoToken(t *testing.T) {
	t.Parallel()
	s := newTestServer(t)
	for _, c := range []struct {
		path         string
		hasNoKeys    bool
		status       int
		wantInAnswer string
	}{
		{"health", false, 200, `"sealed":false`}, {"health", true, 503, `"sealed":true`}, {"health?sealedcode=299", true, 299, `"sealed":true`},
		{"seal-status", false, 200, `"sealed":false`}, {"seal-status", true, 200, `"sealed":true`},
	} {
		s.hasNoKeys.Store(c.hasNoKeys)
		if got := s.send("GET", "/v1/sys/"+c.path, "", nil); got.status != c.status || !bytes.Contains(got.body, []byte(c.wantInAnswer)) {
			t.Errorf("%+v: %d %s", c, got.status, got.body)
		}
	}
}

func TestPagesOfNamesLeaveNoKeyOut(t *testing.T) {
	v := newVault(t)
	for _, name := range []string{"b", "zz", "a.b", "ab"} {
		v.must("keys/"+name, nil)
	}
	for after, want := range map[string]string{"": "[a.b ab]", "ab": "[b root]", "root": "[signer zz]", "zz": "[]"} {
		v.wantField("LIST keys?limit=2&after="+after, nil, "keys", want)
	}
}

func TestEachCharacterOfAPathMayBeEscaped(t *testing.T) {
	v := newVault(t)
	v.must("/v1/sys/mounts/shop/cards", transitType)
	v.must("/v1/shop/cards/keys/card", nil)
	for _, c := range []struct{ method, path, field, want string }{
		{"GET", "/v1/transit/keys/root", "name", "root"},
		{"LIST", "/v1/transit/keys", "keys", "[root signer]"},
		{"GET", "/v1/shop/cards/keys/card", "name", "card"},
		{"LIST", "/v1/shop/cards/keys", "keys", "[card]"},
	} {
		for i := 1; i < len(c.path); i++ {
			path := fmt.Sprintf("%s%%%02X%s", c.path[:i], c.path[i], c.path[i+1:])
			v.wantField(c.method+" "+path, nil, c.field, c.want)
		}
	}
	v.wantError("/v1/transit/keys/root%2Frotate", nil, 404, "the name of a key")
	for _, mount := range []string{"transit/", "transit/.", "transit/x/..", "transit%2F", "transit/%2E"} {
		v.wantError("LIST /v1/"+mount+"/keys", nil, 404, "only a part of Vault's API")
	}
}
