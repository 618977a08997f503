package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

var cleanupSeeds = flag.Uint64("cleanup-seeds", 3, "number of clusters in TestCleanupWithFaults")

// TestCleanupWithFaults checks rules 57 to 59 of docs/design/protocol.md. A follower with real
// files gets the log of a simulated cluster. It lags, installs snapshots, and crashes during
// clean-ups. The test calls store, log and snapshots in the order of node.cleaner.cleanUp, which
// needs a real Raft.
func TestCleanupWithFaults(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	for i := range *cleanupSeeds {
		seed := 1 + i + i/4 // in every fifth cluster, forged commands can put any blob anywhere
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			c, err := newClusterForSeed(seed)
			require.NoError(t, err)
			defer c.close()
			f := &follower{t: t, c: c, dir: t.TempDir(), secrets: map[string]secret{}}
			f.start()
			defer f.stop()
			f.install()
			f.observe()
			for range 80 {
				f.randomStep()
				f.checkFiles()
			}
		})
	}
}

// follower is a node without a crypto unit, whose files are on the machine's disk.
type follower struct {
	t         *testing.T
	c         *testCluster
	dir       string
	store     *fsm.Store
	log       *storage.Log
	snapshots *storage.Snapshots
	readers   []func() // each closes a view, or the download of a snapshot

	secrets  map[string]secret // by the last bytes of the blob, which no compression changes
	observed int               // number of log entries that observe has read
}

// secret is a blob. Its epoch and number are zero if the state has never stored it.
type secret struct {
	epoch, number uint64
	seen          uint64 // the last log entry that has the blob, or after which the state has it
}

func (f *follower) must(errs ...error) {
	f.t.Helper()
	require.NoError(f.t, errors.Join(errs...))
}

func (f *follower) randomStep() {
	c := f.c
	switch c.rng.IntN(16) {
	case 0, 1, 2: // an order that needs no approvals, or progress of the open one
		_, err := c.runEvent(Event{Kind: "start-worker", Node: 1, Role: administering, Arg: 4})
		for f.must(err); c.rng.IntN(8) != 0; f.must(err) {
			_, err = c.runRound()
		}
	case 3, 4:
		for range 20 {
			_, err := c.runEvent(c.randomEvent())
			f.must(err)
		}
	case 5:
		c.now = c.now.Add(time.Duration(c.rng.IntN(21)) * time.Hour)
	case 6:
		f.repeatOldCommand()
	case 7:
		f.follow(f.store.AppliedIndex() + c.rng.Uint64N(40))
		view, err := f.store.View()
		f.must(err)
		f.readers = append(f.readers, func() { view.Close() })
	case 8:
		download := f.openSnapshot()
		f.readers = append(f.readers, func() { f.must(download.Close()) })
	case 9:
		f.install()
	case 10:
		f.restart()
	case 11:
		f.follow(c.lastIndex())
		f.checkBackup()
	default:
		f.lead()
		f.follow(c.lastIndex())
		f.cleanUp(c.rng.IntN(8))
	}
}

// commit appends a command to the log, if the cluster has a leader.
func (f *follower) commit(command fsm.Command) {
	if c := f.c; c.reachableLeader() != nil {
		data, err := fsm.Encode(command, c.newRequestID(c.lastIndex()))
		f.must(err)
		_, err = c.commit(data, nil, nil)
		f.must(err)
	}
}

// repeatOldCommand commits a delayed command with a blob under an earlier master key.
func (f *follower) repeatOldCommand() {
	view := f.view(f.c.reference)
	defer view.Close()
	for _, e := range f.c.log {
		if m := newMaterial(e.command); m != nil && m.Blobs[0].Pattern != view.Cluster().Pattern {
			f.commit(e.command)
			return
		}
	}
}

func (f *follower) view(of *fsm.Store) *fsm.View {
	view, err := of.View()
	f.must(err)
	return view
}

// lead starts a clean-up if one is due.
func (f *follower) lead() {
	view := f.view(f.c.reference)
	defer view.Close()
	f.commit(&fsm.FinishReplacement{Order: view.Retirement().Cutover.Order})
	if f.c.reference.CleanupDue(f.c.now) {
		f.commit(&fsm.SweepPurged{Limit: fsm.MaxSweep}) // clientKeys expects no other sweep
		f.commit(&fsm.StartCleanup{At: f.c.fsmTime()})
	}
}

