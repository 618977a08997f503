package operations_test

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/internal/remote/bucket"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
	"tumbler/tests/harness"
)

var lostKeys = flag.Int("lost-keys", 0, "run TestAllDisksAreLost with so many keys, and with the 10 s that tumbler setup configures")

// TestAllDisksAreLost destroys all disks of a cluster under load, and restores it from the bucket.
// The short form expects the keys that the status calls saved, because a busy machine keeps no
// deadline. The long form also expects every change that was older than 10 s.
func TestAllDisksAreLost(t *testing.T) {
	level.CI(t)
	t.Parallel()
	server := s3server.Start(t)
	isLong, within, service := *lostKeys > 0, 2*time.Second, server.Proxied
	if isLong {
		within, service = 10*time.Second, server.Direct
	}
	c := harness.NewCluster(t, 2, 1, func(c *harness.Cluster) {
		c.ReplaceFile("node-3/node.yaml", c.ReadFile("node-3/node.yaml")+scheduleWithBucket(within, service))
	})
	keys := c.MustImportKeys(max(*lostKeys, 20))
	waitForUnsaved(t, c, 0, 0)
	if !isLong {
		c.Sub("EveryKindOfKeyIsCounted", func(t *testing.T) { testUnsavedKeysAreCounted(t, c, server) })
		c.Sub("DestroyNamesTheBackups", func(t *testing.T) { testDestroyNamesTheBackups(t, c) })
	}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	loaded := make(chan []wrappedData, 1)
	var begun atomic.Int64
	go func() { loaded <- addKeysAndVersions(ctx, c.KMS(), keys, &begun) }()
	// The loss comes after some increments under load, and in the long form shortly before the next
	// one.
	var saved, disabledBy time.Time
	var worst time.Duration
	copies, start := map[uint64]bool{}, time.Now()
	c.WaitFor("backups under load", func() (bool, string) {
		asked := time.Now()
		status, err := c.Admin(1).Status(t.Context())
		if err != nil || status.Unsaved == nil || status.Unsaved.InNoBucket == nil || status.Unsaved.InNoBucket.Count == 0 {
			return false, fmt.Sprint(status.Backups, err)
		}
		u := status.Unsaved.InNoBucket
		saved, copies[status.Backups[0].Bucket.Index] = u.Since, true
		disabledBy = asked.Add(-time.Duration(u.ChangesAgeSeconds+2) * time.Second)
		worst = max(worst, time.Since(saved))
		return begun.Load() != 0 && saved.Unix() > begun.Load() && len(copies) >= 4 && (!isLong || len(copies) >= 12 && time.Since(saved) > within/2), fmt.Sprint(len(copies), " copies")
	})
	lostAt := time.Now()
	c.Kill(c.All()...)
	stop()
	written := <-loaded
	for _, number := range c.All() {
		c.WipeDisk(number)
	}
	if err := os.RemoveAll(c.Node(3).Path("backups")); err != nil {
		t.Fatal(err)
	}
	if isLong {
		for line := range strings.Lines(c.Node(3).Log(t)) {
			if strings.Contains(line, "processor_time") || strings.Contains(line, "wrote and checked") {
				t.Log(strings.TrimSpace(line))
			}
		}
		if worst > within {
			t.Errorf("a key was in no bucket for %v", worst)
		}
	}

	restored := c.NewDrill(t)
	flags := flagsOf(server.Direct)
	mustFail(t, c, "needs --bucket-endpoint", "cluster", "backup", "show", "s3://backups/test/one")
	mustFail(t, c, "no readable backup", append([]string{"cluster", "backup", "show", "s3://backups/test/on"}, flags...)...)
	_, object, _ := strings.Cut(c.MustRun(append([]string{"cluster", "backup", "show", "s3://backups/test"}, flags...)...), "OK\n")
	object, _, _ = strings.Cut(object, " ")
	t.Log(c.MustRun(append([]string{"cluster", "backup", "show", object}, flags...)...))
	temporary := t.TempDir()
	c.CommandEnv = append(c.CommandEnv, "TMPDIR="+temporary)
	out := c.MustRun(append([]string{"cluster", "backup", "restore", "s3://backups/test/one/", "--lost", "--yes",
		"--config", restored.Node(3).Path("node.yaml"), "--sealing-key", c.Node(3).Path("sealing.key")}, flags...)...)
	if left, _ := os.ReadDir(temporary); !bucket.IsURL(object) || !strings.Contains(out, object) || len(left) > 0 {
		t.Errorf("the restore should name %s, and delete its download %v:\n%s", object, left, out)
	}
	startRestored(restored, 3)
	keys.In(restored).MustUnwrapAll()
	program, checked, versions := restored.KMS(1), 0, 0
	for _, w := range written {
		if w.at.Before(saved.Truncate(time.Second)) && (!w.isDisabled || w.at.Before(disabledBy)) || isLong && lostAt.Sub(w.at) > within {
			if checked++; w.isVersion {
				versions++
			}
			if opened, err := program.Unwrap(t.Context(), w.key, w.ciphertext); w.isDisabled {
				if err == nil || !strings.Contains(restored.MustRun("kms", "key", "show", w.key), "uspended") {
					t.Fatalf("key %s was disabled %v before the loss, but is not now", w.key, lostAt.Sub(w.at))
				}
			} else if err != nil || !slices.Equal(opened.Plaintext, w.data) {
				t.Fatalf("key %s was %v old, and is lost: %v", w.key, lostAt.Sub(w.at), err)
			}
		}
	}
	t.Logf("%d keys, and %d more keys and versions in %v, of which %d had to survive. The longest time without a copy in the bucket was %v",
		keys.Len(), len(written), lostAt.Sub(start).Round(time.Second), checked, worst.Round(time.Second))
	if versions == 0 || versions == checked {
		t.Errorf("both keys and versions of the load should be old enough, but %d of %d are versions", versions, checked)
	}
}

