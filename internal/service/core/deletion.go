package core

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"tumbler/fsm"
)

// Deletion describes when and by whom a key was deleted, and when it can be restored or purged.
type Deletion struct {
	At             time.Time
	By             string    // id of the API key that deleted the key
	PurgeFrom      time.Time // the earliest time to purge the key
	RestoreFrom    time.Time // the earliest time to restore the key
	RestoreUntil   time.Time // the latest time to restore the key
	PurgeAllowed   bool      // PurgeFrom has passed
	RestoreAllowed bool      // RestoreFrom has passed, and RestoreUntil has not
}

// deletionOf returns nil if the key is not deleted.
func (c *call) deletionOf(k fsm.Key) *Deletion {
	if k.State != Destroyed {
		return nil
	}
	at, now, cfg := k.Deleted.At.Time(), c.now(), &c.service.cfg
	d := &Deletion{At: at, By: k.Deleted.By, PurgeFrom: at.Add(cfg.PurgeAfter), RestoreFrom: at.Add(cfg.RestoreAfter), RestoreUntil: at.Add(cfg.RestoreUntil)}
	d.PurgeAllowed, d.RestoreAllowed = !now.Before(d.PurgeFrom), !now.Before(d.RestoreFrom) && !now.After(d.RestoreUntil)
	return d
}

// Delete changes the state of a key to 5 (destroyed), and frees its aliases. The material is kept
// until the key is purged. A key with registrations is deleted only with force. A key with the
// policy of dual authorization is deleted only if another user has called SetKeyForDeletion.
func (s *Service) Delete(ctx context.Context, caller Caller, idOrAlias string, force bool) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionDelete, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	key, err = c.changeOnce(ActionDelete, key, nil, func(key fsm.Key, request uint64) (fsm.Key, error) {
		if key.State == fsm.KeyDestroyed {
			return key, ErrKeyDeleted.WithDetail("key %s was deleted at %s", FormatID(key.ID), key.Deleted.At.Time().Format(time.RFC3339))
		}
		if err := cmp.Or(c.recordDetail(""), c.checkMayDestroy(key, destruction{force: force})); err != nil { // an earlier attempt may have left a detail
			return key, err
		}
		change := &fsm.DeleteKey{Key: key.ID, ExpectedRevision: key.Revision, By: c.apiKeyID(), At: fsm.TimeOf(c.now()), Request: request}
		return c.proposeChange(key, change, &change.Tag)
	})
	return c.toKeyOrError(key, err)
}

// destruction says which material of a key is to be deleted.
type destruction struct {
	below uint32 // the versions with lower numbers; 0: the whole key
	force bool   // the whole key, in spite of its registrations
}

// checkMayDestroy returns an error unless material of a key may be deleted now. Every call that
// deletes material asks it first. It tells the audit log what has allowed the deletion.
func (c *call) checkMayDestroy(key fsm.Key, d destruction) (err error) {
	if d.below == 0 {
		err = cmp.Or(c.checkDeletable(key, d.force), c.checkNoAdapter(key))
	} else {
		err = c.checkUnusedBelow(key, d.below)
	}
	registrations, _ := key.RegistrationCounts()
	if err = cmp.Or(err, c.checkDualAuthorization(key)); err == nil && d.force && registrations > 0 {
		err = c.addDetail(fmt.Sprintf("with force, in spite of %d registrations", registrations))
	}
	if err == nil && key.Metadata.Policies.DualAuthDelete.Enabled {
		err = c.addDetail("set for deletion by API key " + FormatID(key.DeletionAuthorization.APIKey))
	}
	return err
}

// checkUnusedBelow returns an error if a resource or a bridge needs a version with a lower number.
func (c *call) checkUnusedBelow(key fsm.Key, number uint32) error {
	if err := c.checkNotRegisteredBelow(&key, number); err != nil {
		return err
	}
	if use, _ := c.view.BridgeUse(key.ID); use.DataKeysBelow(number) > 0 { // the state checks it too
		return ErrKeyState.WithDetail("data keys that the bridge has remembered need version %d", use.Versions[0].Number)
	}
	return nil
}

// checkDeletable returns an error if the settings or the registrations of a key do not allow its
// deletion.
func (c *call) checkDeletable(key fsm.Key, force bool) error {
	if key.Metadata.Transit.DeletionForbidden {
		return ErrKeyState.WithDetail("deletion is not allowed for key %s: a Manager must first run "+
			"`vault write transit/keys/%[1]s/config deletion_allowed=true`", FormatID(key.ID))
	}
	return c.checkNotRegistered(&key, force)
}

// AuthorizationLifetime is how long after SetKeyForDeletion another user can delete the key.
const AuthorizationLifetime = 7 * 24 * time.Hour

// authorizationOf returns the first authorization to delete a key, or nil if there is none. An
// authorization ends when it expires, and when its API key could not give it again.
func (c *call) authorizationOf(key fsm.Key) *fsm.DeletionAuthorization {
	a := key.DeletionAuthorization
	if !c.now().Before(a.Expires.Time()) {
		return nil
	}
	allowed, err := c.apiKeyAllows(a.APIKey, ActionSetForDeletion, func(g fsm.Grant) bool { return grantCovers(g, key.ID, key.Metadata.KeyRing) })
	if !allowed || err != nil {
		return nil
	}
	return &a
}

