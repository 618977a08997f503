package rescue

import (
	"errors"
	"fmt"

	"tumbler/fsm"
	"tumbler/orchestrator"
)

// CheckFollows returns fsm.ErrOtherHistory unless the present state has come from that of a backup.
//
// If the backup is older than all requests that the state remembers, only keys can be compared. A
// managed key or a KMIP object that was deleted since then looks like a lost one.
func CheckFollows(present, saved *fsm.View) error {
	if saved.Index() > present.Index() {
		return fmt.Errorf("%w: the backup reaches entry %d, and the cluster only %d", fsm.ErrOtherHistory, saved.Index(), present.Index())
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
	if err := checkHasRecords(present, saved, fsm.KindVault, fsm.KindManagedKey); err != nil {
		return err
	}
	return checkHasRecords(present, saved, fsm.KindKMIPAdapter, fsm.KindKMIPObject)
}

// checkHasRecords compares the records of a kind that has its material in the record.
func checkHasRecords(present, saved *fsm.View, container, kind fsm.RecordKind) error {
	containers, err := saved.VaultRecords(container, fsm.ID{})
	for _, in := range containers {
		ids, err := saved.VaultRecords(kind, in)
		for i := 0; err == nil && i < len(ids); i++ {
			err = checkHasRecord(present, saved, ids[i])
		}
		if err != nil {
			return err
		}
	}
	return err
}

func checkHasRecord(present, saved *fsm.View, id fsm.ID) error {
	r, err := saved.VaultRecord(id)
	if err != nil || r.Kind == fsm.KindKMIPObject && len(r.Terms) == 0 { // such an object is destroyed
		return err
	}
	for _, f := range fsm.KeysIn(&fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}) {
		if lacks, err := present.Lacks(f, orchestrator.VersionsOf); err != nil {
			return err
		} else if lacks {
			return fmt.Errorf("%w, unless the %s %s was deleted on purpose", fsm.ErrOtherHistory, f.Kind, id)
		}
	}
	return nil
}
