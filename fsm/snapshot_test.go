package fsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
)

// newClusterWithSnapshot returns a cluster with a key, and the directory with a snapshot of its
// state.
func newClusterWithSnapshot(t *testing.T) (*testCluster, string) {
	t.Helper()
	w := newInitializedCluster(t, 1)
	kept := filepath.Join(t.TempDir(), "kept")
	saveSnapshot(t, w.store, kept)
	return w, kept
}

// snapshotDir is the directory of a snapshot, in the form that Raft gives to Restore.
type snapshotDir string

func (s snapshotDir) Dir() string            { return string(s) }
func (snapshotDir) Read([]byte) (int, error) { return 0, io.EOF }
func (snapshotDir) Close() error             { return nil }

// TestSnapshotIsExact: a restored snapshot has the state at its log index, and later entries lead
// to the same state as on other nodes. After a crash the store is at the index of the snapshot
// again.
func TestSnapshotIsExact(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	at, want := w.store.AppliedIndex(), hashStore(t, w.store)
	w.createKey(2)
	fresh := openStore(t, t.TempDir())
	if err := fresh.Restore(snapshotDir(kept)); err != nil {
		t.Fatal(err)
	}
	if got := hashStore(t, fresh); got != want || fresh.AppliedIndex() != at {
		t.Fatalf("restored the digest %x at index %d, not %x at %d", got, fresh.AppliedIndex(), want, at)
	}
	applyEntries(t, fresh, w.log)
	if hashStore(t, fresh) != hashStore(t, w.store) {
		t.Fatal("the rest of the log leads to another state")
	}
	killStore(t, fresh)
	again := openStore(t, fresh.config.Dir)
	if got := again.AppliedIndex(); got != at {
		t.Fatalf("after a crash the store is at index %d, the snapshot at %d", got, at)
	}
}

// TestSnapshotExcludesLaterEntries: an entry that is applied after Snapshot, but before Persist, is
// not in the snapshot.
func TestSnapshotExcludesLaterEntries(t *testing.T) {
	w, _ := newClusterWithSnapshot(t)
	at, want, kept := w.store.AppliedIndex(), hashStore(t, w.store), filepath.Join(t.TempDir(), "kept")
	made, err := w.store.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	w.createKey(2)
	if err := made.Persist(dirSink{to: kept}); err != nil {
		t.Fatal(err)
	}
	fresh := openStore(t, t.TempDir())
	if err := fresh.Restore(snapshotDir(kept)); err != nil {
		t.Fatal(err)
	}
	if got := hashStore(t, fresh); got != want || fresh.AppliedIndex() != at {
		t.Errorf("restored the digest %x at index %d, not %x at %d", got, fresh.AppliedIndex(), want, at)
	}
}

// TestSnapshotHasBothEpochs: a snapshot during a rewrap also has the blobs that were rewrapped so
// far.
func TestSnapshotHasBothEpochs(t *testing.T) {
	for _, minIngestSize := range []int{1, MaxTableSize} {
		w := newRewrappingCluster(t, 4)
		w.store.config.MinIngestSize = minIngestSize
		r, _, _ := w.evidence()
		w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Owner: 1}}})
		batch, table, _ := w.rewrapBatch(w.store, 1, 0, 1, 4)
		if _, err := w.propose(batch, table); err != nil {
			t.Fatal(err)
		}
		kept := filepath.Join(t.TempDir(), "kept")
		saveSnapshot(t, w.store, kept)
		fresh := openStore(t, t.TempDir())
		if err := fresh.Restore(snapshotDir(kept)); err != nil {
			t.Fatal(err)
		}
		if hashStore(t, fresh) != hashStore(t, w.store) {
			t.Errorf("with tables ingested from %d bytes on, the snapshot has another state", minIngestSize)
		}
	}
}

