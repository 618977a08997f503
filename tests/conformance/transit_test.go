package conformance_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/uuid"
	"github.com/stretchr/testify/require"
)

// transitChecks returns the checks of the programs that were written for Vault. The command in the
// directory transit has their packages.
func transitChecks(t *testing.T) []check {
	clients := builder(t, "transit", ".")
	// run gives the command only these variables, and a Manager's API key with which it rotates
	// keys.
	run := func(e *env, variables []string, args ...string) {
		command := exec.CommandContext(e.ctx, clients(), args...)
		command.Env = append(variables, "TUMBLER_URL="+e.url, "TUMBLER_CA="+e.ca, "TUMBLER_API_KEY="+e.apiKey)
		e.equal(outputOf(command), "ok\n")
	}
	checks := []check{
		{name: "transit/replay/ceph-gateway/sse-kms", run: replayCephSSEKMS},
		{name: "transit/replay/ceph-gateway/sse-s3", run: replayCephSSES3},
		{name: "transit/example/cockroachdb.md", run: runCockroachScript},
		{name: "transit/library/sops", run: func(e *env) {
			p := e.followPage("sops.md")
			run(e, strings.Fields(p.block("env")), "sops", p.find(`--hc-vault-transit (\S+)`))
		}},
		{name: "transit/library/tink", run: func(e *env) {
			p := e.followPage("tink.md")
			run(e, strings.Fields(p.block("env")), "tink", p.find(`NewAEAD\("(\S+)"`))
		}},
		{name: "transit/example/tink.md", run: func(e *env) {
			p := e.followPage("tink.md")
			source := filepath.Join(p.dir, "main.go")
			e.ok(os.WriteFile(source, []byte(p.block("go")), 0o600))
			command := exec.CommandContext(e.ctx, builder(e.T, "transit", source)())
			command.Env = strings.Fields(p.block("env"))
			e.equal(outputOf(command), "correct horse\n")
		}},
		// The provider repeats no call, so its RSA keys must not wait for those of other checks.
		{name: "transit/library/cosign", alone: true, run: func(e *env) {
			p := e.followPage("cosign.md")
			run(e, strings.Fields(p.block("env")), "cosign", p.find(`--kms (\S+)`))
		}},
		{name: "transit/library/approle", run: func(e *env) {
			key := must(e.kp.CreateKey(e.ctx, e.prefix+"approle", nil, false))
			run(e, []string{"VAULT_ADDR=" + e.url, "VAULT_CACERT=" + e.ca}, "approle", key.ID, e.prefix+"Reader", e.newAPIKey("Reader"))
		}},
	}
	for _, server := range []string{"openbao", "vault"} {
		checks = append(checks, check{name: "transit/library/auto-unseal/" + server, run: func(e *env) {
			s, args := e.followPage("auto-unseal.md").hcl(), []string{server}
			for _, name := range []string{"address", "token", "tls_ca_cert", "mount_path", "key_name"} {
				args = append(args, name+"="+s.get("seal.transit."+name))
			}
			run(e, nil, args...)
		}})
	}
	return checks
}

// find returns the group of the first match of a pattern on the page.
func (p *programPage) find(pattern string) string {
	p.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(p.text)
	if match == nil {
		p.Fatalf("%s has no %s", p.file, pattern)
	}
	return match[1]
}

// cephGateway sends the requests of Ceph's gateway.
type cephGateway struct {
	plainCaller
	url string
}

