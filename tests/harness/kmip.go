package harness

import (
	"bytes"
	"fmt"
	"os"
	"time"

	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/kmipclient"
)

// WithKMIP is an option of NewCluster. The operational nodes serve KMIP, at Node.KMIPAddress.
func WithKMIP(c *Cluster) {
	for _, number := range c.Operational() {
		if err := ServeKMIP(c.Node(number).Node); err != nil {
			c.t.Fatal(err)
		}
	}
}

// ServeKMIP adds the port of KMIP to the configuration of a node.
func ServeKMIP(n *devcluster.Node) error {
	path := n.Path("node.yaml")
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return os.WriteFile(path, bytes.Replace(text, []byte("listen: {"), fmt.Appendf(nil, "listen: {kmip: %d, ", n.KMIPPort()), 1), 0o600)
}

// DialKMIP connects to a node's port of KMIP. The connection ends with the test.
func (c *Cluster) DialKMIP(number uint32, as kmipclient.Identity) *kmipclient.Conn {
	c.t.Helper()
	conn, err := kmipclient.Dial(c.Node(number).KMIPAddress(), c.Transport().TLSClientConfig.RootCAs, as)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// NewKMIPAdapter creates a root key and an adapter with this name, and returns a client of it.
func (c *Cluster) NewKMIPAdapter(name string) kmipclient.Identity {
	c.t.Helper()
	c.MustRun("kms", "key", "create", name, "--alias", name)
	keys, identity := c.KMS(), kmipclient.NewIdentity(name, time.Now().AddDate(100, 0, 0))
	_, err := keys.CreateKMIPAdapter(c.t.Context(), name, "", name)
	if err == nil {
		_, err = keys.AddKMIPCertificate(c.t.Context(), name, name, identity.PEM)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return identity
}
