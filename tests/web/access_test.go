package web_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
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

// searchAudit finds one entry of each kind, and misses the log of one node.
func searchAudit(context.Context, client.AuditQuery) (client.AuditPage, error) {
	page := client.AuditPage{More: true, Cursor: "next", Missing: []client.AuditNodeNote{{Node: 5, Text: "it does not answer"}}}
	const workload, address = "system:serviceaccount:shop:orders", "10.20.3.7:51234"
	for i, line := range []audit.Line{
		{Call: &audit.Event{Action: "keys.wrap", Outcome: audit.Done, Name: workload, Key: keyID(1), Alias: "orders", Address: address}},
		{Call: &audit.Event{Action: "keys.delete", Outcome: audit.Rejected, Code: "FORBIDDEN_ERR", Name: workload, Key: legacyKey, Address: address}},
		{Unauthenticated: &audit.Summary{Address: "192.0.2.7", Calls: 14}},
		{Call: &audit.Event{Action: "apikeys.create", Outcome: audit.Failed, Code: "OUTCOME_UNKNOWN_ERR", Name: "Dora", Address: address,
			Detail: "API key " + keyID(7) + ` "reports"`, Grants: []string{"Reader of key ring payments"}}},
		{Call: &audit.Event{Action: "POST /orders", Outcome: audit.Started, Name: "erin", Address: address}},
	} {
		line.Time = before(time.Duration(i) * 47 * time.Second)
		text, err := json.Marshal(line)
		if err != nil {
			return page, err
		}
		page.Entries = append(page.Entries, client.AuditEntry{Node: uint32(i%3 + 1), Entry: text})
	}
	return page, nil
}
