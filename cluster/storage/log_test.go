package storage

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func bigTable() []byte { return bytes.Repeat([]byte("0123456789abcdef"), 32<<10) }

func tableFiles(t *testing.T, dir string) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, tablesDir, "*"))
	check(err)
	return files
}

func openTestLog(t testing.TB, dir string) *Log {
	t.Helper()
	s, err := OpenLog(dir, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// acceptRepair is the argument accept of Repair, and allows the repair.
func acceptRepair(uint64) error { return nil }

func testEntry(index, term uint64, table []byte) *raft.Log {
	return &raft.Log{Index: index, Term: term, Type: raft.LogCommand, Data: fmt.Appendf(nil, "entry %d", index), Extensions: table}
}

func TestTableIsStoredInItsOwnFile(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	table := bigTable()
	check(s.StoreLogs([]*raft.Log{testEntry(1, 1, nil), testEntry(2, 1, table), testEntry(3, 1, bigTable()[1:])}))
	var got raft.Log
	check(s.GetLog(2, &got))
	if !bytes.Equal(got.Extensions, table) || string(got.Data) != "entry 2" {
		t.Errorf("got %q with a table of %d bytes", got.Data, len(got.Extensions))
	}
	if b := must(os.ReadFile(TablePath(s.Dir, 2, 1))); !bytes.Equal(b, table) {
		t.Error("the file does not have the bytes of the table")
	}
	check(s.GetLog(1, &got))
	if len(got.Extensions) != 0 {
		t.Error("an entry without a table was returned with one")
	}
	var raw raft.Log
	check(s.Bolt.GetLog(2, &raw))
	if len(raw.Extensions) != stubSize {
		t.Errorf("Bolt has %d bytes for the table, want %d", len(raw.Extensions), stubSize)
	}
	if err := s.GetLog(4, &got); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("an entry that does not exist: got %v, want ErrLogNotFound", err)
	}
	// A new leader replaces entries 2 and 3.
	check(s.DeleteRange(2, 3))
	check(s.StoreLog(testEntry(2, 7, table)))
	if files := tableFiles(t, s.Dir); len(files) != 1 || files[0] != TablePath(s.Dir, 2, 7) {
		t.Errorf("remaining tables: %v", files)
	}
}

// TestEntryIsNotStoredWithoutItsTable: if a table cannot be written, none of the entries in the
// same call is stored.
func TestEntryIsNotStoredWithoutItsTable(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	check(s.StoreLog(testEntry(1, 1, nil)))
	check(os.Remove(filepath.Join(s.Dir, tablesDir)))
	if err := s.StoreLogs([]*raft.Log{testEntry(2, 1, nil), testEntry(3, 1, bigTable())}); err == nil {
		t.Error("StoreLogs succeeded although the directory for tables does not exist")
	}
	if last := must(s.LastIndex()); last != 1 {
		t.Errorf("the last entry is %d, want 1: StoreLogs failed, but has stored an entry", last)
	}
}

func TestLinkedTableIsNeverOverwritten(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	first, other := bigTable(), bytes.Repeat([]byte("x"), MinTableFileSize)
	check(s.StoreLog(testEntry(1, 1, first)))
	link := filepath.Join(t.TempDir(), "link")
	check(os.Link(TablePath(s.Dir, 1, 1), link))
	check(s.StoreLog(testEntry(1, 1, other)))
	if !bytes.Equal(must(os.ReadFile(link)), first) {
		t.Error("the file that the state machine has linked was overwritten")
	}
}

func TestOrphanedTablesAreRemovedAtStart(t *testing.T) {
	dir := t.TempDir()
	s := openTestLog(t, dir)
	check(s.StoreLogs([]*raft.Log{testEntry(1, 1, bigTable()), testEntry(2, 1, nil)}))
	// Files that a crash can leave: of an entry that was not stored, of one without a table, and of
	// one that another leader replaced.
	for _, at := range [][2]uint64{{3, 1}, {2, 1}, {1, 9}} {
		check(WriteNewFile(TablePath(dir, at[0], at[1]), []byte("rubbish")))
	}
	check(os.WriteFile(filepath.Join(dir, tablesDir, "notes.txt"), nil, 0o600))
	check(s.Repair(0, 0, acceptRepair))
	left := tableFiles(t, dir)
	if len(left) != 2 || left[0] != TablePath(dir, 1, 1) {
		t.Errorf("remaining files: %v", left)
	}
}

func TestDamagedTableIsDetected(t *testing.T) {
	damages := map[string]func(path string){
		"missing":   func(path string) { check(os.Remove(path)) },
		"truncated": func(path string) { check(os.Truncate(path, 10)) },
		"a changed bit": func(path string) {
			b := must(os.ReadFile(path))
			b[len(b)/2] ^= 1
			check(os.WriteFile(path, b, 0o600))
		},
		"longer": func(path string) {
			check(os.WriteFile(path, append(must(os.ReadFile(path)), 0), 0o600))
		},
	}
	for name, damage := range damages {
		t.Run(name, func(t *testing.T) {
			s := openTestLog(t, t.TempDir())
			var reported error
			s.OnFatal = func(err error) { reported = err }
			check(s.StoreLogs([]*raft.Log{testEntry(1, 1, bigTable()), testEntry(2, 1, nil)}))
			damage(TablePath(s.Dir, 1, 1))
			var got raft.Log
			if err := s.GetLog(1, &got); !errors.Is(err, ErrDamaged) || !errors.Is(reported, ErrDamaged) || got.Index != 0 {
				t.Errorf("GetLog returned %v and %+v, and OnFatal was called with %v, want ErrDamaged", err, got, reported)
			}
			if err := s.Repair(0, 0, acceptRepair); !errors.Is(err, ErrDamaged) || !strings.Contains(err.Error(), ReplaceHint) {
				t.Errorf("Repair returned %v, want ErrDamaged with ReplaceHint", err)
			}
			// If a snapshot has the entry, members that need the entry get the snapshot instead.
			s.SnapshotIndex = func() uint64 { return 1 }
			if err := s.GetLog(1, &got); !errors.Is(err, raft.ErrLogNotFound) {
				t.Errorf("GetLog of an entry that a snapshot has: got %v, want ErrLogNotFound", err)
			}
			check(s.Repair(1, 1, acceptRepair))
		})
	}
}

func TestLogReplacedBySnapshotIsDeleted(t *testing.T) {
	for name, c := range map[string]struct {
		snapshotIndex, snapshotTerm uint64
		last                        uint64 // entry after the repair
	}{
		"no snapshot":                         {0, 0, 5},
		"a snapshot from this log":            {3, 2, 5},
		"a snapshot from another log":         {3, 4, 0},
		"a snapshot after the end of the log": {9, 4, 0},
		"a snapshot of the last entry":        {5, 2, 5},
	} {
		t.Run(name, func(t *testing.T) {
			s := openTestLog(t, t.TempDir())
			for i := uint64(1); i <= 5; i++ {
				check(s.StoreLog(testEntry(i, 2, bigTable())))
			}
			rejected := errors.New("rejected")
			if err := s.Repair(c.snapshotIndex, c.snapshotTerm, func(uint64) error { return rejected }); !errors.Is(err, rejected) || must(s.LastIndex()) != 5 {
				t.Errorf("if accept returns an error, Repair must return it and delete nothing: it returned %v, and the last entry is %d", err, must(s.LastIndex()))
			}
			check(s.Repair(c.snapshotIndex, c.snapshotTerm, acceptRepair))
			if last := must(s.LastIndex()); last != c.last {
				t.Errorf("the last entry is %d, want %d", last, c.last)
			}
			if files := tableFiles(t, s.Dir); len(files) != int(c.last) {
				t.Errorf("there are %d tables, want %d", len(files), c.last)
			}
		})
	}
}

func TestLogWithoutItsFirstEntriesIsRejected(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	check(s.StoreLogs([]*raft.Log{testEntry(5, 1, nil), testEntry(6, 1, nil)}))
	if err := s.Repair(3, 1, acceptRepair); !errors.Is(err, ErrDamaged) {
		t.Errorf("entry 4 is missing, and Repair returned %v, want ErrDamaged", err)
	}
	check(s.Repair(4, 1, acceptRepair))
}

func TestLongRangesAreDeletedCompletely(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	const n = 2*deleteChunk + 100
	var entries []*raft.Log
	for i := uint64(1); i <= n; i++ {
		entries = append(entries, testEntry(i, 1, nil))
	}
	check(s.StoreLogs(entries))
	check(s.DeleteRange(1, deleteChunk+50))
	if first := must(s.FirstIndex()); first != deleteChunk+51 {
		t.Errorf("the first entry is %d, want %d", first, deleteChunk+51)
	}
	check(s.StoreLogs(entries[:deleteChunk+50]))
	check(s.DeleteRange(30, n))
	if last := must(s.LastIndex()); last != 29 {
		t.Errorf("the last entry is %d, want 29", last)
	}
	for i := uint64(1); i <= 29; i++ {
		check(s.GetLog(i, new(raft.Log)))
	}
	check(s.DeleteRange(1, 29))
	if first, last := must(s.FirstIndex()), must(s.LastIndex()); first != 0 || last != 0 {
		t.Errorf("remaining entries: %d to %d", first, last)
	}
}

func TestSecondProcessCannotOpenDir(t *testing.T) {
	dir := t.TempDir()
	openTestLog(t, dir)
	_, err := OpenLog(dir, hclog.NewNullLogger())
	if err == nil || !strings.Contains(err.Error(), "another process") {
		t.Errorf("OpenLog in a directory that is in use: got %v, want an error about another process", err)
	}
}

func TestLogByteCounter(t *testing.T) {
	var s logByteCounter
	for i := uint64(1); i <= 100; i++ {
		s.add(i, 1<<20)
	}
	near := func(what string, got, want int64) {
		t.Helper()
		if got < want-2<<20 || got > want+2<<20 {
			t.Errorf("%s: %d, want about %d", what, got, want)
		}
	}
	near("above 60", s.BytesAbove(60), 40<<20)
	near("above all", s.BytesAbove(100), 0)
	near("above none", s.BytesAbove(0), 100<<20)
	near("start of the newest 30 MiB", int64(s.TrailingIndex(30<<20)), 70)
	if got := s.TrailingIndex(1 << 40); got != 0 {
		t.Errorf("TrailingIndex for more bytes than the log has: got %d, want 0", got)
	}
	s.remove(1, 50)
	near("above none after a deletion", s.BytesAbove(0), 50<<20)
	s.remove(90, 100)
	s.add(90, 1<<20)
	near("above 89", s.BytesAbove(89), 1<<20)
}

func TestSmallTableIsStoredInTheLog(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	large := bytes.Repeat([]byte("x"), MinTableFileSize)
	check(s.StoreLogs([]*raft.Log{testEntry(1, 1, large[1:]), testEntry(2, 1, large)}))
	if files := tableFiles(t, s.Dir); len(files) != 1 || files[0] != TablePath(s.Dir, 2, 1) {
		t.Errorf("the tables with files are %v", files)
	}
	check(s.Repair(0, 0, acceptRepair))
	var got raft.Log
	check(s.GetLog(1, &got))
	if !bytes.Equal(got.Extensions, large[1:]) {
		t.Errorf("the table of entry 1 has changed: it has %d bytes, want %d", len(got.Extensions), len(large)-1)
	}
	shown := must(s.Entries(1, 1))[0]
	if shown.ExtensionSize != MinTableFileSize-1 || shown.ExtensionDigest != sha256.Sum256(large[1:]) {
		t.Errorf("Entries returned %+v", shown)
	}
	check(s.Bolt.GetLog(1, &got))
	got.Extensions[len(got.Extensions)/2] ^= 1
	check(s.Bolt.StoreLog(&got))
	if err := s.GetLog(1, &got); !errors.Is(err, ErrDamaged) {
		t.Errorf("a table with a changed bit: got %v, want ErrDamaged", err)
	}
}

func TestDigestCache(t *testing.T) {
	s := openTestLog(t, t.TempDir())
	check(s.StoreLogs([]*raft.Log{testEntry(1, 1, []byte("small")), testEntry(2, 1, bigTable()), testEntry(3, 1, nil)}))
	for index, table := range map[uint64][]byte{1: []byte("small"), 2: bigTable()} {
		if digest, known := s.TableDigest(index, 1); !known || digest != sha256.Sum256(table) {
			t.Errorf("entry %d: the digest is known: %t, and is %x", index, known, digest)
		}
	}
	for _, other := range [][2]uint64{{0, 0}, {1, 2}, {3, 1}, {257, 1}} {
		if _, known := s.TableDigest(other[0], other[1]); known {
			t.Errorf("entry %d of term %d has a digest", other[0], other[1])
		}
	}
	check(s.StoreLog(testEntry(2, 2, []byte("another leader's"))))
	if digest, known := s.TableDigest(2, 2); !known || digest != sha256.Sum256([]byte("another leader's")) {
		t.Errorf("a replaced entry: the digest is known: %t, and is %x", known, digest)
	}
}

func FuzzStub(f *testing.F) {
	f.Add(newTableStub(bigTable(), sha256.Sum256(bigTable())).encode())
	f.Add(newTableStub([]byte("table"), sha256.Sum256([]byte("table"))).encode())
	f.Add(append([]byte(inlineMagic), bytes.Repeat([]byte{1}, inlineHeaderSize)...))
	f.Add([]byte(stubMagic))
	f.Add(bytes.Repeat([]byte{0xff}, stubSize))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := decodeStub(b)
		if err != nil {
			return
		}
		if !bytes.Equal(s.encode(), b) {
			t.Errorf("%x is decoded, but encoded again as %x", b, s.encode())
		}
	})
}

