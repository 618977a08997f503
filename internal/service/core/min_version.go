package core

import (
	"context"
	"fmt"

	"tumbler/fsm"
)

// ErrVersionDisabled means that a call needs a version below the key's MinVersion.
var ErrVersionDisabled = &Error{Code: "KEY_VERSION_DISABLED_ERR"}

// SetMinVersion switches off all versions of a key with a lower number, and switches on the others.
// A version that is off keeps its material, but no call uses it: see call.withVersion. The current
// version is always on. A trimmed version that is switched on is restored.
// SetMinVersion returns ErrTooEarly below fsm.RetirementLevel.
func (s *Service) SetMinVersion(ctx context.Context, caller Caller, idOrAlias string, number uint32) (Key, error) {
	change := func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if key.State != Destroyed && number == max(key.MinVersion, 1) {
			return errUnchanged
		}
		u.MinVersion = number
		return c.checkMinVersion(key, number)
	}
	detail := fmt.Sprintf("lowest version %d", number)
	return s.updateKey(ctx, caller, ActionSetMinVersion, idOrAlias, detail, number, change)
}

// checkMinVersion returns an error unless number can become the lowest version of a key.
func (c *call) checkMinVersion(key fsm.Key, number uint32) error {
	switch first, current := max(min(key.Metadata.Transit.MinAvailable, key.Versions[0].Number), 1), key.CurrentVersion().Number; {
	case key.State == Destroyed:
		return c.keyStateError(key)
	case number < first || number > current:
		return ErrInvalidField.WithDetail("the minimum version of key %s must be from %d to %d, "+
			"its current version", FormatID(key.ID), first, current)
	case c.view.Cluster().FeatureLevel < fsm.RetirementLevel:
		return UpgradeNotFinal("versions can be switched off")
	}
	return c.checkNoObjectsBelow(key, number)
}
