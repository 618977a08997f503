// Package salvage finds damage in the tables of a Pebble store, and reads what is intact. It does
// not know what the records mean. It never changes the files that it reads.
package salvage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"
)

// ErrDamaged means that a table does not have what was written to it.
var ErrDamaged = errors.New("a file of the store is damaged")

// Damage says what Copy could not read.
type Damage struct {
	// Holes has the ranges of keys in which writes or deletions may be lost.
	Holes []pebble.KeyRange
	// Doubtful has the keys of the copied records that a lost write may have replaced or deleted.
	Doubtful map[string]bool
	// LacksRangeDeletions is set if the copy may have records that were deleted as a range.
	LacksRangeDeletions bool
}

// Touches reports whether a hole may have had a key that begins with prefix.
func (d *Damage) Touches(prefix ...byte) bool {
	return slices.ContainsFunc(d.Holes, func(h pebble.KeyRange) bool {
		return bytes.Compare(prefix, h.End) < 0 && bytes.Compare(h.Start[:min(len(h.Start), len(prefix))], prefix) <= 0
	})
}

// Copy writes the newest readable value of each key of the store in dir to an empty store. levels
// is the result of pebble.DB.SSTables. The tables must not be compressed.
func Copy(ctx context.Context, dir string, levels [][]pebble.SSTableInfo, to *pebble.DB) (*Damage, error) {
	d := &Damage{Doubtful: map[string]bool{}}
	for _, level := range slices.Backward(levels) { // the oldest table first, also in level 0
		for _, info := range level {
			data, err := fs.ReadFile(DirFS(dir), Path("", info))
			if err != nil && !errors.Is(err, fs.ErrNotExist) {
				return nil, err
			}
			if err := errors.Join(d.copyTable(readTable(data), info, to), context.Cause(ctx)); err != nil {
				return nil, err
			}
		}
	}
	return d, nil
}

// badTable matches the errors of pebble.Open for a missing or short table, which have no type.
var badTable = regexp.MustCompile(`L\d: (\d+): (?:object size mismatch|file \d+ .* unknown to|.*input/output error)`)

// MarkDamage adds ErrDamaged to an error of pebble.Open, if damage is the cause.
func MarkDamage(err error) error {
	if err != nil && (pebble.IsCorruptionError(err) || badTable.MatchString(err.Error())) {
		return fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return err
}

// ListTables returns the tables of a copy of a store. It creates an empty file for each missing
// one, since Pebble would otherwise list none.
func ListTables(dir string, o *pebble.Options) ([][]pebble.SSTableInfo, error) {
	db, err := pebble.Open(dir, o)
	if err != nil {
		for _, match := range badTable.FindAllStringSubmatch(err.Error(), -1) {
			if file, err := os.OpenFile(filepath.Join(dir, match[1]+".sst"), os.O_CREATE, 0o600); err == nil {
				_ = file.Close() // nothing was written
			}
		}
		o.DisableConsistencyCheck = true
		if db, err = pebble.Open(dir, o); err != nil {
			return nil, err
		}
	}
	levels, err := db.SSTables()
	return levels, errors.Join(err, db.Close())
}

// Path returns the file of a table.
func Path(dir string, table pebble.SSTableInfo) string {
	return filepath.Join(dir, table.BackingSSTNum.String()+".sst")
}

func after(key []byte) []byte { return append(slices.Clone(key), 0) }

func (d *Damage) copyTable(t table, info pebble.SSTableInfo, to *pebble.DB) (err error) {
	next, end := info.Smallest.UserKey, info.Largest.UserKey // a virtual table is only a part of its file
	if !info.Largest.IsExclusiveSentinel() {
		end = after(end)
	}
	d.LacksRangeDeletions = d.LacksRangeDeletions || !t.hasAllDeletions
	for _, span := range t.deletions {
		if lower, upper := max(string(span.Start), string(next)), min(string(span.End), string(end)); lower < upper {
			err = errors.Join(err, to.DeleteRange([]byte(lower), []byte(upper), pebble.NoSync))
		}
	}
	inHole := false
	for _, r := range t.records {
		key := r.key.UserKey
		if err != nil || bytes.Compare(key, end) >= 0 {
			break
		}
		if bytes.Compare(key, next) < 0 {
			inHole = key == nil
			continue
		}
		if inHole {
			err = d.addHole(next, key, t.filter, to)
		}
		next, inHole = after(key), false
		delete(d.Doubtful, string(key))
		if t.isLive(r.key) {
			err = errors.Join(err, to.Set(key, r.value, pebble.NoSync))
		} else {
			err = errors.Join(err, to.Delete(key, pebble.NoSync))
		}
	}
	if inHole && err == nil {
		return d.addHole(next, end, t.filter, to)
	}
	return err
}

// isLive reports whether a record is a value that its own table does not delete.
func (t table) isLive(key sstable.InternalKey) bool {
	isSet := key.Kind() == sstable.InternalKeyKindSet || key.Kind() == sstable.InternalKeyKindSetWithDelete
	return isSet && !slices.ContainsFunc(t.deletions, func(s sstable.Span) bool {
		return s.Contains(bytes.Compare, key.UserKey) && s.Covers(key.SeqNum())
	})
}

// addHole notes a hole, and the older records in it. One block of a new table can span a million
// older records. The table's Bloom filter clears 99 % of those that it never had.
func (d *Damage) addHole(lower, upper, filter []byte, older *pebble.DB) error {
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	d.Holes = append(d.Holes, pebble.KeyRange{Start: lower, End: upper})
	iter, err := older.NewIter(&pebble.IterOptions{LowerBound: lower, UpperBound: upper})
	if err != nil {
		return err
	}
	for iter.First(); iter.Valid(); iter.Next() {
		if filter == nil || bloom.FilterPolicy(0).MayContain(pebble.TableFilter, filter, iter.Key()) {
			d.Doubtful[string(iter.Key())] = true
		}
	}
	return iter.Close()
}

// WithoutCrash calls read. Bolt and Pebble panic if a file is damaged, or read outside of it.
func WithoutCrash(read func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if why := recover(); why != nil {
			err = fmt.Errorf("a file is damaged: %v", why)
		}
	}()
	return read()
}
