package upgrade_test

import (
	"crypto"
	"crypto/fips140"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"net/http"
	"strings"

	"github.com/aws/aws-sdk-go-v2/service/kms"

	"tumbler/api/client"
	"tumbler/internal/format/transitkey"
)

// writePinnedIssuer pins the certificate in aws.pem, which the test never renews, and that of the
// cluster's CA. Only the kind of the issuer keeps out what that CA has signed.
func writePinnedIssuer(s *site) {
	s.run("kms issuer add pins --kind pinned --client-ca", s.file("pins.pem", s.ReadFile("aws.pem")+s.ReadFile("pki/ca.pem")))
	const rule = "kms sign-in-rule create --issuer pins --role Reader --only-key-ring shop --subject"
	s.run(rule, "CN=keystore of the test", "pinned")
	s.run(rule, "tumbler://operator/admin", "signed")
	s.record(call{Request: "POST /v1/auth/cert/login", Body: object{"name": "signed"}, Status: http.StatusBadRequest})
	usePinnedIssuer(s)
}

func usePinnedIssuer(s *site) {
	pair, err := tls.LoadX509KeyPair(s.Path("aws.pem"), s.Path("aws.key"))
	s.must(err)
	transport := s.Transport()
	transport.TLSClientConfig.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	s.https = &http.Client{Transport: transport}
	defer s.disconnect()
	s.mustSignInToShop("cert", object{"name": "pinned"})
}

var hmacOfKeptVersion = call{Request: "POST " + transit + "hmac/kept", Body: object{"input": encode(message), "key_version": 1}}

// writeKeptVersion trims the first version of a key, and keeps an HMAC of that version.
func writeKeptVersion(s *site) {
	s.post(transit+"keys/kept", object{})
	s.keep(s.field(s.send(hmacOfKeptVersion), "data", "hmac"))
	s.post(transit+"keys/kept/rotate", object{})
	s.post(transit+"keys/kept/config", object{"min_decryption_version": 2, "min_encryption_version": 2})
	s.post(transit+"keys/kept/trim", object{"min_available_version": 2})
	s.record(hmacOfKeptVersion.rejected(http.StatusBadRequest))
	s.recordGet(transit + "keys/kept")
}

func undoTrim(s *site) {
	s.run("kms key min-version kept 1")
	answer := s.post(transit+"verify/kept", object{"input": encode(message), "hmac": kept[string](s)})
	s.equal("the HMAC of the trimmed version is valid", s.field(answer, "data", "valid"), true)
}

// importer returns the secret of an API key that may import only into one key ring.
func (s *site) importer() string {
	return s.apiKey("importer", "--role Writer --only-key-ring default")
}

// writeWrappingKey keeps a key that is encrypted for the wrapping key of a key ring. A rotation
// replaces that wrapping key, which then works for one more hour.
func writeWrappingKey(s *site) {
	answer := s.send(call{Request: "GET " + transit + "wrapping_key", APIKey: s.importer()})
	public, err := transitkey.ParsePublic(s.field(answer, "data", "public_key"))
	s.must(err)
	ciphertext, err := transitkey.Wrap(public, crypto.SHA256, []byte(material))
	s.must(err)
	s.keep(object{"ciphertext": ciphertext})
	useWrappingKey(s)
}

func useWrappingKey(s *site) {
	c := call{Request: "POST " + transit + "keys/" + rand.Text() + "/import", APIKey: s.importer(), Body: kept[object](s)}
	if fips140.Enforced() {
		c = c.rejected(http.StatusBadRequest) // strict mode has no AES key wrap
	}
	s.send(c)
}

// writeImportNonce keeps a key that is encrypted for the import token, with a key ring's nonce.
func writeImportNonce(s *site) {
	text, err := json.Marshal(s.send(call{Request: "GET /api/v2/import_token", APIKey: s.importer()}))
	s.must(err)
	var token client.ImportToken
	s.must(json.Unmarshal(text, &token))
	s.equal("the size of the nonce", len(token.Nonce), crypto.SHA256.Size())
	s.keepImport(token)
	useImportNonce(s)
}

func useImportNonce(s *site) { s.mustImport(s.importer()) }

// descriptionInAWS returns the description of the key that useAWSKeystore has brought to AWS. No
// interface of Tumbler shows the mark in it.
func (s *site) descriptionInAWS() string {
	alias := "alias/tumbler/" + s.field(s.run("key show buckets --vault cloud"), "id") + "/1"
	answer, err := s.aws.Client().DescribeKey(s.t.Context(), &kms.DescribeKeyInput{KeyId: &alias})
	s.must(err)
	return *answer.KeyMetadata.Description
}

func writeAWSMark(s *site) {
	s.keep(s.descriptionInAWS())
	s.equal("the description has a mark", strings.Contains(kept[string](s), ", mark "), true)
}

func useAWSMark(s *site) { s.equal("the description in AWS", s.descriptionInAWS(), kept[string](s)) }
