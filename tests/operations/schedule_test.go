package operations_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/node"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// scheduleTest has a cluster in which node 3, the recovery node, makes a backup every hour and
// keeps two. The test makes time pass by setting all clocks.
type scheduleTest struct {
	*harness.Cluster
	t     *testing.T
	dir   string
	ahead time.Duration
}

func TestScheduledBackups(t *testing.T) {
	level.CI(t)
	t.Parallel()
	s := &scheduleTest{t: t, dir: filepath.Join(t.TempDir(), "backups")}
	c := harness.NewCluster(t, 2, 1, harness.Uninitialized, func(c *harness.Cluster) {
		s.configure(c)
	})
	s.Cluster = c
	var keys *harness.Keys
	var held []byte
	var last client.NodeBackups

	c.Sub("QuietUntilThereIsAMasterKey", func(t *testing.T) {
		s.waitFor("the schedule", func(client.NodeBackups) bool { return true })
		status, _ := c.Run("cluster", "status", "--output", "json") // the exit code is for monitoring
		if out := status + c.Node(3).Log(t) + c.Metrics(3); strings.Contains(out, "backup failed") ||
			strings.Contains(out, `"overdue": true`) || strings.Contains(out, "tumbler_backup_last") || !strings.Contains(out, "tumbler_backup_interval_seconds 3600") {
			t.Errorf("without a master key the schedule should only show its interval:\n%s", out)
		}
		c.AutoInit("Alice", "Bob")
		last = s.waitForBackupAfter(last)
		if want := fmt.Sprint("tumbler_backup_last_success_timestamp_seconds ", float64(last.Last.Unix())); !strings.Contains(c.Metrics(3), want) {
			t.Errorf("the metrics lack %q", want)
		}
		c.WaitFor("the audit log to name "+last.File, func() (bool, string) {
			out, err := c.Run("audit", "show", filepath.Join(c.Node(3).DataDir(), "audit"), "--output", "json")
			return err == nil && strings.Contains(out, last.File), out
		})
		keys = c.MustCreateKeys(20)
	})
	c.Sub("DeletesOnlyItsOwnFiles", func(t *testing.T) {
		others := []string{filepath.Join(s.dir, "20200101T000000Z-node-3-00000000.tumbler"), filepath.Join(s.dir, "by-hand.tumbler"), filepath.Join(s.dir, "notes.tumbler")}
		mustWrite(t, others[0], mustRead(t, last.File))
		c.MustRun("cluster", "backup", "save", "--unit", "3", others[1])
		mustWrite(t, others[2], "no backup")
		s.letPass(time.Hour)
		second := s.waitForBackupAfter(last)
		s.letPass(time.Hour)
		last = s.waitForBackupAfter(second)
		s.waitForFiles(append(others, second.File, last.File))
	})
	c.Sub("ABackupThatCannotBeRestoredDoesNotCount", func(t *testing.T) {
		before, key := s.files(), c.ReadFile("node-3/sealing.key")
		c.ReplaceFile("node-3/sealing.key", node.NewSealingKey())
		s.letPass(90 * time.Minute)
		if b := s.waitFor("a failure", func(b client.NodeBackups) bool { return b.Overdue && strings.Contains(b.Error, "no sealing key") }); b.File != last.File {
			t.Errorf("the last good backup should still be %s: %+v", last.File, b)
		}
		for _, want := range []string{"90 minutes ago", "the backup of node 3 is overdue", "backup of node 3 failed"} {
			c.WaitForOutput(want, "cluster", "status", "--address", c.Node(2).Address())
		}
		s.waitForFiles(before)
		c.ReplaceFile("node-3/sealing.key", key)
		last = s.waitForBackupAfter(last)
	})
	c.Sub("SurvivesACrash", func(t *testing.T) {
		before, release := s.files(), c.BlockAtFailpoint("before-backup-rename", 3)
		s.letPass(time.Hour)
		c.WaitFor("an unfinished backup", func() (bool, string) {
			files := fmt.Sprint(s.files())
			return strings.Contains(files, ".unfinished-"), files
		})
		c.Kill(3)
		s.letPass(time.Hour)
		s.waitFor("another node to say that the backup is overdue", func(b client.NodeBackups) bool { return b.Overdue && b.File == last.File })
		c.Start(3)
		if want := fmt.Sprint("tumbler_backup_last_success_timestamp_seconds ", float64(last.Last.Unix())); !strings.Contains(c.Metrics(3), want) {
			t.Errorf("after a restart the node should know its last backup, but the metrics lack %q", want)
		}
		release()
		previous := last
		last = s.waitForBackupAfter(last)
		s.waitForFiles(append(slices.DeleteFunc(before, func(f string) bool { return strings.Contains(f, "-node-3-") && !strings.Contains(f, "00000000") }),
			previous.File, last.File))
	})
	waitForPruning := func() {
		c.WaitFor("the old backups to be deleted", func() (bool, string) {
			return len(s.files()) == 5 && slices.Contains(s.files(), last.File), fmt.Sprint(s.files())
		})
	}
	c.Sub("TheClocksAreSetBack", func(t *testing.T) {
		s.letPass(-s.ahead)
		last = s.waitFor("a backup with the right time", func(b client.NodeBackups) bool { return b.Last.Before(time.Now()) })
		waitForPruning()
	})
	c.Sub("ProgramsRewrapTheirBlobsAndTheRotationIsCancelled", func(t *testing.T) {
		held = mustGenerateHeldKey(t, c)
		c.StartRotation("--hold", "--policy", "online")
		c.WaitRotationState(client.StateRewrapped)
		held = mustRewrapHeldKey(t, c, held)
		last = s.waitFor("a new backup", func(b client.NodeBackups) bool { return b.File != last.File })
		c.MustCancelRotation()
		waitForPruning()
	})
	c.Sub("Drill", func(t *testing.T) { testDrill(t, s, last.File, keys, held) })
	c.Sub("AKeyCannotBeDecrypted", func(t *testing.T) {
		c.DamageKey(keys.ID(0))
		before := slices.DeleteFunc(s.files(), func(file string) bool { return !strings.Contains(file, "-node-3-") }) // an attempt may be running
		s.letPass(time.Hour)
		failed := s.waitFor("a failure", func(b client.NodeBackups) bool {
			return strings.Contains(b.Error, keys.ID(0)+" cannot be decrypted")
		})
		c.WaitFor("the status to warn of the key", func() (bool, string) {
			out, _ := c.Run("cluster", "status")
			return strings.Contains(out, "node 3 cannot decrypt some keys (1)"), out
		})
		_, kept, _ := strings.Cut(failed.Error, "All other keys are in ")
		c.MustRun("cluster", "backup", "show", kept)
		if !slices.Contains(before, failed.File) || failed.File == kept || slices.ContainsFunc(before, func(file string) bool { return !slices.Contains(s.files(), file) }) {
			t.Errorf("a backup with a damaged key counts as good, or has replaced a good one: %+v, %v", failed, s.files())
		}
	})
}

