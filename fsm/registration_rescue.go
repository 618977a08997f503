package fsm

import (
	"cmp"
	"errors"
	"fmt"
)

// checkRegistrationIsMissed implements kindRow.checkIsMissed. A key misses records if it counts
// more than the state has, as it does when it was just taken from another history.
func checkRegistrationIsMissed(from reader, r *VaultRecord, counts bool) error {
	id, resource := r.registeredKey()
	var k Key
	if err := getRecord(from, dbKey(prefixKey, id[:]), &k); errors.Is(err, ErrNotFound) {
		return ErrKeyNotFound.with("its key is missing")
	} else if err != nil {
		return err
	}
	notMissed := ErrKeyState.with("its key does not count it")
	if k.Purged || k.Revision < r.Revision || k.RegistrationID(resource) != r.ID {
		return notMissed
	}
	if !counts {
		return nil
	}
	stored := uint32(0)
	err := scanPrefix(from, registrationPrefix(id, ""), func(_, _ []byte) (bool, error) { stored++; return true, nil })
	switch {
	case err != nil || stored+1 < k.Registered.All.Count:
		return err
	case stored >= k.Registered.All.Count:
		return notMissed
	}
	totals, err := storedTotals(from, id) // the sum shows whether the last missing record is the right one
	if err == nil && totals.Replace(&VaultRecord{}, r) != k.Registered {
		return notMissed
	}
	return err
}

// settleRegistrations removes the registrations of lost keys, and adds to a key's totals the
// records that it cannot have counted. It subtracts nothing: only a Writer may give up a guard.
func (m *filler) settleRegistrations() {
	stored, raised, k := map[ID]RegistrationTotals{}, map[ID]RegistrationTotals{}, Key{}
	eachRecord(m.mender, m.db, prefixVaultRecord, func(key []byte, r *VaultRecord) {
		if !r.isRegistration() {
			return
		}
		id, resource := r.registeredKey()
		if k.ID != id {
			k = Key{}
			m.get(dbKey(prefixKey, id[:]), &k)
		}
		if k.Purged || k.RegistrationID(resource) != r.ID {
			m.remove(key)
			return
		}
		stored[id] = stored[id].Replace(&VaultRecord{}, r)
		if r.Revision > k.Revision || k.Registered == (RegistrationTotals{}) {
			raised[id] = cmp.Or(raised[id], k.Registered).Replace(&VaultRecord{}, r)
		}
	})
	eachRecord(m.mender, m.db, prefixKey, func(key []byte, k *Key) {
		found, totals := stored[k.ID], cmp.Or(raised[k.ID], k.Registered)
		if totals != k.Registered && m.changeKey(k, func(k *Key) { k.Registered = totals }) == nil {
			m.put(key, k)
		}
		if !k.Purged && found != k.Registered {
			m.warn("key", k.ID, k.Metadata.Name, fmt.Sprintf("some of its registrations are lost and still guard it, or are out of date: "+
				"correct them, and then run `tumbler kms registration delete %s lost`", k.ID))
		}
	})
}

// redoUpdate is like redoKey, and also writes or removes the record of a registration.
func (m *filler) redoUpdate(c *UpdateKey) {
	hasLostRace := c.ExpectedRevision != 0 && max(m.revisions[c.Key], m.updates[c.Key]) > c.ExpectedRevision
	if m.redoKey(c); hasLostRace {
		return
	}
	m.updates[c.Key] = c.ExpectedRevision + 1
	records := c.Registered.asRecords()
	for _, r := range records.Put { // a resource can register again
		delete(m.deleted, r.ID)
	}
	m.redoRecords(records)
}
