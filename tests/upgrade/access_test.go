package upgrade_test

import (
	"net/http"
	"strings"
	"time"

	"tumbler/tests/fixtures/issuer"
)

// writeSignInRule lets the Manager of a key ring make an API key and a rule for it. It keeps a JWT
// that the rule accepts.
func writeSignInRule(s *site) {
	signer := issuer.Start(s.t)
	s.run("kms issuer add cluster --url "+signer.URL+" --keys", s.file("issuer.json", signer.Keys()))
	team := s.apiKey("team", "--role Manager --only-key-ring shop")
	made := s.send(call{Request: "POST /api/v2/apikeys", APIKey: team, Body: object{
		"name": "checkout", "grants": []object{{"role": "Reader", "key_ring": "shop"}},
	}})
	s.send(call{Request: "POST /api/v2/sign_in_rules", APIKey: team, Body: object{
		"name": "checkout", "issuer": "cluster", "subject": issuer.Subject, "audience": issuer.Audience, "api_key": s.field(made, "id"),
	}})
	s.recordGet("/api/v2/issuers", "/api/v2/sign_in_rules")
	s.keep(signer.Sign(time.Now().AddDate(100, 0, 0), nil))
}

func useSignInRule(s *site) {
	s.mustSignInToShop("jwt", object{"role": "checkout", "jwt": kept[string](s)})
}

// mustSignInToShop checks that a workload signs in, and gets only the keys of the key ring shop.
func (s *site) mustSignInToShop(method string, login object) {
	s.t.Helper()
	token := s.field(s.post("/v1/auth/"+method+"/login", login), "auth", "client_token")
	s.send(call{Request: "GET " + transit + "keys/invoices", APIKey: token})
	s.send(call{Request: "GET " + transit + "keys/orders", APIKey: token, Status: http.StatusNotFound})
}

// writeCertificateRule lets the certificate that all calls have sign in.
func writeCertificateRule(s *site) {
	s.run("kms issuer add mesh --client-ca", s.Path("pki/ca.pem"))
	s.run("kms sign-in-rule create billing --issuer mesh --subject tumbler://operator/admin --role Reader --only-key-ring shop")
	useCertificateRule(s)
}

func useCertificateRule(s *site) { s.mustSignInToShop("cert", object{"name": "billing"}) }

// writeRevokedToken keeps two tokens of one API key, and revokes the second.
func writeRevokedToken(s *site) {
	var tokens []string
	for range 2 {
		login := object{"role_id": "signs-out", "secret_id": s.apiKey("signs-out", "--role Reader")}
		tokens = append(tokens, s.field(s.post("/v1/auth/approle/login", login), "auth", "client_token"))
	}
	s.send(call{Request: "POST /v1/auth/token/revoke-self", APIKey: tokens[1]})
	s.keep(tokens)
}

func useRevokedToken(s *site) {
	lookup, tokens := call{Request: "GET /v1/auth/token/lookup-self"}, kept[[]string](s)
	s.send(lookup.by(tokens[0]))
	s.send(lookup.by(tokens[1]).rejected(http.StatusForbidden))
}

func writeRevokedCertificate(s *site) {
	s.run("pki client --name leaver --dir", s.Path("pki"))
	s.run("pki revoke leaver --yes --dir", s.Path("pki"))
}

func useRevokedCertificate(s *site) {
	s.equal("the certificate is revoked", strings.Contains(s.MustRun("pki", "revoked"), "leaver"), true)
}

// writeRevocationFile leaves a revocation that no administrator has signed yet.
func writeRevocationFile(s *site) {
	s.run("pki client --name retiree --dir", s.Path("pki"))
	s.MustRun("pki", "revoke", s.Path("pki/client-retiree.pem"), "--order", s.Path("revoke.order"))
}

// signRevocationFile signs and submits that file. The cluster must see that writeCards has added an
// administrator since.
func signRevocationFile(s *site) {
	shown := s.MustRun("tke", "order", "sign", s.Path("revoke.order"), "--keynum", "1,2", "--yes")
	s.equal("the signers see the owner", strings.Contains(shown, "tumbler://operator/retiree"), true)
	if out, err := s.Run("tke", "order", "submit", s.Path("revoke.order")); err == nil || !strings.Contains(out, "names other administrators") {
		s.t.Fatalf("the cluster should reject a revocation for earlier administrators: %v\n%s", err, out)
	}
}
