package operations_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/node"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestOnlyABackupThatCanBeRestoredCounts sets all machines back, and replaces the administrators
// and the sealing key. Then the newest backup and the lost one must give a cluster with all keys.
func TestOnlyABackupThatCanBeRestoredCounts(t *testing.T) {
	level.CI(t)
	t.Parallel()
	s := &scheduleTest{t: t, dir: t.TempDir()}
	c := harness.NewCluster(t, 1, 1, func(c *harness.Cluster) {
		c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 1, new_keys_within: 1s, to: %q}\n", s.dir))
	})
	s.Cluster = c
	var last client.NodeBackups
	waitForNext := func() {
		last = s.waitFor("a new backup", func(b client.NodeBackups) bool { return b.File != last.File && b.Index > 0 })
	}
	addKey := func() *harness.Keys {
		before, keys := last.Keys, c.MustCreateKeys(1)
		waitUntilSaved(t, c)
		last = s.waitFor("a backup of the key", func(b client.NodeBackups) bool { return b.Keys > before })
		return keys
	}
	snapshot := t.TempDir()
	whileStopped := func(script string) {
		c.Stop(c.All()...)
		for _, n := range c.Nodes {
			n.Flags = []string{"--accept-copy"} // a hypervisor keeps the inodes
			require.NoError(t, exec.CommandContext(t.Context(), "sh", "-c", script, "sh", n.DataDir(), filepath.Join(snapshot, fmt.Sprint(n.Number))).Run())
		}
		c.Start(c.All()...)
		c.WaitReady()
	}

	whileStopped(`cp -a "$1" "$2"`)
	waitForNext()
	precious := addKey()
	lost := last.File
	whileStopped(`rm -r "$1" && mv "$2" "$1"`)
	last = s.waitFor("a finding", func(b client.NodeBackups) bool {
		return b.OtherHistory.Location == lost && b.File != lost && b.Index > 0
	})
	later := addKey()
	for range 3 {
		addKey()
	}

	for _, name := range []string{"Dora", "Emil"} {
		c.MustRun("tke", "sigkey-add", "--name", name)
		c.MustRun("tke", "cryptounit-admin-add", "--administrator", name, "--keynum", "Alice,Bob")
		waitForNext()
	}
	for _, name := range []string{"Alice", "Bob"} {
		c.MustRun("tke", "cryptounit-admin-rm", "--administrator", name, "--keynum", "Dora,Emil", "--yes")
		waitForNext()
	}
	c.ReplaceFile("new.key", node.NewSealingKey())
	require.NoError(t, os.Chmod(c.Path("new.key"), 0o600))
	c.ReplaceFile("node-2/sealing.key", c.ReadFile("new.key")+"\n"+c.ReadFile("node-2/sealing.key"))
	whileStopped("true")
	waitForNext()
	c.WaitForOutput("backups of another history", "cluster", "status")
	c.WaitForOutput("changes that the cluster lacks", "cluster", "backup", "list")

	restored := c.NewDrill(t)
	c.Kill(c.All()...)
	c.MustRun("cluster", "backup", "restore", last.File, "--keys-from", lost, "--lost", "--yes", "--keynum", "Dora,Emil",
		"--config", restored.Node(2).Path("node.yaml"), "--sealing-key", c.Path("new.key"))
	restored.Start(2)
	restored.ReplaceNode(1)
	restored.JoinWithoutWaiting(1)
	restored.MustRun("tke", "enroll", "--units", "1", "--yes", "--keynum", "Dora,Emil")
	restored.MustRun("tke", "auto-recover", "--keynum", "Dora,Emil")
	restored.WaitReady()
	precious.In(restored).MustUnwrapAll()
	later.In(restored).MustUnwrapAll()
}
