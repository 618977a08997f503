package kms

import (
	"context"
	"fmt"

	"tumbler/fsm"
)

// ErrVersionDisabled means that a call needs a version below the key's MinVersion.
var ErrVersionDisabled = &Error{Code: "KEY_VERSION_DISABLED_ERR"}

// SetMinVersion switches off all versions of a key with a lower number, and switches on the others.
// A version that is off keeps its material, but no call uses it: see call.withVersion. The current
// version is always on. SetMinVersion returns ErrTooEarly below fsm.RetirementLevel.
func (s *Service) SetMinVersion(ctx context.Context, caller Caller, idOrAlias string, number uint32) (Key, error) {
	change := func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		switch current := key.CurrentVersion().Number; {
		case key.State == Destroyed:
			return c.keyStateError(key)
		case number < 1 || number > current:
			return ErrInvalidField.WithDetail("the lowest version of key %s must be from 1 to %d, "+
				"its current version", FormatID(key.ID), current)
		case number == max(key.MinVersion, 1):
			return errUnchanged
		case c.view.Cluster().FeatureLevel < fsm.RetirementLevel:
			return upgradeNotFinal("versions can be switched off")
		}
		u.MinVersion = number
		return nil
	}
	detail := fmt.Sprintf("lowest version %d", number)
	return s.updateKey(ctx, caller, ActionSetMinVersion, idOrAlias, detail, number, change)
}
