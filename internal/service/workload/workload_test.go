package workload

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/stretchr/testify/require"

	"tumbler/certificate"
	"tumbler/fsm"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/issuer"
)

type changes = map[string]any

func TestOnlyTheTokensOfARuleSignIn(t *testing.T) {
	ours, theirs, now := issuer.Start(t), issuer.Start(t), time.Now()
	trusted, verifier := &fsm.Issuer{URL: ours.URL, ServerCA: ours.CA}, NewVerifier()
	rule := &fsm.SignInRule{Audience: issuer.Audience, Subject: "system:serviceaccount:shop:*", Claims: map[string]string{"ci.example.run": "12345678901234567890"}}
	sign := func(c changes) string {
		if _, ok := c["ci.example"]; !ok {
			c["ci.example"] = changes{"run": []any{true, uint64(12345678901234567890)}}
		}
		return ours.Sign(now, c)
	}
	valid := strings.Split(sign(changes{}), ".")
	encode := func(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }
	for _, c := range []struct{ token, problem string }{
		{sign(changes{}), ""},
		{sign(changes{"aud": issuer.Audience, "nbf": now.Add(30 * time.Second).Unix()}), ""},
		{sign(changes{"aud": []string{"other", issuer.Audience}}), ""},
		{sign(changes{"aud": "other"}), `audience "other"`},
		{sign(changes{"aud": nil}), `audience ""`},
		{sign(changes{"sub": "system:serviceaccount:shopping:x"}), "subject"},
		{sign(changes{"sub": nil}), "subject"},
		{sign(changes{"iss": theirs.URL}), "from the issuer"},
		{sign(changes{"iss": nil}), "from the issuer"},
		{sign(changes{"exp": now.Unix()}), "expired"},
		{sign(changes{"exp": nil}), "no claim exp"},
		{sign(changes{"exp": "never"}), "malformed"},
		{sign(changes{"nbf": now.Add(2 * time.Minute).Unix()}), "not valid before"},
		{sign(changes{"iat": now.Add(2 * time.Minute).Unix()}), "not valid before"},
		{sign(changes{"ci.example": nil}), "claim ci.example.run"},
		{sign(changes{"ci.example": changes{"run": uint64(12345678901234567891)}}), "claim ci.example.run"},
		{sign(changes{"large": strings.Repeat("x", MaxJWT)}), "at most"},
		{theirs.Sign(now, changes{"iss": ours.URL}), "no key"},
		{valid[0] + "." + encode(`{"sub":"x"}`) + "." + valid[2], "no key"},
		{encode(`{"alg":"none"}`) + "." + valid[1] + ".", "not a JWT"},
		{issuer.SignWith(t, jose.HS256, []byte(ours.Keys()), changes{"iss": ours.URL}), "not a JWT"},
	} {
		claims, err := verifier.Verify(t.Context(), c.token, trusted, now)
		if err == nil {
			_, err = claims.Match(rule)
		}
		if c.problem == "" {
			require.NoError(t, err)
			continue
		}
		require.ErrorContains(t, err, c.problem)
		require.NotContains(t, err.Error(), "shop:*", "the error tells a stranger what the rule wants")
	}
	require.EqualValues(t, 1, ours.Fetches.Load(), "unknown keys must not make a node flood the issuer")
}

func TestKeysRotateAndOutlastAnIssuerThatIsAway(t *testing.T) {
	s, now, verifier := issuer.Start(t), time.Now(), NewVerifier()
	verifyAfter := func(d time.Duration, token string) error {
		now = now.Add(d)
		_, err := verifier.Verify(t.Context(), token, &fsm.Issuer{URL: s.URL, ServerCA: s.CA}, now)
		return err
	}
	sign := func() string { return s.Sign(now.Add(10*keepKeysFor), nil) }
	first := sign()
	s.Away.Store(true)
	require.ErrorIs(t, verifyAfter(0, first), ErrIssuerAway)
	s.Away.Store(false)
	require.NoError(t, verifyAfter(retryAfter, first))

	s.Rotate()
	second := sign()
	require.NoError(t, verifyAfter(retryAfter, second), "a new key")
	s.Rotate()
	s.Delay.Store(int64(staleWait + staleWait/5))
	require.ErrorContains(t, verifyAfter(refreshAfter, second), "no key", "a key that a slow issuer has withdrawn")
	s.Delay.Store(0)

	third := sign()
	s.Away.Store(true)
	require.NoError(t, verifyAfter(keepKeysFor/2, third))
	require.ErrorIs(t, verifyAfter(keepKeysFor, third), ErrIssuerAway)
}

