package operations_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestReplacingRecoveryNodesKeepsRetiredKeys replaces both recovery nodes, one after the other. The
// file of a new unit must then restore a backup from before a rotation. In between, each command
// that would remove the last copy of a master key must name the backups that need it.
func TestReplacingRecoveryNodesKeepsRetiredKeys(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	dir := t.TempDir()
	c := harness.NewCluster(t, 1, 2, func(c *harness.Cluster) {
		schedule := fmt.Sprintf("\nbackup: {every: 1h, keep: 2, to: %q}\n", dir)
		c.ReplaceFile("node-1/node.yaml", c.ReadFile("node-1/node.yaml")+schedule)
	})
	c.TransferLeadership(1)
	keys := c.MustCreateKeys(3)
	save := func(name string, flags ...string) string {
		path := filepath.Join(dir, name)
		c.MustRun(append([]string{"cluster", "backup", "save", path}, flags...)...)
		return path
	}
	old := save("old")
	c.MustRun("tke", "auto-mk-rotate")
	unwanted := save("unwanted")
	c.MustRun("tke", "auto-mk-rotate")
	current := save("current")
	retired := retiredKeys(t, c)
	// mustName checks that a command has named this backup, none of the other two, and the limit.
	mustName := func(t *testing.T, backup, out string) {
		t.Helper()
		for _, path := range []string{old, unwanted, current} {
			require.Equal(t, path == backup, strings.Contains(out, "node 1: "+path+" ("), "%s in:\n%s", path, out)
		}
		require.Contains(t, strings.Join(strings.Fields(out), " "), "cannot know of backups that were saved or copied")
	}
	declined := func(t *testing.T, args ...string) string {
		t.Helper()
		out, err := c.Run(args...)
		require.Error(t, err)
		require.Contains(t, out, "give --yes")
		return out
	}
	replace := func(t *testing.T, n uint32) {
		c.Kill(n)
		require.NotContains(t, c.MustRun("tke", "unenroll", "--units", fmt.Sprint(n), "--yes"), "last copy")
		c.ReplaceNode(n)
		c.JoinWithoutWaiting(n)
		c.MustRun("tke", "enroll", "--yes")
	}

	c.Sub("Destroy", func(t *testing.T) {
		mustName(t, old, declined(t, "tke", "standing-order", "create", "--every", "1d", "--until", "9d", "--keep", "2"))
		mustName(t, current, c.MustRun("tke", "auto-mk-rotate", "--retired-key", "destroy", "--dry-run"))
		file := filepath.Join(t.TempDir(), "order")
		mustName(t, current, c.MustRun("tke", "auto-mk-rotate", "--after-break-in", "--order", file+"2"))
		mustName(t, unwanted, c.MustRun("tke", "retired-key", "destroy", retired[1].Pattern, "--yes", "--order", file))
		require.Contains(t, c.MustRun("tke", "order", "sign", file, "--keynum", "1,2", "--yes"), "last copy")
		mustName(t, unwanted, c.MustRun("tke", "order", "submit", file))
	})
	c.Sub("FirstNodeIsReplaced", func(t *testing.T) {
		replace(t, 3)
		mustName(t, old, declined(t, "tke", "cryptounit-zeroize", "--units", "2"))
		require.NotContains(t, c.MustRun("tke", "auto-recover", "--no-retired-keys"), retired[0].Pattern)
		require.Contains(t, c.MustRun("tke", "auto-recover"), "Crypto unit 3 is left without 1 retired master key")
		out := declined(t, "tke", "unenroll", "--units", "2")
		require.Contains(t, out, "This removes the last copy of 1 retired master key")
		mustName(t, old, out)

		c.MustRun("tke", "cryptounit-mk-clrcur", "--units", "3", "--yes")
		require.Contains(t, c.MustRun("tke", "auto-recover"), retired[0].Pattern)
		c.WaitReady()
	})
	c.Sub("SecondNodeIsReplaced", func(t *testing.T) {
		c.Kill(2)
		out := declined(t, "tke", "cryptounit-zeroize", "--units", "3")
		require.Contains(t, out, "Crypto unit 2 had a copy too, but does not respond")
		mustName(t, old, out)
		c.Start(2)
		replace(t, 2)
		mustRecover(t, c)
		left := retiredKeys(t, c)
		require.Len(t, left, 1)
		require.Equal(t, []uint32{2, 3}, left[0].Units)
	})
	later := save("later", "--unit", "2")
	c.Sub("AStandingOrderDestroysTheKey", func(t *testing.T) {
		c.MustRun("tke", "standing-order", "create", "--every", "1h", "--until", "9d", "--keep", "1", "--yes")
		mustName(t, old, c.MustRun("tke", "standing-order", "show"))
		c.MustRun("tke", "standing-order", "create", "--every", "1s", "--for-tests", "--until", "9d", "--keep", "1", "--yes")
		c.WaitFor("the leader to log the backup", func() (bool, string) {
			return strings.Contains(c.Node(c.Leader()).Log(t), "node 1: "+old), "it has not"
		})
	})
	c.Sub("TheOldBackupIsRestored", func(t *testing.T) {
		c.Kill(1, 2, 3)
		c.WipeDisk(2)
		mustFail(t, c, "the backup needs master key", "cluster", "backup", "restore", unwanted, "--unit-file", later,
			"--config", filepath.Join(c.Node(2).Dir, "node.yaml"), "--lost", "--yes")
		require.True(t, restoreBackup(t, c, old, "--unit-file", later).Recover)
		c.StartWithoutWaiting(2)
		c.WaitFor("the node to say that it needs the master key", func() (bool, string) {
			status, err := c.Admin(2).Status(t.Context())
			return err == nil && strings.Contains(status.Node.NotReady, "auto-recover"), status.Node.NotReady
		})
		c.ForgetNode(3)
		c.ReplaceNode(1)
		mustJoinRestoredCluster(t, c, keys)
	})
}
