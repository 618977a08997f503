package core

import (
	"fmt"

	"tumbler/fsm"
)

// lostRegistrations is the resource with which DeleteRegistration gives up the registrations that a
// key counts, and whose records a restore has lost.
const lostRegistrations = "lost"

func lostRegistrationsAdvice(key *fsm.Key) string {
	return fmt.Sprintf("this node lacks the records of some registrations. If a restore has lost them, create them again, "+
		"and then run `tumbler kms registration delete %s %s`", FormatID(key.ID), lostRegistrations)
}

// checkNotRegistered returns an error if registrations forbid the deletion of a key. Only the key's
// own record decides. The others just supply an example for the message.
func (c *call) checkNotRegistered(key *fsm.Key, force bool) error {
	all, preventing := key.RegistrationCounts()
	if preventing == 0 && (all == 0 || force) {
		return nil
	}
	refusal, o := ErrProtectedResource, RegistrationOptions{Limit: 1}
	if preventing > 0 {
		refusal, o.PreventKeyDeletion = ErrDeletionPrevented, new(true)
	}
	switch page, err := c.registrationsOf(key, o); {
	case err != nil:
		return err
	case len(page.Registrations) == 0 || page.Registrations[0].Resource == lostRegistrations:
		return refusal.WithDetail("key %s protects registered resources, but %s", FormatID(key.ID), lostRegistrationsAdvice(key))
	case preventing > 0:
		return refusal.WithDetail("the registration of %s prevents the deletion of key %s", page.Registrations[0].Resource, FormatID(key.ID))
	default:
		return refusal.WithDetail("key %s protects registered resources, such as %s", FormatID(key.ID), page.Registrations[0].Resource)
	}
}

// checkNotRegisteredBelow returns an error if a resource may use a version with a lower number.
func (c *call) checkNotRegisteredBelow(key *fsm.Key, number uint32) error {
	stored, totals, err := c.storedRegistrations(key)
	if err != nil {
		return err
	}
	if totals != key.Registered {
		return ErrKeyState.WithDetail("a registered resource may use a version below %d: %s", number, lostRegistrationsAdvice(key))
	}
	for _, r := range append(stored, key.Registrations...) {
		if v, found := c.view.VersionByID(key, r.Version); found && v.Number < number {
			return ErrKeyState.WithDetail("the registered resource %s uses a version below %d: rewrap its data, and replace its registration",
				r.Resource, number)
		}
	}
	return nil
}

// storedRegistrations returns all registrations of a key that have an authentic record of their own
// on this node, and their totals. It returns both also with ErrRecordNotAuthentic for a wrong tag.
func (c *call) storedRegistrations(key *fsm.Key) (all []fsm.Registration, totals fsm.RegistrationTotals, err error) {
	if now, err := c.view.Key(key.ID); err == nil && now.Revision != key.Revision { // the call has got a newer view
		return nil, totals, fsm.ErrRevisionConflict
	}
	var records []fsm.VaultRecord
	err = c.view.RegisteredResources(key.ID, "", "", func(resource string) (bool, error) {
		record, r, err := c.readRegistration(key, resource)
		if record.Revision != 0 {
			all, records, totals = append(all, r), append(records, record), totals.Replace(&fsm.VaultRecord{}, &record)
		}
		return true, err
	})
	if err == nil { // the totals alone are not enough: many forged records can be made to fit a sum
		err = (&Call{c}).Authenticate(records...)
	}
	return all, totals, err
}

// giveUpLostRegistrations fills in the update after which a key counts only the records that exist.
func (c *call) giveUpLostRegistrations(key *fsm.Key, u *fsm.UpdateKey) error {
	_, totals, err := c.storedRegistrations(key)
	if u.Registered = (&fsm.RegistrationChange{Totals: totals}); err == nil && totals == key.Registered {
		return ErrRegistrationNotFound.WithDetail("key %s has lost no registrations", FormatID(key.ID))
	}
	return err
}
