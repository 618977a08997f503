package conformance_test

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

// TestConformanceWithKubernetes runs a real kube-apiserver and etcd. It has a cluster of its own,
// because it needs a whole rotation between two of its steps.
func TestConformanceWithKubernetes(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	t.Run("kube-apiserver", func(t *testing.T) {
		etcd, apiServer := need.Installed(t, "kubernetes", "etcd"), need.Installed(t, "kubernetes", "kube-apiserver")
		began, c := time.Now(), harness.NewCluster(t, 2, 1)
		e := &env{T: t, cluster: c, node: 2, ca: c.Path("pki/ca.pem"), instance: c.Instance, prefix: "real-", ctx: t.Context()}
		k := newControlPlane(e.newKubernetesMachine(), etcd)
		plugin := k.startPlugin()
		server := k.startAPIServer(apiServer)
		pod := string(must(os.ReadFile("../../packaging/kubernetes/tumbler-kms.yaml")))
		k.mustCall("POST", k.api+"/api/v1/namespaces/kube-system/pods?dryRun=All&fieldValidation=Strict", pod)
		oldKey := k.createSecret("before")
		k.signInWithServiceAccounts(plugin)
		fmt.Println("ok   the service account tokens of a real kube-apiserver sign in and encrypt, and six kinds of wrong ones do not")

		k.shell("tumbler kms key rotate " + k.rootKey)
		c.StartRotation()
		c.WaitRotationState(client.StateComplete)
		k.ok(server.Stop(syscall.SIGKILL))
		c.TransferLeadership(1)
		c.Kill(1)
		k.startAPIServer(apiServer)

		require.Contains(t, k.mustCall("GET", k.api+secretsPath+"/before", ""), base64.StdEncoding.EncodeToString([]byte("password before")))
		require.NotEqual(t, oldKey, k.createSecret("after"))
		fmt.Printf("ok   a real kube-apiserver reads its Secret after both rotations, the death of the leader, and a restart %5.1fs\n", time.Since(began).Seconds())
	})
}

const secretsPath = "/api/v1/namespaces/kube-system/secrets"

// controlPlane is a machine with etcd, on which kube-apiserver can run.
type controlPlane struct {
	*kubernetesMachine
	api, etcd string // URLs
	port      int    // of kube-apiserver
	http      *http.Client
}

func newControlPlane(machine *kubernetesMachine, etcd string) *controlPlane {
	port := must(harness.FreeBasePort(1)) + 10 // the ports of a node 1
	k := &controlPlane{
		kubernetesMachine: machine, port: port, api: fmt.Sprint("https://127.0.0.1:", port), etcd: fmt.Sprint("http://127.0.0.1:", port+1),
		// kube-apiserver makes a certificate for itself.
		http: &http.Client{Timeout: time.Minute, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}},
	}
	k.shell("echo token,admin,1,system:masters >tokens.csv; openssl ecparam -name prime256v1 -genkey -noout -out accounts.key")
	k.startProcess(etcd, "--data-dir", filepath.Join(k.dir, "etcd"), "--listen-client-urls", k.etcd, "--advertise-client-urls", k.etcd,
		"--listen-peer-urls", fmt.Sprint("http://127.0.0.1:", port+2))
	return k
}

func (k *controlPlane) startAPIServer(program string) *daemon.Daemon {
	accounts := filepath.Join(k.dir, "accounts.key")
	server := k.startProcess(program, "--encryption-provider-config", k.configuration, "--etcd-servers", k.etcd,
		"--bind-address=127.0.0.1", "--advertise-address=192.0.2.1", fmt.Sprint("--secure-port=", k.port), "--cert-dir", k.dir,
		"--token-auth-file", filepath.Join(k.dir, "tokens.csv"), "--disable-admission-plugins=ServiceAccount", "--service-cluster-ip-range=10.0.0.0/24",
		"--service-account-issuer", k.api, "--service-account-jwks-uri", k.api+"/openid/v1/jwks", "--authorization-mode=RBAC",
		"--service-account-key-file", accounts, "--service-account-signing-key-file", accounts)
	for _, path := range []string{"/readyz/kms-providers", "/readyz", "/api/v1/namespaces/kube-system"} {
		server.WaitFor(k.T, func() error { return errorOf(k.call("GET", k.api+path, "")) })
	}
	return server
}

// createSecret creates a Secret, and checks that etcd has only its ciphertext. It returns the key
// id, which it finds there too.
func (k *controlPlane) createSecret(name string) (keyID string) {
	k.mustCall("POST", k.api+secretsPath, fmt.Sprintf("{metadata: {name: %s}, stringData: {password: password %[1]s}}", name))
	var found struct{ KVs []struct{ Value []byte } }
	query := must(json.Marshal(map[string][]byte{"key": []byte("/registry/secrets/kube-system/" + name)}))
	k.ok(json.Unmarshal([]byte(k.mustCall("POST", k.etcd+"/v3/kv/range", string(query))), &found))
	stored, key := string(found.KVs[0].Value), must(k.cluster.KMS().Metadata(k.ctx, k.rootKey))
	keyID = key.ID + "/" + key.KeyVersion.ID
	require.True(k, strings.HasPrefix(stored, "k8s:enc:kms:v2:tumbler:"), "etcd has %q", stored)
	require.NotContains(k, stored, "password")
	require.Contains(k, stored, keyID)
	return keyID
}

func (k *controlPlane) mustCall(method, url, body string) string {
	return must(k.call(method, url, body))
}

func (k *controlPlane) call(method, url, body string) (string, error) {
	request := must(http.NewRequestWithContext(daemon.Context(k.T), method, url, strings.NewReader(body)))
	if strings.HasPrefix(url, k.api) {
		request.Header = http.Header{"Authorization": {"Bearer token"}, "Content-Type": {"application/yaml"}}
	}
	answer, err := k.http.Do(request)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if answer.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %s", method, url, answer.Status, text)
	}
	return string(text), err
}
