package core

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"tumbler/fsm"
)

// errUnchanged means that a record needs no change. A function that updateKey or updateInstance
// calls can return it.
var errUnchanged = errors.New("the record needs no change")

// updateKey is a call that changes the record of one key, and returns the key after the change.
// detail says in the audit log what is changed. request is everything else that the caller
// has sent: package json must be able to encode it.
//
// change checks that the key allows the change, and fills in the command. It may be called more
// than once: see changeOnce.
func (s *Service) updateKey(
	ctx context.Context, caller Caller, action Action, idOrAlias, detail string, request any, change keyUpdate,
) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	return c.toKeyOrError(c.updateKey(key, detail, request, change))
}

type keyUpdate func(*call, fsm.Key, *fsm.UpdateKey) error

// updateKey does the work of Service.updateKey, and returns the new record.
func (c *call) updateKey(key fsm.Key, detail string, request any, change keyUpdate) (fsm.Key, error) {
	if err := c.recordDetail(detail); err != nil {
		return key, err
	}
	return c.changeOnce(c.event.Action, key, [][]byte{EncodeRequest(request)}, func(key fsm.Key, number uint64) (fsm.Key, error) {
		update := &fsm.UpdateKey{Key: key.ID, ExpectedRevision: key.Revision, By: c.apiKeyID(), At: fsm.TimeOf(c.now()), Request: number}
		if err := change(c, key, update); errors.Is(err, errUnchanged) {
			return key, nil
		} else if err != nil {
			return key, err
		}
		return c.proposeChange(key, update, &update.Tag)
	})
}

// EncodeRequest encodes a request that has no secrets, for call.digestRequest.
func EncodeRequest(request any) []byte {
	content, err := json.Marshal(request)
	if err != nil {
		panic(err) // requests have only strings, numbers and booleans
	}
	return content
}

// checkNotDeleted returns ErrKeyState if the key is deleted.
func (c *call) checkNotDeleted(key fsm.Key) error {
	if key.State == Destroyed {
		return c.keyStateError(key)
	}
	return nil
}

// CreateAlias gives a key another alias.
func (s *Service) CreateAlias(ctx context.Context, caller Caller, idOrAlias, alias string) (Key, error) {
	return s.updateKey(ctx, caller, ActionCreateAlias, idOrAlias, "alias "+Printable(alias), alias, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if err := c.checkNewAlias(key, alias); err != nil {
			return err
		}
		switch aliases := key.Metadata.Aliases; {
		case key.State == Destroyed:
			return c.keyStateError(key)
		case slices.Contains(aliases, alias):
			return ErrAliasTaken.WithDetail("key %s has the alias %q already", FormatID(key.ID), alias)
		case c.isAliasTaken(alias):
			return aliasTaken(alias)
		case len(aliases) >= MaxAliases:
			return ErrTooManyAliases.WithDetail("key %s has %d aliases, and cannot have more", FormatID(key.ID), len(aliases))
		}
		u.AddAlias = alias
		return nil
	})
}

// DeleteAlias removes an alias of a key. Another key can then take it.
func (s *Service) DeleteAlias(ctx context.Context, caller Caller, idOrAlias, alias string) error {
	_, err := s.updateKey(ctx, caller, ActionDeleteAlias, idOrAlias, "alias "+Printable(alias), alias, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if !slices.Contains(key.Metadata.Aliases, alias) {
			return ErrAliasNotFound.WithDetail("key %s has no alias %q", FormatID(key.ID), Printable(alias))
		}
		if isMountAlias(alias) && key.Metadata.Transit.DeletionForbidden && !c.isAllowedOn(ActionDelete, key) {
			return c.forbidden(ActionDelete, idOrAlias) // to the programs of its mount, the key would be deleted
		}
		u.RemoveAlias = alias
		return nil
	})
	return err
}

// isAliasTaken reports whether a key that is not deleted has the alias.
func (c *call) isAliasTaken(alias string) bool {
	holder, err := c.view.KeyByAlias(alias)
	return err == nil && holder.State != Destroyed
}

func aliasTaken(alias string) error {
	return ErrAliasTaken.WithDetail("another key has the alias %q", alias)
}

// Disable changes the state of a key to 2 (suspended). Until Enable is called, nobody can use the
// key or read its payload.
func (s *Service) Disable(ctx context.Context, caller Caller, idOrAlias string) error {
	_, err := s.updateKey(ctx, caller, ActionDisable, idOrAlias, "", nil, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if key.State == Suspended {
			return ErrKeyState.WithDetail("key %s is disabled already", FormatID(key.ID))
		}
		u.State = Suspended
		return c.checkNotDeleted(key)
	})
	return err
}

// Enable undoes Disable. It returns ErrTooEarly during Config.EnableAfter.
func (s *Service) Enable(ctx context.Context, caller Caller, idOrAlias string) error {
	_, err := s.updateKey(ctx, caller, ActionEnable, idOrAlias, "", nil, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		switch {
		case key.State == Destroyed:
			return c.keyStateError(key)
		case key.State != Suspended:
			return ErrKeyState.WithDetail("key %s is not disabled", FormatID(key.ID))
		case c.now().Sub(key.DisabledAt.Time()).Abs() < s.cfg.EnableAfter: // if clocks were wrong, the key was disabled far in the future
			return ErrTooEarly.WithDetail("key %s can be enabled from %s on", FormatID(key.ID), earliestTime(key.DisabledAt, s.cfg.EnableAfter))
		}
		u.State = Active
		return nil
	})
	return err
}
