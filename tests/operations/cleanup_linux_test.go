package operations_test

import (
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/stolenfiles"
	"tumbler/tests/harness"
)

var cleanupKeys = flag.Int("cleanup-keys", 100, "number of keys in TestNothingStaysUnderTheOldMasterKey")

func TestNothingStaysUnderTheOldMasterKey(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	dir := t.TempDir()
	schedule := &scheduleTest{t: t, dir: filepath.Join(dir, "scheduled")}
	c := harness.NewCluster(t, 2, 1, harness.Timeouts(8*time.Second, 8*time.Second), schedule.configure)
	keys := c.MustImportKeys(*cleanupKeys)
	disks := []string{c.Node(1).DataDir(), c.Node(2).DataDir(), c.Node(3).DataDir()}
	save := func(name string) string {
		c.MustRun("cluster", "backup", "save", "--unit", "3", "--address", c.Node(1).Address(), filepath.Join(dir, name))
		return filepath.Join(dir, name)
	}
	mustFindAll := func(t *testing.T, pattern string, paths ...string) {
		t.Helper()
		for _, path := range paths {
			if n, _, err := stolenfiles.FindBlobs(path, c.Instance, pattern); err != nil || n < keys.Len() {
				t.Fatalf("the search finds only %d blobs in %s: %v", n, path, err)
			}
		}
	}
	mustBeClean := func(t *testing.T, r client.RotationStatus, paths ...string) {
		t.Helper()
		for _, path := range paths {
			if n, files, err := stolenfiles.FindBlobs(path, c.Instance, r.PatternBefore); err != nil || n > 0 {
				t.Errorf("%d blobs under the old master key are in %v: %v", n, files, err)
			}
		}
		mustFindAll(t, r.PatternAfter, paths...) // so no compression hides blobs
	}
	c.MustHaveEqualDigests()
	mustFindAll(t, c.Rotation().PatternAfter, append(disks, save("before"))...)
	c.WaitForOutput(" ago (", "cluster", "status") // the first scheduled backup

	c.Sub("OrdinaryRotation", func(t *testing.T) {
		c.StartRotation()
		r, start := c.WaitRotationState(client.StateComplete), time.Now()
		waitForCleanup(c, 1)
		took := time.Since(start)
		if t.Logf("the clean-up of %d keys took %v", keys.Len(), took); level.IsLong() && took > 2*time.Minute {
			t.Error("that is more than two minutes")
		}
		mustBeClean(t, r, append(disks, save("after"))...)
		c.WaitForOutput("The clean-up is done", "notifications", "list")
		c.WaitForOutput("Earlier backups: 1 ", "tke", "rotation", "status")
	})
	// Node 2 is down from before the cutover, and node 1 is killed during its clean-up.
	c.Sub("LateNodes", func(t *testing.T) {
		c.StartRotation("--hold")
		c.WaitRotationState(client.StateRewrapped)
		c.TransferLeadership(3)
		c.Stop(2)
		release := c.BlockAtFailpoint("after-log-erasure", 1)
		c.MustRun("tke", "rotation", "activate", "--keynum", "1")
		r := c.WaitRotationState(client.StateComplete)
		mustBeClean(t, r, save("early"))
		c.WaitForOutput("the clean-up waits for node 1 and node 2 (down)", "cluster", "status")
		c.Kill(1)
		release()
		c.Start(1)
		waitForCleanup(c, 1, 2)
		mustFindAll(t, r.PatternBefore, disks[1])
		c.Start(2)
		waitForCleanup(c, 1)
		mustBeClean(t, r, disks...)
		c.MustHaveEqualDigests()
		keys.MustUnwrapAll()
	})
	c.Sub("RestoredBeforeTheCleanup", func(t *testing.T) {
		r := c.Rotation()
		c.Kill(1, 2, 3)
		c.WipeDisk(3)
		c.MustRun("cluster", "backup", "restore", filepath.Join(dir, "early"), "--config", c.Node(3).Path("node.yaml"), "--lost", "--yes")
		c.StartWithoutWaiting(3)
		waitForCleanup(c, 3)
		mustBeClean(t, r, disks[2])
	})
}

// waitForCleanup waits until a node says that exactly these nodes have not finished the clean-up.
func waitForCleanup(c *harness.Cluster, asked uint32, late ...uint32) {
	c.WaitRotation(asked, fmt.Sprint("the clean-up of all nodes but ", late), func(s client.RotationStatus) bool {
		r := s.Retirement
		return r != nil && r.Order == s.Order.Number && slices.Equal(r.LateNodes, late) &&
			(late != nil || r.State == client.RetirementDone)
	})
}

func TestCleanupWaitsForDiskSpace(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1, harness.SmallDisk(1, 400, 16, 4))
	c.TransferLeadership(2)
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.FillDisk(1, 10)
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitForOutput("node 1 has not finished the clean-up", "cluster", "status")
	if r := c.Rotation().Retirement; !strings.Contains(r.Summary, "free some space") {
		t.Errorf("the status does not say what to do: %+v", r)
	}
	c.UndoFillDisk(1)
	waitForCleanup(c, 1)
}

func TestAChangedDiskGetsNoNewTagsAfterABreakIn(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustImportKeys(3)
	c.Stop(2)
	c.Tamper(2, []byte("aplanted"), make([]byte, 16)) // an alias
	c.Start(2)
	c.TransferLeadership(2)
	c.StartRotation("--after-break-in")
	c.MustExitWithMessage(2, "differs from that of the majority")
	waitForCleanup(c, 1, 2)
	if _, err := c.KMS(1).Wrap(t.Context(), keys.ID(0), nil); err != nil {
		t.Error(err)
	}
}

func TestOnlyABackupWithAUnitsFileCountsAfterABreakIn(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	c.StartRotation("--after-break-in")
	waitForCleanup(c, 1)
	c.MustRun("tke", "apikey-add", "--name", "new", "--secret-out", c.Path("new.key"))
	for id := range strings.FieldsSeq(c.MustRun("cluster", "exposed", "--kind", "api-key", "--ids")) {
		c.MustRun("kms", "apikey", "delete", "--yes", "--api-key-file", c.Path("new.key"), id)
	}
	c.MustRun("cluster", "backup", "save", c.Path("without"))
	c.WaitForOutput("1 thing to renew", "cluster", "exposed")
	c.WaitForOutput("left to do after the break-in", "cluster", "status")
	c.MustRun("cluster", "backup", "save", "--unit", "2", c.Path("with"))
	c.WaitForOutput("Nothing is left to renew", "cluster", "exposed")
	if got := c.Rotation().Retirement.Summary; strings.Contains(got, "break-in") {
		t.Errorf("the status still says: %s", got)
	}
}
