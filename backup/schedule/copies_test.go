package schedule

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
)

// busyNode has new keys whenever the test raises its index. Each index takes an hour of its clock.
type busyNode struct {
	unit, instance string
	index          atomic.Uint64
	isDamaged      atomic.Bool
	history        atomic.Uint32 // the state of its backups
	successors     atomic.Uint32 // how many of its three administrators were replaced: the unit's file
}

func (n *busyNode) now() time.Time {
	return time.Unix(1_800_000_000+3600*int64(n.index.Load()), 0)
}
func (n *busyNode) Unit() (string, bool)         { return n.unit, true }
func (n *busyNode) Epoch() uint64                { return 0 }
func (n *busyNode) NeededIndex() uint64          { return 0 }
func (n *busyNode) HasNewKeys(index uint64) bool { return n.index.Load() > index }

func (n *busyNode) Audit(attempt func() (string, error)) error {
	_, err := attempt()
	return err
}

func (n *busyNode) Check(context.Context, *backup.File, string) error {
	if n.isDamaged.Load() {
		return ErrDamagedKeys
	}
	return nil
}

func (n *busyNode) Open(context.Context) (Source, error) {
	m := backup.Manifest{
		Index: n.index.Load(), CreatedAt: n.now().Unix(), Instance: n.instance, Incarnation: 1, Patterns: []string{"p"},
		State: backup.Part{Size: 1}, Unit: &backup.Unit{Number: 3, Identity: n.unit, File: backup.Part{Size: 1}},
	}
	return Source{Size: 1, Close: func() error { return nil }, Write: func(w io.Writer) error {
		_, err := backup.Write(w, m, func(w io.Writer) error { _, err := w.Write([]byte{byte(n.history.Load())}); return err }, []byte{byte(n.successors.Load())})
		return err
	}}, nil
}

// bucketTest runs a schedule that makes a regular backup at every fourth index, and keeps two.
type bucketTest struct {
	*Schedule
	t      *testing.T
	node   *busyNode
	server *s3server.Server
	bucket *bucket.Bucket
	stop   func()

	checksEvery time.Duration
}

func newBucketTest(t *testing.T, server *s3server.Server) *bucketTest {
	b := &bucketTest{t: t, server: server, node: &busyNode{unit: "own"}}
	var err error
	b.bucket, err = bucket.Open(server.Direct)
	must(t, err)
	b.node.index.Store(1)
	b.start(Config{
		Every: 4 * time.Hour, Keep: 2, Dir: t.TempDir(), NewKeysWithin: 100 * time.Millisecond, HasNewKeys: b.node.HasNewKeys, Node: b.node, Judge: b.node, Now: b.node.now,
		Logger: hclog.NewNullLogger(), Bucket: &BucketConfig{server.Proxied, t.Name()},
	})
	t.Cleanup(func() { b.stop(); b.bucket.Close(); server.Intercept(nil) })
	b.waitForCopy()
	return b
}

func (b *bucketTest) start(config Config) {
	ctx, cancel := context.WithCancel(b.t.Context())
	var running sync.WaitGroup
	b.Schedule, b.stop = New(config), func() { cancel(); running.Wait() }
	b.recheck = cmp.Or(b.checksEvery, b.recheck)
	running.Go(func() { b.Run(ctx) })
}

func (b *bucketTest) waitFor(what string, holds func(Status) bool) {
	b.t.Helper()
	for start := time.Now(); !holds(b.Status()); retry.Sleep(b.t.Context(), 20*time.Millisecond) {
		daemon.Check(b.t)
		if time.Since(start) > time.Minute {
			b.t.Fatalf("waited for %s: %+v %+v, objects %v", what, b.Status(), b.Status().Bucket, b.objects())
		}
	}
}

// addKeys waits until the directory has a backup with new keys.
func (b *bucketTest) addKeys(hours uint64) {
	b.t.Helper()
	index := b.node.index.Add(hours)
	b.waitFor("a backup", func(s Status) bool { return s.Index == index })
}

func (b *bucketTest) waitForCopy() {
	b.t.Helper()
	b.waitFor("a copy", func(s Status) bool {
		return s.Bucket.Index == b.node.index.Load() && s.Bucket.Error == "" && s.Bucket.Waiting.IsZero()
	})
}

// waitForError fails if the bucket counts the newest backup.
func (b *bucketTest) waitForError(text string) {
	b.t.Helper()
	b.waitFor("the error "+text, func(s Status) bool { return strings.Contains(s.Bucket.Error, text) })
	if s := b.Status(); s.Bucket.Index == s.Index {
		b.t.Errorf("the copy counts although it has failed: %+v", s.Bucket)
	}
}

func (b *bucketTest) key(name string) string { return b.t.Name() + "/unit-own/" + name }