// listFiles returns the names and sizes of the files in a directory.
func listFiles(t *testing.T, dir string) (files []string) {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		info, err := e.Info()
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, fmt.Sprintf("%s, %d bytes", e.Name(), info.Size()))
	}
	return files
}

func TestRecover(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	at, before := w.store.AppliedIndex(), listFiles(t, kept)
	t.Run("older than the snapshot", func(t *testing.T) {
		store := openStore(t, t.TempDir())
		// Raft's index may be higher than that of the last command, because not all entries are
		// commands.
		if err := store.Recover(kept, at+1, at+1, logLookup(w.log)); err != nil || store.AppliedIndex() != at {
			t.Fatal(store.AppliedIndex(), err)
		}
	})
	t.Run("the snapshot is unchanged", func(t *testing.T) {
		if after := listFiles(t, kept); !slices.Equal(after, before) {
			t.Fatalf("the snapshot had %v, and has %v", before, after)
		}
	})
	t.Run("ahead of the log", func(t *testing.T) {
		if err := w.store.Recover("", at-1, at-1, logLookup(w.log)); !errors.Is(err, ErrAheadOfLog) {
			t.Fatal(err)
		}
	})
	for name, bootstrap := range map[string]Bootstrap{
		"another cluster":     {Cluster: ID{99}, Instance: ID{98}, Incarnation: 1, FeatureLevel: 1},
		"another incarnation": {Cluster: ID{1}, Instance: ID{2}, Incarnation: 2, FeatureLevel: 1},
	} {
		t.Run(name, func(t *testing.T) {
			store := openStore(t, t.TempDir())
			other, err := Encode(&bootstrap, RequestID{})
			if err != nil {
				t.Fatal(err)
			}
			applyEntries(t, store, []*raft.Log{{Index: 1, Type: raft.LogCommand, Data: other}})
			for _, checkpoint := range []string{kept, ""} {
				if err := store.Recover(checkpoint, at, at, logLookup(w.log)); !errors.Is(err, ErrWrongCluster) {
					t.Fatalf("Recover with the snapshot %q returns %v", checkpoint, err)
				}
			}
			if err := store.Restore(snapshotDir(kept)); !errors.Is(err, ErrWrongCluster) || store.AppliedIndex() != 1 {
				t.Fatal(err)
			}
		})
	}
	t.Run("the snapshot of another log", func(t *testing.T) {
		store := openStore(t, t.TempDir())
		other := []*raft.Log{{Index: at, Type: raft.LogCommand, Data: w.log[0].Data}}
		if err := store.Recover(kept, at, at, logLookup(other)); !errors.Is(err, ErrWrongCluster) || store.AppliedIndex() != 0 {
			t.Fatal(store.AppliedIndex(), err)
		}
	})
	t.Run("leftovers", func(t *testing.T) {
		store := openStore(t, t.TempDir())
		half := filepath.Join(store.config.Dir, "checkpoint-7-1")
		if err := os.Mkdir(half, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := store.Recover("", 0, 0, logLookup(nil)); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(half); !os.IsNotExist(err) {
			t.Fatalf("the incomplete checkpoint is still there: %v", err)
		}
	})
}

func TestDamagedSnapshotChangesNothing(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	before := hashStore(t, w.store)
	half := filepath.Join(t.TempDir(), "half")
	if _, err := vfs.Clone(vfs.Default, vfs.Default, kept, half); err != nil {
		t.Fatal(err)
	}
	tables, err := filepath.Glob(filepath.Join(half, "*.sst"))
	if err != nil || len(tables) == 0 {
		t.Fatalf("the snapshot has the tables %v, %v", tables, err)
	}
	for _, path := range tables {
		if err := os.Truncate(path, 100); err != nil {
			t.Fatal(err)
		}
	}
	for name, bad := range map[string]io.ReadCloser{
		"damaged": snapshotDir(half), "empty": snapshotDir(t.TempDir()), "missing": snapshotDir(filepath.Join(half, "none")),
		"no directory": io.NopCloser(new(bytes.Buffer)),
	} {
		if err := w.store.Restore(bad); err == nil {
			t.Errorf("%s: the snapshot was restored", name)
		}
		if hashStore(t, w.store) != before {
			t.Errorf("%s: the store has changed", name)
		}
	}
	w.createKey(3)
}

// crashAfterSwitchFS keeps an image of the disk as a crash would leave it right after the new store
// has replaced the old one.
type crashAfterSwitchFS struct {
	*vfs.MemFS
	image *vfs.MemFS
}

func (d *crashAfterSwitchFS) Rename(from, to string) error {
	if err := d.MemFS.Rename(from, to); err != nil || filepath.Base(to) != currentFileName {
		return err
	}
	if err := syncDir(d.MemFS, filepath.Dir(to)); err != nil {
		return err
	}
	d.image = d.CrashClone(vfs.CrashCloneCfg{})
	return nil
}

// TestRestoreIsDurable: the restored store survives a crash.
func TestRestoreIsDurable(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	at, want := w.store.AppliedIndex(), hashStore(t, w.store)
	openOn := func(files vfs.FS) *Store {
		t.Helper()
		store, err := Open(Config{Dir: "/state", FS: files, CacheSize: 1 << 20})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { store.Close() })
		return store
	}
	check := func(when string, image *vfs.MemFS) {
		t.Helper()
		if store := openOn(image); store.AppliedIndex() != at || hashStore(t, store) != want {
			t.Errorf("%s: the store is at index %d, want %d", when, store.AppliedIndex(), at)
		}
	}
	restore := func(files vfs.FS) {
		t.Helper()
		if _, err := vfs.Clone(vfs.Default, files, kept, "/kept", vfs.CloneSync); err != nil {
			t.Fatal(err)
		}
		store := openOn(files)
		if err := errors.Join(syncDir(files, "/"), store.Restore(snapshotDir("/kept"))); err != nil {
			t.Fatal(err)
		}
	}
	disk := vfs.NewCrashableMem()
	restore(disk)
	check("a crash after the restore", disk.CrashClone(vfs.CrashCloneCfg{}))
	switched := &crashAfterSwitchFS{MemFS: vfs.NewCrashableMem()}
	restore(switched)
	check("a crash before the new store is opened", switched.image)
}

