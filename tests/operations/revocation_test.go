package operations_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestTheLeadersCertificateIsRevokedDuringARotation follows docs/operate/certificates.md.
func TestTheLeadersCertificateIsRevokedDuringARotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 2, 1)
	keys, dir := c.MustCreateKeys(20), "--dir="+c.Path("pki")
	mustFail := func(want string, args ...string) {
		t.Helper()
		if out, err := c.Run(args...); err == nil || !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
			t.Fatalf("tumbler %v should fail with %q: %v\n%s", args, want, err, out)
		}
	}
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.TransferLeadership(1)
	c.WaitForOutput(`"node": 1`, "pki", "revoked", "--output", "json")
	mustFail("give the address of another node", "pki", "revoke", "node-1", dir, "--yes", "--address", c.Node(1).Address())

	c.Stop(3)
	mustFail("1 of 3 members with a vote answer", "pki", "revoke", "node-1", dir, "--yes")
	c.MustRun("pki", "client", "--name", "alice", dir)
	var result client.RevokeResult
	out := c.MustRun("pki", "revoke", "alice", dir, "--yes", "--output", "json")
	if err := json.Unmarshal([]byte(out[strings.Index(out, "{"):]), &result); err != nil || !slices.Equal(result.Unconfirmed, []uint32{3}) {
		t.Errorf("the command should name the node that is down: %s", out)
	}
	c.Start(3)
	c.WaitReady()
	mustFail("Either it is revoked", "cluster", "members", "--address", c.Node(3).Address(), "--cert", c.Path("pki/client-alice.pem"), "--key", c.Path("pki/client-alice.key"))

	c.TransferLeadership(1)
	keys.MustUnwrapAll() // so that nodes have read leases
	c.MustRun("pki", "revoke", "node-1", dir, "--yes", "--keynum", "1,2")
	c.WaitFor("node 1 to say why it does not serve", func() (bool, string) {
		status, err := c.Admin(1).Status(t.Context())
		return status.Cluster.Leader == 0 && strings.Contains(status.Node.NotReady, "node 1 is revoked"), fmt.Sprint(status.Node, err)
	})
	c.WaitForOutput("the certificate of node 1 is revoked", "cluster", "status", "--address", c.Node(2).Address())
	mustFail("no majority of nodes would remain", "pki", "revoke", "node-2", dir, "--yes")

	c.MustRun("pki", "renew", "node-1", "--new-key", dir)
	c.WaitReady()
	c.MustCompleteRotation(keys)
}

// TestAChangeOfTheCA follows docs/operate/certificates.md. An open connection of the old CA must
// end, and the client of the PKCS #11 module must go on without a restart.
func TestAChangeOfTheCA(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 1, 1)
	c.ReplaceFile("module.key", c.APIKey)
	c.ReplaceFile("module.yaml", fmt.Sprintf("nodes: [%q]\nca: pki/ca.pem\napi_key_file: module.key\n", c.Node(1).GREP11Address()))
	config, err := moduleclient.ReadConfig(c.Path("module.yaml"))
	require.NoError(t, err)
	module, err := moduleclient.New(config)
	require.NoError(t, err)
	defer module.Close()
	listTokens := func() error {
		return module.Anonymous.Call(moduleclient.Tokens+"ListTokens", &wire.Empty{}, &wire.TokenList{})
	}
	require.NoError(t, listTokens())
	old := c.Admin(1)
	_, err = old.Members(t.Context())
	require.NoError(t, err)

	for _, args := range [][]string{{"init"}, {"client", "--name=admin"}, {"node", "--number=1"}, {"node", "--number=2"}} {
		c.MustRun(slices.Concat([]string{"pki"}, args, []string{"--dir", c.Path("new")})...)
	}
	c.ReplaceFile("pki/ca.pem", c.ReadFile("pki/ca.pem")+c.ReadFile("new/ca.pem"))
	for _, name := range []string{"node-1.key", "node-1.pem", "node-2.key", "node-2.pem", "client-admin.key", "client-admin.pem", "ca.pem"} {
		c.ReplaceFile("pki/"+name, c.ReadFile("new/"+name))
	}
	c.WaitFor("the connection of the old CA to be closed", func() (bool, string) {
		_, err := old.Members(t.Context())
		return errors.Is(err, client.ErrCertificateRejected), fmt.Sprint(err)
	})
	require.NoError(t, listTokens())
	c.Stop(1) // so that the module must connect again
	c.Start(1)
	require.NoError(t, listTokens())
}