// newCephGateway follows the page, and reads the options for SSE-KMS, or those for SSE-S3.
func newCephGateway(e *env, sseS3 bool) (cephGateway, *programPage) {
	p := e.followPage("ceph-gateway.md")
	s := p.newSettings()
	for line := range strings.Lines(p.block("ini")) {
		if name, value, found := strings.Cut(strings.TrimSpace(line), " = "); found && strings.HasPrefix(name, "rgw_crypt_sse_s3_") == sseS3 {
			s.add(name, value)
		}
	}
	backend, vault := "rgw_crypt_s3_kms_backend", "rgw_crypt_vault_"
	if sseS3 {
		backend, vault = "rgw_crypt_sse_s3_backend", "rgw_crypt_sse_s3_vault_"
	}
	s.require(backend, "vault")
	s.require(vault+"secret_engine", "transit")
	s.require(vault+"auth", "token")
	s.require(vault+"ssl_cacert", e.ca)
	token := strings.TrimSpace(string(must(os.ReadFile(filepath.Join(p.dir, filepath.Base(s.get(vault+"token_file")))))))
	headers := map[string]string{"Accept": "*/*", "X-Vault-Token": token, "X-Vault-Namespace": s.get(vault + "namespace")}
	return cephGateway{plainCaller{e, tokenTwice{}, headers}, s.get(vault+"addr") + s.get(vault+"prefix")}, p
}

// tokenTwice repeats the header with the token, and sends no User-Agent, as the gateway does.
type tokenTwice struct{}

func (tokenTwice) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("User-Agent", "") // so none is sent
	r.Header.Add("X-Vault-Token", r.Header.Get("X-Vault-Token"))
	return http.DefaultTransport.RoundTrip(r)
}

// writeAndRead writes an object, and reads it before and after a rotation of its key. It returns a
// function that reads it again.
func (g cephGateway) writeAndRead(key, alias string) (read func(status int) jsonAnswer) {
	contextOf := func(object string) string {
		return base64.StdEncoding.EncodeToString([]byte(`{"aws:s3:arn":"arn:aws:s3:::photos/` + object + `"}`))
	}
	made := g.send(http.StatusOK, "POST", g.url+"/datakey/plaintext/"+key, fmt.Sprintf(`{"context":%q}`, contextOf("cat.jpg")))
	require.Len(g, must(base64.StdEncoding.DecodeString(made.at("data.plaintext"))), 32)
	decrypt := func(status int, object string) jsonAnswer {
		return g.send(status, "POST", g.url+"/decrypt/"+key, fmt.Sprintf(`{"context":%q,"ciphertext":%q}`, contextOf(object), made.at("data.ciphertext")))
	}
	g.unwrapsAfterRotation(alias, made.at("data.plaintext"), func() ([]byte, error) { return []byte(decrypt(http.StatusOK, "cat.jpg").at("data.plaintext")), nil })
	decrypt(http.StatusBadRequest, "dog.jpg")
	return func(status int) jsonAnswer { return decrypt(status, "cat.jpg") }
}

func replayCephSSEKMS(e *env) {
	g, p := newCephGateway(e, false)
	key := p.find("gives `(\\S+)` as the id")
	g.writeAndRead(key, key)
}

func replayCephSSES3(e *env) {
	g, _ := newCephGateway(e, true)
	bucket := uuid.NewString() + ".4126.2"
	create := func() {
		g.send(http.StatusOK, "POST", g.url+"/keys/"+bucket, `{"type":"chacha20-poly1305","derived":true}`)
	}
	create()
	read := g.writeAndRead(bucket, strings.ReplaceAll(bucket, ".", "_dot_"))
	create() // when the encryption of the bucket was turned off and on again
	read(http.StatusOK)
	// The gateway takes a body in one of these answers for an error.
	g.send(http.StatusNoContent, "POST", g.url+"/keys/"+bucket+"/config", `{"deletion_allowed":true}`)
	g.send(http.StatusNoContent, "DELETE", g.url+"/keys/"+bucket, "")
	read(http.StatusBadRequest)
}

func runCockroachScript(e *env) {
	p := e.followPage("cockroachdb.md")
	file := p.find(`,key=(\S+),`)
	start := func() ([]byte, error) {
		return []byte(p.shell(strings.ReplaceAll(p.block("bash"), file, "/dev/stdout"))), nil
	}
	storeKey := must(start())
	require.Len(e, storeKey, 64)
	e.unwrapsAfterRotation(p.find(`--alias (\S+)`), string(storeKey), start)
}