// TestRestoreDoesNotWaitForViews: the owner of a view may wait for a later log entry. The old store
// is removed when the view is closed.
func TestRestoreDoesNotWaitForViews(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	w.createKey(2)
	behind := openStore(t, t.TempDir())
	applyEntries(t, behind, w.log[:1])
	view, err := behind.View()
	if err != nil {
		t.Fatal(err)
	}
	subdir, at := behind.subdir, view.Index()
	if err := behind.Restore(snapshotDir(kept)); err != nil {
		t.Fatal(err)
	}
	applyEntries(t, behind, w.log)
	if behind.AppliedIndex() != w.store.AppliedIndex() || view.Index() != at {
		t.Errorf("the store is at index %d, the log at %d, the view at %d", behind.AppliedIndex(), w.store.AppliedIndex(), view.Index())
	}
	if _, err := view.Digest(); err != nil {
		t.Error(err)
	}
	view.Close()
	if err := behind.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(filepath.Join(behind.config.Dir, subdir)); !os.IsNotExist(err) {
		t.Errorf("the old store is still there: %v", err)
	}
}

// TestTableIsLinked: a replica that links the log's file with the table gets the same state as a
// replica that writes the table again.
func TestTableIsLinked(t *testing.T) {
	w := newRewrappingCluster(t, 1)
	dir := t.TempDir()
	path := filepath.Join(dir, "table")
	w.other.config.TablePath = func(_, _ uint64) string { return path }
	r, _, _ := w.evidence()
	w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Owner: 1}}, At: w.clock})
	batch, table, _ := w.rewrapBatch(w.store, 1, 0, 0, 0)
	if err := os.WriteFile(path, table, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := w.propose(batch, table); err != nil {
		t.Fatal(err)
	}
	w.mustPropose(w.verifyPartition(w.other, 2, 0))
	w.advanceTo(StateComplete)
	if after, err := os.ReadFile(path); err != nil || !bytes.Equal(after, table) {
		t.Fatalf("the table of the log has changed: %v", err)
	}
	if hashStore(t, w.store) != hashStore(t, w.other) {
		t.Fatal("the replicas differ")
	}
}

