package rescue

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"tumbler/fsm"
	"tumbler/orchestrator"
)

// ErrDeletedOrLost says that the cluster lacks a record whose deletion would have left no trace.
var ErrDeletedOrLost = errors.New("it was deleted, or is lost")

// CheckFollows returns fsm.ErrOtherHistory unless the present state has come from that of a backup.
//
// If the backup is older than all requests that the state remembers, it compares the term and the
// keys: machines that are set back with their memory keep the term. A missing managed key or KMIP
// object then gives ErrDeletedOrLost.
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
	return cmp.Or(checkHasDataKeys(present, saved), checkHasRecords(present, saved, fsm.KindVault, fsm.KindManagedKey),
		checkHasRecords(present, saved, fsm.KindKMIPAdapter, fsm.KindKMIPObject))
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
func checkHasRecords(present, saved *fsm.View, container, kind fsm.RecordKind) error {
	var doubt error
	containers, err := saved.VaultRecords(container, fsm.ID{})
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

func checkHasRecord(present, saved *fsm.View, id fsm.ID) error {
	r, err := saved.VaultRecord(id)
	if err != nil || r.Kind == fsm.KindKMIPObject && len(r.Terms) == 0 { // such an object is destroyed
		return err
	}
	for _, f := range fsm.KeysIn(&fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}) {
		if lacks, err := present.Lacks(f, orchestrator.VersionsOf); err != nil {
			return err
		} else if !lacks {
			continue
		}
		if _, err := present.VaultRecord(id); err == nil {
			return fmt.Errorf("%w: the newer one lacks a version of managed key %s", fsm.ErrOtherHistory, id)
		}
		return fmt.Errorf("only the backup has the %s %s: %w", f.Kind, id, ErrDeletedOrLost)
	}
	return nil
}
