package rescue

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"strings"

	"tumbler/fsm"
	"tumbler/orchestrator"
)

// ErrDeletedOrLost says that the cluster lacks a record whose deletion would have left no trace.
var ErrDeletedOrLost = errors.New("it was deleted, or is lost")

// CheckFollows returns fsm.ErrOtherHistory unless the present state has come from that of a backup.
//
// If the backup is older than all requests that the state remembers, it compares the term and the
// keys: machines that are set back with their memory keep the term. A missing record with key
// material then gives ErrDeletedOrLost.
func CheckFollows(present, saved *fsm.View) error {
	p, err := saved.PositionAt(saved.Index())
	if err := cmp.Or(err, present.CheckPassed(p)); err != nil {
		return err
	}
	known, err := present.Requests()
	requests, savedErr := saved.Requests()
	if err := errors.Join(err, savedErr, present.CheckHistory(saved)); err != nil {
		return err
	}
	for request := range requests {
		if known[request] {
			return nil
		}
	}
	err = checkHasDataKeys(present, saved)
	for number := 0; number <= math.MaxUint8 && err == nil; number++ {
		if kind := fsm.RecordKind(number); kind.Traits().HasMaterial {
			err = checkHasRecords(present, saved, kind)
		}
	}
	return err
}

// checkHasDataKeys compares the data keys that a bridge has remembered. That reads all keys, so it
// first looks whether there was a bridge.
func checkHasDataKeys(present, saved *fsm.View) error {
	if uses, err := saved.BridgeUsesAfter(fsm.ID{}, 1); err != nil || len(uses) == 0 {
		return err
	}
	return saved.EachKey(func(f fsm.FoundKey) error {
		if !strings.Contains(f.Kind, "data key") {
			return nil
		}
		if lacks, err := present.Lacks(f, orchestrator.VersionsOf); err != nil || !lacks {
			return err
		}
		return fmt.Errorf("%w: the newer one lacks a data key of key %s", fsm.ErrOtherHistory, f.ID)
	})
}

// checkHasRecords compares the records of a kind that has its material in the record.
func checkHasRecords(present, saved *fsm.View, kind fsm.RecordKind) error {
	var doubt error
	containers, err := containersOf(saved, kind)
	for _, in := range containers {
		ids, err := saved.VaultRecords(kind, in)
		for i := 0; err == nil && i < len(ids); i++ {
			if err = checkHasRecord(present, saved, ids[i]); errors.Is(err, ErrDeletedOrLost) { // a later record may prove more
				doubt, err = cmp.Or(doubt, err), nil
			}
		}
		if err != nil {
			return err
		}
	}
	return cmp.Or(err, doubt)
}

// containersOf returns the ids of all records that can contain those of a kind. For a kind without
// a parent, that is the zero id.
func containersOf(v *fsm.View, kind fsm.RecordKind) (all []fsm.ID, _ error) {
	parent := fsm.RecordKind(kind.Traits().Parent)
	if parent == 0 {
		return []fsm.ID{{}}, nil
	}
	outer, err := containersOf(v, parent)
	for _, in := range outer {
		ids, err := v.VaultRecords(parent, in)
		if err != nil {
			return nil, err
		}
		all = append(all, ids...)
	}
	return all, err
}

func checkHasRecord(present, saved *fsm.View, id fsm.ID) error {
	r, err := saved.VaultRecord(id)
	if err != nil || r.IsDestroyed() {
		return err
	}
	for _, f := range fsm.KeysIn(&fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}) {
		if lacks, err := present.Lacks(f, orchestrator.VersionsOf); err != nil {
			return err
		} else if !lacks {
			continue
		}
		if _, err := present.VaultRecord(id); err == nil {
			return fmt.Errorf("%w: the newer one lacks a version of %s %s", fsm.ErrOtherHistory, f.Kind, id)
		}
		return fmt.Errorf("only the backup has the %s %s: %w", f.Kind, id, ErrDeletedOrLost)
	}
	return nil
}