// TestDigestAt: all replicas have the same digest of the state at one index, also if one of them
// has a release that describes errors in other words.
func TestDigestAt(t *testing.T) {
	w, _ := newClusterWithSnapshot(t)
	if err := w.other.db.Set(dbKey(prefixResult, u64(w.index)), []byte("other words"), pebble.NoSync); err != nil {
		t.Fatal(err)
	}
	r := w.mustPropose(&DigestState{})
	w.createKey(5)
	one, err := w.store.DigestAt(context.Background(), r.Index)
	if err != nil {
		t.Fatal(err)
	}
	other, err := w.other.DigestAt(context.Background(), r.Index)
	if err != nil || one != other {
		t.Fatalf("the replicas have the digests %x and %x, %v", one, other, err)
	}
	later := w.mustPropose(&DigestState{})
	if next, err := w.store.DigestAt(context.Background(), later.Index); err != nil || next == one {
		t.Fatalf("another key does not change the digest: %v", err)
	}
	if _, err := w.store.DigestAt(context.Background(), r.Index-1); !errors.Is(err, ErrNotFound) {
		t.Fatal(err)
	}
}

// TestOneDigestIsComputedAtATime: however many digests are requested, a node computes one at a
// time, and keeps a snapshot for only one more.
func TestOneDigestIsComputedAtATime(t *testing.T) {
	w, _ := newClusterWithSnapshot(t)
	w.store.mu.Lock()
	w.store.digesting = true // computeDigests is busy
	w.store.mu.Unlock()
	var last uint64
	for n := range 20 {
		before := last
		last = w.mustPropose(&DigestState{}).Index
		if n == 0 {
			continue
		}
		if _, err := w.store.DigestAt(t.Context(), before); !errors.Is(err, errSuperseded) {
			t.Fatalf("digest %d, which a later one superseded: %v", n, err)
		}
	}
	if kept := w.store.db.Metrics().Snapshots.Count; kept != 1 {
		t.Errorf("%d snapshots are kept for digests", kept)
	}
	next := w.store.nextDigest
	w.store.nextDigest = nil
	w.store.computeDigests(next)
	if _, err := w.store.DigestAt(t.Context(), last); err != nil || w.store.digesting {
		t.Errorf("the digest that was requested last: %v", err)
	}
}

func TestADigestEndsWhenTheStoreStops(t *testing.T) {
	w, _ := newClusterWithSnapshot(t)
	w.store.digesting = true // so the digest waits
	w.mustPropose(&DigestState{})
	d := w.store.nextDigest
	w.store.nextDigest, w.store.stopped = nil, ErrStopped
	w.store.computeDigests(d)
	w.store.stopped = nil
	if !errors.Is(d.err, ErrStopped) {
		t.Errorf("the digest of a stopped store ends with %v", d.err)
	}
}

// TestDigestIsRegisteredBeforeItsIndex: DigestAt never returns ErrNotFound to a caller who has
// waited for the index.
func TestDigestIsRegisteredBeforeItsIndex(t *testing.T) {
	w, _ := newClusterWithSnapshot(t)
	for range 300 {
		index, missing := w.index+1, make(chan error, 1)
		go func() {
			for w.store.AppliedIndex() < index {
				runtime.Gosched()
			}
			_, err := w.store.DigestAt(context.Background(), index)
			missing <- err
		}()
		if r := w.mustPropose(&DigestState{}); r.Index != index {
			t.Fatalf("the entry is at %d, not %d", r.Index, index)
		}
		if err := <-missing; err != nil {
			t.Fatal(err)
		}
	}
}

