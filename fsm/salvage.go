package fsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"path/filepath"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/go-hclog"

	"tumbler/internal/format/salvage"
)

// FindCommands returns each encoded command that is anywhere in data, with its request.
func FindCommands(data []byte) iter.Seq2[RequestID, []byte] {
	start := []byte{0x85, logCommandFormat} // a CBOR array of five elements
	return func(yield func(RequestID, []byte) bool) {
		for at := bytes.Index(data, start); at >= 0; at = bytes.Index(data, start) {
			var raw cbor.RawMessage
			data = data[at:]
			if _, err := decMode.UnmarshalFirst(data[:min(len(data), MaxCommandSize)], &raw); err == nil {
				if _, request, err := Decode(raw); err == nil {
					if data = data[len(raw):]; !yield(request, raw) {
						return
					}
					continue
				}
			}
			data = data[1:]
		}
	}
}

// CheckTables reads every block of the tables in a checkpoint, and returns an error if one is
// damaged.
func CheckTables(checkpoint string) error {
	db, err := openCheckpoint(vfs.Default, checkpoint, hclog.NewNullLogger())
	if err != nil {
		return err
	}
	paths, err := tableFiles(db, checkpoint)
	for i := 0; i < len(paths) && err == nil; i++ {
		_, err = salvage.CheckTable(paths[i])
	}
	if err != nil {
		return errors.Join(err, db.Close())
	}
	return errors.Join(db.CheckLevels(nil), db.Close())
}

func tableFiles(db *pebble.DB, dir string) (paths []string, err error) {
	levels, err := db.SSTables()
	for _, table := range slices.Concat(levels...) {
		paths = append(paths, salvage.Path(dir, table))
	}
	slices.Sort(paths)
	return slices.Compact(paths), err
}

// TableFiles returns the paths of the tables that the store uses now.
func (s *Store) TableFiles() ([]string, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.stopped != nil {
		return nil, s.stopped
	}
	return tableFiles(s.db, filepath.Join(s.config.Dir, s.subdir))
}

// noteDamage stops the node when a read has met a damaged block. The read returns an error, where
// Pebble by default panics. It does not call fail, since the reader may hold the store's mutex.
func (s *Store) noteDamage(info pebble.DataCorruptionInfo) {
	err := fmt.Errorf("%w: %s: %w", salvage.ErrDamaged, info.Path, info.Details)
	if s.damage.CompareAndSwap(nil, &err) && s.config.OnFatal != nil {
		s.config.OnFatal(err)
	}
}

// Salvage opens a new store with the intact records of a damaged copy of a checkpoint. The second
// result is nil if no record is lost. header describes a blob. If the applied index is lost, the
// store gets at least the index committed.
func Salvage(ctx context.Context, from string, to Config, header func([]byte) salvage.Blob, committed uint64) (*Store, *Salvaged, error) {
	r := &Salvaged{mender: &mender{header: header, stop: ctx.Err}, deleted: map[ID]bool{}}
	if err := r.copyRecords(ctx, from, filepath.Join(to.Dir, FirstSubdir), committed); err != nil {
		return nil, nil, err
	}
	s, err := Open(to)
	if err != nil || len(r.damage.Holes) == 0 {
		return s, nil, err
	}
	r.store, r.db = s, s.db
	return s, r, nil
}

// Salvaged is a store with holes. Call Replay with the log, and then Finish. A restore of the
// result must call Store.MendSalvaged.
type Salvaged struct {
	// CanApply is false if Replay must leave all new commands to the restore. Clear it at a gap in
	// the log.
	CanApply bool

	*mender
	applied   uint64      // the damaged store had applied at least this entry
	mayDiffer bool        // any command may get another result than in the cluster
	deleted   map[ID]bool // API keys that the log has deleted so far
}

func (r *Salvaged) copyRecords(ctx context.Context, from, to string, committed uint64) (err error) {
	logger := pebbleLogger{&Store{config: Config{Logger: hclog.NewNullLogger()}}}
	levels, err := salvage.ListTables(from, &pebble.Options{ReadOnly: true, DisableWAL: true, FS: noLockFS{vfs.Default}, Logger: logger})
	if err != nil {
		return err
	}
	o := PebbleOptions(nil)
	ctx, fail := context.WithCancelCause(ctx) // on a full disk Pebble tries again for ever
	defer fail(nil)
	o.MaxOpenFiles, o.Logger, o.EventListener = 100, logger, &pebble.EventListener{BackgroundError: fail}
	db, err := pebble.Open(to, o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if r.damage, err = salvage.Copy(ctx, from, levels, db); err != nil {
		return err
	}
	r.db = db
	if r.patch(committed); r.err != nil {
		return r.err
	}
	flushed, err := db.AsyncFlush() // the copy is temporary, and need not survive a crash
	if err != nil {
		return err
	}
	select {
	case <-flushed:
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// CompareRequests is like CheckHistory for states with holes. It compares only the stored results
// and terms, so it may prove neither that one state follows from the other, nor that they diverge.
func (v *View) CompareRequests(other *View) (follows, diverges bool, err error) {
	return compareRequests(v.snap.get(), other.snap.get(), min(v.Index(), other.Index()))
}

// differInTerm reports whether two states have all their term marks, and other terms at an index.
func differInTerm(a, b reader, index uint64) (bool, error) {
	for _, from := range []reader{a, b} {
		if _, err := getBytes(from, keyLostTerms); !errors.Is(err, ErrNotFound) {
			return false, err
		}
	}
	ours, err := termAt(a, index)
	theirs, theirErr := termAt(b, index)
	err = errors.Join(err, theirErr)
	return err == nil && !bytes.Equal(ours.ID, theirs.ID), err
}

func compareRequests(a, b reader, lastOfOlder uint64) (follows, diverges bool, err error) {
	if diverges, err := differInTerm(a, b, lastOfOlder); diverges || err != nil {
		return false, diverges, err
	}
	ours, err := loadResults(a)
	theirs, theirErr := loadResults(b)
	if err := errors.Join(err, theirErr); err != nil {
		return false, false, err
	}
	for request, index := range ours.byID {
		if _, inBoth := slices.BinarySearch(theirs.indexes, index); inBoth {
			if theirs.byID[request] != index {
				return false, true, nil
			}
			follows = follows || index == lastOfOlder
		}
	}
	return follows, false, nil
}
