package cli

import (
	"crypto/x509"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cli/command"
	"tumbler/cli/signservice"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/signingservice"
)

// This file has more rows of TestEveryReaderTakesEveryVariant: the files for other services, and
// those that commands find in a directory.

// inPlace returns a function that calls read while the file at target has the content of another.
func inPlace(t *testing.T, target string, read func(path string) string) func(string) string {
	return func(path string) string {
		defer mustWrite(t, target, mustRead(t, target))
		mustWrite(t, target, mustRead(t, path))
		return read(target)
	}
}

// readerOf returns the row for a file that exists. A file in PEM is also tried in DER.
func readerOf(t *testing.T, name, path string, read func(path string) string, want string) fileReader {
	r := fileReader{name: name, clean: string(mustRead(t, path)), read: inPlace(t, path, read), want: want}
	if strings.HasPrefix(r.clean, "-----BEGIN") {
		r.forms = []variant{inDER}
	}
	return r
}

// readersForServices checks the secrets that arrive at a transit engine, an OpenID provider and a
// bucket. One server is all three, and rejects every call.
func readersForServices(t *testing.T) []fileReader {
	f := newFakeNode(t)
	address, ca := "https://"+f.env[command.EnvAddress], f.env[command.EnvCA]
	var arrived atomic.Value
	f.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		_, password, _ := r.BasicAuth()
		arrived.Store(fmt.Sprintf("<%s%s> %s", password, r.Header.Get("X-Vault-Token"), r.Header.Get("Authorization")))
		http.Error(w, `{"errors":["permission denied"]}`, http.StatusForbidden)
	})
	f.mux.HandleFunc("/.well-known/openid-configuration", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"issuer":%q,"token_endpoint":%[1]q}`, address)
	})
	sending := func(call func(string) string) func(string) string {
		return func(path string) string {
			arrived.Store("")
			return call(path) + arrived.Load().(string)
		}
	}
	secret, accessKey := writeTemporary(t, "the-secret\n"), writeTemporary(t, "AKIAEXAMPLE\nthe/secret+1\n")

	log := audit.Open(audit.Config{Dir: t.TempDir(), Unit: audittest.NewUnit(), MaxFileSize: 1 << 20, MaxFileAge: time.Hour})
	t.Cleanup(func() { require.NoError(t, log.Close()) })
	signIn := sending(func(string) string {
		pages, err := web.New(web.Config{
			Service: new(kms.Service), Orchestrator: new(orchestrator.Service), EP11: new(ep11.Service), Cluster: new(admin.Server),
			Audit: log, Instance: testInstance, OIDC: &web.OIDC{Issuer: address, ClientID: "tumbler", ClientSecretFile: secret, CAFile: ca},
		})
		require.NoError(t, err)
		defer pages.Close()
		request, answer := httptest.NewRequest(http.MethodGet, "/ui/oidc/callback?state=a&code=b", nil), httptest.NewRecorder()
		request.Header.Set("Cookie", "__Host-tumbler-oidc=state=a")
		pages.ServeHTTP(answer, request)
		return answer.Result().Status
	})

	own := authority.New(t).Issue("tumbler://node/1", x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
	dataDir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dataDir, "state"), 0o700))
	config := writeTemporary(t, fmt.Sprintf("instance: %s\nnumber: 1\nrole: operational\ndata_dir: %q\ntls: {ca: %q, cert: %q, key: %q}\n"+
		"sealing: {type: transit, transit: {addresses: [%q], key: unseal, token_file: %q, ca: %q}}\n",
		testInstance, dataDir, own.CA, own.Cert, own.Key, address, secret, ca))
	unseal := sending(f.reading("cluster backup save " + filepath.Join(t.TempDir(), "rescue") + " --rescue --config " + config))
	download := sending(f.reading("cluster backup show s3://backups/one --bucket-endpoint " + address + " --bucket-ca " + ca + " --bucket-credentials " + accessKey))
	return []fileReader{
		readerOf(t, "oidc.client_secret_file", secret, signIn, "<the-secret>"),
		readerOf(t, "oidc.ca", ca, signIn, "<the-secret>"),
		readerOf(t, "sealing.transit.token_file", secret, unseal, "<the-secret>"),
		readerOf(t, "sealing.transit.ca", ca, unseal, "<the-secret>"),
		readerOf(t, "--bucket-credentials", accessKey, download, "Credential=AKIAEXAMPLE/"),
		readerOf(t, "--bucket-ca", ca, download, "Credential=AKIAEXAMPLE/"),
	}
}

func readersForASigningService(t *testing.T) []fileReader {
	f, service, dir := newFakeNode(t), signingservice.New(t, "alice"), t.TempDir()
	require.NoError(t, os.Chmod(dir, 0o700))
	f.env[signservice.EnvURL], f.env[signservice.EnvCA], f.env[workstation.EnvDir] = service.URL, service.CAFile, dir
	keys, token := filepath.Join(dir, signservice.KeysFile), writeTemporary(t, signingservice.Token("alice")+"\n")
	mustWrite(t, keys, "[\n{\"key\": \"alice\"}\n]\n")
	open := f.reading("tke sigkey-sel --keynum 1 --password-file " + token)
	return []fileReader{
		readerOf(t, "the list of keys", keys, open, succeeds),
		readerOf(t, "the token", token, open, succeeds),
		readerOf(t, "the CA", service.CAFile, open, succeeds),
	}
}

// readersThatCheckAPIKeys has the commands that check a file for its later user.
func readersThatCheckAPIKeys(t *testing.T) []fileReader {
	key, secret, err := order.NewAPIKey("shop")
	require.NoError(t, err)
	operator, developer, path := newFakeNode(t), newFakeNode(t), writeTemporary(t, secret+"\n")
	var status client.Status
	status.Cluster.Bootstrapped = true
	operator.answer("GET /status", func(*http.Request) any { return status })
	operator.answer("GET /apikeys", func(*http.Request) any { return client.APIKeys{APIKeys: []client.APIKey{{ID: key.ID.String()}}} })
	developer.env[command.EnvCert], developer.env[command.EnvKey], developer.env[command.EnvAPIKey] = "", "", secret
	ca := developer.env[command.EnvCA]
	return []fileReader{
		readerOf(t, "bootstrap --api-key-out", path, operator.reading("cluster bootstrap --api-key-out FILE"), succeeds),
		readerOf(t, "pkcs11 config --api-key-file", path, developer.reading("pkcs11 config --api-key-file FILE"), "has your own API key"),
		readerOf(t, "pkcs11 config --ca", ca, developer.reading("pkcs11 config"), strings.Split(string(mustRead(t, ca)), "\n")[1]+"\n"),
	}
}

func readersOfDirectories(t *testing.T) []fileReader {
	f, dir, machine := newFakeNode(t), filepath.Join(t.TempDir(), "cluster"), t.TempDir()
	file := func(name string) string { return filepath.Join(dir, name) }
	address, password := f.env[command.EnvAddress], writeTemporary(t, testPassword)
	invite, setUp := "setup invite "+address+" --recovery "+newFakeNode(t).env[command.EnvAddress]+" --operator ines --dir ", "setup --no-start --config-dir "+machine
	for _, line := range []string{
		invite + dir, setUp + " --data-dir " + t.TempDir() + " " + file("node-1.invite"), "tke sigkey-add --name Ines --password-file " + password,
	} {
		require.Contains(t, f.reading(line)(""), succeeds)
	}
	withOwnCA := func(path string) string {
		return f.reading(invite + filepath.Join(t.TempDir(), "new") + " --own-ca FILE")(path)
	}
	spare := newFakeNode(t).env[command.EnvAddress]
	renew := f.reading("pki renew client-ines --dir " + dir)
	return []fileReader{
		readerOf(t, "setup --certificate", file("node-1.pem"), f.reading(setUp+" --certificate FILE"), "was installed"),
		readerOf(t, "--own-ca", file("ca.pem"), withOwnCA, succeeds),
		readerOf(t, "ca.key", file("ca.key"), renew, succeeds),
		readerOf(t, "a certificate to renew", file("client-ines.pem"), renew, succeeds),
		readerOf(t, "a CA to renew", file("ca.pem"), f.reading("pki renew ca --dir "+dir), succeeds),
		readerOf(t, "cluster.json", file("cluster.json"), f.reading("setup invite --restore --practice --number 1 "+spare+" --dir "+dir), succeeds),
		readerOf(t, "a signature key", filepath.Join(f.env[workstation.EnvDir], "1.sigkey"), f.reading("tke sigkey-sel --keynum 1 --password-file "+password), succeeds),
	}
}
