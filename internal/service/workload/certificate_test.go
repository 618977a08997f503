package workload

import (
	"crypto/x509"
	"net/url"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/tests/fixtures/issuer"
)

func verify(chain []*x509.Certificate, i *fsm.Issuer, now time.Time, isRevoked func([32]byte) bool) error {
	_, err := VerifyCertificate(chain, i, now, isRevoked)
	return err
}

func TestAPinnedCertificateSignsForNobody(t *testing.T) {
	shop, bank := issuer.NewIdentity(t, "shop", nil), issuer.NewIdentity(t, "bank", nil)
	clients := []*issuer.Identity{shop, issuer.NewIdentity(t, "bank", shop), issuer.NewIdentity(t, "other", shop)}
	for kind, want := range map[fsm.IssuerKind][]string{
		fsm.IssuerPinned: {"CN=shop"}, "": {"CN=shop", "CN=other"}, fsm.IssuerCA: {"CN=shop", "CN=bank", "CN=other"},
	} {
		trusted := &fsm.Issuer{ClientCA: shop.PEM() + bank.PEM(), Kind: kind}
		require.NoError(t, CheckIssuer(trusted))
		var got []string
		for _, c := range clients {
			client, err := VerifyCertificate([]*x509.Certificate{c.Certificate}, trusted, time.Now(), func([32]byte) bool { return false })
			if err != nil {
				continue
			}
			if subject, err := client.Match(&fsm.SignInRule{Subject: c.Subject.String()}); err == nil {
				got = append(got, subject)
			}
		}
		require.Equal(t, want, got, "kind %q", kind)
	}
	require.ErrorContains(t, CheckIssuer(&fsm.Issuer{ClientCA: shop.PEM(), Kind: "CA"}), "want ca or pinned")
	require.ErrorContains(t, CheckIssuer(&fsm.Issuer{URL: "https://example.com", Kind: fsm.IssuerCA}), "only an issuer with client_ca")
}

func TestASubjectFitsOnlyNamesOfItsKind(t *testing.T) {
	for kind, subject := range []string{"shop.example", "shop@example.com", "spiffe://example.com/shop"} {
		uri, err := url.Parse(subject)
		require.NoError(t, err)
		for i, leaf := range []*x509.Certificate{{DNSNames: []string{subject}}, {EmailAddresses: []string{subject}}, {URIs: []*url.URL{uri}}} {
			_, err := (&Client{leaf: leaf}).Match(&fsm.SignInRule{Subject: subject})
			require.Equal(t, kind == i, err == nil, "%s as a name of kind %d", subject, i)
		}
	}
}
