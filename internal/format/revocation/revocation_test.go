package revocation_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"math/big"
	"net/url"
	"testing"
	"time"

	"tumbler/certificate"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/revocation"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// holder has a certificate and its key.
type holder struct {
	*x509.Certificate
	key crypto.Signer
}

func newKey() crypto.Signer { return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)) }

// issue returns a certificate of an operator. Without an issuer it signs itself. Like those of some
// tools, every certificate says that it is a CA.
func issue(issuer *holder, name string, key crypto.Signer) *holder {
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, URIs: []*url.URL{must(url.Parse("tumbler://operator/" + name))}, IsCA: true, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	if issuer == nil {
		issuer = &holder{template, key}
	}
	return &holder{must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, template, issuer.Certificate, key.Public(), issuer.key)))), key}
}

func poolOf(ca *holder) *x509.CertPool {
	roots := x509.NewCertPool()
	roots.AddCert(ca.Certificate)
	return roots
}

func draft(of *holder, by order.Authority) order.Revocation {
	return order.Revocation{Cluster: order.ID{1}, Key: certificate.Fingerprint(of.Certificate), Owner: revocation.Owner(of.Certificate), Authority: by}
}

func (h *holder) sign(r order.Revocation) *order.SignedRevocation {
	return must(revocation.Sign(r, [][]byte{h.Raw}, h.key))
}

func TestWhoMayRevoke(t *testing.T) {
	ca, stranger := issue(nil, "ca", newKey()), issue(nil, "stranger", newKey())
	alice, thief := issue(ca, "alice", newKey()), issue(ca, "thief", newKey())
	_, edwards, _ := ed25519.GenerateKey(rand.Reader)
	withRSA, withEdwards := issue(ca, "rsa", must(rsa.GenerateKey(rand.Reader, 2048))), issue(ca, "ed", edwards)
	keys := cryptounittest.Keys(3)
	list, other := cryptounittest.NewAdministrators(2, keys...), cryptounittest.NewAdministrators(1, keys...)
	signedBy := func(list *cryptounittest.Administrators, keys ...order.KeySigner) *order.SignedRevocation {
		r := draft(alice, order.ByAdministrators)
		r.Administrators = must(list.Administrators.Digest())
		signed := &order.SignedRevocation{Revocation: must(r.Encode())}
		for _, key := range keys {
			must(0, signed.Sign(key))
		}
		return signed
	}
	ownName, otherName, otherCluster := draft(alice, order.ByOwner), draft(thief, order.ByOwner), draft(alice, order.ByCA)
	ownName.Owner, otherName.Owner, otherCluster.Cluster = otherName.Owner, ownName.Owner, order.ID{9}
	moved := ca.sign(otherCluster)
	moved.Revocation = ca.sign(draft(alice, order.ByCA)).Revocation
	asOrder := &order.SignedOrder{Order: signedBy(list).Revocation}
	must(0, errors.Join(asOrder.Sign(keys[0]), asOrder.Sign(keys[1])))

	for name, c := range map[string]struct {
		signed *order.SignedRevocation
		want   error
	}{
		"the owner":                       {alice.sign(draft(alice, order.ByOwner)), nil},
		"an owner with RSA":               {withRSA.sign(draft(withRSA, order.ByOwner)), nil},
		"an owner with Ed25519":           {withEdwards.sign(draft(withEdwards, order.ByOwner)), nil},
		"the CA":                          {ca.sign(draft(alice, order.ByCA)), nil},
		"a quorum":                        {signedBy(list, keys[0], keys[2]), nil},
		"a thief as the owner":            {thief.sign(ownName), revocation.ErrNoAuthority},
		"a thief under another name":      {thief.sign(otherName), revocation.ErrNoAuthority},
		"a thief as the CA":               {thief.sign(draft(alice, order.ByCA)), revocation.ErrNoAuthority},
		"a thief with the CA's file":      {(&holder{ca.Certificate, thief.key}).sign(draft(alice, order.ByCA)), revocation.ErrNoAuthority},
		"another CA":                      {stranger.sign(draft(alice, order.ByCA)), revocation.ErrNoAuthority},
		"an owner without a CA":           {stranger.sign(draft(stranger, order.ByOwner)), revocation.ErrNoAuthority},
		"nobody":                          {&order.SignedRevocation{Revocation: moved.Revocation}, revocation.ErrNoAuthority},
		"a signature for another cluster": {moved, revocation.ErrNoAuthority},
		"one administrator":               {signedBy(list, keys[0]), order.ErrTooFewSignatures},
		"a list with a lower threshold":   {signedBy(other, keys[0]), order.ErrAdministratorsMismatch},
		"signatures for another purpose":  {&order.SignedRevocation{Revocation: asOrder.Order, Signatures: asOrder.Signatures}, order.ErrInvalidSignature},
	} {
		received := must(order.DecodeSignedRevocation(must(c.signed.Encode())))
		if _, err := revocation.Verify(received, must(list.Administrators.Encode()), poolOf(ca), time.Now()); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}

func TestAFingerprintSurvivesARenewalAndAChangedSignature(t *testing.T) {
	ca := issue(nil, "ca", newKey())
	alice := issue(ca, "alice", newKey())
	var signature struct{ R, S *big.Int }
	var parts struct {
		Signed, Algorithm asn1.RawValue
		Signature         asn1.BitString
	}
	must(asn1.Unmarshal(alice.Signature, &signature))
	must(asn1.Unmarshal(alice.Raw, &parts))
	signature.S.Sub(elliptic.P256().Params().N, signature.S)
	flipped := must(asn1.Marshal(signature))
	parts.Signature = asn1.BitString{Bytes: flipped, BitLength: 8 * len(flipped)}
	changed := must(x509.ParseCertificate(must(asn1.Marshal(parts))))
	if err := changed.CheckSignatureFrom(ca.Certificate); err != nil || changed.Equal(alice.Certificate) {
		t.Fatalf("the changed certificate should be valid, and differ: %v", err)
	}
	want := certificate.Fingerprint(alice.Certificate)
	if certificate.Fingerprint(changed) != want || certificate.Fingerprint(issue(ca, "alice", alice.key).Certificate) != want {
		t.Error("the same key has another fingerprint")
	}
	if certificate.Fingerprint(issue(ca, "alice", newKey()).Certificate) == want {
		t.Error("a new key has the same fingerprint")
	}
}
