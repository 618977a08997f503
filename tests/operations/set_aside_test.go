package operations_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func setAsideDir(c *harness.Cluster) string {
	return filepath.Join(c.Node(1).DataDir(), "raft", storage.SetAsideDir)
}

// clusterWithKeysSetAside returns a cluster that has forgotten three acknowledged keys, which node
// 1 has set aside, and the pattern of their master key. TestASnapshotOfADiskErasesNoKeys shows how
// Raft gets there.
func clusterWithKeysSetAside(t *testing.T) (c *harness.Cluster, forgotten *harness.Keys, pattern string) {
	harness.WithoutRaceDetector(t)
	c = harness.NewCluster(t, 2, 1)
	c.MustCreateKeys(1)
	c.Kill(1, 2, 3)
	older := map[uint32]string{1: copyData(t, c, 1), 2: copyData(t, c, 2)}
	c.Start(1, 2)
	forgotten = c.MustCreateKeys(3)
	c.Kill(1, 2)
	log, err := storage.ReadLog(filepath.Dir(setAsideDir(c)))
	require.NoError(t, err)
	last, err := log.LastIndex()
	require.NoError(t, err)
	commands, err := log.Commands(1, last)
	require.NoError(t, err)
	require.NoError(t, log.Close())
	for number, dir := range older {
		c.WipeDisk(number)
		require.NoError(t, os.Rename(dir, c.Node(number).DataDir()))
		c.Node(number).Flags = []string{"--accept-copy"}
	}
	require.NoError(t, storage.WriteCommands(setAsideDir(c), commands))
	c.Start(1, 2, 3)
	for _, n := range c.Nodes {
		n.Flags = nil
		c.WaitForOutput("node 1 has set aside keys that the cluster lacks (3)", "cluster", "status", "--address", n.Address())
	}
	status, err := c.Admin().Status(t.Context())
	require.NoError(t, err)
	return c, forgotten, status.Cluster.CurrentPattern
}

// TestAStandingOrderKeepsTheMasterKeyOfKeysSetAside checks rule 107.
func TestAStandingOrderKeepsTheMasterKeyOfKeysSetAside(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c, forgotten, pattern := clusterWithKeysSetAside(t)
	c.MustRun("cluster", "backup", "save", c.Path("before"))
	c.TransferLeadership(2)
	c.MustRun("tke", "standing-order", "create", "--every", "1s", "--for-tests", "--until", "1d", "--keep", "1", "--yes")
	postpones := func(leader uint32) {
		t.Helper()
		c.WaitFor("the leader to postpone the rotation", func() (bool, string) {
			if kept := retiredKeys(t, c); len(kept) > 0 {
				require.Equal(t, pattern, kept[0].Pattern, "the master key was destroyed")
			}
			if c.Leader() != leader {
				c.TransferLeadership(leader)
			}
			return strings.Contains(c.Node(leader).Log(t), "the standing order postpones its rotation"), "it has not"
		})
		c.WaitForOutput("is late: it would destroy master key "+pattern[:16]+", and node 1 has set aside keys that need it (3)",
			"cluster", "status")
	}
	postpones(2)
	require.Contains(t, c.MustRun("tke", "standing-order", "show"), "That rotation waits")

	c.Kill(1, 2, 3) // all nodes forget the reports
	c.Start(2, 3)
	c.WaitForOutput("Node 1 cannot report now", "tke", "standing-order", "show", "--address", c.Node(2).Address())
	c.Start(1)
	postpones(1)

	c.MustRun("cluster", "backup", "save", c.Path("rescue"), "--rescue", "--address", c.Node(1).Address())
	c.MustRun("cluster", "backup", "save", c.Path("unit"), "--unit", "3")
	require.NoError(t, os.RemoveAll(setAsideDir(c)))
	c.WaitFor("the rotations to go on", func() (bool, string) {
		kept := retiredKeys(t, c)
		return kept[0].Pattern != pattern, fmt.Sprint(kept)
	})

	// The retired key opens the keys, as docs/operate/disasters.md says.
	c.Kill(1, 2, 3)
	c.WipeDisk(3)
	c.MustRun("cluster", "backup", "restore", c.Path("before"), "--unit-file", c.Path("unit"),
		"--config", c.Node(3).Path("node.yaml"), "--lost", "--yes")
	c.StartWithoutWaiting(3)
	c.WaitFor("the node to say that it needs the master key", func() (bool, string) {
		status, err := c.Admin(3).Status(t.Context())
		return err == nil && strings.Contains(status.Node.NotReady, "auto-recover"), status.Node.NotReady
	})
	c.ReplaceNode(1)
	c.JoinWithoutWaiting(1)
	c.MustRun("tke", "enroll", "--units", "1", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitFor("node 1 to serve", func() (bool, string) { return c.Ready(1), "it does not" })
	c.MustRun("cluster", "backup", "save", c.Path("restored"), "--rescue", "--address", c.Node(1).Address())
	require.Empty(t, restoreNode1(t, c, c.Path("before"), "--unit-file", c.Path("restored"), "--keys-from", c.Path("rescue")).NotTaken)
	forgotten.MustUnwrapAll()
}

func TestASignedOrderNamesTheKeysSetAsideThatItLoses(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c, _, pattern := clusterWithKeysSetAside(t)
	tke := func(line string, more ...string) string {
		t.Helper()
		return c.MustRun(append(strings.Fields("tke "+line), more...)...)
	}
	names := func(line string, more ...string) {
		t.Helper()
		require.Regexp(t, "Node 1 has set aside 3 keys under master key "+pattern[:8]+".*\nThese keys are lost", tke(line, more...))
	}
	names("auto-mk-rotate --dry-run --retired-key destroy")
	names("auto-mk-rotate --dry-run --after-break-in")
	names("auto-mk-rotate --after-break-in --order", c.Path("break-in"))
	names("auto-mk-rotate --retired-key destroy --order", c.Path("destroy"))
	names("cryptounit-mk-load --retired-key destroy --yes --mk", strings.Join(c.MustAddParts(2), " "))
	c.TrackOpenOrder()
	names("cryptounit-mk-commit --keynum 1,2 --order", c.Path("commit"))
	names("order submit", c.Path("commit"))
	c.MustCancelRotation()

	require.NotContains(t, tke("auto-mk-rotate"), "set aside")
	require.NotContains(t, tke("auto-mk-rotate --dry-run --retired-key destroy"), "set aside 3")
	require.Contains(t, tke("standing-order create --every 90d --until 730d --keep 1 --yes"), "That rotation waits")
	c.WaitForOutput("will wait, because it would destroy master key "+pattern[:16], "cluster", "status")
	names("retired-key destroy --yes", pattern)
	require.Empty(t, retiredKeys(t, c))
}
