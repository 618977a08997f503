package core

import (
	"cmp"
	"time"

	"tumbler/fsm"
)

// checkGrants checks the roles of a new API key, and returns them as the state stores them. sent is
// when the request was first sent: each role must end later.
func (c *call) checkGrants(want []Grant, sent time.Time) ([]fsm.Grant, error) {
	if len(want) == 0 || len(want) > MaxGrants {
		return nil, ErrInvalidField.WithDetail("grants: %d roles; want 1 to %d", len(want), MaxGrants)
	}
	grants := make([]fsm.Grant, len(want))
	for i, w := range want {
		if !w.Role.Valid() {
			return nil, ErrInvalidField.WithDetail("role: there is no role %q; the roles are %v", Printable(string(w.Role)), Roles())
		}
		if w.Key != "" && w.KeyRing != "" {
			return nil, ErrInvalidField.WithDetail("grants: a role is for a key or for a key ring, not for both")
		}
		if !c.managesInstance() && (w.Vault != "" || w.Token != "" || w.Key == "" && !c.isAllowed(ActionCreateAPIKey, coversKeyRing(w.KeyRing))) {
			return nil, c.beyondOwnKeyRings() // before the caller learns what exists
		}
		if _, err := c.instanceWithKeyRing(w.KeyRing); err != nil {
			return nil, err
		}
		if err := c.checkKMIPGrant(w); err != nil {
			return nil, err
		}
		vault, err := c.vaultOfGrant(w)
		if err != nil {
			return nil, err
		}
		token, err := c.tokenOfGrant(w)
		if err != nil {
			return nil, err
		}
		if err := cmp.Or(checkYear("expires", w.Expires), checkInFuture("expires", w.Expires, sent)); err != nil {
			return nil, err
		}
		grants[i] = fsm.Grant{Role: string(w.Role), KeyRing: w.KeyRing, Vault: vault, Token: token, Expires: fsm.TimeOf(w.Expires)}
		if w.Key != "" {
			key, err := c.authorizedKey(w.Key)
			if err != nil {
				return nil, err
			}
			if grants[i].Key = key.ID; !c.managesInstance() {
				grants[i].KeyRing = key.Metadata.KeyRing // the role must not follow the key to another team
			}
		}
		if err := c.checkMayGive(grants[i]); err != nil {
			return nil, err
		}
	}
	return grants, nil
}