func (s *scheduleTest) configure(c *harness.Cluster) {
	c.ReplaceFile("node-3/node.yaml", c.ReadFile("node-3/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 2, to: %q}\n", s.dir))
}

func (s *scheduleTest) letPass(d time.Duration) {
	s.ahead += d
	s.SetClock(s.ahead, s.All()...)
}

// waitFor waits until node 1 says something about the schedule of node 3.
func (s *scheduleTest) waitFor(what string, holds func(client.NodeBackups) bool) (b client.NodeBackups) {
	s.WaitFor(what, func() (bool, string) {
		status, err := s.Admin(1).Status(s.t.Context())
		if err != nil || len(status.Backups) != 1 {
			return false, fmt.Sprint(status.Backups, err)
		}
		b = status.Backups[0]
		return holds(b), fmt.Sprintf("%+v", b)
	})
	return b
}

func (s *scheduleTest) waitForBackupAfter(previous client.NodeBackups) client.NodeBackups {
	return s.waitFor("a new backup", func(b client.NodeBackups) bool { return b.Last.After(previous.Last) && b.Error == "" && !b.Overdue })
}

// files returns the paths of everything in the directory, sorted.
func (s *scheduleTest) files() (paths []string) {
	all, _ := os.ReadDir(s.dir) // the test notices missing files
	for _, e := range all {
		paths = append(paths, filepath.Join(s.dir, e.Name()))
	}
	return paths
}

func (s *scheduleTest) waitForFiles(want []string) {
	slices.Sort(want)
	s.WaitFor(fmt.Sprint("exactly the files ", want), func() (bool, string) { return slices.Equal(s.files(), want), fmt.Sprint(s.files()) })
}
