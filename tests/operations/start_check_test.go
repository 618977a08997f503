package operations_test

import (
	"os"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestMissingSealingKeysAreNotHealthy deletes the sealing keys of all running nodes, so that a
// power failure would lose the cluster. At the end it has no recovery unit, which is supported.
func TestMissingSealingKeysAreNotHealthy(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const healthy, degraded = 0, 3
	c := harness.NewCluster(t, 2, 1)
	keys, all := c.MustCreateKeys(1), c.All()

	kept := map[string]string{}
	for _, name := range []string{"node-1/sealing.key", "node-2/sealing.key", "node-3/sealing.key"} {
		kept[name] = c.ReadFile(name)
		if err := os.Remove(c.Path(name)); err != nil {
			t.Fatal(err)
		}
	}
	// The file stays, because an operator may have a copy of the key.
	mustFail(t, c, "was saved, but the sealing key on node 3",
		"cluster", "backup", "save", "--unit", "3", c.Path("doubtful"), "--address", c.Node(1).Address())
	c.MustRun("cluster", "backup", "show", c.Path("doubtful"))
	c.MustRun("cluster", "backup", "save", c.Path("without-unit"))
	for _, node := range []string{"node 1", "node 2", "node 3"} {
		waitForStatus(c, all[:1], degraded, node+" could not start again, so do not stop it: sealing.key_file")
	}
	logWatch{c, c.Node(2), 0}.waitFor(t, 1, "the node could not start again")
	if !c.Ready(2) || !strings.Contains(c.Metrics(2), "\ntumbler_can_start 0\n") {
		t.Errorf("node 2 should be ready, and its metrics should show the problem:\n%s", c.Metrics(2))
	}

	for name, key := range kept {
		c.ReplaceFile(name, key)
	}
	waitForStatus(c, all, healthy, "HEALTHY")
	c.MustRun("cluster", "backup", "save", "--unit", "3", c.Path("good"))
	c.Kill(all...)
	c.Start(all...)
	keys.MustUnwrapAll()

	if out := waitForStatus(c, all, healthy, "HEALTHY"); strings.Contains(out, "WARNING") {
		t.Errorf("the status should have no warning:\n%s", out)
	}
	c.MustRun("tke", "unenroll", "--units", "3", "--yes")
	waitForStatus(c, all[:2], healthy, "WARNING: the cluster has no recovery unit")
}
