package upgrade_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	signer "github.com/aws/aws-sdk-go-v2/aws/signer/v4"

	"tumbler/tests/fixtures/localkms"
)

const v4 = "/api/v4/"

// createVault creates a vault with one keystore and a template, and returns the three paths.
func (s *site) createVault(name, keystoreFlags string, more ...string) []string {
	s.t.Helper()
	id := s.field(s.run("vault create "+name+" --description frozen"), "id")
	keystore := s.field(s.run("keystore create store --vault "+name+" "+keystoreFlags, more...), "id")
	template := s.field(s.run("template create standard --rotation P90D --expiration P2Y --description frozen --vault "+name), "id")
	return []string{v4 + "vaults/" + id, v4 + "keystores/" + keystore, v4 + "templates/" + template}
}

// createManagedKey creates a managed key with two versions, and returns its id.
func (s *site) createManagedKey(vault, name string) string {
	s.t.Helper()
	id := s.field(s.run("key create "+name+" --template standard --description frozen --vault "+vault), "id")
	s.run("key rotate " + id)
	s.sync(id)
	return id
}

// sync waits until the keystores have a managed key. One command may end before that: a new import
// token needs an RSA key of 4096 bits, which can take a busy machine longer than the command waits.
func (s *site) sync(key string) {
	s.t.Helper()
	s.WaitForSuccess(words("key sync " + key)...)
}

// mustDistributeAgain takes a managed key out of its keystore, which is a key ring of this cluster.
// The vault must then bring back the same material.
func (s *site) mustDistributeAgain(vault, name string) {
	s.t.Helper()
	s.equal("the HMAC with the keystore's copy", s.hmac(name), kept[string](s))
	id := s.keyID(name)
	s.send(call{Request: "DELETE " + keys + id})
	s.purge(id)
	s.sync(name + " --vault " + vault)
	s.equal("the HMAC with the new copy", s.hmac(name), kept[string](s))
}

func writeVault(s *site) {
	paths := s.createVault("payments", "--type internal --key-ring managed --group default --group europe")
	s.createManagedKey("payments", "ledger")
	s.keep(s.hmac("ledger"))

	active, deactivated, destroyed := s.createManagedKey("payments", "cards"), s.createManagedKey("payments", "retired"), s.createManagedKey("payments", "gone")
	s.run("key deactivate " + deactivated)
	s.run("key deactivate " + destroyed)
	s.run("key destroy --yes " + destroyed)
	template := s.field(s.run("template create later --vault payments --to kms:europe --size 128 --state pre-active --activation P1D "+
		"--deactivate-old on --naming-scheme <team>-<yyyy>"), "id")
	waiting := s.field(s.run("key create --vault payments --template later --tag team=billing"), "id")
	s.run("template archive " + template)
	for _, id := range []string{active, deactivated, destroyed, waiting} {
		s.recordGet(v4 + "managed_keys/" + id)
	}
	s.record(s.wrap("cards"))
	s.recordGet(v4+"managed_keys/"+active+"/versions", v4+"templates/"+template)
	s.recordGet(paths...)
	s.record(call{Request: "GET " + paths[0], APIKey: s.apiKey("custodian", "--role KeyCreator --role KeyDeployer --role VaultAdministrator --only-vault payments")})
}

func useVault(s *site) { s.mustDistributeAgain("payments", "ledger") }

// writeKMSKeystore connects the cluster to itself, with an API key that it checks like any other.
func writeKMSKeystore(s *site) {
	s.apiKey("keystore", "--role Manager")
	paths := s.createVault("branch", "--type kms --key-ring branch --remote-instance "+s.Instance+" --endpoint https://"+s.Node(1).Address(),
		"--credentials-file", s.Path("keystore.key"))
	s.createManagedKey("branch", "remote")
	s.keep(s.hmac("remote"))
	s.recordGet(paths...)
}

func useKMSKeystore(s *site) { s.mustDistributeAgain("branch", "remote") }

var awsCredentials = aws.Credentials{AccessKeyID: "AKIAIOSFODNN7EXAMPLE", SecretAccessKey: "a-test-needs-no-secret"}