func TestIssuersAreChecked(t *testing.T) {
	s := issuer.Start(t)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	public, _ := x509.MarshalPKIXPublicKey(key.Public())
	private, _ := x509.MarshalPKCS8PrivateKey(key)
	privateJWK, _ := jose.JSONWebKey{Key: key}.MarshalJSON()
	inPEM := func(kind string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	for i, problem := range map[fsm.Issuer]string{
		{URL: s.URL, ServerCA: s.CA}:                                   "",
		{URL: "any", KeysURL: s.URL + "/keys", ServerCA: s.CA}:         "",
		{Keys: inPEM("PUBLIC KEY", public)}:                            "",
		{Keys: strings.Replace(s.Keys(), `"sig"`, `"jwt-svid"`, 1)}:    "",
		{Keys: strings.Replace(s.Keys(), `[`, `[{"kty":"later"},`, 1)}: "",
		{}: "give the url",
		{Keys: strings.TrimSuffix(strings.TrimPrefix(s.Keys(), `{"keys":[`), "]}")}: "",
		{URL: s.URL + " ", Keys: s.Keys()}:                                          "url: ",
		{URL: "http://example.com"}:                                                 "https://",
		{URL: s.URL + discoveryPath}:                                                "without /.well-known",
		{URL: s.URL}:                                                                "certificate",
		{URL: s.URL + "/", ServerCA: s.CA}:                                          "names the issuer",
		{KeysURL: s.URL + "/moved", ServerCA: s.CA}:                                 "status 302",
		{URL: s.URL, ClientCA: s.CA}:                                                "only client_ca",
		{Keys: inPEM("PRIVATE KEY", private)}:                                       "private",
		{Keys: `{"keys":[` + string(privateJWK) + `]}`}:                             "private",
		{Keys: `{"keys":[{"kty":"oct","k":"c2VjcmV0"}]}`}:                           "secret",
		{Keys: strings.Replace(s.Keys(), `"sig"`, `"enc"`, 1)}:                      "0 usable keys",
	} {
		err := CheckIssuer(&i)
		if err == nil {
			err = Probe(t.Context(), &i)
		}
		if problem == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, problem)
		}
	}
	require.ErrorIs(t, CheckIssuer(&fsm.Issuer{URL: "https://[fe80::1]"}), errForbiddenAddress) // this calls nobody
}

func TestARuleNeedsAnAudienceAndASubject(t *testing.T) {
	jwts, certificates := &fsm.Issuer{URL: "x"}, &fsm.Issuer{ClientCA: "x"}
	require.NoError(t, CheckRule(&fsm.SignInRule{Audience: "a", Subject: "repo:shop/*"}, jwts))
	require.NoError(t, CheckRule(&fsm.SignInRule{Subject: "CN=shop"}, certificates))
	for _, subject := range []string{"", "*", ":*", "shop*", "a:*:b", " a", "a\n"} {
		require.Error(t, CheckRule(&fsm.SignInRule{Audience: "a", Subject: subject}, jwts), subject)
		require.Error(t, CheckRule(&fsm.SignInRule{Subject: commonName + subject}, certificates), subject)
		require.Error(t, CheckRule(&fsm.SignInRule{Audience: "a", Subject: "s", Claims: map[string]string{"c": subject}}, jwts), subject)
	}
	require.ErrorContains(t, CheckRule(&fsm.SignInRule{Subject: "s"}, jwts), "audience")
	require.ErrorContains(t, CheckRule(&fsm.SignInRule{Subject: "s", Audience: "a"}, certificates), "no audience")
}

func TestOnlyTheCertificatesOfARuleSignIn(t *testing.T) {
	ca, now := authority.New(t), time.Now()
	load := func(files authority.CertFiles) []*x509.Certificate {
		pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
		require.NoError(t, err)
		return []*x509.Certificate{pair.Leaf}
	}
	trust := func(path string) *fsm.Issuer {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return &fsm.Issuer{ClientCA: string(text)}
	}
	const name = "spiffe://example.com/shop"
	files, none := ca.Issue(name), func([32]byte) bool { return false }
	shop, twin := load(files), load(ca.Issue(name))
	require.NoError(t, verify(shop, trust(ca.File), now, none))
	require.NoError(t, verify(shop, trust(files.Cert), now, none))
	require.Error(t, verify(twin, trust(files.Cert), now, none))
	require.Error(t, verify(shop, trust(authority.New(t).File), now, none))
	require.Error(t, verify(shop, trust(ca.File), shop[0].NotAfter.Add(time.Second), none))
	require.Error(t, verify(load(ca.Issue(name, x509.ExtKeyUsageServerAuth)), trust(ca.File), now, none))
	require.Error(t, verify(shop, &fsm.Issuer{URL: "x"}, now, none))
	for _, revoked := range []*x509.Certificate{shop[0], ca.Certificate} {
		require.Error(t, verify(shop, trust(ca.File), now, func(key [32]byte) bool { return key == certificate.Fingerprint(revoked) }))
	}

	shop[0].Subject.CommonName, shop[0].DNSNames = "billing", []string{"CN=admin", "Shop.Example"}
	for subject, accepts := range map[string]bool{name: true, "shop.example": true, "spiffe://example.com/*": true, "CN=billing": true, "billing": false, "CN=admin": false, name + "/x": false} {
		_, err := (&Client{leaf: shop[0]}).Match(&fsm.SignInRule{Subject: subject})
		require.Equal(t, accepts, err == nil, subject)
	}
}

// FuzzVerify checks that no other text than the signed claims gets through.
func FuzzVerify(f *testing.F) {
	s, now, verifier := issuer.Start(f), time.Now(), NewVerifier()
	f.Add(s.Sign(now, nil), s.Keys())
	f.Fuzz(func(t *testing.T, token, keys string) {
		_, _ = parseKeys([]byte(keys)) // must not panic
		if claims, err := verifier.Verify(t.Context(), token, &fsm.Issuer{URL: s.URL, Keys: s.Keys()}, now); err == nil {
			require.Equal(t, issuer.Subject, claims["sub"])
		}
	})
}