func scheduleWithBucket(within time.Duration, service bucket.Config) string {
	return fmt.Sprintf("\nbackup: {every: 24h, keep: 7, to: backups, new_keys_within: %v, "+
		"bucket: {endpoint: %q, ca: %q, credentials_file: %q, name: backups, prefix: test/one}}\n", within, service.Endpoint, service.CAFile, service.CredentialsFile)
}

func flagsOf(service bucket.Config) []string {
	return []string{"--bucket-endpoint", service.Endpoint, "--bucket-ca", service.CAFile, "--bucket-credentials", service.CredentialsFile}
}

// wrappedData is a data key under a new key, or under a new version of a key.
type wrappedData struct {
	key, ciphertext string
	data            []byte
	at              time.Time // the key or version existed by then
	isVersion       bool
	isDisabled      bool // by then
}

// addKeysAndVersions creates keys and rotates old ones in turn, until ctx ends. It disables
// some of the new ones. begun gets the second by which it has done each of that.
func addKeysAndVersions(ctx context.Context, program *client.KMS, old *harness.Keys, begun *atomic.Int64) (written []wrappedData) {
	for i := 0; ctx.Err() == nil; i++ {
		var id string
		var err error
		isVersion := i%2 == 1 && i/2 < old.Len()
		if isVersion {
			id = old.ID(i / 2)
			err = program.Rotate(ctx, id, []byte(rand.Text() + rand.Text())[:32]) // imported keys need material
		} else {
			var key client.Key
			key, err = program.Create(ctx, client.CreateKeyRequest{Name: fmt.Sprint("load-", i)})
			id = key.ID
		}
		if at := time.Now(); err == nil {
			if wrapped, err := program.Wrap(ctx, id, nil); err == nil {
				if i%100 != 4 {
					written = append(written, wrappedData{id, wrapped.Ciphertext, wrapped.Plaintext, at, isVersion, false})
				} else if program.Disable(ctx, id) == nil {
					written = append(written, wrappedData{id, wrapped.Ciphertext, nil, time.Now(), false, true})
					begun.CompareAndSwap(0, time.Now().Unix())
				}
			}
		}
	}
	return written
}