// serveAWS serves an empty AWS KMS. Since local-kms accepts any credentials, a proxy checks the
// signature of each request first.
func serveAWS(s *site) {
	s.aws = localkms.New(s.t)
	target, err := url.Parse(s.aws.URL)
	s.must(err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	s.serveTLS(awsPort, func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil || !hasAWSSignature(r, body) {
			w.WriteHeader(http.StatusBadRequest)
			_, _ = io.WriteString(w, `{"__type":"InvalidSignatureException"}`)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		proxy.ServeHTTP(w, r)
	})
}

// serveTLS starts a server with the certificate in aws.pem.
func (s *site) serveTLS(port int, handler http.HandlerFunc) {
	server := s.newServer(port, handler)
	if _, err := os.Stat(s.Path("aws.pem")); err != nil {
		s.writeAWSCertificate()
	}
	pair, err := tls.LoadX509KeyPair(s.Path("aws.pem"), s.Path("aws.key"))
	s.must(err)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{pair}}
	server.StartTLS()
}

// hasAWSSignature signs a request again with awsCredentials, and compares the signatures.
func hasAWSSignature(r *http.Request, body []byte) bool {
	_, rest, _ := strings.Cut(r.Header.Get("Authorization"), "SignedHeaders=")
	signed, _, _ := strings.Cut(rest, ",")
	again := &http.Request{Method: r.Method, Host: r.Host, URL: r.URL, ContentLength: r.ContentLength, Header: http.Header{}}
	for name := range strings.SplitSeq(signed, ";") {
		again.Header[http.CanonicalHeaderKey(name)] = r.Header.Values(name)
	}
	at, err := time.Parse("20060102T150405Z", r.Header.Get("X-Amz-Date"))
	if err == nil {
		err = signer.NewSigner().SignHTTP(r.Context(), awsCredentials, again, fmt.Sprintf("%x", sha256.Sum256(body)), "kms", localkms.Region, at)
	}
	return err == nil && again.Header.Get("Authorization") == r.Header.Get("Authorization")
}

// writeAWSCertificate writes the certificate of the proxy. The cluster stores it with the keystore,
// so the test cannot renew it.
func (s *site) writeAWSCertificate() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	s.must(err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	s.must(err)
	s.file("aws.key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private})))
	template := &x509.Certificate{PublicKey: key.Public(), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: true, BasicConstraintsValid: true}
	template.Subject.CommonName = "keystore of the test"
	s.writeLastingCertificate("aws.pem", template, template, key)
}

func writeAWSKeystore(s *site) {
	paths := s.createVault("cloud", fmt.Sprintf("--type aws --region %s --endpoint https://127.0.0.1:%d", localkms.Region, awsPort),
		"--endpoint-ca", s.Path("aws.pem"), "--credentials-file", s.file("aws.txt", awsCredentials.AccessKeyID+"\n"+awsCredentials.SecretAccessKey+"\n"))
	s.run("key create buckets --vault cloud")
	useAWSKeystore(s)
	s.recordGet(paths[1:]...) // not the vault, which counts the keys that are out of sync
}

// useAWSKeystore imports the key into the empty AWS KMS the first time, and later compares it.
func useAWSKeystore(s *site) { s.sync("buckets --vault cloud") }

func writeApproval(s *site) {
	vault := s.field(s.run("vault create treasury --dual-control on"), "id")
	if out, err := s.Run(words("vault update treasury --description approved")...); err == nil {
		s.t.Fatalf("the change did not wait for an approval: %s", out)
	}
	approval := s.field(s.get(v4+"approvals"), "approvals", 0, "id")
	s.recordGet(v4+"vaults/"+vault, v4+"approvals/"+approval)
	s.keep(approval)
}

func approve(s *site) {
	s.send(call{Request: "POST " + v4 + "approvals/" + kept[string](s) + "/approve", APIKey: s.apiKey("second", "--role Manager")})
	s.equal("the description", s.field(s.get(v4+"vaults?name=treasury"), "vaults", 0, "description"), "approved")
}
