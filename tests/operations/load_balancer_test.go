package operations_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/cli/devcluster"
	"tumbler/cryptounit/mechanism"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/daemon"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

const (
	haproxyProgram = "/usr/sbin/haproxy"
	balancerName   = "keys.example.com"
)

// TestCallsGoOnBehindALoadBalancer runs configs/haproxy.cfg. Clients begin their work on node 1,
// continue it on node 2 when node 1 is killed, and then call throughout a rotation.
func TestCallsGoOnBehindALoadBalancer(t *testing.T) {
	level.CI(t)
	need.Programs(t, haproxyProgram)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1, harness.WithKMIP)
	addName := func(number uint32) {
		c.MustRun("pki", "renew", fmt.Sprint("node-", number), "--dir", c.Path("pki"), "--host", balancerName)
		c.Hangup(number)
	}
	b := startBalancer(t, c)
	b.waitUntil(1, "DOWN") // no certificate has the balancer's name yet
	b.waitUntil(2, "DOWN")
	addName(1)
	b.waitUntil(1, "UP")
	clients := []func() error{b.unwrapper(), b.operator(), b.browser(), b.digester(), b.kmipReader()}
	callAll := func() (err error) {
		for _, call := range clients {
			err = errors.Join(err, call())
		}
		return err
	}
	require.NoError(t, callAll())

	addName(2)
	b.waitUntil(2, "UP")
	c.Kill(1)
	b.waitUntil(1, "DOWN")
	c.WaitFor("node 2 to serve all clients", func() (bool, string) { // an election may still run
		err := callAll()
		return err == nil, fmt.Sprint(err)
	})

	c.Start(1)
	b.waitUntil(1, "UP")
	c.StartRotation("--policy", "online")
	c.WaitRotation(2, "the rotation to complete", func(s client.RotationStatus) bool {
		require.NoError(t, callAll(), "in state %s", s.State)
		return s.State == client.StateComplete
	})
}

// balancer is a running HAProxy. Each of its methods for a client begins some work through HAProxy,
// and returns a call that depends on that work.
type balancer struct {
	t       *testing.T
	cluster *harness.Cluster
	process *daemon.Daemon
	front   *devcluster.Node // has the addresses at which HAProxy listens
}

// startBalancer changes only the addresses, the path of the CA and the user in the configuration.
func startBalancer(t *testing.T, c *harness.Cluster) balancer {
	shipped, err := os.ReadFile("../../configs/haproxy.cfg")
	require.NoError(t, err)
	base, err := harness.FreeBasePort(1)
	require.NoError(t, err)
	front, text := &devcluster.Node{Host: "127.0.0.1", Port: base + 10}, string(shipped)
	replace := func(old, with string) {
		require.Contains(t, text, old)
		text = strings.ReplaceAll(text, old, with)
	}
	replace("user haproxy\n    group haproxy", "")
	replace("/etc/haproxy/ca.pem", c.Path("pki/ca.pem"))
	replace("bind :8443", "bind "+front.Address())
	replace("bind :8445", "bind "+front.GREP11Address())
	replace("bind :5696", "bind "+front.KMIPAddress())
	for _, number := range c.Operational() {
		name, n := fmt.Sprintf("node-%d.example.com", number), &devcluster.Node{Host: "127.0.0.1", Port: c.Node(number).Port}
		replace(name+":8443 port 8446", n.Address()+strings.Replace(n.HealthAddress(), "127.0.0.1:", " port ", 1))
		replace(name+":8445", n.GREP11Address())
		replace(name+":5696", n.KMIPAddress())
	}
	require.NotContains(t, text, ".example.com:")
	require.NoError(t, os.WriteFile(c.Path("haproxy.cfg"), []byte(text), 0o600))
	return balancer{t, c, daemon.Start(t, exec.Command(haproxyProgram, "-dW", "-f", c.Path("haproxy.cfg"))), front} // -dW: a warning is an error
}

// waitUntil waits until HAProxy has last reported a node as UP, or as DOWN, for all three ports.
func (b balancer) waitUntil(number uint32, state string) {
	b.t.Helper()
	b.process.WaitFor(b.t, func() error {
		log := b.process.Log()
		for _, port := range []string{"api", "grep11", "kmip"} {
			reports := strings.Split(log, fmt.Sprintf("Server %s/node-%d is ", port, number))
			if !strings.HasPrefix(reports[len(reports)-1], state) {
				return fmt.Errorf("%s/node-%d is not %s", port, number, state)
			}
		}
		return nil
	})
}

