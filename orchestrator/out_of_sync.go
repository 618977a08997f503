package orchestrator

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/recordlist"
)

const (
	// failuresUntilStuck is how many attempts in a row must fail before a copy is stuck. With the
	// pauses that begin with firstRetry, that takes half a minute.
	failuresUntilStuck = 6
	// delayUntilStuck is how long a change may wait for its turn before a copy is stuck.
	delayUntilStuck = 10 * time.Minute
)

// isStuck reports whether a copy is out of sync, and an ordinary sync is not about to change that.
func (held *Copy) isStuck(now fsm.Time) bool {
	isLate := held.Next != 0 && now > held.Next+fsm.Time(delayUntilStuck)
	return !held.InSync && (held.NeedsSync || held.Failures >= failuresUntilStuck || isLate)
}

// CountStuckKeys returns how many keys of all vaults stay out of sync: a keystore differs until
// somebody asks for a sync, keeps failing, or has waited long for a change. Internal keystores do
// not count while a restricted master key rotation keeps them waiting. It reads the keys that are
// out of sync in this node's state, which may be old.
func (s *Service) CountStuckKeys(ctx context.Context) (count int, err error) {
	err = s.own(ctx, false, func(c *call) error {
		count = 0
		vaults, err := c.View().VaultRecords(fsm.KindVault, fsm.ID{})
		if err != nil {
			return err
		}
		for _, vault := range vaults {
			stuck, err := c.countStuckKeys(vault)
			if err != nil {
				return err
			}
			count += stuck
		}
		return nil
	})
	return count, err
}

func (c *call) countStuckKeys(vault fsm.ID) (count int, err error) {
	candidates := recordlist.Name
	if c.View().HasRecordLists() {
		candidates = recordlist.OutOfSync
		list := recordlist.List{Parent: vault, Kind: uint8(fsm.KindManagedKey), By: candidates}
		if wrong, err := c.View().CountRecords(list, 0); wrong == 0 {
			return 0, err
		}
	}
	waits := map[fsm.ID]bool{}
	err = peekIn(c, vault, recordlist.Name, func(id fsm.ID, store *Keystore) {
		waits[id] = store.Connection.IsInternal() && c.isRestricted()
	})
	if err != nil {
		return 0, err
	}
	now := c.now()
	isStuck := func(held Copy) bool { return held.isStuck(now) && !waits[held.Keystore] }
	err = peekIn(c, vault, candidates, func(_ fsm.ID, k *Key) {
		if slices.ContainsFunc(k.Copies, isStuck) {
			count++
		}
	})
	return count, err
}

// peekIn calls see for each record in a list of a vault. It does not authenticate them, so they
// are good for nothing but counting. Otherwise an idle node would decrypt the record key all the
// time.
func peekIn[T any, P pointerTo[T]](c *call, vault fsm.ID, by recordlist.By, see func(fsm.ID, P)) error {
	kind := kindFor[T, P]()
	list := recordlist.List{Parent: vault, Kind: uint8(kind.Number), By: by}
	visit := func(e recordlist.Entry) (bool, error) {
		stored, err := c.View().VaultRecord(e.ID)
		if err = errors.Join(err, fair.Yield(c.ctx)); err != nil {
			return false, err
		}
		decoded, err := kind.Peek(stored)
		if err == nil {
			see(e.ID, &decoded)
		}
		return true, err
	}
	return c.View().SeekRecords(func(seeker recordlist.Seeker) error {
		return recordlist.Join(seeker, []recordlist.List{list}, "", visit)
	})
}
