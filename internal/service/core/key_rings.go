package core

import (
	"cmp"
	"context"
	"errors"
	"regexp"

	"tumbler/fsm"
)

// The largest number of key rings besides the default one.
const (
	MaxKeyRings        = 50 // below fsm.IndexLevel
	MaxIndexedKeyRings = 5000
)

// DefaultKeyRing is the key ring of a new key if its caller names no other. It cannot be deleted.
const DefaultKeyRing = fsm.DefaultKeyRing

// KeyRing is a group of keys. The default key ring has no time of creation.
type KeyRing = fsm.KeyRing

var keyRingName = regexp.MustCompile(`^[A-Za-z0-9-]{2,100}$`)

// CheckKeyRingName returns an error unless a key ring can have this name.
func CheckKeyRingName(name string) error {
	if !keyRingName.MatchString(name) {
		return ErrInvalidField.WithDetail("%q is not the id of a key ring; want 2 to 100 letters, digits and -", Printable(name))
	}
	return nil
}

// CreateKeyRing creates an empty key ring.
func (s *Service) CreateKeyRing(ctx context.Context, caller Caller, name string) error {
	c, err := s.beginWithDetail(ctx, caller, ActionCreateKeyRing, "key ring "+Printable(name))
	if err != nil {
		return err
	}
	defer c.end()
	if err := CheckKeyRingName(name); err != nil {
		return err
	}
	_, err = c.updateInstance([]byte(name), func(u *fsm.UpdateInstance) error {
		if _, err := c.keyRing(name); !errors.Is(err, ErrKeyRingNotFound) {
			return cmp.Or[error](err, ErrKeyRingExists.WithDetail("the key ring %q exists already", name))
		}
		switch count, err := c.view.KeyRingCount(); {
		case err != nil:
			return err
		case count >= MaxIndexedKeyRings:
			return ErrTooManyKeyRings.WithDetail("the instance has %d key rings besides the default one, and cannot have more", count)
		case count >= MaxKeyRings && !c.hasSettingsRecords():
			return ErrTooManyKeyRings.WithDetail("the instance has %d key rings besides the default one, and cannot have more "+
				"until an operator runs `tumbler cluster upgrade finalize`", count)
		}
		return c.putKeyRing(u, keyRing{name: name, KeyRingSettings: fsm.KeyRingSettings{Created: fsm.Change{At: u.At, By: u.By}}})
	})
	return err
}

// DeleteKeyRing deletes an empty key ring. With force the key ring may have deleted keys, which
// move to the default key ring.
func (s *Service) DeleteKeyRing(ctx context.Context, caller Caller, name string, force bool) error {
	c, err := s.beginWithDetail(ctx, caller, ActionDeleteKeyRing, "key ring "+Printable(name))
	if err != nil {
		return err
	}
	defer c.end()
	_, err = c.updateInstance([]byte(name), func(u *fsm.UpdateInstance) error {
		if name == DefaultKeyRing {
			return ErrInvalidField.WithDetail("the default key ring cannot be deleted")
		}
		r, err := c.keyRing(name)
		if err = cmp.Or(err, c.checkHasNoMounts(name)); err != nil {
			return err
		}
		removeKeyRing(&u.Settings, name)
		deleteSettingsRecord(u, r.record)
		u.MovedKeys, err = c.moveDeletedKeys(name, force)
		return err
	})
	return err
}

// moveDeletedKeys returns the commands that move all keys of a key ring to the default one. It
// returns ErrKeyRingNotEmpty if a key is not deleted, or if there is a key and force is false.
func (c *call) moveDeletedKeys(ring string, force bool) ([]fsm.UpdateKey, error) {
	var moves []fsm.UpdateKey
	index := c.view.Index()
	err := c.view.KeysInKeyRing(ring, func(id fsm.ID, state State) (bool, error) {
		switch {
		case state != Destroyed:
			return false, ErrKeyRingNotEmpty.WithDetail("key %s is in the key ring %q: first move or delete all its keys", FormatID(id), ring)
		case !force:
			return false, ErrKeyRingNotEmpty.WithDetail("the key ring %q has deleted keys: with force they move to the default key ring", ring)
		case len(moves) == fsm.MaxMovedKeys:
			return false, ErrKeyRingNotEmpty.WithDetail("the key ring %q has more than %d deleted keys: first move or purge some", ring, len(moves))
		}
		moves = append(moves, fsm.UpdateKey{Key: id, KeyRing: DefaultKeyRing, By: c.apiKeyID(), At: fsm.TimeOf(c.now())})
		return true, nil
	})
	for i := 0; err == nil && i < len(moves); i++ {
		var key fsm.Key
		if key, err = c.lookupKey(FormatID(moves[i].Key)); err != nil {
			break
		}
		switch {
		case key.State == Destroyed && key.Metadata.KeyRing == ring:
		case c.view.Index() == index: // nothing authenticates the index of keys
			return nil, ChangedOnDisk("key", key.ID)
		default: // lookupKey has read a newer state: start over
			return nil, fsm.ErrInstanceChanged
		}
		moves[i].ExpectedRevision = key.Revision
		_, err = c.applyAndTag(key, &moves[i], &moves[i].Tag)
	}
	return moves, err
}

// SetKeyRing moves a key to another key ring. The caller needs a role for both key rings, since the
// move changes who may use the key.
func (s *Service) SetKeyRing(ctx context.Context, caller Caller, idOrAlias, ring string) (Key, error) {
	return s.updateKey(ctx, caller, ActionSetKeyRing, idOrAlias, "to key ring "+Printable(ring), ring, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if !c.isAllowed(ActionSetKeyRing, coversKeyRing(key.Metadata.KeyRing)) {
			return c.forbidden(ActionSetKeyRing, idOrAlias)
		}
		if ring == "" {
			return ErrInvalidField.WithDetail("keyRingID: give the id of a key ring")
		}
		u.KeyRing = ring
		if _, err := c.authorizedKeyRing(ring); err != nil || ring == key.Metadata.KeyRing {
			return err
		}
		return checkMayLeaveKeyRing(key)
	})
}

// authorizedKeyRing returns an error unless one of the caller's roles allows the action of the call
// in this key ring, the key ring exists, and its rate allows the call. It returns the settings with
// which it has found the key ring.
func (c *call) authorizedKeyRing(name string) (*instance, error) {
	if !c.isAllowed(c.event.Action, coversKeyRing(name)) {
		return nil, ErrForbidden.WithDetail("the roles of this API key (%s) do not allow %s in the key ring %q",
			FormatGrants(c.apiKey.Grants), c.event.Action, Printable(name))
	}
	if err := c.spendRate(name, fsm.ID{}); err != nil {
		return nil, err
	}
	return c.instanceWithKeyRing(name)
}

// instanceWithKeyRing returns the settings of the instance, or ErrKeyRingNotFound if it has no such
// key ring. An empty name is allowed.
func (c *call) instanceWithKeyRing(name string) (*instance, error) {
	i, err := c.instance()
	if err == nil && name != "" {
		_, err = c.keyRing(name)
	}
	return i, err
}

func keyRingNotFound(name string) error {
	return ErrKeyRingNotFound.WithDetail("there is no key ring %q", Printable(name))
}