// waitForUnsaved waits until the overview of node 1 has these numbers of keys.
func waitForUnsaved(t *testing.T, c *harness.Cluster, inNoBackup, inNoBucket uint64) {
	t.Helper()
	c.WaitFor(fmt.Sprintf("%d keys in no backup, and %d in no bucket", inNoBackup, inNoBucket), func() (bool, string) {
		overview, err := c.Admin(1).Overview(t.Context())
		u := overview.Unsaved
		if err != nil || u == nil || u.InNoBucket == nil {
			return false, fmt.Sprint(u, err)
		}
		return u.InNoBackup.Count == inNoBackup && u.InNoBucket.Count == inNoBucket, fmt.Sprint(u.InNoBackup, "; ", u.InNoBucket)
	})
}

// testUnsavedKeysAreCounted makes keys while the backups hang, and then while the bucket is
// full.
func testUnsavedKeysAreCounted(t *testing.T, c *harness.Cluster, server *s3server.Server) {
	release, releaseWhole := c.BlockAtFailpoint("before-increment-write", 3), c.BlockAtFailpoint("before-backup-rename", 3)
	server.Refuse(http.MethodPut, http.StatusInsufficientStorage, "QuotaExceeded")
	c.MustRun("kms", "key", "rotate", c.MustCreateKeys(2).ID(0))
	for _, line := range []string{ // a KEK, two versions of a managed key, and two of its root key in the keystore
		"vault create payments", "keystore create here --type internal", "template create standard", "key create invoices", "key rotate invoices",
	} {
		c.MustRun(strings.Fields(line)...)
	}
	waitForUnsaved(t, c, 8, 8)
	if want := `tumbler_unsaved_keys{place="any"} 8`; !strings.Contains(c.Metrics(1), want) {
		t.Errorf("the metrics lack %s", want)
	}
	c.WaitForOutput("Keys in no backup: 8, since", "cluster", "status", "--address", c.Node(1).Address())
	c.Kill(3) // after its start the node must find out that its last backup lacks keys
	c.WaitForOutput("some keys are in no backup (8, since", "cluster", "status", "--address", c.Node(1).Address())
	release()
	releaseWhole()
	c.Start(3)
	c.WaitForOutput("Keys in no backup: none", "cluster", "status")
	c.WaitForOutput("free some space in the bucket", "cluster", "status")
	server.Intercept(nil)
	waitForUnsaved(t, c, 0, 0)
}

func testDestroyNamesTheBackups(t *testing.T, c *harness.Cluster) {
	before, err := c.Admin(1).Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	c.MustRun("tke", "auto-mk-rotate")
	var oldest client.KeptBackups // the first regular backup, in the directory and in the bucket
	if oldest, err = c.Admin(1).KeptBackups(t.Context()); err != nil || len(oldest.Problems) > 0 {
		t.Fatalf("%+v, %v", oldest, err)
	}
	oldest.Backups = slices.DeleteFunc(oldest.Backups, func(b client.KeptBackup) bool {
		return strings.Contains(b.Location, "-extra") || b.Needs[0] != before.Cluster.CurrentPattern
	})
	list, out := c.MustRun("cluster", "backup", "list"), c.MustRun("tke", "retired-key", "destroy", before.Cluster.CurrentPattern[:8], "--yes")
	_, named, _ := strings.Cut(out, "still have the master key")
	for _, b := range oldest.Backups {
		if !strings.Contains(named, b.Location) || !strings.Contains(list, b.Location) {
			t.Errorf("both commands should name %s:\n%s\n%s", b.Location, list, out)
		}
	}
	if len(oldest.Backups) != 2 {
		t.Errorf("one file and one object should have the old master key: %+v", oldest)
	}
}
