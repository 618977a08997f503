package fsm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
)

// craftTable returns a table with the records that write adds. BuildTable could not add some of
// them.
func craftTable(t testing.TB, o sstable.WriterOptions, write func(*sstable.Writer) error) []byte {
	t.Helper()
	memory := vfs.NewMem()
	file, err := memory.Create("table", vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	w := sstable.NewWriter(objstorageprovider.NewFileWritable(file), o)
	if err := errors.Join(write(w), w.Close()); err != nil {
		t.Fatal(err)
	}
	written, err := memory.Open("table")
	if err != nil {
		t.Fatal(err)
	}
	defer written.Close()
	var b bytes.Buffer
	if _, err := b.ReadFrom(written); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// tableOfThree returns a table with blobs 5 to 7 of epoch 2, and with what the function more adds.
func tableOfThree(t testing.TB, more func(*sstable.Writer) error) []byte {
	t.Helper()
	return craftTable(t, tableOptions(), func(w *sstable.Writer) error {
		for n := uint64(5); n < 8; n++ {
			if err := w.Set(blobKey(2, n), []byte{byte(n)}); err != nil {
				return err
			}
		}
		if more == nil {
			return nil
		}
		return more(w)
	})
}

// putBatchFor returns the command for a table with three blobs.
func putBatchFor(table []byte) *PutBatch {
	return &PutBatch{From: 5, To: 9, Table: sha256.Sum256(table), Size: uint32(len(table)), Count: 3, Counts: Counts{0, 3, 0}}
}

func TestCheckTable(t *testing.T) {
	good := tableOfThree(t, nil)
	built, err := BuildTable(2, []BlobRecord{{Number: 5, Blob: []byte{5}}, {Number: 6, Blob: []byte{6}}, {Number: 7, Blob: []byte{7}}})
	if err != nil || !bytes.Equal(good, built) {
		t.Fatal("BuildTable returns another table", err)
	}
	one := func(key []byte, seq pebble.SeqNum, kind pebble.InternalKeyKind, value []byte) []byte {
		return craftTable(t, tableOptions(), func(w *sstable.Writer) error {
			return w.Raw().Add(pebble.MakeInternalKey(key, seq, kind), value, false)
		})
	}
	later := tableOptions()
	later.TableFormat = sstable.TableFormatPebblev5
	set := pebble.InternalKeyKindSet
	for name, table := range map[string][]byte{
		"a range deletion":  tableOfThree(t, func(w *sstable.Writer) error { return w.DeleteRange(blobKey(1, 1), blobKey(1, 9)) }),
		"a range key":       tableOfThree(t, func(w *sstable.Writer) error { return w.RangeKeySet(blobKey(2, 5), blobKey(2, 9), nil, nil) }),
		"another epoch":     one(blobKey(1, 5), 0, set, []byte{1}),
		"a number below":    one(blobKey(2, 4), 0, set, []byte{1}),
		"a number above":    one(blobKey(2, 9), 0, set, []byte{1}),
		"a key":             one(dbKey(prefixKey, make([]byte, 16)), 0, set, []byte{1}),
		"the cluster":       one(keyCluster, 0, set, []byte{1}),
		"a longer key":      one(append(blobKey(2, 5), 0), 0, set, []byte{1}),
		"a deletion":        one(blobKey(2, 5), 0, pebble.InternalKeyKindDelete, nil),
		"a merge":           one(blobKey(2, 5), 0, pebble.InternalKeyKindMerge, []byte{1}),
		"a sequence number": one(blobKey(2, 5), 7, set, []byte{1}),
		"an empty blob":     one(blobKey(2, 5), 0, set, nil),
		"too large a blob":  one(blobKey(2, 5), 0, set, make([]byte, MaxBlobSize+1)),
		"another format":    craftTable(t, later, func(w *sstable.Writer) error { return w.Set(blobKey(2, 5), []byte{5}) }),
		"fewer blobs":       one(blobKey(2, 5), 0, set, []byte{5}),
		"more blobs":        tableOfThree(t, func(w *sstable.Writer) error { return w.Set(blobKey(2, 8), []byte{8}) }),
		"nothing":           craftTable(t, tableOptions(), func(*sstable.Writer) error { return nil }),
		"no table":          []byte("this is no table, but it has the digest that the command names"),
		"cut off":           good[:len(good)/2],
		"only its end":      good[len(good)-60:],
		"no bytes":          nil,
		"too large":         make([]byte, MaxTableSize+1),
		"two blobs with one number": craftTable(t, tableOptions(), func(w *sstable.Writer) error {
			return errors.Join(w.Set(blobKey(2, 5), []byte{5}), w.Raw().Add(pebble.MakeInternalKey(blobKey(2, 6), 1, set), []byte{6}, false),
				w.Raw().Add(pebble.MakeInternalKey(blobKey(2, 6), 0, set), []byte{7}, false))
		}),
	} {
		for _, count := range []uint32{1, 3} {
			c := putBatchFor(table)
			c.Count, c.Counts = count, Counts{0, uint64(count), 0}
			if name == "fewer blobs" && count == 1 {
				continue
			}
			if err := checkTable(c, 2, table, digestFunc(table), ignoreBlob); !errors.Is(err, ErrTable) {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	for name, change := range map[string]func(*PutBatch){
		"digest":   func(c *PutBatch) { c.Table[0] ^= 1 },
		"size":     func(c *PutBatch) { c.Size++ },
		"count":    func(c *PutBatch) { c.Count++ },
		"too many": func(c *PutBatch) { c.Count = MaxTableCount + 1 },
		"classes":  func(c *PutBatch) { c.Counts[2]++ },
		"no blobs": func(c *PutBatch) { c.Count, c.Counts = 0, Counts{} },
		"range":    func(c *PutBatch) { c.To = 7 },
	} {
		c := putBatchFor(good)
		change(c)
		if err := checkTable(c, 2, good, digestFunc(good), ignoreBlob); !errors.Is(err, ErrTable) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := checkTable(&PutBatch{From: 5, To: 9}, 2, nil, digestFunc(nil), ignoreBlob); err != nil {
		t.Errorf("no blobs and no table: %v", err)
	}
	if err := checkTable(&PutBatch{From: 5, To: 9, Counts: Counts{0, 1, 0}}, 2, nil, digestFunc(nil), ignoreBlob); !errors.Is(err, ErrTable) {
		t.Errorf("no blobs, but counts: %v", err)
	}
	if err := checkTable(putBatchFor(good), 2, good, digestFunc(good), ignoreBlob); err != nil {
		t.Error(err)
	}
}

// mustIngest ingests a table that checkTable has accepted. A table that is accepted but cannot be
// ingested would stop every node.
func mustIngest(t testing.TB, table []byte) {
	t.Helper()
	path := t.TempDir() + "/table"
	if err := writeFileSync(vfs.Default, path, bytes.NewReader(table)); err != nil {
		t.Fatal(err)
	}
	disk, err := pebble.Open(t.TempDir(), &pebble.Options{DisableWAL: true, FormatMajorVersion: pebble.FormatColumnarBlocks, Logger: quietLogger{}})
	if err != nil {
		t.Fatal(err)
	}
	defer disk.Close()
	if err := disk.Ingest(context.Background(), []string{path}); err != nil {
		t.Fatalf("an accepted table cannot be ingested: %v", err)
	}
	if err := scanPrefix(disk, epochPrefix(2), func(_, value []byte) (bool, error) { return true, nil }); err != nil {
		t.Fatalf("an accepted table cannot be read: %v", err)
	}
}

type quietLogger struct{}

func (quietLogger) Infof(string, ...any)  {}
func (quietLogger) Errorf(string, ...any) {}
func (quietLogger) Fatalf(format string, _ ...any) {
	panic(format)
}

// TestCheckTableWithChangedBits: if one bit of a table is changed, the table is rejected, or it can
// still be ingested. That holds even if the command has the digest of the changed table.
func TestCheckTableWithChangedBits(t *testing.T) {
	good := tableOfThree(t, nil)
	for i := range good {
		spoiled := bytes.Clone(good)
		spoiled[i] ^= 1 << (i % 8)
		err := checkTable(putBatchFor(good), 2, spoiled, digestFunc(spoiled), ignoreBlob)
		if !errors.Is(err, ErrTable) {
			t.Fatalf("byte %d, with the old digest: %v", i, err)
		}
		if err := checkTable(putBatchFor(spoiled), 2, spoiled, digestFunc(spoiled), ignoreBlob); err == nil {
			mustIngest(t, spoiled)
		} else if !errors.Is(err, ErrTable) {
			t.Fatalf("byte %d: %v", i, err)
		}
		if err := checkTable(putBatchFor(good[:i]), 2, good[:i], digestFunc(good[:i]), ignoreBlob); !errors.Is(err, ErrTable) {
			t.Fatalf("the first %d bytes: %v", i, err)
		}
	}
}

// FuzzTable: a table that checkTable accepts can be ingested and read.
func FuzzTable(f *testing.F) {
	f.Add(tableOfThree(f, nil))
	f.Add(tableOfThree(f, func(w *sstable.Writer) error { return w.DeleteRange(blobKey(1, 1), blobKey(1, 9)) }))
	f.Add([]byte("no table"))
	f.Fuzz(func(t *testing.T, table []byte) {
		switch err := checkTable(putBatchFor(table), 2, table, digestFunc(table), ignoreBlob); {
		case err == nil:
			mustIngest(t, table)
		case !errors.Is(err, ErrTable):
			t.Fatal(err)
		}
	})
}

func ignoreBlob(_, _ []byte) {}

func digestFunc(table []byte) func() Digest {
	return func() Digest { return sha256.Sum256(table) }
}

// TestTableIsIngestedIntoLowestLevel: Pebble ingests a table into the lowest level, even if a file
// there has keys on both sides of the table.
func TestTableIsIngestedIntoLowestLevel(t *testing.T) {
	dir := t.TempDir()
	db, err := pebble.Open(filepath.Join(dir, "store-0"), PebbleOptions(nil))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	first, last := blobKey(1, 1), blobKey(9, 9)
	for _, key := range [][]byte{first, last} {
		if err := db.Set(key, []byte("around"), pebble.NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	if err := db.Compact(t.Context(), first, prefixEnd(last), false); err != nil {
		t.Fatal(err)
	}
	table, err := BuildTable(2, []BlobRecord{{Number: 5, Blob: []byte("blob")}})
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, "table.sst")
	if err := writeFileSync(vfs.Default, path, bytes.NewReader(table)); err != nil {
		t.Fatal(err)
	}
	if err := db.Ingest(t.Context(), []string{path}); err != nil {
		t.Fatal(err)
	}
	if lowest := db.Metrics().Levels[6].TablesIngested; lowest != 1 {
		t.Errorf("%d tables were ingested into the lowest level, want 1: %v", lowest, db.Metrics())
	}
}

// TestTableDigestComesFromLog: the store computes the digest of a table only if the log does not
// know it.
func TestTableDigestComesFromLog(t *testing.T) {
	table := tableOfThree(t, nil)
	log := &raft.Log{Index: 7, Term: 2, Extensions: table}
	for name, c := range map[string]struct {
		digest [sha256.Size]byte
		known  bool
		want   error
	}{
		"known":   {sha256.Sum256(table), true, nil},
		"another": {[sha256.Size]byte{1}, true, ErrTable},
		"unknown": {[sha256.Size]byte{1}, false, nil},
	} {
		s := &Store{config: Config{TableDigest: func(index, term uint64) ([sha256.Size]byte, bool) {
			if index != log.Index || term != log.Term {
				t.Errorf("called for entry %d of term %d", index, term)
			}
			return c.digest, c.known
		}}}
		err := checkTable(putBatchFor(table), 2, table, func() Digest { return s.tableDigest(log) }, ignoreBlob)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
