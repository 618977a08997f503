package fsm

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// openPebble opens a database that compacts only on request. split replaces endOfTable, unless it
// is nil.
func openPebble(dir string, split pebble.SpanPolicyFunc) *pebble.DB {
	o := PebbleOptions(nil)
	o.Logger = pebbleLogger{&Store{config: Config{Logger: hclog.NewNullLogger()}}}
	o.DisableAutomaticCompactions = true
	if split != nil {
		o.Experimental.SpanPolicyFunc = split
	}
	return must(pebble.Open(dir, o))
}

// putOldEpoch stores a blob of epoch 1 between other records, in the lowest level, and closes db.
func putOldEpoch(t *testing.T, db *pebble.DB) (blob, other []byte) {
	blob, other = []byte(rand.Text()), []byte(rand.Text())
	require.NoError(t, db.Set(blobKey(1, 1), blob, pebble.NoSync))
	for _, prefix := range []byte{prefixAlias, prefixKey, prefixStatement, prefixSchedule} {
		require.NoError(t, db.Set(dbKey(prefix, u64(1)), other, pebble.NoSync))
	}
	require.NoError(t, db.Compact(t.Context(), []byte{0}, []byte{0xff}, false))
	require.NoError(t, db.Close())
	return blob, other
}

// Otherwise each clean-up would take longer than the last: the store keeps every receipt.
func TestCleanupLeavesOtherRecordsAndNewBlobsAlone(t *testing.T) {
	dir := t.TempDir()
	blob, other := putOldEpoch(t, openPebble(dir, nil))
	db, table := openPebble(dir, nil), filepath.Join(dir, "table")
	require.NoError(t, writeFileSync(vfs.Default, table, bytes.NewReader(must(BuildTable(2, []BlobRecord{{1, other}})))))
	require.NoError(t, db.Ingest(t.Context(), []string{table}))
	before := filesWith(dir, other)
	require.NoError(t, errors.Join(dropDeleted(t.Context(), db, 2, 2), db.Close()))
	require.Empty(t, filesWith(dir, blob))
	require.Equal(t, before, filesWith(dir, other))
}

// The tables of release 0.3.0 mix all kinds of records.
func TestCleanupRewritesAMixedTable(t *testing.T) {
	dir := t.TempDir()
	db := openPebble(dir, func([]byte) (none pebble.SpanPolicy, end []byte, err error) { return })
	blob, other := putOldEpoch(t, db)
	require.Equal(t, filesWith(dir, blob), filesWith(dir, other))
	db = openPebble(dir, nil)
	require.NoError(t, errors.Join(dropDeleted(t.Context(), db, 2, 2), db.Close()))
	require.Empty(t, filesWith(dir, blob))
	require.Len(t, filesWith(dir, other), 4)
}

func TestCleanupRewritesATableThatHasKeptAValueForAView(t *testing.T) {
	dir, replaced := t.TempDir(), []byte(rand.Text())
	db := openPebble(dir, nil)
	require.NoError(t, db.Set(blobKey(1, 1), replaced, pebble.NoSync))
	view := db.NewSnapshot()
	require.NoError(t, db.Set(blobKey(1, 1), []byte("repaired"), pebble.NoSync))
	require.NoError(t, db.Compact(t.Context(), []byte{0}, []byte{0xff}, false))
	view.Close()
	require.NotEmpty(t, filesWith(dir, replaced))
	require.NoError(t, errors.Join(dropDeleted(t.Context(), db, 1, 1), db.Close()))
	require.Empty(t, filesWith(dir, replaced))
}

// fullDisk has no space for new tables.
type fullDisk struct{ vfs.FS }

func (f fullDisk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if filepath.Ext(name) == ".sst" {
		return nil, syscall.ENOSPC
	}
	return f.FS.Create(name, category)
}

func TestCleanCopyEndsOnAFullDisk(t *testing.T) {
	w := newInitializedCluster(t, 1)
	snapshot := must(w.store.Snapshot()).(*checkpoint)
	defer snapshot.Release()
	full := &Store{config: w.store.config}
	full.config.FS = fullDisk{full.config.FS}
	_, err := full.CleanCopy(t.Context(), snapshot.path)
	require.ErrorIs(t, err, syscall.ENOSPC)
}

// Whatever was written, flushed, compacted and viewed before: after a clean-up the files have the
// values of the present records, and no others.
func TestCleanupAfterRandomWrites(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		files, o := vfs.NewMem(), PebbleOptions(nil)
		o.FS, o.Logger = files, pebbleLogger{&Store{config: Config{Logger: hclog.NewNullLogger()}}}
		o.DisableAutomaticCompactions = rapid.Bool().Draw(r, "only manual compactions")
		o.LBaseMaxBytes = rapid.SampledFrom([]int64{1, baseLevelSize}).Draw(r, "base level") // 1: all levels are used
		db := must(pebble.Open("store", o))
		var written [][]byte
		var views []*pebble.Snapshot
		present := map[string][]byte{}
		newValue := func(key []byte) []byte {
			present[string(key)] = fmt.Appendf(nil, "<secret %d>", len(written))
			written = append(written, present[string(key)])
			return present[string(key)]
		}
		steps := rapid.SampledFrom([]string{"set", "ingest", "delete", "delete epoch", "view", "flush", "compact"})
		for range rapid.IntRange(1, 60).Draw(r, "steps") {
			epoch, n := rapid.Uint64Range(1, 3).Draw(r, "epoch"), rapid.Uint64Range(1, 6).Draw(r, "blob")
			switch key := blobKey(epoch, n); steps.Draw(r, "step") {
			case "set":
				require.NoError(r, db.Set(key, newValue(key), pebble.NoSync))
			case "ingest":
				table := must(BuildTable(epoch, []BlobRecord{{n, newValue(key)}, {n + 1, newValue(blobKey(epoch, n+1))}}))
				require.NoError(r, writeFileSync(files, "table", bytes.NewReader(table)))
				require.NoError(r, db.Ingest(t.Context(), []string{"table"}))
			case "delete":
				require.NoError(r, db.Delete(key, pebble.NoSync))
				delete(present, string(key))
			case "delete epoch":
				require.NoError(r, db.DeleteRange(epochPrefix(epoch), epochPrefix(epoch+1), pebble.NoSync))
				for n := range uint64(8) {
					delete(present, string(blobKey(epoch, n)))
				}
			case "view":
				views = append(views, db.NewSnapshot())
			case "flush":
				require.NoError(r, db.Flush())
			case "compact":
				require.NoError(r, db.Compact(t.Context(), key, []byte{0xff}, false))
			}
		}
		for _, view := range views {
			view.Close()
		}
		require.NoError(r, dropDeleted(t.Context(), db, 2, 3))
		kept := map[string]bool{}
		for key, value := range present {
			if key >= string(epochPrefix(2)) {
				require.Equal(r, value, must(getBytes(db, []byte(key))))
				kept[string(value)] = true
			}
		}
		require.NoError(r, db.Close())
		var all []byte
		for _, name := range must(files.List("store")) {
			all = append(all, must(readFile(files, "store/"+name))...)
		}
		for _, value := range written {
			require.Equal(r, kept[string(value)], bytes.Contains(all, value), "is %s in the files?", value)
		}
	})
}