func (b balancer) unwrapper() func() error {
	c := b.cluster
	keys, err := client.NewKMS(client.KMSConfig{Config: c.ClientConfig(b.front), APIKey: c.APIKey, Instance: c.Instance})
	require.NoError(b.t, err)
	b.t.Cleanup(keys.Close)
	id, dataKey := c.MustCreateKeys(1).ID(0), []byte("0123456789abcdef")
	wrapped, err := keys.Wrap(b.t.Context(), id, dataKey)
	require.NoError(b.t, err)
	return func() error {
		got, err := keys.Unwrap(b.t.Context(), id, wrapped.Ciphertext)
		if err == nil {
			require.Equal(b.t, dataKey, got.Plaintext)
		}
		return err
	}
}

// operator needs its client certificate to reach the node.
func (b balancer) operator() func() error {
	admin, err := client.New(b.cluster.ClientConfig(b.front))
	require.NoError(b.t, err)
	b.t.Cleanup(admin.Close)
	return func() error {
		_, err := admin.Overview(b.t.Context())
		return err
	}
}

// browser signs in once, and verifies the balancer's name in each node's certificate.
func (b balancer) browser() func() error {
	jar, err := cookiejar.New(nil)
	require.NoError(b.t, err)
	transport := b.cluster.Transport()
	transport.TLSClientConfig.ServerName = balancerName
	browser, home := &http.Client{Transport: transport, Jar: jar, Timeout: time.Minute}, "https://"+b.front.Address()+"/ui/"
	answer, err := browser.PostForm(home+"signin", url.Values{"key": {b.cluster.APIKey}})
	require.NoError(b.t, err)
	answer.Body.Close()
	return func() error {
		answer, err := browser.Get(home)
		if err != nil {
			return err
		}
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK || answer.Request.URL.String() != home {
			return fmt.Errorf("the browser got %s from %s", answer.Status, answer.Request.URL)
		}
		return nil
	}
}

// digester begins a multi-part operation of GREP11, which each call finishes.
func (b balancer) digester() func() error {
	grep11, err := moduleclient.New(moduleclient.Config{
		Nodes: []string{b.front.GREP11Address()}, CA: b.cluster.ReadFile("pki/ca.pem"),
		APIKey: moduleclient.APIKey{Secret: b.cluster.APIKey}, Timeout: time.Minute,
	})
	require.NoError(b.t, err)
	b.t.Cleanup(grep11.Close)
	call := func(method string, in, out any) error {
		return grep11.Anonymous.Call(moduleclient.Crypto+method, in, out)
	}
	var begun wire.DigestInitResponse
	var updated wire.DigestUpdateResponse
	data := []byte("the first part")
	require.NoError(b.t, call("DigestInit", &wire.DigestInitRequest{Mech: &wire.Mechanism{Mechanism: mechanism.Number("CKM_SHA256")}}, &begun))
	require.NoError(b.t, call("DigestUpdate", &wire.DigestUpdateRequest{State: begun.State, Data: data}, &updated))
	return func() error {
		var got wire.DigestFinalResponse
		err := call("DigestFinal", &wire.DigestFinalRequest{State: updated.State}, &got)
		if want := sha256.Sum256(data); err == nil {
			require.Equal(b.t, want[:], got.Digest)
		}
		return err
	}
}

// kmipReader connects anew for each operation, with its client certificate.
func (b balancer) kmipReader() func() error {
	identity, authorities := b.cluster.NewKMIPAdapter("orders"), b.cluster.Transport().TLSClientConfig.RootCAs
	do := func(operation store.Operation, payload ...ttlv.Item) (ttlv.Item, error) {
		conn, err := kc.Dial(b.front.KMIPAddress(), authorities, identity)
		if err != nil {
			return ttlv.Item{}, err
		}
		defer conn.Close()
		return conn.Do(operation, payload...)
	}
	secret := []byte("a password")
	registered, err := do(store.Register, kc.NewSecret(secret)...)
	require.NoError(b.t, err)
	return func() error {
		got, err := do(store.Get, registered.Field(ttlv.UniqueIdentifier))
		if err == nil {
			require.Equal(b.t, secret, kc.Material(got))
		}
		return err
	}
}
