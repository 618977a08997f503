package web_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"strings"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// createAccess creates what the pages of API keys, sign-in rules and sessions show.
func createAccess(ctx context.Context, t *testing.T, service *kms.Service, caller kms.Caller) {
	t.Helper()
	create := func(name string, grants ...kms.Grant) fsm.ID {
		t.Helper()
		record, _, err := service.CreateAPIKey(ctx, caller, name, grants)
		if err != nil {
			t.Fatal(err)
		}
		return record.ID
	}
	lead := create("payments-lead", kms.Grant{Role: kms.RoleManager, KeyRing: "payments"})
	orders := create("orders", kms.Grant{Role: kms.RoleWriter, KeyRing: "payments"}, kms.Grant{Role: kms.RoleReader, Key: legacyKey})
	create("migration"+strings.Repeat("x", 50), kms.Grant{Role: kms.RoleReaderPlus, Expires: before(time.Minute)})
	der, err := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)).Public())
	keys := string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
	_, sessionErr := service.IssuePersonSession(ctx, kms.Person{ID: "7", Name: "Dora"}, []string{kms.FormatID(lead)}, kms.Caller{RemoteAddr: "10.20.3.7:51234"})
	if err := errors.Join(err, sessionErr,
		service.PutIssuer(ctx, caller, "production", fsm.Issuer{URL: "https://kubernetes.default.svc", Keys: keys}, false),
		service.PutIssuer(ctx, caller, "ci", fsm.Issuer{URL: "https://ci.example.com", Keys: keys}, false),
		service.CreateSignInRule(ctx, caller, "orders", fsm.SignInRule{Issuer: "production", Subject: "system:serviceaccount:shop:orders", Audience: "tumbler", APIKey: orders}),
		service.CreateSignInRule(ctx, caller, "deploy", fsm.SignInRule{Issuer: "ci", Subject: "repo:example/shop:*", Audience: "tumbler",
			Claims: map[string]string{"ref": "refs/heads/main"}, APIKey: orders}),
	); err != nil {
		t.Fatal(err)
	}
}
