package signrequest

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"io"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// FuzzSigningRequest checks that a file that is accepted is encoded to the same bytes, and can be
// printed.
func FuzzSigningRequest(f *testing.F) {
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		f.Fatal(err)
	}
	public := encodePublicKey(f, key)
	list := &order.Administrators{List: []order.Administrator{{Name: "Alice", Key: public}}, SignatureThreshold: 1, RevocationThreshold: 1}
	digest, err := list.Digest()
	if err != nil {
		f.Fatal(err)
	}
	o := order.Order{
		Kind: order.Rotate, Cluster: order.ID{1}, Incarnation: 1, Instance: order.ID{2}, Number: 9, CurrentPattern: masterkey.PatternOf([]byte("key")),
		Units: []order.UnitRef{{Number: 1, Role: order.Recovery, Identity: order.Identity{1}}}, Generator: 1, Suite: order.SuiteHPKE,
		Administrators: digest, Policy: order.Restricted, Commit: order.Automatic, Activate: order.NeedsApproval, RetiredKey: order.Keep,
		NotAfter: time.Unix(1_900_000_000, 0).UTC(),
	}
	plain, err := ForOrder(o, list)
	if err == nil {
		err = plain.Sign(order.KeySigner{Key: key})
	}
	if err != nil {
		f.Fatal(err)
	}
	step, err := ForApproval(order.Approval{Step: order.StepActivate, Cluster: o.Cluster, Incarnation: 1, Order: plain.Digest(), Pattern: masterkey.PatternOf([]byte("new"))}, plain.SignedOrder, &o, list)
	if err != nil {
		f.Fatal(err)
	}
	units := &SigningRequest{Administrators: list, Instance: o.Instance}
	for n := range uint32(2) {
		if err := units.AddApproval(n+1, order.Approval{Step: order.StepZeroize, Unit: order.Identity{byte(n + 1)}, Generation: 3}); err != nil {
			f.Fatal(err)
		}
	}
	revocation, err := ForRevocation(order.Revocation{Key: order.Digest{3}, Owner: "tumbler://node/1", NotAfter: o.NotAfter}, list)
	if err != nil {
		f.Fatal(err)
	}
	first := o
	first.Kind, first.CurrentPattern = order.Init, masterkey.Pattern{}
	setup, err := ForSetup(first, list)
	if err == nil {
		err = setup.Sign(order.KeySigner{Key: key})
	}
	if err != nil {
		f.Fatal(err)
	}
	for _, d := range []*SigningRequest{plain, step, units, revocation, setup} {
		der, err := d.Encode()
		if err != nil {
			f.Fatal(err)
		}
		if _, err := decode(der); err != nil {
			f.Fatal(err)
		}
		f.Add(der)
		f.Add(der[:len(der)-1])
		f.Add(append(der, 0))
	}
	f.Fuzz(func(t *testing.T, der []byte) {
		d, err := decode(der)
		if err != nil {
			return
		}
		d.Show(io.Discard)
		if again, err := d.Encode(); err != nil || !bytes.Equal(again, der) {
			t.Errorf("%x is written as %x, %v", der, again, err)
		}
	})
}

// publicKey returns the public key of an administrator.
func publicKey(t testing.TB) []byte {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return encodePublicKey(t, key)
}

func encodePublicKey(t testing.TB, key *ecdsa.PrivateKey) []byte {
	t.Helper()
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return public
}
