// Package peers_test runs a real Vault beside a cluster, and compares the two. It also runs the
// real clients of Vault against the cluster. `make peers` installs them all, and runs the long
// form, which moves more keys and compares the speed.
package peers_test

import (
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
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

const firstLeader, calledNode = 1, 3

func TestPeers(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	t.Setenv("PATH", filepath.Dir(need.Installed(t, "peers", "vault"))+":"+os.Getenv("PATH"))
	need.Programs(t, "sops", "tofu", "node")
	need.Files(t, "node_modules/node-vault", "/usr/lib/python3/dist-packages/hvac")
	c := harness.NewCluster(t, 3, 2, harness.WithProgram(harness.ProgramLikeRelease(t)))
	c.MustRun("kms", "transit", "set", "--export", "on")
	c.TransferLeadership(firstLeader)
	tumbler := newServer(t, "https://"+c.Node(calledNode).Address(), c.Path("pki/ca.pem"), c.APIKey)
	vault, _ := startVault(t)

	c.Sub("requests", func(t *testing.T) { compareRequests(t, vault, tumbler) })
	c.Sub("migration", func(t *testing.T) { migrateFromVault(t, c, tumbler) })
	c.Sub("clients", func(t *testing.T) { runClientsOnce(t, tumbler) })
	c.Sub("rotating", func(t *testing.T) { runClientsInRotation(t, c, tumbler) })
	c.Sub("speed", func(t *testing.T) { compareSpeed(t, c, vault, tumbler) })
}

// A server is Vault, or a node.
type server struct {
	url, ca, token string
	tls            *tls.Config
	client         *http.Client
}

func newServer(t *testing.T, url, ca, token string) *server {
	text, err := os.ReadFile(ca)
	require.NoError(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	config := &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13}
	transport := &http.Transport{TLSClientConfig: config}
	t.Cleanup(transport.CloseIdleConnections)
	return &server{url, ca, token, config, &http.Client{Transport: transport}}
}

// startVault starts a development server, which has its keys in memory, with TLS and an audit
// device.
func startVault(t *testing.T) (vault *server, stop func()) {
	port, err := harness.FreeBasePort(1)
	require.NoError(t, err)
	dir, address := t.TempDir(), fmt.Sprint("127.0.0.1:", port+10)
	config := filepath.Join(dir, "vault.hcl") // on a busy machine an RSA key can take minutes
	require.NoError(t, os.WriteFile(config, []byte(`default_max_request_duration = "10m"`), 0o600))
	command := exec.Command("vault", "server", "-config", config, "-dev-tls", "-dev-tls-cert-dir", dir, "-dev-no-store-token",
		"-dev-root-token-id", "root", "-dev-listen-address", address)
	command.Env = []string{"HOME=" + dir, "PATH=" + os.Getenv("PATH"), "DBUS_SESSION_BUS_ADDRESS=/dev/null"}
	process := daemon.Start(t, command)
	process.WaitForOutput(t, "Root Token: root") // it has written its certificates, and is unsealed
	vault = newServer(t, "https://"+address, filepath.Join(dir, "vault-ca.pem"), "root")
	vault.must(t, "POST", "sys/audit/file", fmt.Sprintf(`{"type":"file","options":{"file_path":%q}}`, filepath.Join(dir, "audit.log")))
	vault.must(t, "POST", "sys/mounts/transit", `{"type":"transit"}`)
	return vault, func() { require.NoError(t, process.Stop(syscall.SIGKILL)) }
}

type answer struct {
	status int
	body   map[string]any
}

// send makes a request. headers are names and values.
func (s *server) send(method, path, body string, headers ...string) (a answer, err error) {
	r, err := http.NewRequest(method, s.url+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		return a, err
	}
	r.Header.Set("X-Vault-Token", s.token)
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	response, err := s.client.Do(r)
	if err != nil {
		return a, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if a.status = response.StatusCode; err == nil && len(text) > 0 {
		err = json.Unmarshal(text, &a.body)
	}
	return a, err
}

func (s *server) must(t *testing.T, method, path, body string) answer {
	t.Helper()
	a, err := s.send(method, path, body)
	require.NoError(t, err)
	require.Less(t, a.status, http.StatusMultipleChoices, "%s %s: %v", method, path, a.body)
	return a
}

// at returns the value at a path such as data.keys.1, or nil.
func (a answer) at(path string) any {
	var value any = a.body
	for name := range strings.SplitSeq(path, ".") {
		object, _ := value.(map[string]any)
		value = object[name]
	}
	return value
}
