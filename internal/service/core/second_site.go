package core

import (
	"fmt"
	"slices"

	"tumbler/fsm"
)

// ErrSecondSite means that the call needs a second site, whose link is down (rules 126 and 127). It
// is also an ErrUnavailable, since the call has changed nothing and can be repeated.
var ErrSecondSite = &Error{Code: "SECOND_SITE_UNAVAILABLE_ERR", Cause: fmt.Errorf("%w: %w", ErrUnavailable, fsm.ErrSecondSite)}

var errLinkDown = ErrSecondSite.WithDetail("the link to the second site is down, so the cluster accepts no change, " +
	"and uses no key that the second site has not confirmed")

// changingActions are the actions whose success tells the caller that a change is stored.
var changingActions = []Action{
	ActionCreate, ActionCreateWithPolicies, ActionImport, ActionBulkCreate, ActionRotate, ActionTrim, ActionSetMinVersion,
	ActionDelete, ActionPurge, ActionRestore, ActionRestoreMaterial, ActionRestoreUnprovenMaterial,
	ActionDisable, ActionEnable, ActionSetForDeletion, ActionUnsetForDeletion, ActionSetKeyRing, ActionSync,
	ActionCreateAlias, ActionDeleteAlias, ActionSetKeyPolicies, ActionCreateRegistration, ActionReplaceRegistration, ActionDeleteRegistration,

	ActionCreateKeyRing, ActionDeleteKeyRing, ActionSetKeyRingLimits,
	ActionCreateImportToken, ActionSetInstancePolicies, ActionEnableMount, ActionTuneMount, ActionDisableMount,
	ActionCreateAPIKey, ActionDeleteAPIKey, ActionPutIssuer, ActionDeleteIssuer, ActionCreateRule, ActionDeleteRule, ActionRevokeToken, ActionRevokeHeldToken,

	ActionCreateVault, ActionUpdateVault, ActionDeleteVault, ActionSyncVault, ActionCreateKeystore, ActionUpdateKeystore, ActionDeleteKeystore,
	ActionCreateTemplate, ActionUpdateTemplate, ActionDeleteTemplate, ActionArchiveTemplate, ActionUnarchiveTemplate, ActionExposeTemplate,
	ActionCreateManagedKey, ActionUpdateManagedKey, ActionDeleteManagedKey, ActionRotateManagedKey, ActionActivateManagedKey,
	ActionDeactivateManagedKey, ActionDestroyManagedKey, ActionAlignManagedKey, ActionSyncManagedKey, ActionApprove, ActionReject,

	ActionCreateToken, ActionResetToken, ActionUnlockToken, ActionDeleteToken, ActionSetUserPIN, ActionSetOfficerPIN, ActionInitUserPIN,
	ActionCreateObject, ActionUpdateObject, ActionDeleteObject,

	ActionCreateKMIPAdapter, ActionDeleteKMIPAdapter, ActionCreateKMIPCertificate, ActionDeleteKMIPCertificate,
	ActionCreateKMIPKey, ActionDeleteKMIPObject, ActionRestoreKMIPObject,
}

// DeclareChanges says that these actions of a service change something. Service.Begin refuses them
// while the cluster refuses changes. Call it only while packages are initialized.
func DeclareChanges(actions ...Action) { changingActions = append(changingActions, actions...) }

// checkMayChange returns ErrSecondSite if the action is a change, and the cluster refuses changes.
// The state would reject the command too. But a repeated call proposes none: it finds its change in
// the view, and would acknowledge what only one site may have.
func (c *call) checkMayChange(action Action) error {
	if c.view.Sites().RefusesChanges() && !c.hasChanged && slices.Contains(changingActions, action) {
		return errLinkDown
	}
	return nil
}

// checkConfirmed returns ErrSecondSite if the call could make data depend on a version that only
// one site may have. To decrypt or verify does not. A KMIP client only opens its objects with the
// root key, since it can create none now.
func (c *call) checkConfirmed(key fsm.Key, version fsm.KeyVersion) error {
	switch action := c.event.Action; {
	case !c.view.Sites().WithholdsVersion(version), key.Class == fsm.ClassSystem:
		return nil
	case action == ActionUnwrap, action == ActionKeyVerify, c.event.Role == kmipClientRole:
		return nil
	}
	return ErrSecondSite.WithDetail("the link to the second site is down, and that site has not confirmed version %d of key %s",
		version.Number, FormatID(key.ID))
}

// skipsRewrap reports whether an unwrap must answer without a new ciphertext, see checkConfirmed.
func (c *call) skipsRewrap(key fsm.Key) bool {
	return c.event.Action == ActionUnwrap && c.view.Sites().WithholdsVersion(key.CurrentVersion())
}
