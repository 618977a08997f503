package operations_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/IBM/go-sdk-core/v5/core"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/certificate"
	ck "tumbler/cryptoki"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestTeamsAndWorkloads runs the commands of docs/use/teams.md, and then signs in with each client.
func TestTeamsAndWorkloads(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c, k8s, dir := harness.NewCluster(t, 2, 1), issuer.Start(t), t.TempDir()
	write := func(name, content string) string {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
		return filepath.Join(dir, name)
	}
	const url = "https://kubernetes.default.svc.cluster.local"
	sign := func(subject string) string { return k8s.Sign(time.Now(), map[string]any{"iss": url, "sub": subject}) }
	write("keys.json", k8s.Keys())
	tokenFile := write("token", sign(issuer.Subject))
	require.NoError(t, os.Symlink(c.Binary(), filepath.Join(dir, "tumbler")))
	page, err := os.ReadFile("../../docs/use/teams.md")
	require.NoError(t, err)
	steps := document.ParseSteps(string(page))
	require.Greater(t, len(steps), 10)
	for _, step := range steps {
		shell := exec.CommandContext(t.Context(), "bash", "-c", step.Command)
		shell.Dir, shell.Env = dir, append(c.Environment(), "PATH="+dir+":"+os.Getenv("PATH"))
		printed, err := shell.CombinedOutput()
		require.Equal(t, strings.Contains(strings.Join(step.Output, ""), "FAILED"), err != nil, "%s: %s", step.Command, printed)
		require.Empty(t, document.MissingLine(step.Output, string(printed)), "%s: %s", step.Command, printed)
	}

	call := func(transport *http.Transport, node uint32, method, path, token, body string) (int, string) {
		request, err := http.NewRequestWithContext(t.Context(), method, "https://"+c.Node(node).Address()+path, strings.NewReader(body))
		require.NoError(t, err)
		request.Header.Set("Authorization", "Bearer "+token)
		answer, err := transport.RoundTrip(request)
		if err != nil {
			return 0, err.Error()
		}
		defer answer.Body.Close()
		text, _ := io.ReadAll(answer.Body)
		var login struct {
			Auth struct {
				Token string `json:"client_token"`
			}
		}
		if json.Unmarshal(text, &login) == nil && login.Auth.Token != "" {
			return answer.StatusCode, login.Auth.Token
		}
		return answer.StatusCode, string(bytes.TrimSpace(text))
	}
	plain := c.Transport()
	encrypts := func(token string) (statuses [2]int) {
		for n := range statuses {
			statuses[n], _ = call(plain, uint32(n+1), "POST", "/v1/transit/encrypt/orders", token, `{"plaintext":"AA=="}`)
		}
		return statuses
	}

	c.Sub("the logins of Vault, and revocation on every node", func(t *testing.T) {
		for method, refused := range map[string]int{"jwt": 400, "kubernetes": 403} {
			login := func(rule, subject string) (int, string) {
				return call(plain, 1, "PUT", "/v1/auth/"+method+"/login", "", fmt.Sprintf(`{"role":%q,"jwt":%q}`, rule, sign(subject)))
			}
			status, _ := login("missing", issuer.Subject)
			require.Equal(t, 400, status)
			status, _ = login("checkout", "system:serviceaccount:bank:checkout")
			require.Equal(t, refused, status)
			_, token := login("checkout", issuer.Subject)
			require.Equal(t, [2]int{200, 200}, encrypts(token))
			if method == "jwt" {
				status, _ = call(plain, 2, "POST", "/v1/auth/token/revoke-self", token, "")
				require.Equal(t, 204, status)
			} else {
				c.MustRun("kms", "token", "revoke", "--file", write("leaked", token+"\n"))
			}
			require.Equal(t, [2]int{403, 403}, encrypts(token))
		}
		require.Contains(t, c.MustRun("audit", "show", "--output", "json", "--action", "keys.wrap", filepath.Join(c.Node(1).DataDir(), "audit")), issuer.Subject)
	})

	c.Sub("IBM's client", func(t *testing.T) {
		authenticator := &core.ContainerAuthenticator{
			CRTokenFilename: tokenFile, IAMProfileName: "checkout", URL: "https://" + c.Node(1).Address(), Client: &http.Client{Transport: plain},
		}
		token, err := authenticator.GetToken()
		require.NoError(t, err)
		require.Equal(t, [2]int{200, 200}, encrypts(token))
		status, _ := call(plain, 1, "DELETE", "/identity/token", token, "")
		require.Equal(t, 204, status)
		require.Equal(t, [2]int{403, 403}, encrypts(token))
	})

	c.Sub("certificates", func(t *testing.T) {
		mesh := authority.New(t)
		c.MustRun("kms", "issuer", "add", "mesh", "--client-ca", mesh.File)
		create := func(name string) {
			c.MustRun("kms", "sign-in-rule", "create", name, "--issuer", "mesh", "--subject", "spiffe://example.com/*", "--role", "Reader")
		}
		create("billing")
		with := func(files authority.CertFiles) *http.Transport {
			pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
			require.NoError(t, err)
			transport := c.Transport()
			transport.TLSClientConfig.Certificates = []tls.Certificate{pair} // Go sends it only if the node names its CA
			return transport
		}
		billing, operator := mesh.Issue("spiffe://example.com/billing"), c.ClientConfig()
		c.MustRun("kms", "key", "wrap", "orders", "--random", "--output", "json", "--sign-in-rule", "billing", "--cert", billing.Cert, "--key", billing.Key)
		_, token := call(with(billing), 1, "POST", "/v1/auth/cert/login", "", "")
		require.Equal(t, [2]int{200, 200}, encrypts(token))
		for _, transport := range []*http.Transport{
			plain, with(mesh.Issue("spiffe://other.example.com/billing")), with(authority.CertFiles{Cert: operator.CertFile, Key: operator.KeyFile}),
		} {
			status, text := call(transport, 1, "POST", "/v1/auth/cert/login", "", `{"name":"billing"}`)
			require.Equal(t, 400, status, text)
		}
		status, _ := call(with(mesh.Issue("tumbler://operator/mallory")), 1, "GET", client.AdminPrefix+"/status", "", "")
		require.Equal(t, 401, status, "the CA of workloads has made an operator")
		create("second")
		open := with(billing)
		_, text := call(open, 1, "POST", "/v1/auth/cert/login", "", "")
		require.Contains(t, text, "2 sign-in rules")
		leaf, err := x509.ParseCertificate(open.TLSClientConfig.Certificates[0].Certificate[0])
		require.NoError(t, err)
		c.MustRun("pki", "revoke", fmt.Sprintf("%x", certificate.Fingerprint(leaf)), "--dir", c.Path("pki"), "--yes")
		_, text = call(open, 1, "POST", "/v1/auth/cert/login", "", `{"name":"billing"}`)
		require.Contains(t, text, "revoked")
	})

	c.Sub("a token file that changes", func(t *testing.T) {
		c.MustRun("kms", "sign-in-rule", "create", "any", "--issuer", "k8s", "--audience", issuer.Audience, "--subject", issuer.Subject, "--role", "Writer")
		config := c.ClientConfig(c.Serving()...)
		config.CertFile, config.KeyFile = "", ""
		keys, err := client.NewKMS(client.KMSConfig{Config: config, SignInRule: "any", TokenFile: tokenFile})
		require.NoError(t, err)
		defer keys.Close()
		settings, err := moduleclient.ReadConfig(write("pkcs11.yaml", fmt.Sprintf("{nodes: ['127.0.0.1:%d'], ca: %q, sign_in_rule: any, token_file: token}",
			c.Node(2).Port+client.GREP11PortOffset, config.CAFile)))
		require.NoError(t, err)
		module, err := moduleclient.New(settings)
		require.NoError(t, err)
		defer module.Close()
		use := func() (viaREST, viaModule error) {
			_, viaREST = keys.Wrap(t.Context(), "orders", nil)
			return viaREST, module.User.Call(moduleclient.Crypto+"GenerateRandom", &wire.GenerateRandomRequest{Len: 8}, &wire.GenerateRandomResponse{})
		}
		for _, subject := range []string{issuer.Subject, "somebody else", issuer.Subject} {
			write("token", sign(subject)+"\n")
			c.MustRun("kms", "token", "revoke", "--all", "--of", "any")
			if viaREST, viaModule := use(); subject == issuer.Subject {
				require.NoError(t, viaREST)
				require.NoError(t, viaModule)
			} else {
				require.ErrorContains(t, viaREST, "somebody else")
				require.Equal(t, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED, ck.CodeOf(viaModule))
			}
		}
	})
	c.MustHaveEqualDigests()
}
