package orchestrator

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/fsm"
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
// not count while a restricted master key rotation keeps them waiting. It reads every managed key
// in this node's state, which may be old.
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
	waits := map[fsm.ID]bool{}
	err = peekIn(c, vault, func(id fsm.ID, store *Keystore) {
		waits[id] = store.Connection.IsInternal() && c.isRestricted()
	})
	if err != nil {
		return 0, err
	}
	now := c.now()
	isStuck := func(held Copy) bool { return held.isStuck(now) && !waits[held.Keystore] }
	err = peekIn(c, vault, func(_ fsm.ID, k *Key) {
		if slices.ContainsFunc(k.Copies, isStuck) {
			count++
		}
	})
	return count, err
}

// peekIn calls see for each record of one kind in a vault. It does not authenticate them, so they
// are good for nothing but counting. Otherwise an idle node would decrypt the record key all the
// time.
func peekIn[T any, P pointerTo[T]](c *call, vault fsm.ID, see func(fsm.ID, P)) error {
	kind := kindFor[T, P]()
	ids, err := c.View().VaultRecords(kind.Number, vault)
	if err != nil {
		return err
	}
	for _, id := range ids {
		stored, err := c.View().VaultRecord(id)
		if err = errors.Join(err, c.ctx.Err()); err != nil {
			return err
		}
		decoded, err := kind.Peek(stored)
		if err != nil {
			return err
		}
		see(id, &decoded)
	}
	return nil
}