// FuzzCommitted: only the exact note for an entry of the log says that it is committed.
func FuzzCommitted(f *testing.F) {
	log, note := openTestLog(f, f.TempDir()), encodeCommitted(2, 7)
	check(log.StoreLogs([]*raft.Log{testEntry(2, 7, nil)}))
	for _, seed := range [][]byte{note, note[:19], encodeCommitted(2, 6), encodeCommitted(3, 7), nil} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		check(os.WriteFile(filepath.Join(log.Dir, committedFileName), b, 0o600))
		if index := log.CommittedIndex(); (index != 0) != bytes.Equal(b, note) {
			t.Errorf("%x is decoded as index %d", b, index)
		}
	})
}

func FuzzTableName(f *testing.F) {
	f.Add(tableName(1, 2))
	f.Fuzz(func(t *testing.T, name string) {
		if index, term, ok := parseTableName(name); ok && tableName(index, term) != name {
			t.Errorf("%q is decoded as index %d, term %d", name, index, term)
		}
	})
}

// TestGoldenFormats: later releases must be able to read these formats.
func TestGoldenFormats(t *testing.T) {
	for name, got := range map[string][]byte{
		"stub":       tableStub{size: 5, digest: sha256.Sum256([]byte("table"))}.encode(),
		"smalltable": newTableStub([]byte("table"), sha256.Sum256([]byte("table"))).encode(),
		"tablename":  []byte(tableName(12, 3)),
		"meta":       must(encodeMeta(testSnapshotMeta(), testClusterID)),
	} {
		if want := must(os.ReadFile(filepath.Join("testdata", name))); !bytes.Equal(got, want) {
			t.Errorf("%s: got\n%q, want\n%q", name, got, want)
		}
	}
}
