package web_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"strings"
	"testing"
	"time"

	"tumbler/api/rest"
	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

func withKMIP(p *picture) { p.overview.KMIPObjects = 4 }

// frozenState is a kms.Reader whose state never changes.
type frozenState struct{ view *fsm.View }

func (s frozenState) Read(context.Context) (*fsm.View, error) { return s.view.Clone(), nil }
func (s frozenState) LocalView() (*fsm.View, error)           { return s.view.Clone(), nil }

// freeze returns a service that goes on to show the state as it is now.
func freeze(t *testing.T, c *testcluster.Cluster) *kms.Service {
	t.Helper()
	view := c.View()
	t.Cleanup(func() { view.Close() })
	return c.Nodes[0].NewKMS(kms.Config{Reader: frozenState{view}, Auditor: rest.Auditor{}})
}

// createAdapters creates what the pages of KMIP show.
func createAdapters(ctx context.Context, t *testing.T, service *kms.Service, caller kms.Caller) {
	t.Helper()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	store := kmip.New(service)
	check(store.CreateAdapter(ctx, caller, kmip.NewAdapter{Name: "vsphere", Description: "Encrypted virtual machines", RootKey: keyID(10)}))
	check(store.CreateAdapter(ctx, caller, kmip.NewAdapter{Name: "orders-db", RootKey: keyID(11)}))

	var client kmip.Client
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	for _, c := range []struct {
		name        string
		from, until time.Duration
	}{{"vcenter-2025", -day, -time.Minute}, {"vcenter-2027", day, 700 * day}, {"vcenter", -day, 12 * day}} {
		template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "vcenter.example.com", Organization: []string{"Example"}},
			NotBefore: now.Add(c.from), NotAfter: now.Add(c.until)}
		der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
		check(nil, err)
		added, err := store.AddCertificate(ctx, caller, "vsphere", c.name, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
		check(nil, err)
		client = kmip.NewClient(added.X509)
	}

	var last string // the ID Placeholder
	do := func(operation kmip.Operation, payload ...ttlv.Item) {
		t.Helper()
		check(store.Do(ctx, caller, client, kmip.Request{Operation: operation, Payload: ttlv.Structure(ttlv.RequestPayload, payload...),
			Minor: kmip.LatestMinor, Room: 1 << 20, Placeholder: &last}))
	}
	compromise := ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, uint32(2)))
	do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name("vm-orders"))...)
	do(kmip.Activate)
	do(kmip.Create, kmipclient.NewAESKey()...)
	do(kmip.Register, kmipclient.NewSecret([]byte("a password"), kmipclient.Name("\u202e"+strings.Repeat("0f", 64)))...)
	do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name("vm-test"))...)
	do(kmip.Revoke, compromise)
	do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name("vm-laptop"))...)
	do(kmip.Revoke, compromise)
	do(kmip.Destroy)
	do(kmip.Create, kmipclient.NewAESKey(kmipclient.Name("vm-billing"))...)
	do(kmip.Destroy)
	check(nil, service.Disable(ctx, caller, keyID(10)))
}
