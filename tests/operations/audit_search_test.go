package operations_test

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestAnAuditorSearchesAndFollowsAllNodes also reads what the nodes send to standard output.
func TestAnAuditorSearchesAndFollowsAllNodes(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1, harness.Configuration("audit_sinks: [{name: out, type: stdout}]"))
	c.MustRun("pki", "client", "--dir", c.Path("pki"), "--role", "auditor", "--name", "carol")
	show := []string{"audit", "show", "--wide", "--address", c.Node(3).Address(), "--cert", c.Path("pki/client-carol.pem"), "--cert-key", c.Path("pki/client-carol.key")}
	key, err := c.KMS(1).Create(t.Context(), client.CreateKeyRequest{Name: "orders", Aliases: []string{"orders"}})
	require.NoError(t, err)
	wrap := func(node uint32) {
		_, err := c.KMS(node).Wrap(t.Context(), key.ID, nil)
		require.NoError(t, err)
	}
	nodesAndActions := func(out string) (rows []string) {
		for _, m := range regexp.MustCompile(`(?m)^\S+Z +(\d) .* (keys\.\w+) `).FindAllStringSubmatch(out, -1) {
			rows = append(rows, m[1]+" "+m[2])
		}
		return rows
	}
	wrap(1)
	wrap(2)
	require.ElementsMatch(t, []string{"1 keys.create", "1 keys.wrap", "2 keys.wrap"}, nodesAndActions(c.MustRun(append(show, "--key", "orders", "--outcome", "done")...)))
	require.Contains(t, c.MustRun(append(show, "--caller", "carol")...), "key=orders&outcome=done")

	output, err := os.Create(c.Path("followed"))
	require.NoError(t, err)
	defer output.Close()
	follow := exec.CommandContext(t.Context(), c.Binary(), append(show, "--follow", "--since", "1h")...)
	follow.Env, follow.Stdout, follow.Stderr = slices.Concat(os.Environ(), c.Environment()), output, output
	require.NoError(t, follow.Start())
	followed := func(text string, count int) {
		c.WaitFor("--follow to show "+text, func() (bool, string) {
			out := c.ReadFile("followed")
			return strings.Count(out, text) == count, out
		})
	}
	followed("keys.wrap", 2)
	c.Kill(2)
	followed("the log of node 2 cannot be searched", 1)
	out, err := c.Run(append(show, "--action", "keys.wrap")...)
	require.ErrorContains(t, err, "exit status 3", out)
	require.Equal(t, []string{"1 keys.wrap"}, nodesAndActions(out))
	c.Start(2)
	c.WaitReady()
	wrap(2)
	followed("keys.wrap", 3)
	require.NoError(t, follow.Process.Signal(os.Interrupt))
	require.NoError(t, follow.Wait())
	require.NotContains(t, c.ReadFile("followed"), "/admin/v1/audit")

	units, err := c.Admin(1).Units(t.Context())
	require.NoError(t, err)
	c.Stop(2) // it sends the end of its log. Its standard output and its own log are in one file
	sent := c.Node(2).Path("log")
	require.Contains(t, c.MustRun("audit", "verify", "--fingerprint", units.Units[1].Identity, sent), "File 1 was not closed")
	require.Equal(t, []string{"2 keys.wrap", "2 keys.wrap"}, nodesAndActions(c.MustRun("audit", "show", "--wide", "--key", key.ID[:8], sent)))
}
