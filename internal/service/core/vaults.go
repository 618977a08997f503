package core

import (
	"tumbler/fsm"
)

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