// FuzzRecords: a record that was decoded is always encoded to the same bytes.
func FuzzRecords(f *testing.F) {
	for _, record := range []any{
		Cluster{ID: ID{1}, Retired: []RetiredKey{{Units: []uint32{4}}}}, Unit{Number: 1, GenerationProof: []byte{1}}, Key{Versions: []KeyVersion{{Number: 1}}},
		Rotation{}, OrderRecord{}, APIKeyRecord{Name: "app"}, TokenRecord{Unit: 2}, Notification{Number: 1, Unit: 2}, WebhookPosition{Taken: 3}, resultRecord{Request: make([]byte, 24)},
	} {
		value, err := encMode.Marshal(record)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(value)
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		checkRoundTrip[Cluster](t, value)
		checkRoundTrip[Unit](t, value)
		checkRoundTrip[Key](t, value)
		checkRoundTrip[Rotation](t, value)
		checkRoundTrip[OrderRecord](t, value)
		checkRoundTrip[APIKeyRecord](t, value)
		checkRoundTrip[TokenRecord](t, value)
		checkRoundTrip[Lockout](t, value)
		checkRoundTrip[Notification](t, value)
		checkRoundTrip[WebhookPosition](t, value)
		checkRoundTrip[resultRecord](t, value)
	})
}

func checkRoundTrip[T any](t *testing.T, value []byte) {
	t.Helper()
	var first, second T
	if decMode.Unmarshal(value, &first) != nil {
		return
	}
	written, err := encMode.Marshal(first)
	if err != nil {
		t.Fatalf("%x is decoded as %+v, which cannot be encoded: %v", value, first, err)
	}
	err = decMode.Unmarshal(written, &second)
	again, failed := encMode.Marshal(second)
	if err != nil || failed != nil || !bytes.Equal(again, written) {
		t.Errorf("%x is encoded as %x, and that as %x, %v, %v", value, written, again, err, failed)
	}
}

// TestVerifyCheckpointFindsDamage: the check of a backup must return an error, and must not end the
// process.
func TestVerifyCheckpointFindsDamage(t *testing.T) {
	w, kept := newClusterWithSnapshot(t)
	verify := func(path string, result error) error {
		return VerifyCheckpoint(t.Context(), path, FeatureLevel, func(uint64, []byte) error { return result })
	}
	if err := verify(kept, nil); err != nil {
		t.Fatal(err)
	}
	if err := verify(kept, io.ErrNoProgress); !errors.Is(err, io.ErrNoProgress) {
		t.Errorf("a blob fails its check, and the result is %v", err)
	}

	damaged := filepath.Join(t.TempDir(), "damaged")
	if err := os.CopyFS(damaged, os.DirFS(kept)); err != nil { // the tables in kept are links to those of the store
		t.Fatal(err)
	}
	table := must(filepath.Glob(filepath.Join(damaged, "*.sst")))[0]
	content := must(os.ReadFile(table))
	content[10] ^= 1 // in the first block of records, however small the table is
	if err := os.WriteFile(table, content, 0o600); err != nil {
		t.Fatal(err)
	}
	if verify(damaged, nil) == nil {
		t.Error("a changed bit in a table was not found")
	}

	if err := w.store.db.Delete(blobKey(w.store.control.cluster.Epochs.Current, 1), pebble.NoSync); err != nil {
		t.Fatal(err)
	}
	incomplete := filepath.Join(t.TempDir(), "incomplete")
	saveSnapshot(t, w.store, incomplete)
	if verify(incomplete, nil) == nil {
		t.Error("a missing blob was not found")
	}
}
