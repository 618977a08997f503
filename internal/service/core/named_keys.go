package core

import (
	"cmp"
	"errors"

	"tumbler/fsm"
)

// This file has the rules for a new key that gets a name in a mount.

// ErrExportIsOff means that the instance lacks the policy TransitExport.
var ErrExportIsOff = ErrInvalidField.WithDetail("the instance allows no exportable keys: " +
	"its Manager can change that with `tumbler kms transit set --export on`")

// Mount returns the path of the caller's mount, or "" for the default one.
func (k KeyCall) Mount() string { return k.call.caller.Mount }

// HasVaultDefaults reports whether a new key in the caller's mount ignores a context, and allows no
// deletion.
func (k KeyCall) HasVaultDefaults() bool { return k.call.hasVaultDefaults }

// NamesOf returns the names that a key has in the caller's mount.
func (k KeyCall) NamesOf(key fsm.Key) []string { return k.call.namesOf(key) }

// MayUpsert reports whether the mount and the caller's roles let an encryption create its key.
func (k KeyCall) MayUpsert(alias string) (bool, error) {
	c := k.call
	mount, _, err := c.mount(cmp.Or(c.caller.Mount, fsm.DefaultMount))
	if err != nil {
		return false, err
	}
	// Without Vault's defaults programs can count on an error for an unknown id, and after a
	// deletion. A new key would also take the alias that a restore needs.
	_, isID := ParseID(c.resolveName(alias))
	holder, noHolder := c.view.KeyByAlias(alias)
	if mount.DisableUpsert || isID && !c.hasVaultDefaults || !c.isAllowed(ActionCreate, coversKeyRing(c.keyRingOfNewKeys())) ||
		noHolder == nil && (holder.State != Destroyed || !c.hasVaultDefaults || holder.Metadata.Transit.Context == fsm.ContextAuthenticated) {
		return false, nil
	}
	return true, nil
}

// BeginCreation authorizes a new key with an alias in the caller's mount, and tells the audit log.
// content is all else in the request.
func (k KeyCall) BeginCreation(alias, detail string, content []byte) (created fsm.Change, err error) {
	c := k.call
	c.event.Alias = Printable(alias)
	if c.caller.KeyRing != "" {
		detail = "in key ring " + Printable(c.caller.KeyRing) + ", " + detail
	}
	if err := c.recordDetail(detail); err != nil {
		return created, err
	}
	if _, err := c.authorizedKeyRing(c.keyRingOfNewKeys()); err != nil {
		return created, err
	}
	if _, ok := NameInMount(c.caller.Mount, alias); !ok {
		return created, ErrInvalidField.WithDetail("%q is not the name of a key in this mount", Printable(alias))
	}
	digest, err := c.digestRequest(c.event.Action, fsm.ID{}, []byte(alias), content)
	if err != nil {
		return created, err
	}
	return c.newChange(digest), nil
}

// KeyWithName returns the key that has an alias from TransitAlias, and whether there is one. It
// returns ErrAliasTaken if the caller cannot use that key in its mount.
func (k KeyCall) KeyWithName(alias string) (key fsm.Key, found bool, err error) {
	c := k.call
	idOrAlias := c.resolveName(alias)
	id, isID := ParseID(idOrAlias)
	if found = c.isAliasTaken(alias); isID {
		found, err = c.view.HasAnyKey(id)
	}
	if err != nil || !found {
		return key, false, TranslateError(err)
	}
	key, err = c.authorizedKey(idOrAlias)
	if errors.Is(err, ErrKeyNotFound) || errors.Is(err, ErrForbidden) || err == nil && (key.Metadata.Extractable || key.State == Destroyed) {
		return fsm.Key{}, true, aliasTaken(alias)
	}
	c.event.Target = FormatID(key.ID)
	return key, true, err
}

// AdmitNamedKey checks that the cluster allows a new key now, and sets its policies. like says
// how its material arrives. It returns the revision of the settings that it has checked.
func (k KeyCall) AdmitNamedKey(m *fsm.KeyMetadata, like NewKey, created fsm.Change) (revision uint64, err error) {
	c := k.call
	if m.Transit != (fsm.TransitSettings{}) || isMountAlias(m.Aliases[0]) {
		if err := c.checkTransitLevel("a key can have this name, type or setting"); err != nil {
			return 0, err
		}
	}
	i, err := c.instanceWithKeyRing(m.KeyRing)
	if err == nil {
		err = c.enterMount(i)
	}
	switch {
	case err != nil:
		return 0, err
	case c.view.ServiceState().MasterKeyRotationInProgress:
		return 0, TranslateError(fsm.ErrMasterKeyRotationInProgress)
	case m.Transit.Exportable && !i.Policies.TransitExport.Enabled:
		return 0, ErrExportIsOff
	case m.Transit.RotationSeconds != 0 && m.Transit.Imported && !m.Transit.AllowRotation:
		return 0, ErrInvalidField.WithDetail("auto_rotate_period needs allow_rotation")
	}
	m.Policies, err = c.policiesOfNewKey(i, like, created)
	if r := i.Policies.Rotation; err == nil && r.Enabled && (!m.Transit.Imported || m.Transit.AllowRotation) { // also if its material was brought
		err = KeyPolicyChanges{Rotation: &PolicyChange[int]{true, new(int(r.Months))}}.applyTo(&m.Policies, fsm.Change{At: created.At, By: created.By})
	}
	return i.Revision, err
}
