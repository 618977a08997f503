package operations_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// diskLow is the reason with which a node rejects calls that need more disk space.
const diskLow = "DISK_SPACE_LOW_ERR"

// TestADiskFillsUp fills the disk of one node step by step, and checks what happens:
//   - With little free space, no crypto unit rewraps keys, and the node rejects new keys.
//   - With less, the node cannot write its audit log, and rejects all calls.
//   - With even less, the node deletes its reserve file, so that a rotation can still be cancelled.
//   - When the disk is full, the node stops and logs why.
//
// When the disk has free space again, everything works.
func TestADiskFillsUp(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const small, low, reserve = 2, 96, 32
	c := harness.NewCluster(t, 3, 1, harness.SmallDisk(small, 640, low, reserve))
	keys := c.MustCreateKeys(300)
	create := func(node uint32) error {
		_, err := c.KMS(node).Create(t.Context(), client.CreateKeyRequest{Name: "one more"})
		return err
	}
	waitForDeletedReserve := func() {
		c.WaitFor("the reserve to be deleted", func() (bool, string) {
			_, err := os.Stat(filepath.Join(c.Node(small).DataDir(), "reserve"))
			return os.IsNotExist(err), fmt.Sprint(err)
		})
	}

	c.Sub("LowDisk", func(t *testing.T) {
		c.TransferLeadership(1)
		c.FillDisk(small, 64)
		waitForLowDisk(t, c, small, true)
		if err := create(small); !client.HasReason(err, diskLow) {
			t.Errorf("the node with little disk space should reject a new key with %s, but returns: %v", diskLow, err)
		}
		if err := create(1); err != nil {
			t.Errorf("creating a key through another node: %v", err)
		}
		c.TransferLeadership(small)
		c.WaitFor("the leader to reject new keys because its disk is low", func() (bool, string) {
			err := create(1)
			return client.HasReason(err, diskLow), fmt.Sprint(err)
		})
		keys.MustUnwrapAll()
		if out, err := c.Run("tke", "auto-mk-rotate"); err == nil || !strings.Contains(out, "too little free disk space") {
			t.Errorf("a rotation should not start with too little free disk space: %v\n%s", err, out)
		}
		c.WaitForOutput("the disk of node 2 is nearly full", "cluster", "status")
		c.UndoFillDisk(small)
		waitForLowDisk(t, c, small, false)
		c.TransferLeadership(1)
		if err := create(small); err != nil {
			t.Errorf("creating a key after the disk has free space again: %v", err)
		}
	})
	c.Sub("AuditLeavesRoom", func(t *testing.T) {
		c.FillDisk(small, 40) // MiB: less than the audit log needs, but more than the reserve
		filled := time.Now()
		c.WaitFor("the node to reject calls", func() (bool, string) {
			_, err := c.KMS(small).Wrap(t.Context(), keys.ID(0), nil)
			if err == nil && time.Since(filled) > 20*time.Second {
				t.Fatal("the node still accepts calls, although its disk has too little space for the audit log")
			}
			var refusal *client.KMSError
			return errors.As(err, &refusal) && refusal.Status == 503 && !c.Ready(small), fmt.Sprint(err)
		})
		if err := create(1); err != nil {
			t.Errorf("creating a key through another node: %v", err)
		}
		c.MustHaveEqualDigests()
		c.UndoFillDisk(small)
		c.WaitReady()
		keys.MustUnwrapAll()
	})
	c.Sub("RewrapPausesAndIsCancelled", func(t *testing.T) {
		pattern := c.Rotation().PatternAfter
		startThrottledRewrap(t, c)
		c.FillDisk(small, 64)
		c.WaitFor("the units to wait for free disk space", func() (bool, string) {
			s := c.Rotation()
			return strings.Contains(s.WaitingFor, "free space on the disk of node 2"), s.WaitingFor
		})
		before := c.Rotation()
		c.FillDisk(small, 16)
		waitForDeletedReserve()
		now := c.Rotation()
		for _, p := range now.Partitions.List {
			if was := before.Partitions.List[p.Number]; p.Lease != was.Lease || p.Owner != was.Owner {
				t.Errorf("partition %d should keep its owner while a disk is full. It is %+v, and was %+v", p.Number, p, was)
			}
		}
		if !harness.PartlyRewrapped(now) {
			t.Errorf("the rotation should have stopped with some keys rewrapped. It is in state %s, with %d of %d keys", now.State, now.Keys.Rewrapped, now.Keys.Total)
		}
		c.MustCancelRotation()
		c.MustHaveMasterKey(pattern)
		c.MustHaveEqualDigests()
		c.UndoFillDisk(small)
		c.WaitFor("the reserve to be created again", func() (bool, string) {
			info, err := os.Stat(filepath.Join(c.Node(small).DataDir(), "reserve"))
			return err == nil && info.Size() == reserve<<20, fmt.Sprint(err)
		})
	})
	c.Sub("UnwritableUnit", func(t *testing.T) {
		const other = 3
		inTheWay := filepath.Join(c.Node(other).DataDir(), "unit", "unit.sealed.tmp") // a directory at the path of the temporary file, which makes writing fail
		if err := os.Mkdir(inTheWay, 0o700); err != nil {
			t.Fatal(err)
		}
		c.StartRotation("--hold")
		if code, log := c.WaitExit(other), c.Node(other).Log(t); code != 1 || !strings.Contains(log, "cannot be written: check the disk and the owner of") {
			t.Errorf("the node should exit with 1, and log why. Its exit code is %d", code)
		}
		if err := os.Remove(inTheWay); err != nil {
			t.Fatal(err)
		}
		c.Start(other)
		c.MustCompleteRotation(keys)
	})
	c.Sub("Full", func(t *testing.T) {
		waitForCleanup(c, 1)   // it frees space
		c.MustCreateKeys(1000) // uses up the pages that it has freed in the log

		c.MayEnd(small)
		c.FillDisk(small, 0)
		waitForDeletedReserve()
		c.WaitFor("the node to stop", func() (bool, string) {
			c.FillDisk(small, 0) // each time, because the space of a deleted file becomes free later
			if c.Node(small).Running() {
				if err := keys.Add("while a disk is full"); err != nil {
					t.Fatal(err)
				}
			}
			return !c.Node(small).Running(), "it is still running"
		})
		if code, log := c.WaitExit(small), c.Node(small).Log(t); code != 1 || !strings.Contains(log, "it is full. Free some space on the disk") || strings.Contains(log, "panic:") {
			t.Errorf("the node should exit with 1, and log why. Its exit code is %d", code)
		}
		keys.MustUnwrapAll()
		c.StartWithoutWaiting(small) // the disk is still full
		if code, log := c.WaitExit(small), c.Node(small).Log(t); code != 1 || strings.Contains(log, "panic:") || strings.Count(log, "FAILED\nthe disk of data_dir cannot be written: it is full") < 2 {
			t.Errorf("a node that starts with a full disk should exit with 1 and log why. Its exit code is %d", code)
		}
		c.UndoFillDisk(small)
		c.Start(small)
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
}

// waitForLowDisk waits until all nodes report that the disk of a node is low, or with low = false
// that it is not.
func waitForLowDisk(t *testing.T, c *harness.Cluster, number uint32, low bool) {
	t.Helper()
	c.WaitFor(fmt.Sprintf("every node to report for the disk of node %d that it is low: %v", number, low), func() (bool, string) {
		for _, node := range c.All() {
			members, err := c.Admin(node).Members(t.Context())
			if err != nil {
				return false, err.Error()
			}
			for _, m := range members.Members {
				if m.Number == number && (m.DiskLow != low || m.DiskFree == 0) {
					return false, fmt.Sprintf("node %d returns %+v", node, m)
				}
			}
		}
		return true, ""
	})
}

// TestTheOperationsDocumentsAreTrue runs the commands of three pages on one cluster. The restore
// comes last, so that its backup is from the former release, and older than the master key and the
// replaced nodes. The second program plays the new release.
func TestTheOperationsDocumentsAreTrue(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	programs := map[string]string{"bin/tumbler": "TUMBLER_FEATURE_LEVEL=1", "new/tumbler": "TUMBLER_FEATURE_LEVEL=2"}
	const backups, restore = "../../docs/operate/backup-and-restore.md", "## Restore a backup"
	shell := document.NewShell(t, 4, programs)
	shell.RunBefore(backups, restore, 10)
	shell.RunDocument("../../docs/operate/upgrade.md", 5)
	shell.RunDocument("../../docs/operate/nodes.md", 30)
	shell.RunFrom(backups, restore, 15)
}
