package salvage

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

type quiet struct{ pebble.Logger }

func (quiet) Infof(string, ...any) {}

func open(files vfs.FS, dir string) *pebble.DB {
	o := &pebble.Options{
		FS: files, DisableWAL: true, DisableAutomaticCompactions: true, FormatMajorVersion: pebble.FormatColumnarBlocks, Logger: quiet{pebble.DefaultLogger},
	}
	o.Levels[0] = pebble.LevelOptions{
		BlockSize: 256, FilterPolicy: bloom.FilterPolicy(10), Compression: func() *sstable.CompressionProfile { return block.NoCompression },
	}
	return must(pebble.Open(dir, o))
}

func recordsOf(db *pebble.DB) map[string]string {
	all, iter := map[string]string{}, must(db.NewIter(nil))
	defer iter.Close()
	for iter.First(); iter.Valid(); iter.Next() {
		all[string(iter.Key())] = string(iter.Value())
	}
	return all
}

// newStore makes a store with two virtual parts of an ingested table, and above them tables with
// deletions and with several values of a key. It deletes the keys k90 to k99 as a range.
func newStore(t testing.TB) (dir string, levels [][]pebble.SSTableInfo, records map[string]string) {
	dir, ingested := t.TempDir(), filepath.Join(t.TempDir(), "table")
	db, key := open(vfs.Default, dir), func(i int) []byte { return fmt.Appendf(nil, "k%02d", i) }
	defer db.Close()
	w := sstable.NewWriter(objstorageprovider.NewFileWritable(must(vfs.Default.Create(ingested, ""))),
		sstable.WriterOptions{TableFormat: sstable.TableFormatPebblev4, Compression: block.NoCompression, BlockSize: 256})
	for i := range 100 {
		require.NoError(t, w.Set(key(i), []byte("ingested")))
	}
	require.NoError(t, w.Close())
	require.NoError(t, db.Ingest(t.Context(), []string{ingested}))
	require.NoError(t, db.Excise(t.Context(), pebble.KeyRange{Start: key(40), End: key(50)}))
	for _, step := range []int{5, 7} {
		for round := range 3 {
			defer db.NewSnapshot().Close()
			for i := 0; i < 100; i += step {
				require.NoError(t, db.Set(key(i), fmt.Append(nil, "value ", step, round), pebble.NoSync))
				require.NoError(t, db.Delete(key(i+1), pebble.NoSync))
			}
		}
		require.NoError(t, db.DeleteRange(key(90), []byte("l"), pebble.NoSync))
		require.NoError(t, db.Flush())
	}
	return dir, must(db.SSTables()), recordsOf(db)
}

func TestNoDamageChangesARecordUnnoticed(t *testing.T) {
	level.CI(t)
	dir, levels, want := newStore(t)
	for _, path := range must(filepath.Glob(filepath.Join(dir, "*.sst"))) {
		intact := must(os.ReadFile(path))
		must(CheckTable(path))
		layout := must(must(newReader(content(intact))).Layout())
		endOfData := int(layout.Index[0].Offset)
		try := func(at int, flipped byte) {
			changed := slices.Clone(intact)
			changed[at] ^= flipped
			require.NoError(t, os.WriteFile(path, changed, 0o600))
			db := open(vfs.NewMem(), "")
			defer db.Close()
			d := must(Copy(t.Context(), dir, levels, db))
			got, where := recordsOf(db), fmt.Sprintf("%s, byte %d of %d, bits %x", filepath.Base(path), at, len(intact), flipped)
			mayLose := flipped == 0xff && at < endOfData
			for key := range want {
				require.True(t, got[key] != "" || mayLose && d.Touches([]byte(key)...), "%s is missing: %s", key, where)
			}
			for key, value := range got {
				isNamed := mayLose && d.Doubtful[key] || d.LacksRangeDeletions && strings.HasPrefix(key, "k9")
				require.True(t, value == want[key] || isNamed, "%s is %q: %s", key, value, where)
			}
			require.Less(t, len(d.Doubtful), 15, where)
			require.Greater(t, len(got), len(want)-15, where)
			if _, err := CheckTable(path); at < endOfData || d.LacksRangeDeletions {
				require.ErrorIs(t, err, ErrDamaged, where)
			}
		}
		for at := 0; at < len(intact); at += 61 {
			try(at, 1<<(at%8))
			try(at, 0xff)
		}
		for at := int(layout.Footer.Offset); at < len(intact); at++ {
			try(at, 1)
		}
		require.NoError(t, os.WriteFile(path, intact, 0o600))
	}
}

func TestEveryFlippedBitOfABlockIsCorrected(t *testing.T) {
	data := bytes.Repeat([]byte("a block"), 20)
	trailer := block.MakeTrailer(0, (&block.Checksummer{Type: block.ChecksumTypeCRC32c}).Checksum(data, 0))
	data = append(data, trailer[:]...)
	for bit := range 8 * len(data) {
		changed := slices.Clone(data)
		changed[bit/8] ^= 1 << (bit % 8)
		require.True(t, correct(changed))
		require.Equal(t, data, changed)
		changed[bit/8] ^= 3
		require.False(t, correct(changed))
	}
}

// badDisk has only ones, and cannot read its second sector.
type badDisk struct{}

func (badDisk) ReadAt(to []byte, at int64) (int, error) {
	for i := range to {
		if (int(at)+i)/sectorSize == 1 {
			return i, syscall.EIO
		}
		to[i] = 1
	}
	return len(to), nil
}

func TestAnUnreadableSectorCostsNoOtherBytes(t *testing.T) {
	got := bytes.Repeat([]byte{2}, sectorSize+2)
	require.Equal(t, len(got), must(sectors{badDisk{}}.ReadAt(got, sectorSize-1)))
	require.Equal(t, slices.Concat([]byte{1}, make([]byte, sectorSize), []byte{1}), got)
}

// FuzzTable checks that a changed byte never makes a table return a record that it did not have.
func FuzzTable(f *testing.F) {
	dir, levels, _ := newStore(f)
	tables := slices.Concat(levels...)
	f.Add(uint(0), uint(20), byte(3))
	f.Fuzz(func(t *testing.T, table, at uint, flipped byte) {
		data := must(os.ReadFile(Path(dir, tables[table%uint(len(tables))])))
		allowed := append(readTable(data).records, record{})
		data[at%uint(len(data))] ^= flipped
		for _, r := range readTable(data).records {
			require.Contains(t, allowed, r)
		}
	})
}