// isByCaller reports whether the caller has given an authorization. Two people who have signed in
// with an OpenID provider are told apart by their ids, and all other users by their API keys. API
// keys that the Manager of a key ring has made count as that Manager's own.
func (c *call) isByCaller(a *fsm.DeletionAuthorization) bool {
	if a.Person != "" && c.person.ID != "" {
		return a.Person == c.person.ID
	}
	if a.APIKey == c.apiKey.ID {
		return true
	}
	other, err := c.authenticAPIKey(a.APIKey)
	if err != nil {
		return !IsNotFound(err) // if in doubt, no second user has agreed
	}
	return sponsorOf(other) == sponsorOf(c.apiKey)
}

// checkDualAuthorization returns ErrAuthorizationsNotMet if the key needs two users for its
// deletion, and no other user than the caller has authorized it.
func (c *call) checkDualAuthorization(key fsm.Key) error {
	if !key.Metadata.Policies.DualAuthDelete.Enabled {
		return nil
	}
	first := c.authorizationOf(key)
	if first == nil {
		return ErrAuthorizationsNotMet.WithDetail("key %s needs dual authorization: another user must first set it for deletion", FormatID(key.ID))
	}
	if c.isByCaller(first) {
		return ErrAuthorizationsNotMet.WithDetail("key %s needs dual authorization: you have set it for deletion, so another user must delete it", FormatID(key.ID))
	}
	return nil
}

// SetKeyForDeletion is the first of two authorizations to delete a key with the policy of dual
// authorization.
func (s *Service) SetKeyForDeletion(ctx context.Context, caller Caller, idOrAlias string) error {
	_, err := s.updateKey(ctx, caller, ActionSetForDeletion, idOrAlias, "", nil, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if a := c.authorizationOf(key); a != nil {
			return ErrKeyState.WithDetail("key %s is set for deletion already, until %s", FormatID(key.ID), a.Expires.Time().Format(time.RFC3339))
		}
		u.Authorization = &fsm.DeletionAuthorization{APIKey: c.apiKey.ID, Person: c.person.ID, Expires: u.At + fsm.Time(AuthorizationLifetime)}
		return c.checkHasDualAuthorization(key)
	})
	return err
}

// UnsetKeyForDeletion undoes SetKeyForDeletion, also that of another user.
func (s *Service) UnsetKeyForDeletion(ctx context.Context, caller Caller, idOrAlias string) error {
	_, err := s.updateKey(ctx, caller, ActionUnsetForDeletion, idOrAlias, "", nil, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if err := c.checkHasDualAuthorization(key); err != nil {
			return err
		}
		if c.authorizationOf(key) == nil {
			return ErrKeyState.WithDetail("key %s is not set for deletion", FormatID(key.ID))
		}
		u.Authorization = &fsm.DeletionAuthorization{}
		return nil
	})
	return err
}

func (c *call) checkHasDualAuthorization(key fsm.Key) error {
	if !key.Metadata.Policies.DualAuthDelete.Enabled {
		return ErrNotDualAuth.WithDetail("key %s does not have the policy dualAuthDelete, so one Manager can delete it", FormatID(key.ID))
	}
	return c.checkNotDeleted(key)
}

// Restore gives a deleted key the state that it had before the deletion, and those of its aliases
// that no other key has taken.
func (s *Service) Restore(ctx context.Context, caller Caller, idOrAlias string) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionRestore, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	return c.toKeyOrError(c.changeOnce(ActionRestore, key, nil, c.proposeRestore))
}

func (c *call) proposeRestore(key fsm.Key, request uint64) (fsm.Key, error) {
	s := c.service
	since, err := c.timeSinceDeletion(key)
	if err != nil {
		return key, err
	}
	if since.Abs() < s.cfg.RestoreAfter { // if clocks were wrong, the deletion can be far in the future; the key can then be restored
		return key, ErrTooEarly.WithDetail("key %s can be restored from %s on", FormatID(key.ID), earliestTime(key.Deleted.At, s.cfg.RestoreAfter))
	}
	if since > s.cfg.RestoreUntil {
		end := key.Deleted.At.Time().Add(s.cfg.RestoreUntil).UTC().Format(time.RFC3339)
		return key, ErrTooLate.WithDetail("key %s could only be restored until %s", FormatID(key.ID), end)
	}
	change := &fsm.RestoreKey{Key: key.ID, ExpectedRevision: key.Revision, By: c.apiKeyID(), At: fsm.TimeOf(c.now()), Request: request}
	for _, alias := range key.Metadata.Aliases {
		if c.isAliasTaken(alias) {
			change.TakenAliases = append(change.TakenAliases, alias)
		}
	}
	return c.proposeChange(key, change, &change.Tag)
}

// Purge removes a deleted key and its material forever. It returns the key as it was before.
func (s *Service) Purge(ctx context.Context, caller Caller, idOrAlias string) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionPurge, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	since, err := c.timeSinceDeletion(key)
	if err != nil {
		return Key{}, err
	}
	if since < s.cfg.PurgeAfter {
		return Key{}, ErrTooEarly.WithDetail("key %s can be purged from %s on", FormatID(key.ID), earliestTime(key.Deleted.At, s.cfg.PurgeAfter))
	}
	purge := &fsm.PurgeKey{Key: key.ID, ExpectedRevision: key.Revision, By: c.apiKeyID(), At: fsm.TimeOf(c.now())}
	_, err = c.proposeChange(key, purge, &purge.Tag)
	return c.toKeyOrError(key, TranslateError(err))
}

// timeSinceDeletion returns the time since a key was deleted, or ErrKeyState if the key is not
// deleted.
func (c *call) timeSinceDeletion(key fsm.Key) (time.Duration, error) {
	if key.State != fsm.KeyDestroyed {
		return 0, ErrKeyState.WithDetail("key %s was not deleted; only a deleted key can be restored or purged", FormatID(key.ID))
	}
	return c.now().Sub(key.Deleted.At.Time()), nil
}
