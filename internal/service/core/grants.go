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

// vaultOfGrant returns the id of the vault that a role is for, or zero. It returns an error if
// there is no such vault, or if the role does not fit its resource.
func (c *call) vaultOfGrant(g Grant) (fsm.ID, error) {
	isForKeys := g.Key != "" || g.KeyRing != ""
	isVaultRole := g.Role.Allows(ActionReadVault) && !g.Role.Allows(ActionList)
	switch {
	case isForKeys && (g.Vault != "" || isVaultRole):
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: a role for vaults cannot be for a key or a key ring")
	case g.Vault == "":
		return fsm.ID{}, nil
	case !isVaultRole && g.Role != RoleManager && g.Role != RoleReader:
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: the role %s cannot be for a vault", g.Role)
	}
	id, _ := ParseID(g.Vault)
	if record, err := c.view.VaultRecord(id); err != nil || record.Kind != fsm.KindVault {
		return id, ErrInvalidField.WithDetail("vault: there is no vault with the id %q", Printable(g.Vault))
	}
	return id, nil
}
