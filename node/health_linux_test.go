package node

import (
	"bufio"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/tests/fixtures/need"
)

// TestHealthPortForOtherMachines calls the health port at an address that is not loopback, in a
// network namespace of its own. The node's certificate has expired.
func TestHealthPortForOtherMachines(t *testing.T) {
	need.Programs(t, "ip")
	n := newTestNode(t)
	handler, err := healthHandler(n)
	if err != nil {
		t.Fatal(err)
	}
	credentials := expiredCredentials(t, n.config.TLS)

	const outside = "192.0.2.1"
	runtime.LockOSThread() // only this thread is in the namespace. It ends with the test
	if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
		t.Skipf("cannot create a network namespace: %v. Run this test as root", err)
	}
	if out, err := exec.Command("sh", "-c", "ip link set lo up && ip address add "+outside+"/32 dev lo").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for i, host := range []string{"0.0.0.0", outside} {
		port := 8446 + i
		servers, err := startHealthServers(Listen{HealthHost: host, Health: port}, handler, credentials, hclog.NewNullLogger())
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range servers {
			defer s.close(time.Second)
		}
		for _, call := range []struct{ scheme, host, path, want string }{
			{"https", outside, "/healthz", "200 closed"},
			{"https", outside, "/metrics", "tumbler_serves_keys 0"},
			{"https", outside, "/readyz", `503 closed {"reason":"to see the reason`},
			{"https", outside, "/readyz/keys", `503 closed {"reason":"to see the reason`},
			{"http", outside, "/healthz", "This port needs HTTPS"},
			{"http", "127.0.0.1", "/readyz", `503 open {"reason":"` + cluster.ErrNotBootstrapped.Error()},
			{"https", "127.0.0.1", "/healthz", "200 open"},
		} {
			url := fmt.Sprintf("%s://%s:%d%s", call.scheme, call.host, port, call.path)
			if got := getInThisThread(t, url); !strings.Contains(got, call.want) {
				t.Errorf("with health_host %s, %s answers %q, want %q", host, url, got, call.want)
			}
		}
	}
}

// expiredCredentials returns the credentials of a node whose certificate has expired while it runs.
func expiredCredentials(t *testing.T, files TLS) *cluster.CertReloader {
	t.Helper()
	credentials, err := cluster.NewCertReloader(nil, func() (*tls.Config, error) {
		pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
		if err != nil {
			return nil, err
		}
		pair.Leaf.NotAfter = time.Now().Add(-time.Second)
		pair.Certificate[0], err = x509.CreateCertificate(rand.Reader, pair.Leaf, pair.Leaf, pair.Leaf.PublicKey, pair.PrivateKey)
		return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, ClientAuth: tls.RequireAnyClientCert}, err
	}, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	return credentials
}

// getInThisThread returns the status of an answer, whether the connection stays open, and the body.
// An http.Client would connect in another thread.
func getInThisThread(t *testing.T, url string) string {
	t.Helper()
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("tcp", request.URL.Host)
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	if request.URL.Scheme == "https" {
		conn = tls.Client(conn, &tls.Config{InsecureSkipVerify: true, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			t.Error("the port asks for a client certificate")
			return &tls.Certificate{}, nil
		}})
	}
	if err := request.Write(conn); err != nil {
		return err.Error()
	}
	answer, err := http.ReadResponse(bufio.NewReader(conn), request)
	if err != nil {
		return err.Error()
	}
	body, _ := io.ReadAll(answer.Body) // the caller checks what has arrived
	return fmt.Sprintf("%d %s %s", answer.StatusCode, map[bool]string{true: "closed", false: "open"}[answer.Close], body)
}