// start opens the files, and applies the entries that the store has lost.
func (f *follower) start() {
	var err error
	f.store, err = fsm.Open(fsm.Config{Dir: filepath.Join(f.dir, "state"), MinIngestSize: 700})
	f.must(err)
	f.log, err = storage.OpenLog(f.dir, hclog.NewNullLogger())
	f.must(err)
	f.must(f.log.SetClusterID(clusterID))
	f.snapshots, err = storage.OpenSnapshots(f.dir, f.log.ClusterID, hclog.NewNullLogger())
	f.must(err)
	f.log.SnapshotIndex = func() uint64 { return f.snapshots.Newest().Index }
	last, err := f.log.LastIndex()
	if s := f.snapshots.Newest(); s.ID != "" {
		f.must(err, f.store.Recover(f.snapshots.Checkpoint(s.ID), s.Index, last, f.log.Entry))
	}
	for index := f.store.AppliedIndex() + 1; index <= last; index++ {
		var e raft.Log
		f.must(f.log.GetLog(index, &e))
		require.Equal(f.t, f.c.entryAt(index).answer, f.store.Apply(&e))
	}
}

func (f *follower) closeReaders() {
	for _, closeReader := range f.readers {
		closeReader()
	}
	f.readers = nil
}

// stop does not flush the store, which so loses its newest entries as in a crash.
func (f *follower) stop() {
	f.closeReaders()
	f.must(f.store.Close(), f.log.Close())
}

func (f *follower) restart() {
	applied := f.store.AppliedIndex()
	f.stop()
	f.start()
	require.Equal(f.t, applied, f.store.AppliedIndex(), "acknowledged entries are lost")
}

// follow stores and applies the committed entries up to an index.
func (f *follower) follow(to uint64) {
	var entries []*raft.Log
	for index := f.store.AppliedIndex() + 1; index <= min(to, f.c.lastIndex()); index++ {
		entries = append(entries, f.c.entryAt(index).log)
	}
	if len(entries) > 0 {
		f.must(f.log.StoreLogs(entries))
		f.store.ApplyBatch(entries)
	}
}

// copyingSink gets a snapshot from a store on any file system.
type copyingSink struct {
	raft.SnapshotSink
	from vfs.FS
	via  string // a directory that does not exist
}

func (s copyingSink) AdoptDir(path string) error {
	_, err := vfs.Clone(s.from, vfs.Default, path, s.via)
	return errors.Join(err, s.SnapshotSink.(interface{ AdoptDir(string) error }).AdoptDir(s.via))
}

// saveSnapshot makes a snapshot of a store the follower's newest one.
func (f *follower) saveSnapshot(of *fsm.Store, files vfs.FS) {
	sink, err := f.snapshots.Create(1, of.AppliedIndex(), 1, raft.Configuration{}, 1, nil)
	snapshot, failed := of.Snapshot()
	f.must(err, failed)
	defer snapshot.Release()
	f.must(snapshot.Persist(copyingSink{sink, files, filepath.Join(f.dir, "copy")}))
}

func (f *follower) openSnapshot() io.ReadCloser {
	_, stream, err := f.snapshots.Open(f.snapshots.Newest().ID)
	f.must(err)
	return stream
}

// install replaces store and log with a snapshot of the reference replica, which never cleans up.
func (f *follower) install() {
	f.saveSnapshot(f.c.reference, f.c.referenceFS)
	f.must(f.store.Restore(f.openSnapshot()))
	first, err := f.log.FirstIndex()
	last, failed := f.log.LastIndex()
	if f.must(err, failed); last != 0 {
		f.must(f.log.DeleteRange(first, last))
	}
}

