package rest_test

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	"tumbler/api/client"
	"tumbler/kms"
	"tumbler/tests/fixtures/testtoken"
)

func TestLifeOfAPKCS11Token(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	token := testtoken.New(t, s.cluster, "web/eu").AddKeys().AddData("note", "a value").Guess(10)
	c := s.tumblerClient(s.listener, s.secret(kms.RoleKeystoreOperator))
	first := must[client.PKCS11Page](t)(c.PKCS11Token(ctx, "web/eu", "", 3))
	all := must[client.PKCS11Page](t)(c.PKCS11Token(ctx, token.ID, first.Next, 3))
	all.Objects = append(all.Objects, first.Objects...)
	all.SortObjects()
	got := []string{fmt.Sprintf("%d of %d, next %q, user %v, SO %v", len(first.Objects), all.Total, all.Next, all.UserPIN, all.SOPIN)}
	for _, o := range all.Objects {
		got = append(got, fmt.Sprint([]any{o.Label, o.KeyID, o.Class, o.Type, o.Keystore, o.Uses}))
	}
	if want := []string{
		`3 of 4, next "", user locked, SO set`, "[data  secret key AES 256 private [encrypt decrypt]]", "[note  data  public []]",
		"[tls 01 private key EC P-256 private [sign]]", "[tls 01 public key EC P-256 public [verify]]",
	}; !slices.Equal(got, want) {
		t.Errorf("the token has:\n%s", strings.Join(got, "\n"))
	}
	if unlocked := must[client.PKCS11Token](t)(c.UnlockPKCS11Token(ctx, "web/eu")); unlocked.UserPIN.String() != "set" {
		t.Errorf("unlocked: %+v", unlocked)
	}
	if token.Guess(1); must[client.PKCS11Tokens](t)(c.PKCS11Tokens(ctx)).Tokens[0].UserPIN.String() != "9 of 10 attempts left" {
		t.Error("the list does not show a wrong attempt")
	}
	if err := c.DeletePKCS11Token(ctx, token.ID, false); !client.HasReason(err, "PKCS11_TOKEN_NOT_EMPTY_ERR") {
		t.Errorf("a token with objects is deleted without force: %v", err)
	}
	if err := c.DeletePKCS11Token(ctx, token.ID, true); err != nil || len(must[client.PKCS11Tokens](t)(c.PKCS11Tokens(ctx)).Tokens) != 0 {
		t.Errorf("the token is not deleted: %v", err)
	}
}

func TestWrongRequestsAboutPKCS11Tokens(t *testing.T) {
	s := newTestServer(t)
	testtoken.New(t, s.cluster, "web")
	for _, c := range []struct {
		method, path, body string
		status             int
	}{
		{"POST", "", `{"label":"web","so_pin":"secret PIN"}`, 409},
		{"POST", "", `{"label":"mail"}`, 400},
		{"POST", "", `{"label":"mail","so_pin":"secret PIN","user_pin":"1"}`, 400},
		{"POST", "", `{"label":"mail","so_pin":"secret PIN","id":"7"}`, 400},
		{"POST", "", `{"label":"mail","so_pin":"secret PIN","id":"00000000-0000-0000-0000-000000000000"}`, 400},
		{"POST", "", `{"so_pin":"secret PIN"}`, 400},
		{"GET", "/web?after=7", "", 400},
		{"GET", "/web?limit=0", "", 400},
		{"DELETE", "/web?force=yes", "", 400},
		{"GET", "/mail", "", 404},
		{"POST", "/mail/unlock", "", 404},
		{"DELETE", "/mail", "", 404},
	} {
		if got := s.sendAs(kms.RoleManager, c.method, "/api/v2/pkcs11/tokens"+c.path, c.body); got.status != c.status || bytes.Contains(got.body, []byte("secret PIN")) {
			t.Errorf("%+v: the answer is %d %s", c, got.status, got.body)
		}
	}
}

func TestARoleForOnePKCS11TokenSeesNoOther(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	mine, other := testtoken.New(t, s.cluster, "mine"), testtoken.New(t, s.cluster, "other")
	made := must[client.CreatedAPIKey](t)(s.tumblerClient(s.listener, s.secret(kms.RoleManager)).CreateAPIKey(ctx,
		client.CreateAPIKeyRequest{Name: "officer", Grants: []client.Grant{{Role: client.RoleKeystoreOperator, Token: "mine"}}}))
	c := s.tumblerClient(s.listener, made.Secret)
	if all := must[client.PKCS11Tokens](t)(c.PKCS11Tokens(ctx)).Tokens; len(all) != 1 || all[0].ID != mine.ID {
		t.Errorf("the list is %+v", all)
	}
	if err := c.DeletePKCS11Token(ctx, other.ID, true); !client.HasReason(err, "PKCS11_TOKEN_NOT_FOUND_ERR") {
		t.Errorf("deleting another token returns %v", err)
	}
	if got := s.sendAs(kms.RoleManager, "POST", "/api/v2/apikeys", `{"name":"wide","grants":[{"role":"KeyOperator","token":""}]}`); got.status != 400 {
		t.Errorf("an empty token in a grant is answered with %d", got.status)
	}
}

// TestAPKCS11TokenIsChangedOnceIfAnAnswerIsLost breaks the connection after the first creation, and
// after the first deletion.
func TestAPKCS11TokenIsChangedOnceIfAnAnswerIsLost(t *testing.T) {
	s, ctx := newTestServer(t), t.Context()
	var seen sync.Map
	lossy := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, again := seen.LoadOrStore(r.Method+r.URL.Path, true); !again && strings.Contains(r.URL.Path, "pkcs11") {
			s.listener.Config.Handler.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		}
		s.listener.Config.Handler.ServeHTTP(w, r)
	}))
	defer lossy.Close()
	c := s.tumblerClient(lossy, s.secret(kms.RoleManager))
	made := must[client.PKCS11Token](t)(c.CreatePKCS11Token(ctx, client.NewPKCS11Token{Label: "web", SOPIN: "1234"}))
	if err := c.DeletePKCS11Token(ctx, made.ID, false); err != nil || made.UserPIN.String() != "not set" {
		t.Errorf("deleting %+v returns %v", made, err)
	}
}
