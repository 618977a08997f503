// Package upgrade_test checks that this release can use the data directories of earlier releases. testdata has an archive for each release, with the
// directories of a cluster of two nodes that was stopped during a rotation. `make keep NAME=…` writes this archive for a new release. Run the test
// with `go test ./tests/upgrade`.
package upgrade_test

import (
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/harness"
)

var saveTo = flag.String("keep", "", "write the data directories of this release to an archive with this path")

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// TestSaveReleaseData saves the directories of a cluster with as many kinds of data as possible. The cluster was restored from a backup, so it has a snapshot.
// It also has a retired master key, and an open rotation with all keys under both master keys.
func TestSaveReleaseData(t *testing.T) {
	if *saveTo == "" {
		t.Skip("`make keep NAME=…` writes the data directories of a release")
	}
	c := harness.NewCluster(t, 1, 1)
	keys := c.MustCreateKeys(25)
	c.MustRun("tke", "auto-mk-rotate")
	c.MustRun("cluster", "backup", "save", "--unit", "2", backupPath(c))
	c.Kill(1, 2)
	c.WipeDisk(2)
	c.MustRun("cluster", "backup", "restore", backupPath(c), "--config", filepath.Join(c.Node(2).Dir, "node.yaml"), "--lost", "--yes")
	c.Start(2)
	c.ReplaceNode(1)
	c.JoinWithoutWaiting(1)
	c.MustRun("tke", "enroll", "--units", "1", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	keys.MustUnwrapAll()
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.Stop(1)
	c.Kill(2)
	c.SaveData(keys, *saveTo)
}

// backupPath returns a path for a backup in the directory of the cluster, so that the archive contains the backup.
func backupPath(c *harness.Cluster) string {
	return filepath.Join(filepath.Dir(c.Node(1).Dir), "archive")
}

// TestDataOfEarlierReleasesOpens starts nodes with the data directories of each earlier release. The cluster must unwrap all data keys, complete the open
// rotation, and complete another rotation.
func TestDataOfEarlierReleasesOpens(t *testing.T) {
	files, err := filepath.Glob("testdata/*.tar.gz")
	if err != nil || len(files) == 0 {
		t.Fatalf("found no archives of earlier releases in testdata: %v", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".tar.gz"), func(t *testing.T) {
			c, keys := harness.OpenSavedData(t, file)
			keys.MustUnwrapAll()
			c.MustRun("cluster", "backup", "show", backupPath(c))
			c.MustCompleteRotation(keys)
			if err := keys.Add("made by this release"); err != nil {
				t.Fatal(err)
			}
			c.MustRun("tke", "auto-mk-rotate")
			keys.MustUnwrapAll()
		})
	}
}