// cleanUp does the newest clean-up. The follower crashes if it reaches the step with that number.
func (f *follower) cleanUp(crashAt int) {
	ctx, view := f.t.Context(), f.view(f.store)
	cut := view.Cleanup().Index
	if view.Close(); f.store.Cleaned() >= cut {
		return
	}
	// The readers leave a little later. A clean-up that does not wait leaves their secrets.
	readers, left := f.readers, make(chan struct{})
	f.readers = nil
	go func() {
		defer close(left)
		for _, closeReader := range readers {
			time.Sleep(40 * time.Millisecond)
			closeReader()
		}
	}()
	first, err := f.log.FirstIndex()
	f.must(err)
	err = f.store.Clean(ctx, func(index uint64) error {
		steps := []func() error{
			func() error { f.saveSnapshot(f.store, vfs.Default); return nil },
			func() error { return f.log.EraseBefore(ctx, index) },
			func() error { return f.snapshots.WaitReaped(ctx) },
		}
		if f.snapshots.Newest().Index < index {
			require.Error(f.t, f.log.EraseBefore(ctx, index), "the log is cut above the snapshot")
		}
		for i, step := range steps {
			if i == crashAt {
				return errCrashInCleanup
			}
			f.must(step())
		}
		return nil
	})
	f.checkFiles()
	if <-left; errors.Is(err, errCrashInCleanup) {
		f.restart()
		return
	}
	begin, failed := f.log.FirstIndex()
	if f.must(err, failed); first != 0 {
		require.Equal(f.t, max(first, cut), begin, "first entry of the log")
	}
	require.Equal(f.t, cut, f.store.Cleaned())
}

var errCrashInCleanup = errors.New("the follower crashes")

// observe notes the blobs in the state of the reference replica, and in the new log entries.
func (f *follower) observe() {
	const size = 24
	view := f.view(f.c.reference)
	defer view.Close()
	for _, e := range f.c.log[f.observed:] {
		if m := newMaterial(e.command); m != nil {
			for _, b := range m.Blobs {
				end := string(b.Blob[len(b.Blob)-size:])
				f.secrets[end] = secret{f.secrets[end].epoch, f.secrets[end].number, e.log.Index}
			}
		}
		for end, s := range f.secrets {
			if bytes.Contains(e.log.Extensions, []byte(end)) {
				f.secrets[end] = secret{s.epoch, s.number, e.log.Index}
			}
		}
	}
	f.observed = len(f.c.log)
	for epoch := uint64(1); epoch <= view.Cluster().Epochs.Last; epoch++ {
		f.must(view.Blobs(epoch, 0, 1<<40, func(n uint64, blob []byte) (bool, error) {
			f.secrets[string(blob[len(blob)-size:])] = secret{epoch, n, view.Index()}
			return true, nil
		}))
	}
}

// search returns the blobs in the files below dir that match. It ignores quarantined ones.
func (f *follower) search(dir string, matches func(secret) bool) (found []string) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error { // files come and go
		content, _ := os.ReadFile(path)
		for end, s := range f.secrets {
			if matches(s) && !f.c.history.quarantined[s.number] && bytes.Contains(content, []byte(end)) {
				found = append(found, fmt.Sprintf("%+v in %s", s, path))
			}
		}
		return nil
	})
	slices.Sort(found)
	return found
}

func isBefore(epoch uint64) func(secret) bool {
	return func(s secret) bool { return s.epoch != 0 && s.epoch < epoch }
}

func (f *follower) checkFiles() {
	f.observe()
	cleaned, view := f.store.Cleaned(), f.view(f.c.reference)
	defer view.Close()
	isDeleted := func(s secret) bool { return s.seen < cleaned }
	require.Empty(f.t, f.search(f.dir, isDeleted), "after the clean-up at entry %d", cleaned)
	isLast := cleaned == view.Cleanup().Index && !f.c.reference.CleanupDue(f.c.now)
	if isLast && cleaned > view.Retirement().Cutover.Index && view.Cluster().Epochs.Old == 0 {
		require.Empty(f.t, f.search(f.dir, isBefore(view.CurrentEpoch())), "no clean-up is due")
	}
}

// checkBackup checks that a backup has the blobs of the current epoch, and none of an earlier one.
func (f *follower) checkBackup() {
	ctx, view := f.t.Context(), f.view(f.store)
	defer view.Close()
	f.saveSnapshot(f.store, vfs.Default)
	dir, err := f.store.CleanCopy(ctx, f.snapshots.Checkpoint(f.snapshots.Newest().ID))
	f.must(err)
	require.Empty(f.t, f.search(dir, isBefore(view.CurrentEpoch())), "in a backup")
	require.NotEmpty(f.t, f.search(dir, isBefore(view.CurrentEpoch()+1)), "the search is blind")
	anyBlob := func(uint64, []byte) error { return nil }
	f.must(fsm.VerifyCheckpoint(ctx, dir, fsm.FeatureLevel, anyBlob), os.RemoveAll(dir))
}
