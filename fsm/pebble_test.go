package fsm

import (
	"bytes"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"
)

// syncCounter counts the disk syncs of files inside and outside of checkpoints.
type syncCounter struct {
	vfs.FS
	inside, outside int
}

func (c *syncCounter) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := c.FS.Create(name, category)
	return &countedFile{file, c, inCheckpoint(name)}, err
}

func (c *syncCounter) OpenDir(name string) (vfs.File, error) {
	file, err := c.FS.OpenDir(name)
	return &countedFile{file, c, inCheckpoint(name)}, err
}

type countedFile struct {
	vfs.File
	counter *syncCounter
	inside  bool
}

func (f *countedFile) Sync() error     { f.count(); return f.File.Sync() }
func (f *countedFile) SyncData() error { f.count(); return f.File.SyncData() }

func (f *countedFile) count() {
	if f.inside {
		f.counter.inside++
	} else {
		f.counter.outside++
	}
}

// TestCheckpointsAreMadeWithoutDiskSyncs: no log entry is applied while a checkpoint is made, so
// unsyncedCheckpointFS makes checkpoints without disk syncs. Without it there are syncs. A flush
// always syncs.
func TestCheckpointsAreMadeWithoutDiskSyncs(t *testing.T) {
	for _, unsynced := range []bool{true, false} {
		counter := &syncCounter{FS: vfs.Default}
		options := PebbleOptions(nil)
		options.FS = counter
		if unsynced {
			options.FS = unsyncedCheckpointFS{counter}
		}
		dir := t.TempDir()
		db, err := pebble.Open(filepath.Join(dir, "store-0"), options)
		if err != nil {
			t.Fatal(err)
		}
		if err := db.Set([]byte("key"), []byte("value"), pebble.NoSync); err != nil {
			t.Fatal(err)
		}
		before := counter.outside
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
		if counter.outside == before {
			t.Error("a flush makes no disk sync")
		}
		if err := db.Checkpoint(filepath.Join(dir, checkpointPrefix+"1-1")); err != nil {
			t.Fatal(err)
		}
		if none := counter.inside == 0; none != unsynced {
			t.Errorf("a checkpoint made %d disk syncs, with unsyncedCheckpointFS: %t", counter.inside, unsynced)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// TestRotationsGrowNeitherMemtableNorManifest does to Pebble what rotations do if each begins
// during the clean-up of the last one. Memtable and manifest decide how much memory a small store
// needs.
func TestRotationsGrowNeitherMemtableNorManifest(t *testing.T) {
	files, options := vfs.NewMem(), PebbleOptions(nil)
	options.FS, options.Logger = files, pebbleLogger{&Store{config: Config{Logger: hclog.NewNullLogger()}}}
	db := must(pebble.Open("store", options))
	defer db.Close()
	empty := db.Metrics().MemTable.Size
	for epoch := range uint64(500) {
		must(touch(db, dbKey(prefixBlob), dbKey(prefixBlob+1)))
		table := must(BuildTable(epoch, []BlobRecord{{1, []byte("blob")}}))
		require.NoError(t, writeFileSync(files, "table", bytes.NewReader(table)))
		require.NoError(t, db.Ingest(t.Context(), []string{"table"}))
		require.NoError(t, db.DeleteRange(dbKey(prefixBlob), epochPrefix(epoch), pebble.NoSync))
		require.NoError(t, db.Flush())
	}
	require.LessOrEqual(t, db.Metrics().MemTable.Size, 2*empty)
	require.NoError(t, db.Checkpoint("snapshot"))
	names := must(files.List("snapshot"))
	manifest := names[slices.IndexFunc(names, func(n string) bool { return strings.HasPrefix(n, "MANIFEST") })]
	require.Less(t, must(files.Stat("snapshot/"+manifest)).Size(), int64(64<<10))
}
