package harness

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/fsm"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/stolenfiles"
)

// Admin returns an operator's client for the nodes with these numbers. Without numbers the client
// uses all nodes that can answer.
func (c *Cluster) Admin(numbers ...uint32) *client.Client {
	c.t.Helper()
	admin, err := client.New(c.ClientConfig(c.answering(numbers...)...))
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(admin.Close)
	return admin
}

// KMS returns a client that uses keys on the nodes with these numbers. Without numbers the client
// uses all operational nodes that can answer.
func (c *Cluster) KMS(numbers ...uint32) *client.KMS {
	c.t.Helper()
	nodes := c.Serving()
	if len(numbers) > 0 {
		nodes = c.answering(numbers...)
	}
	keys, err := client.NewKMS(client.KMSConfig{Config: c.ClientConfig(nodes...), APIKey: c.APIKey, Instance: c.Instance})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(keys.Close)
	return keys
}

// Serving returns the operational nodes that can answer, or else all nodes that can.
func (c *Cluster) Serving() []*devcluster.Node {
	c.t.Helper()
	isSilent := func(number uint32) bool { return !c.Node(number).canAnswer() }
	return c.answering(slices.DeleteFunc(c.Operational(), isSilent)...)
}

// Transport returns an HTTP transport that trusts the CA of the cluster.
func (c *Cluster) Transport() *http.Transport {
	c.t.Helper()
	pem, err := os.ReadFile(c.Path("pki/ca.pem"))
	if err != nil {
		c.t.Fatal(err)
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(pem)
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities, MinVersion: tls.VersionTLS13}, MaxIdleConnsPerHost: 32}
	c.t.Cleanup(transport.CloseIdleConnections)
	return transport
}

// KeyProtectClient returns IBM's Key Protect client, connected to one node. That client gets its
// tokens through http.DefaultTransport, so KeyProtectClient makes http.DefaultTransport trust the
// CA of the cluster until the test ends. The test must not be parallel.
func (c *Cluster) KeyProtectClient(number uint32) *kp.Client {
	c.t.Helper()
	was, transport := http.DefaultTransport, c.Transport()
	http.DefaultTransport = transport
	c.t.Cleanup(func() { http.DefaultTransport = was })
	base := "https://" + c.Node(number).Address()
	published, err := kp.New(kp.ClientConfig{
		BaseURL: base, TokenURL: base + "/identity/token", APIKey: c.APIKey, InstanceID: c.Instance, Timeout: 30,
	}, transport)
	if err != nil {
		c.t.Fatal(err)
	}
	return published
}

// GREP11 returns a caller of a node's GREP11 port, with the cluster's first API key. Its connection
// ends with the test.
func (c *Cluster) GREP11(number uint32) *moduleclient.Caller {
	c.t.Helper()
	made, err := moduleclient.New(moduleclient.Config{
		Nodes: []string{fmt.Sprintf("127.0.0.1:%d", c.Node(number).Port+client.GREP11PortOffset)}, CA: c.ReadFile("pki/ca.pem"),
		APIKey: moduleclient.APIKey{Secret: c.APIKey}, Timeout: time.Minute,
	})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(made.Close)
	return made.Anonymous
}

// Environment returns the environment variables that make the program use the nodes that can
// answer, and the directory of the administrators' workstation.
func (c *Cluster) Environment() []string {
	access := c.ClientConfig(c.answering()...)
	return append(c.Env(), "TUMBLER_ADDRESS="+strings.Join(access.Addresses, ","))
}

// Binary returns the path of the program with which tests run commands. It has no race detector,
// which would make each command three times slower. The tests of package cli run the same commands
// with the race detector.
func (c *Cluster) Binary() string {
	plain := os.Getenv(binaryWithoutRaceEnv)
	switch {
	case c.CommandProgram != "":
		return c.CommandProgram
	case level.Race && plain != "":
		return plain
	default:
		return c.nodeBinary
	}
}

// Run runs a tumbler command as an administrator, and returns its standard output and standard
// error together.
func (c *Cluster) Run(args ...string) (string, error) {
	c.t.Helper()
	command := exec.CommandContext(c.t.Context(), c.Binary(), args...)
	passwords := []string{"TUMBLER_SIGKEY_PASSWORD=" + c.sigKeyPassword, "TUMBLER_KEYPART_PASSWORD=" + c.keyPartPassword}
	command.Env = slices.Concat(os.Environ(), c.Environment(), passwords, c.CommandEnv)
	var out bytes.Buffer
	command.Stdout, command.Stderr = &out, &out
	err := command.Run()
	return out.String(), err
}

// WaitForOutput runs a command again and again until it prints text, whatever its exit code is. Use
// it for what a node learns from the others only after a while.
func (c *Cluster) WaitForOutput(text string, args ...string) {
	c.t.Helper()
	c.WaitFor(fmt.Sprintf("tumbler %s to print %q", strings.Join(args, " "), text), func() (bool, string) {
		out, _ := c.Run(args...)
		return strings.Contains(strings.Join(strings.Fields(out), " "), text), out // the command may break a line anywhere
	})
}

// WaitForSuccess runs a command again and again until its exit code is 0. `cluster status` needs
// that after a restart, because what nodes know about each other can be a second old.
func (c *Cluster) WaitForSuccess(args ...string) {
	c.t.Helper()
	c.WaitFor(fmt.Sprintf("tumbler %s to succeed", strings.Join(args, " ")), func() (bool, string) {
		out, err := c.Run(args...)
		return err == nil, out
	})
}

// MustRun runs a command like Run, and fails the test if the command fails.
func (c *Cluster) MustRun(args ...string) string {
	c.t.Helper()
	out, err := c.Run(args...)
	if err != nil {
		c.t.Fatalf("tumbler %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return out
}

// ProposeFromCompromisedHost proposes a Raft log entry to the leader with the certificate of node
// `as`, as an attacker on the machine of that node can do. The error says why the cluster rejected
// the entry.
func (c *Cluster) ProposeFromCompromisedHost(as uint32, data []byte) error {
	c.t.Helper()
	host, err := stolenfiles.ReadNode(c.Path(fmt.Sprintf("pki/node-%d", as)), c.Node(as).DataDir())
	if err != nil {
		c.t.Fatal(err)
	}
	transport := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		return host.Dial(ctx, address, &tls.Config{NextProtos: []string{"h2"}})
	}}
	defer transport.CloseIdleConnections()
	body := append(binary.BigEndian.AppendUint64(nil, uint64(len(data))), data...)
	url := fmt.Sprintf("https://localhost:%d/rpc/propose", c.Node(c.Leader()).Port+1)
	request, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		c.t.Fatal(err)
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK || len(answer) < commitNoticeSize {
		c.t.Fatalf("the leader answered %d, %q, %v", response.StatusCode, answer, err)
	}
	_, err = fsm.DecodeResult(answer[:len(answer)-commitNoticeSize])
	return err
}

// commitNoticeSize is the size of the commit notice at the end of each answer of the leader, in
// bytes.
const commitNoticeSize = 24