func (b *bucketTest) objects() (names []string) {
	all, err := b.bucket.List(b.t.Context(), b.key(""))
	must(b.t, err)
	for _, o := range all {
		names = append(names, path.Base(o.Key))
	}
	return names
}

// waitForObjects waits until the bucket has the files of the directory, and these others.
func (b *bucketTest) waitForObjects(others ...string) {
	b.t.Helper()
	b.waitFor(fmt.Sprint("the files of the directory and ", others), func(Status) bool {
		want := slices.Clone(others)
		own, _ := directory{b.config.Dir, "own"}.list()
		for _, e := range own {
			want = append(want, e.name)
		}
		slices.Sort(want)
		return slices.Equal(b.objects(), want)
	})
}

// backupOf returns the name and the content of a backup that another schedule would write.
func backupOf(t *testing.T, n *busyNode, index uint64, k kind) (name, content string) {
	n.index.Store(index)
	e, err := directory{t.TempDir(), n.unit}.add(t.Context(), n, 0, k)
	must(t, err)
	data, err := os.ReadFile(e.path)
	must(t, err)
	return e.name, string(data)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestBucket(t *testing.T) {
	level.CI(t)
	server := s3server.Start(t)
	run := func(name string, test func(*testing.T, *bucketTest)) {
		t.Run(name, func(t *testing.T) { test(t, newBucketTest(t, server)) })
	}
	run("OnlyOwnObjectsAreDeleted", func(t *testing.T, b *bucketTest) {
		foreign, content := backupOf(t, &busyNode{unit: "other"}, 1, regular)
		_, own := backupOf(t, &busyNode{unit: "own"}, 1, regular)
		others := map[string]string{
			foreign: content, "kept.tumbler": own, "20200101T000000Z-node-3-00000000.tumbler": own, "20200102T000000Z-node-3-00000000.tumbler": "no backup",
		}
		var names []string
		for name, content := range others {
			must(t, server.Send(http.MethodPut, b.key(name), content))
			names = append(names, name)
		}
		for _, hours := range []uint64{1, 3, 4, 4} {
			b.addKeys(hours)
			b.waitForCopy()
		}
		b.waitForObjects(names...)
		if kept, err := b.InBucket(t.Context()); len(kept) != 2+3 || err != nil {
			t.Errorf("the bucket has 2 own backups and 3 others, but the list has %d: %v", len(kept), err)
		}
	})
	run("BackupsOfAnotherHistoryStay", testAnotherHistory)
	run("OnlyABackupOfThePresentQuorumCounts", testNewAdministrators)
	run("AChainGoesOnUntilItIsReplaced", testAChainGoesOnUntilItIsReplaced)
	run("AChainOfAnotherHistoryStays", testAChainOfAnotherHistoryStays)
	run("ABrokenOrLongChainIsReplaced", testABrokenOrLongChainIsReplaced)
	run("DamageIsFound", testDamageIsFound)
	run("AStartAbortsOnlyItsOwnUploads", func(t *testing.T, b *bucketTest) {
		b.stop()
		foreign := t.Name() + "/unit-other/cut.tumbler"
		must(t, errors.Join(server.Send(http.MethodPost, b.key("cut.tumbler?uploads"), ""), server.Send(http.MethodPost, foreign+"?uploads", "")))
		b.start(b.config)
		b.waitFor("the abort", func(Status) bool { return slices.Equal(server.Uploads(), []string{foreign}) })
	})
	run("NothingIsOverwritten", func(t *testing.T, b *bucketTest) {
		name, _ := backupOf(t, &busyNode{unit: "own"}, 2, extra)
		must(t, server.Send(http.MethodPut, b.key(name), "other"))
		b.addKeys(1)
		b.waitForError("overwrites nothing")
		err := b.bucket.Create(t.Context(), b.key(name), io.NewSectionReader(strings.NewReader("x"), 0, 1), sha256.Sum256([]byte("x")))
		if all, _ := b.bucket.List(t.Context(), b.key(name)); !errors.Is(err, bucket.ErrExists) || len(all) != 1 || all[0].Size != 5 {
			t.Errorf("the object should stay as it is: %v, %+v", err, all)
		}
	})
	run("ACopyCountsOnlyIfItReadsBack", func(t *testing.T, b *bucketTest) {
		server.Intercept(func(w http.ResponseWriter, r *http.Request, service http.Handler) {
			if r.Method == http.MethodPut {
				_ = server.Send(http.MethodPut, strings.TrimPrefix(r.URL.Path, "/backups/"), "rotten") // otherwise the test finds another error
			} else {
				service.ServeHTTP(w, r)
			}
		})
		b.addKeys(1)
		b.waitForError("reading the copy back: the object is not the backup")
		server.Intercept(nil)
		b.waitForCopy()
	})
	run("FullAndAway", func(t *testing.T, b *bucketTest) {
		server.Refuse(http.MethodPut, http.StatusForbidden, "QuotaExceeded")
		b.addKeys(4)
		b.waitForError("free some space")
		server.Intercept(func(http.ResponseWriter, *http.Request, http.Handler) { panic(http.ErrAbortHandler) })
		b.addKeys(1)
		b.waitForError("no answer from")
		server.Intercept(nil)
		b.waitForCopy()
		b.waitForObjects() // also the regular backup, which is no longer the newest
	})
	run("Slow", func(t *testing.T, b *bucketTest) {
		slow, release := context.WithCancel(t.Context())
		defer release()
		server.Intercept(func(w http.ResponseWriter, r *http.Request, service http.Handler) {
			<-slow.Done()
			service.ServeHTTP(w, r)
		})
		b.addKeys(1)
		b.addKeys(1)
		if s := b.Status().Bucket; s.Index != 1 || s.Waiting.IsZero() {
			t.Errorf("the status should say that a backup waits: %+v", s)
		}
		release()
		b.waitForCopy()
	})
	run("DeletionIsForbidden", func(t *testing.T, b *bucketTest) {
		server.Refuse(http.MethodDelete, http.StatusForbidden, "AccessDenied")
		for range 3 {
			b.addKeys(4)
			b.waitForCopy()
		}
		b.waitFor("a report", func(s Status) bool { return strings.Contains(s.Bucket.DeleteError, "AccessDenied") })
		b.stop()
		server.Refuse(http.MethodPut, http.StatusForbidden, "AccessDenied") // a restart uploads nothing again
		b.start(b.config)
		b.waitForCopy()
		b.waitForObjects()
	})
	run("ADamagedKeyDoesNotKeepTheOthersFromTheBucket", func(t *testing.T, b *bucketTest) {
		b.node.isDamaged.Store(true)
		for range 2 {
			index := b.node.index.Add(1)
			name, _ := backupOf(t, &busyNode{unit: "own"}, index, damaged)
			b.waitForObjects(name)
		}
		if s := b.Status(); s.Index != 1 || s.Bucket.Index != 1 {
			t.Errorf("a damaged backup counts: %+v, %+v", s, s.Bucket)
		}
		b.stop()
		if deleted, err := b.copier.tidy(t.Context(), b.bucket, "own", []entry{b.last}); deleted > 0 || err != nil {
			t.Errorf("after a restart the only copy of the newest keys should stay: %d were deleted, %v", deleted, err)
		}
		b.node.isDamaged.Store(false)
		b.start(b.config)
		b.waitForCopy()
		b.waitForObjects()
	})
	run("TheNewestBackupIsFoundByItsIndex", func(t *testing.T, b *bucketTest) {
		_, content := backupOf(t, &busyNode{unit: "other"}, 7, regular)
		want := t.Name() + "/unit-other/19990101T000000Z.tumbler"
		must(t, errors.Join(server.Send(http.MethodPut, want, content), server.Send(http.MethodPut, b.key("cut.tumbler"), content[:100])))
		b.addKeys(1)
		b.waitForCopy()
		if newest, invalid, err := b.bucket.Newest(t.Context(), t.Name(), time.Time{}); newest.Key != want || len(invalid) != 1 || err != nil {
			t.Errorf("the newest is %s, with %d invalid ones: %v", newest.Key, len(invalid), err)
		}
		_, content = backupOf(t, &busyNode{unit: "other", instance: "another"}, 1, regular)
		must(t, server.Send(http.MethodPut, t.Name()+"/another.tumbler", content))
		if _, _, err := b.bucket.Newest(t.Context(), t.Name(), time.Time{}); err == nil || !strings.Contains(err.Error(), "several instances") {
			t.Errorf("the backups of two instances cannot be compared: %v", err)
		}
	})
	t.Run("WrongSettingsAreExplained", func(t *testing.T) {
		wrong := filepath.Join(t.TempDir(), "credentials")
		must(t, os.WriteFile(wrong, []byte("aws_access_key_id=a\naws_secret_access_key=b\n"), 0o600))
		for says, change := range map[string]func(*bucket.Config){
			"check the credentials": func(c *bucket.Config) { c.CredentialsFile = wrong },
			"give its CA":           func(c *bucket.Config) { c.CAFile = "" },
			"create the bucket":     func(c *bucket.Config) { c.Name = "missing" },
		} {
			config := server.Direct
			change(&config)
			b, err := bucket.Open(config)
			must(t, err)
			if _, err := b.List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), says) {
				t.Errorf("the error should say %q: %v", says, err)
			}
		}
	})
}
