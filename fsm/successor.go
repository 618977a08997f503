package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"
)

// ErrOtherHistory means that two stores have applied different commands.
var ErrOtherHistory = errors.New("the states have different histories")

// CheckHistory returns ErrOtherHistory unless one of two states follows from the other.
func (v *View) CheckHistory(other *View) error {
	_, err := compareHistories(v.snap.get(), other.snap.get(), v.Index(), other.Index())
	return err
}

// CompareSnapshot is like View.CheckHistory for a checkpoint with the state at an index of Raft. It
// also returns those of the commands that the checkpoint lacks. Of commands that are older than its
// stored results, it can only look for the key material. If the whole state is that old, it adds
// commands for the records with key material that the checkpoint lacks.
func (s *Store) CompareSnapshot(checkpoint string, index uint64, commands []*raft.Log, versionsOf VersionsOf) (lacking []*raft.Log, err error) {
	view, err := s.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	if view.Index() == 0 && len(commands) == 0 {
		return nil, nil
	}
	db, err := openCheckpoint(s.config.FS, checkpoint, s.config.Logger)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	results, err := compareHistories(view.snap.get(), db, view.Index(), index)
	if err != nil {
		return nil, err
	}
	if last, _ := results.lastUntil(view.Index()); last == 0 && index > view.Index() { // the histories were not compared
		for _, kind := range kindsThat(RecordKind.hasMaterial) {
			records, err := lackingRecords(kind, db, view, versionsOf)
			if err != nil {
				return nil, err
			}
			lacking = append(lacking, records...)
		}
	}
	for _, entry := range commands {
		command, request, _ := Decode(entry.Data) // a command that cannot be decoded is lacking too
		_, isApplied := results.byID[request]
		isLacking := !isApplied && (command == nil || entry.Index > results.lastForgotten)
		for _, f := range KeysIn(command) {
			if !isApplied && !isLacking {
				if isLacking, err = lacks(db, f, versionsOf); err != nil {
					return nil, err
				}
			}
		}
		if isLacking {
			lacking = append(lacking, entry)
		}
	}
	return lacking, nil
}

// lackingRecords returns commands with the records of one kind that a state has and a newer
// store lacks. A record may have been deleted, which leaves no trace. A missing version means
// another history.
func lackingRecords(kind RecordKind, newer reader, older *View, versionsOf VersionsOf) (commands []*raft.Log, err error) {
	var pending []VaultRecord
	size := 0
	flush := func() error {
		entry, err := setAsideRecords(newer, older, pending)
		commands, pending, size = append(commands, entry), nil, 0
		return err
	}
	err = scanPrefix(older.snap.get(), kindPrefix(kind), func(_, value []byte) (bool, error) {
		r, err := older.VaultRecord(idAtEnd(value))
		if err != nil || r.IsDestroyed() {
			return true, err
		}
		if isLacking, err := lacks(newer, FoundKey{ID: r.ID, record: &r}, versionsOf); err != nil || !isLacking {
			return true, err
		}
		if _, err := getBytes(newer, dbKey(prefixVaultRecord, r.ID[:])); err == nil {
			return false, fmt.Errorf("%w: the newer one lacks a version of %s %s", ErrOtherHistory, kind.row().name, r.ID)
		}
		// Each command becomes a file, and the deletion of one adapter can take a million objects.
		if pending, size = append(pending, r), size+len(r.AuthenticatedData()); !kind.row().hasVersions && size < MaxCommandSize/4 {
			return true, nil
		}
		return true, flush()
	})
	if err == nil && len(pending) > 0 {
		err = flush()
	}
	return commands, err
}

// setAsideRecords returns an entry with records, after those that they need and a newer store
// lacks. The entry has no index. Its term and its request id come from a hash of all records: a
// rescue would treat a second entry with the same request id as a duplicate.
func setAsideRecords(newer reader, older *View, records []VaultRecord) (*raft.Log, error) {
	var c ChangeVaults
	seen, digest := map[ID]bool{}, sha256.New()
	for _, r := range records {
		digest.Write(r.AuthenticatedData())
		needs := r.Uses
		if !r.Kind.row().parent.needsKey() { // checkHasKeys notices only the loss of a parent with a key
			needs = r.needs()
		}
		for _, id := range needs {
			needed, err := older.VaultRecord(id)
			if _, missing := getBytes(newer, dbKey(prefixVaultRecord, id[:])); err == nil && missing != nil && !seen[id] {
				c.Put, seen[id] = append(c.Put, needed), true
			}
		}
	}
	c.Put = append(c.Put, records...)
	var request RequestID
	copy(request[8:], digest.Sum(nil))
	data, err := Encode(&c, request)
	if err != nil { // too large
		data, err = Encode(&ChangeVaults{Put: records}, request)
	}
	return &raft.Log{Term: binary.BigEndian.Uint64(request[16:]), Data: data}, err
}

// compareHistories compares two stores that have all commands up to their indexes, and returns the
// results of the second. The last request that both must have is random, so it identifies the
// history. If the newer store has forgotten that request, it must have every key of the older one.
func compareHistories(a, b reader, indexA, indexB uint64) (*recentResults, error) {
	resultsA, errA := loadResults(a)
	resultsB, errB := loadResults(b)
	if err := errors.Join(errA, errB); err != nil {
		return nil, err
	}
	older, newer, oldResults, newResults, common := a, b, resultsA, resultsB, min(indexA, indexB)
	if indexA > indexB {
		older, newer, oldResults, newResults = b, a, resultsB, resultsA
	}
	index, request := oldResults.lastUntil(common)
	if index <= newResults.lastForgotten {
		return resultsB, checkHasKeys(newer, older)
	}
	if otherIndex, other := newResults.lastUntil(common); otherIndex != index || other != request {
		return nil, fmt.Errorf("%w: they differ at entry %d or before", ErrOtherHistory, max(index, otherIndex))
	}
	return resultsB, nil
}

// lastUntil returns the last request up to an index, or zeros.
func (r *recentResults) lastUntil(until uint64) (index uint64, request RequestID) {
	for id, at := range r.byID {
		if at <= until && at > index {
			index, request = at, id
		}
	}
	return index, request
}

// checkHasKeys returns ErrOtherHistory if the newer store has never had a version of a key that the
// older one has. The record of a purged key stays forever.
func checkHasKeys(newer, older reader) error {
	iter, err := newer.NewIter(nil)
	if err != nil {
		return err
	}
	defer iter.Close()
	return scanPrefix(older, dbKey(prefixKey), func(key, value []byte) (bool, error) {
		theirs, err := seekBytes(iter, key)
		if errors.Is(err, ErrNotFound) {
			return false, fmt.Errorf("%w: the newer one lacks key %s", ErrOtherHistory, idAtEnd(key))
		}
		if err != nil || slices.Equal(value, theirs) {
			return true, err
		}
		var before, after Key
		if err := errors.Join(decodeRecord(key, value, &before), decodeRecord(key, theirs, &after)); err != nil {
			return false, err
		}
		if before.Class == ClassKMS && !after.Purged && !after.hasVersion(before.CurrentVersion()) {
			return false, fmt.Errorf("%w: the newer one lacks a version of key %s", ErrOtherHistory, before.ID)
		}
		return true, nil
	})
}

// Requests returns the requests that the state has applied last.
func (v *View) Requests() (map[RequestID]bool, error) {
	results, err := loadResults(v.snap.get())
	if err != nil {
		return nil, err
	}
	requests := make(map[RequestID]bool, len(results.byID))
	for id := range results.byID {
		requests[id] = true
	}
	return requests, nil
}
