package operations_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	store "tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func takeKeysFrom(backup string, flags ...string) []string {
	return append([]string{"cluster", "backup", "take-keys", backup}, flags...)
}

func mustNotTake(t *testing.T, c *harness.Cluster, why string, args ...string) {
	t.Helper()
	out, err := c.Run(args...)
	require.Error(t, err, out)
	require.Contains(t, strings.Join(strings.Fields(out+err.Error()), " "), why)
}

func TestAClusterThatWasSetBackTakesItsKeys(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c, snapshot := harness.NewCluster(t, 1, 1, harness.WithKMIP), t.TempDir()
	whileStopped := func(script string) {
		c.Stop(c.All()...)
		for _, n := range c.Nodes {
			n.Flags = []string{"--accept-copy"} // a hypervisor keeps the inodes
			require.NoError(t, exec.CommandContext(t.Context(), "sh", "-c", script, "sh", n.DataDir(), filepath.Join(snapshot, fmt.Sprint(n.Number))).Run())
		}
		c.Start(c.All()...)
		c.WaitReady()
	}
	identity := c.NewKMIPAdapter("db")
	db := kmipClient{t, c, identity}
	whileStopped(`cp -a "$1" "$2"`)
	precious, object, lost, file := c.MustCreateKeys(2), db.register("secret"), c.Path("lost"), c.Path("keys.order")
	material := func() []byte {
		answer, err := c.DialKMIP(1, identity).Do(store.Get, object)
		require.NoError(t, err)
		return kmipclient.Material(answer)
	}
	secret := material()
	c.MustRun("cluster", "backup", "save", lost)
	whileStopped(`rm -r "$1" && mv "$2" "$1"`)

	mustNotTake(t, c, "give --maybe-deleted", takeKeysFrom(lost, "--dry-run")...)
	mustNotTake(t, c, "--yes", takeKeysFrom(lost)...)
	c.MustRun(takeKeysFrom(lost, "--maybe-deleted", "--order", file, "--keynum", "Alice")...)
	mustNotTake(t, c, "1 of 2 signatures", "tke", "order", "submit", file)
	c.ReplaceFile("changed.order", strings.Replace(c.ReadFile("keys.order"), "key-1", "key-7", 1))
	mustNotTake(t, c, "other keys", "tke", "order", "sign", c.Path("changed.order"), "--keynum", "Bob", "--yes")
	require.Contains(t, c.MustRun("tke", "order", "sign", file, "--keynum", "Bob", "--yes"), precious.ID(1))
	require.Contains(t, c.MustRun("tke", "order", "submit", file), "Taken (3)")
	precious.MustUnwrapAll()
	require.Equal(t, secret, material())
	require.Contains(t, c.MustRun(takeKeysFrom(lost, "--output", "json")...), `"taken": []`)
	c.MustHaveEqualDigests()
}

func TestADiskThatIsFoundAfterARestoreAndARotationGivesItsKeys(t *testing.T) {
	level.CI(t)
	t.Parallel()
	old, ctx := harness.NewCluster(t, 1, 1), t.Context()
	id, found := old.MustCreateKeys(1).ID(0), old.Path("found")
	old.MustRun("cluster", "backup", "save", "--unit", "2", old.Path("backup"))
	old.MustRun("kms", "key", "rotate", id)
	wrapped, err := old.KMS().Wrap(ctx, id, nil)
	require.NoError(t, err)
	precious, late, c := old.MustCreateKeys(2), old.MustCreateKeys(1).ID(0), old.NewDrill(t)
	old.Kill(old.All()...)
	old.MustRun("cluster", "backup", "restore", old.Path("backup"), "--lost", "--yes",
		"--config", c.Node(2).Path("node.yaml"), "--sealing-key", old.Node(2).Path("sealing.key"))
	c.Start(2)
	c.ReplaceNode(1)
	c.JoinWithoutWaiting(1)
	c.MustRun("tke", "enroll", "--units", "1", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	c.MustRun("kms", "key", "rotate", id)
	old.MustRun("cluster", "backup", "save", found, "--config", old.Node(1).Path("node.yaml"))
	c.StartRotation("--hold")
	c.WaitRotationState("rewrapped")
	mustNotTake(t, c, "an order is still open", takeKeysFrom(found, "--yes")...)
	c.MustCancelRotation()
	c.MustRun("tke", "auto-mk-rotate")

	out := c.MustRun(takeKeysFrom(found, "--yes", "--skip", late)...)
	require.Contains(t, out, "version 2 of key "+id)
	require.NotContains(t, out, "becomes the current version")
	c.MustRun("tke", "auto-mk-rotate", "--after-break-in")
	precious.In(c).MustUnwrapAll()
	opened, err := c.KMS().Unwrap(ctx, id, wrapped.Ciphertext)
	require.NoError(t, err)
	require.Equal(t, wrapped.Plaintext, opened.Plaintext)
	c.MustRun("cluster", "exposed", "--kind", "own-keys", "--wait")
	mustNotTake(t, c, "restore the backup for practice", takeKeysFrom(found, "--yes")...)
	c.MustHaveEqualDigests()
}
