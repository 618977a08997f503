package core

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/fsm"
)

// Role is a set of actions that an API key may do with one resource: a key, a key ring, a vault, a
// PKCS #11 token or the instance. The roles are those of IBM's service.
type Role string

// Each comment names only what the role allows in addition to the roles below it.
const (
	RoleManager    Role = "Manager"    // disables, deletes and restores keys, and sets policies; a Manager of the instance or of a key ring also makes and deletes API keys for it
	RoleWriter     Role = "Writer"     // creates, imports and rotates keys, and changes their aliases and registrations
	RoleReaderPlus Role = "ReaderPlus" // reads the payloads of standard keys, signs, and makes HMACs
	RoleReader     Role = "Reader"     // lists keys, reads their metadata, wraps, unwraps and verifies

	RoleKeyPurge Role = "KeyPurge" // purges deleted keys and does nothing else. No other role may purge keys

	// The next roles are for a vault, or for all vaults of the instance. Each may read the vault,
	// like a Reader. A Manager may do what all three may.
	RoleVaultAdministrator Role = "VaultAdministrator" // changes the vault, its keystores and its templates
	RoleKeyCreator         Role = "KeyCreator"         // the custodian who creates, changes, rotates and removes managed keys
	RoleKeyDeployer        Role = "KeyDeployer"        // the custodian who activates, deactivates, destroys and syncs managed keys

	// The next roles are for a PKCS #11 token, or for all tokens of the instance. A Writer may do
	// what the first may, and a Manager what both may.
	RoleKeyOperator      Role = "KeyOperator"      // calls GREP11, and uses a token without logging in or as its user
	RoleKeystoreOperator Role = "KeystoreOperator" // creates, unlocks and deletes a token, and logs in as its security officer

	// RoleKMIPAdapterManager manages all KMIP adapters of the instance. It can register a client,
	// and so get every object.
	RoleKMIPAdapterManager Role = "KmipAdapterManager"
)

// Roles returns all roles.
func Roles() []Role {
	return []Role{RoleManager, RoleWriter, RoleReaderPlus, RoleReader, RoleKeyPurge, RoleVaultAdministrator, RoleKeyCreator, RoleKeyDeployer, RoleKeyOperator, RoleKeystoreOperator, RoleKMIPAdapterManager}
}

// Action is the name of what a call does. The audit log has it, and a role allows or forbids it.
type Action string

// Actions on keys, API keys and the cluster. Every action except ActionIssueToken and
// ActionRevokeOwnToken needs a role.
const (
	ActionIssueToken      Action = "token.issue"
	ActionList            Action = "keys.list"
	ActionCreate          Action = "keys.create"
	ActionImport          Action = "keys.import"
	ActionBulkCreate      Action = "keys.bulk"
	ActionGet             Action = "keys.get"
	ActionMetadata        Action = "keys.metadata"
	ActionVersions        Action = "keys.versions"
	ActionDelete          Action = "keys.delete"
	ActionRestore         Action = "keys.restore"
	ActionRestoreMaterial Action = "keys.restore.material"
	ActionPurge           Action = "keys.purge"
	ActionRotate          Action = "keys.rotate"
	ActionWrap            Action = "keys.wrap"
	ActionUnwrap          Action = "keys.unwrap"
	ActionRewrap          Action = "keys.rewrap"

	ActionKeySign     Action = "keys.sign"
	ActionKeyVerify   Action = "keys.verify"
	ActionKeyHMAC     Action = "keys.hmac"
	ActionKeyRandom   Action = "keys.random"
	ActionKeyHash     Action = "keys.hash"
	ActionTrim        Action = "keys.trim"
	ActionExport      Action = "keys.export" // also a backup
	ActionLookupToken Action = "token.lookup"

	ActionRenewToken       Action = "token.renew"
	ActionCreateChildToken Action = "token.create"
	ActionRevokeHeldToken  Action = "token.revoke.held"

	ActionListMounts   Action = "mounts.list"
	ActionEnableMount  Action = "mounts.enable"
	ActionTuneMount    Action = "mounts.tune"
	ActionDisableMount Action = "mounts.disable"

	ActionCreateWithPolicies Action = "keys.create.overrides" // creates or imports a key with its own policies
	ActionDisable            Action = "keys.disable"
	ActionEnable             Action = "keys.enable"
	ActionSetMinVersion      Action = "keys.minversion.set"
	ActionSetForDeletion     Action = "keys.deletion.set"
	ActionUnsetForDeletion   Action = "keys.deletion.unset"
	ActionSetKeyRing         Action = "keys.move"
	ActionSync               Action = "keys.sync"
	ActionCreateAlias        Action = "aliases.create"
	ActionDeleteAlias        Action = "aliases.delete"
	ActionGetKeyPolicies     Action = "keys.policies.get"
	ActionSetKeyPolicies     Action = "keys.policies.set"

	ActionListRegistrations    Action = "registrations.list"
	ActionListAllRegistrations Action = "registrations.list.all"
	ActionCreateRegistration   Action = "registrations.create"
	ActionReplaceRegistration  Action = "registrations.replace"
	ActionDeleteRegistration   Action = "registrations.delete"

	ActionListKeyRings        Action = "keyrings.list"
	ActionCreateKeyRing       Action = "keyrings.create"
	ActionDeleteKeyRing       Action = "keyrings.delete"
	ActionSetKeyRingLimits    Action = "keyrings.limits.set"
	ActionCreateImportToken   Action = "importtoken.create"
	ActionGetImportToken      Action = "importtoken.get"
	ActionGetInstancePolicies Action = "instance.policies.get"
	ActionSetInstancePolicies Action = "instance.policies.set"
	ActionCheckMechanisms     Action = "instance.mechanisms.check"
	ActionGetInstance         Action = "instance.get" // reads the id and the address of the instance. The method Service.Authorize checks it

	// ActionRestoreUnprovenMaterial restores material like ActionRestoreMaterial, but the caller
	// gives no ciphertext with which the crypto unit could check the material.
	ActionRestoreUnprovenMaterial Action = "keys.restore.material.unproven"

	ActionCreateAPIKey Action = "apikeys.create"
	ActionDeleteAPIKey Action = "apikeys.delete"
	ActionListAPIKeys  Action = "apikeys.list"

	ActionListIssuers  Action = "issuers.list"
	ActionPutIssuer    Action = "issuers.put" // adds or replaces an issuer
	ActionDeleteIssuer Action = "issuers.delete"
	ActionListRules    Action = "signinrules.list"
	ActionCreateRule   Action = "signinrules.create"
	ActionDeleteRule   Action = "signinrules.delete"

	ActionListSessions   Action = "sessions.list"
	ActionRevokeToken    Action = "token.revoke"
	ActionRevokeOwnToken Action = "token.revoke.self"

	ActionReadAudit Action = "audit.read" // for the web pages. The method Service.Authorize checks it

	// ActionClusterRead and ActionDismissNotifications are for the web pages. The first is to look
	// at the cluster, its rotations and notifications. The method Service.Authorize checks them.
	ActionClusterRead          Action = "cluster.read"
	ActionDismissNotifications Action = "cluster.dismiss"
)

// Actions of package orchestrator.
const (
	ActionListVaults  Action = "vaults.list" // lists vaults, keystores, templates, managed keys, or approvals
	ActionReadVault   Action = "vaults.read" // reads one of them
	ActionCreateVault Action = "vaults.create"
	ActionUpdateVault Action = "vaults.update"
	ActionDeleteVault Action = "vaults.delete"
	ActionSyncVault   Action = "vaults.sync"

	ActionCreateKeystore Action = "keystores.create"
	ActionUpdateKeystore Action = "keystores.update"
	ActionDeleteKeystore Action = "keystores.delete"

	ActionCreateTemplate    Action = "templates.create"
	ActionUpdateTemplate    Action = "templates.update"
	ActionDeleteTemplate    Action = "templates.delete"
	ActionArchiveTemplate   Action = "templates.archive"
	ActionUnarchiveTemplate Action = "templates.unarchive"
	ActionExposeTemplate    Action = "templates.expose"

	ActionCreateManagedKey     Action = "managedkeys.create"
	ActionUpdateManagedKey     Action = "managedkeys.update"
	ActionDeleteManagedKey     Action = "managedkeys.delete"
	ActionRotateManagedKey     Action = "managedkeys.rotate"
	ActionActivateManagedKey   Action = "managedkeys.activate"
	ActionDeactivateManagedKey Action = "managedkeys.deactivate"
	ActionDestroyManagedKey    Action = "managedkeys.destroy"
	ActionAlignManagedKey      Action = "managedkeys.align" // updates a key from its template
	ActionSyncManagedKey       Action = "managedkeys.sync"

	// With these two, the caller also needs the role for the change that waits.
	ActionApprove Action = "approvals.approve"
	ActionReject  Action = "approvals.reject"
)

// Actions of package ep11: those of GREP11, and those on PKCS #11 tokens.
const (
	ActionMechanisms Action = "crypto.mechanisms"
	ActionRandom     Action = "crypto.random"
	ActionDigest     Action = "crypto.digest"
	ActionEncrypt    Action = "crypto.encrypt"
	ActionDecrypt    Action = "crypto.decrypt"
	ActionReencrypt  Action = "crypto.reencrypt"
	ActionSign       Action = "crypto.sign"
	ActionVerify     Action = "crypto.verify"
	ActionGenerate   Action = "crypto.generate"
	ActionImportBlob Action = "crypto.import"
	ActionWrapKey    Action = "crypto.wrap"
	ActionUnwrapKey  Action = "crypto.unwrap"
	ActionDerive     Action = "crypto.derive"
	ActionReadBlob   Action = "crypto.attributes.get"
	ActionChangeBlob Action = "crypto.attributes.set"
	ActionRewrapBlob Action = "crypto.rewrap"

	ActionListTokens    Action = "pkcs11.tokens.list"
	ActionCreateToken   Action = "pkcs11.tokens.create"
	ActionResetToken    Action = "pkcs11.tokens.reset"
	ActionUnlockToken   Action = "pkcs11.tokens.unlock"
	ActionDeleteToken   Action = "pkcs11.tokens.delete"
	ActionLoginUser     Action = "pkcs11.user.login"
	ActionSetUserPIN    Action = "pkcs11.user.pin"
	ActionLoginOfficer  Action = "pkcs11.officer.login"
	ActionSetOfficerPIN Action = "pkcs11.officer.pin"
	ActionInitUserPIN   Action = "pkcs11.officer.initpin"
	ActionListObjects   Action = "pkcs11.objects.list" // describes all objects of a token, without a PIN
	ActionFindObjects   Action = "pkcs11.objects.find"
	ActionCreateObject  Action = "pkcs11.objects.create"
	ActionUpdateObject  Action = "pkcs11.objects.update"
	ActionDeleteObject  Action = "pkcs11.objects.delete"
)

// Actions of internal/service/kmip that need a role. The operations of KMIP's clients need none.
const (
	ActionReadKMIP              Action = "kmip.adapters.read" // lists or reads adapters and certificates, or the metadata of one object
	ActionListKMIPObjects       Action = "kmip.objects.list"
	ActionCreateKMIPAdapter     Action = "kmip.adapters.create"
	ActionDeleteKMIPAdapter     Action = "kmip.adapters.delete"
	ActionCreateKMIPCertificate Action = "kmip.certificates.create"
	ActionDeleteKMIPCertificate Action = "kmip.certificates.delete"
	ActionCreateKMIPKey         Action = "kmip.objects.create"
	ActionDeleteKMIPObject      Action = "kmip.objects.delete"
	ActionRestoreKMIPObject     Action = "kmip.objects.restore"
)

// permission says which roles allow an action, and for which resource the caller must have the
// role.
type permission struct {
	roles []Role
	scope Scope
}

// Scope says for which resource a caller must have a role, so that the role allows an action.
type Scope string

// The most restrictive scope comes first.
const (
	ScopeInstance Scope = "the instance"
	ScopeKeyRing  Scope = "the key ring, or the instance"
	ScopeKey      Scope = "the key, its key ring, or the instance"
	ScopeVault    Scope = "the vault, or the instance"
	ScopeToken    Scope = "the PKCS #11 token, or the instance"
	ScopeAny      Scope = "anything: a list has only what the role is for"
)

// permissions has the permission of every action that needs a role. DeclareAction adds to it.
var permissions = func() map[Action]permission {
	managers := []Role{RoleManager}
	writers := []Role{RoleManager, RoleWriter}
	payloadReaders := []Role{RoleManager, RoleWriter, RoleReaderPlus}
	readers := []Role{RoleManager, RoleWriter, RoleReaderPlus, RoleReader}
	administrators, creators, deployers := []Role{RoleManager, RoleVaultAdministrator}, []Role{RoleManager, RoleKeyCreator}, []Role{RoleManager, RoleKeyDeployer}
	vaultStaff := []Role{RoleManager, RoleVaultAdministrator, RoleKeyCreator, RoleKeyDeployer}
	vaultReaders := slices.Concat(readers, []Role{RoleVaultAdministrator, RoleKeyCreator, RoleKeyDeployer})
	users, officers := []Role{RoleManager, RoleWriter, RoleKeyOperator}, []Role{RoleManager, RoleKeystoreOperator}
	tokenStaff := []Role{RoleManager, RoleWriter, RoleKeyOperator, RoleKeystoreOperator}
	objectListers := slices.Concat(readers, []Role{RoleKeystoreOperator})
	tokenListers := slices.Concat(readers, []Role{RoleKeyOperator, RoleKeystoreOperator})
	kmip := permission{[]Role{RoleManager, RoleKMIPAdapterManager}, ScopeInstance}
	return map[Action]permission{
		ActionReadKMIP: kmip, ActionListKMIPObjects: kmip, ActionCreateKMIPAdapter: kmip, ActionDeleteKMIPAdapter: kmip, ActionCreateKMIPCertificate: kmip,
		ActionDeleteKMIPCertificate: kmip, ActionCreateKMIPKey: kmip, ActionDeleteKMIPObject: kmip, ActionRestoreKMIPObject: {managers, ScopeInstance},

		ActionMechanisms: {users, ScopeToken}, ActionRandom: {users, ScopeToken}, ActionDigest: {users, ScopeToken}, ActionEncrypt: {users, ScopeToken},
		ActionDecrypt: {users, ScopeToken}, ActionReencrypt: {users, ScopeToken}, ActionSign: {users, ScopeToken}, ActionVerify: {users, ScopeToken},
		ActionGenerate: {users, ScopeToken}, ActionImportBlob: {users, ScopeToken}, ActionWrapKey: {users, ScopeToken}, ActionUnwrapKey: {users, ScopeToken},
		ActionDerive: {users, ScopeToken}, ActionReadBlob: {users, ScopeToken}, ActionChangeBlob: {users, ScopeToken}, ActionRewrapBlob: {users, ScopeToken},

		ActionListTokens: {tokenListers, ScopeToken}, ActionListObjects: {objectListers, ScopeToken},
		ActionCreateToken: {officers, ScopeInstance}, ActionResetToken: {officers, ScopeToken}, ActionUnlockToken: {officers, ScopeToken},
		ActionDeleteToken: {officers, ScopeToken}, ActionLoginUser: {users, ScopeToken}, ActionSetUserPIN: {users, ScopeToken},
		ActionLoginOfficer: {officers, ScopeToken}, ActionSetOfficerPIN: {officers, ScopeToken}, ActionInitUserPIN: {officers, ScopeToken},
		ActionFindObjects: {tokenStaff, ScopeToken}, ActionCreateObject: {tokenStaff, ScopeToken},
		ActionUpdateObject: {tokenStaff, ScopeToken}, ActionDeleteObject: {tokenStaff, ScopeToken},

		ActionListVaults: {vaultReaders, ScopeVault}, ActionReadVault: {vaultReaders, ScopeVault},
		ActionCreateVault: {administrators, ScopeInstance}, ActionUpdateVault: {administrators, ScopeVault}, ActionDeleteVault: {administrators, ScopeVault},
		ActionCreateKeystore: {administrators, ScopeVault}, ActionUpdateKeystore: {administrators, ScopeVault}, ActionDeleteKeystore: {administrators, ScopeVault},
		ActionCreateTemplate: {administrators, ScopeVault}, ActionUpdateTemplate: {administrators, ScopeVault}, ActionDeleteTemplate: {administrators, ScopeVault},
		ActionArchiveTemplate: {administrators, ScopeVault}, ActionUnarchiveTemplate: {administrators, ScopeVault}, ActionExposeTemplate: {administrators, ScopeVault},
		ActionCreateManagedKey: {creators, ScopeVault}, ActionUpdateManagedKey: {creators, ScopeVault},
		ActionRotateManagedKey: {creators, ScopeVault}, ActionDeleteManagedKey: {creators, ScopeVault},
		ActionActivateManagedKey: {deployers, ScopeVault}, ActionDeactivateManagedKey: {deployers, ScopeVault}, ActionDestroyManagedKey: {deployers, ScopeVault},
		ActionAlignManagedKey: {deployers, ScopeVault}, ActionSyncManagedKey: {deployers, ScopeVault}, ActionSyncVault: {deployers, ScopeVault},
		ActionApprove: {vaultStaff, ScopeVault}, ActionReject: {vaultStaff, ScopeVault},

		ActionList:     {readers, ScopeAny},
		ActionMetadata: {readers, ScopeKey}, ActionVersions: {readers, ScopeKey},
		ActionWrap: {readers, ScopeKey}, ActionUnwrap: {readers, ScopeKey}, ActionRewrap: {readers, ScopeKey},
		ActionGet:     {payloadReaders, ScopeKey},
		ActionKeySign: {payloadReaders, ScopeKey}, ActionKeyHMAC: {payloadReaders, ScopeKey}, ActionKeyVerify: {readers, ScopeKey},
		ActionKeyRandom: {readers, ScopeAny}, ActionLookupToken: {readers, ScopeAny}, ActionKeyHash: {readers, ScopeAny},
		ActionRenewToken: {readers, ScopeAny}, ActionCreateChildToken: {readers, ScopeAny}, ActionRevokeHeldToken: {readers, ScopeAny},
		ActionTrim: {managers, ScopeKey}, ActionExport: {managers, ScopeKey},
		ActionListMounts: {readers, ScopeAny}, ActionEnableMount: {managers, ScopeKeyRing},
		ActionTuneMount: {managers, ScopeKeyRing}, ActionDisableMount: {managers, ScopeKeyRing},
		ActionRotate: {writers, ScopeKey},
		ActionCreate: {writers, ScopeKeyRing}, ActionImport: {writers, ScopeKeyRing}, ActionBulkCreate: {writers, ScopeKeyRing},
		ActionDelete: {managers, ScopeKey}, ActionRestore: {managers, ScopeKey},
		ActionRestoreMaterial: {managers, ScopeKey}, ActionRestoreUnprovenMaterial: {managers, ScopeKey},
		ActionPurge: {[]Role{RoleKeyPurge}, ScopeKey},

		ActionCreateWithPolicies: {managers, ScopeKeyRing}, ActionSetKeyRing: {managers, ScopeKeyRing},
		ActionDisable: {managers, ScopeKey}, ActionEnable: {managers, ScopeKey},
		ActionSetMinVersion:  {managers, ScopeKey},
		ActionSetForDeletion: {writers, ScopeKey}, ActionUnsetForDeletion: {writers, ScopeKey},
		ActionCreateAlias: {writers, ScopeKey}, ActionDeleteAlias: {writers, ScopeKey},
		ActionGetKeyPolicies: {readers, ScopeKey}, ActionSetKeyPolicies: {managers, ScopeKey},

		ActionListRegistrations: {readers, ScopeKey}, ActionListAllRegistrations: {readers, ScopeAny}, ActionSync: {writers, ScopeKey},
		ActionCreateRegistration: {writers, ScopeKey}, ActionReplaceRegistration: {writers, ScopeKey}, ActionDeleteRegistration: {writers, ScopeKey},

		ActionListKeyRings: {readers, ScopeAny}, ActionCreateKeyRing: {writers, ScopeInstance}, ActionDeleteKeyRing: {managers, ScopeInstance},
		ActionCreateImportToken: {writers, ScopeKeyRing}, ActionGetImportToken: {writers, ScopeKeyRing},
		ActionGetInstancePolicies: {managers, ScopeInstance}, ActionSetInstancePolicies: {managers, ScopeInstance}, ActionGetInstance: {readers, ScopeAny},
		ActionCheckMechanisms: {managers, ScopeInstance}, ActionSetKeyRingLimits: {managers, ScopeInstance},

		ActionCreateAPIKey: {managers, ScopeKeyRing}, ActionDeleteAPIKey: {managers, ScopeKeyRing}, ActionListAPIKeys: {managers, ScopeKeyRing},
		ActionCreateRule: {managers, ScopeKeyRing}, ActionDeleteRule: {managers, ScopeKeyRing}, ActionListRules: {managers, ScopeKeyRing},
		ActionPutIssuer: {managers, ScopeInstance}, ActionDeleteIssuer: {managers, ScopeInstance}, ActionListIssuers: {managers, ScopeKeyRing},
		ActionListSessions: {managers, ScopeKeyRing}, ActionRevokeToken: {managers, ScopeKeyRing}, ActionReadAudit: {managers, ScopeInstance},
		ActionClusterRead: {readers, ScopeInstance}, ActionDismissNotifications: {writers, ScopeInstance},
	}
}()

// Actions returns the actions that need a role, in the order of their names.
func Actions() []Action {
	actions := make([]Action, 0, len(permissions))
	for a := range permissions {
		actions = append(actions, a)
	}
	slices.Sort(actions)
	return actions
}

// Scope returns for which resource a caller must have a role, so that the role allows the action.
func (a Action) Scope() Scope { return permissions[a].scope }

// Valid reports whether there is such a role.
func (r Role) Valid() bool { return slices.Contains(Roles(), r) }

// Allows reports whether the role allows the action. The caller must also check that the role is
// for the right resource.
func (r Role) Allows(a Action) bool { return slices.Contains(permissions[a].roles, r) }

// satisfiedBy reports whether the role g can be for a resource of the scope. grantCovers and
// coversKeyRing check whether it is for the right one.
func (s Scope) satisfiedBy(g fsm.Grant) bool {
	if g.Vault != (fsm.ID{}) {
		return s == ScopeVault
	}
	if g.Token != (fsm.ID{}) {
		return s == ScopeToken
	}
	switch s {
	case ScopeInstance, ScopeVault, ScopeToken:
		return g.Key == (fsm.ID{}) && g.KeyRing == ""
	case ScopeKeyRing:
		return g.Key == (fsm.ID{})
	case ScopeKey, ScopeAny:
		return true
	}
	return false
}

// grantCovers reports whether the role g is for the key with this id, which is in the given key
// ring. A role that names both a key and a key ring counts only while the key is in that ring.
//
// If there is no such key, keyRing is "". Then a role for the instance or for any key ring covers
// it, so that the caller gets ErrKeyNotFound. A caller whose roles are only for other keys always
// gets ErrForbidden, and so does not learn whether the key exists.
func grantCovers(g fsm.Grant, key fsm.ID, keyRing string) bool {
	if g.Key != (fsm.ID{}) && g.Key != key {
		return false
	}
	return g.Vault == (fsm.ID{}) && (g.KeyRing == "" || keyRing == "" || g.KeyRing == keyRing)
}

// coversKeyRing returns a function that reports whether a role is for all keys of this key ring.
func coversKeyRing(name string) func(fsm.Grant) bool {
	return func(g fsm.Grant) bool { return ScopeKeyRing.satisfiedBy(g) && (g.KeyRing == "" || g.KeyRing == name) }
}

// coversVault returns a function that reports whether a role is for this vault, or for the
// instance.
func coversVault(vault fsm.ID) func(fsm.Grant) bool {
	return func(g fsm.Grant) bool { return ScopeVault.satisfiedBy(g) && (g.Vault == fsm.ID{} || g.Vault == vault) }
}

// coversToken returns a function that reports whether a role is for this PKCS #11 token, or for the
// instance.
func coversToken(token fsm.ID) func(fsm.Grant) bool {
	return func(g fsm.Grant) bool { return ScopeToken.satisfiedBy(g) && (g.Token == fsm.ID{} || g.Token == token) }
}

// isAllowed reports whether the caller has a role that has not expired, allows the action, and for
// which covers returns true.
func (c *call) isAllowed(action Action, covers func(fsm.Grant) bool) bool {
	return grantsAllow(c.apiKey.Grants, action, covers, c.now())
}

// apiKeyAllows reports what isAllowed would report for the API key with this id. If there is none,
// it reports false.
func (c *call) apiKeyAllows(id fsm.ID, action Action, covers func(fsm.Grant) bool) (bool, error) {
	record, err := c.authenticAPIKey(id)
	if IsNotFound(err) {
		return false, nil
	}
	return err == nil && grantsAllow(record.Grants, action, covers, c.now()), TranslateError(err)
}

func grantsAllow(grants []fsm.Grant, action Action, covers func(fsm.Grant) bool, now time.Time) bool {
	return slices.ContainsFunc(grants, func(g fsm.Grant) bool {
		return Role(g.Role).Allows(action) && !isExpired(g, now) && covers(g)
	})
}

func isExpired(g fsm.Grant, now time.Time) bool {
	return g.Expires != 0 && !now.Before(g.Expires.Time())
}

// roleNames returns the names of the roles, each once, separated by commas.
func roleNames(grants []fsm.Grant) string {
	var names []string
	for _, g := range grants {
		if !slices.Contains(names, g.Role) {
			names = append(names, g.Role)
		}
	}
	return strings.Join(names, ", ")
}

// FormatGrants returns roles as text for people, such as "Reader of key 5d4c… until
// 2099-12-31T00:00:00Z".
func FormatGrants(grants []fsm.Grant) string {
	words := make([]string, len(grants))
	for i, g := range grants {
		words[i] = g.Role
		if g.Key != (fsm.ID{}) {
			words[i] += " of key " + FormatID(g.Key)
		} else if g.KeyRing != "" {
			words[i] += " of key ring " + g.KeyRing
		} else if g.Vault != (fsm.ID{}) {
			words[i] += " of vault " + FormatID(g.Vault)
		} else if g.Token != (fsm.ID{}) {
			words[i] += " of PKCS #11 token " + FormatID(g.Token)
		}
		if g.Expires != 0 {
			words[i] += " until " + g.Expires.Time().UTC().Format(time.RFC3339)
		}
	}
	return strings.Join(words, ", ")
}

// forbidden returns ErrForbidden with the reason why the caller may not do the action. key is the
// id or alias that the caller gave, or "" if the action is not for one key. The error does not
// reveal whether the key exists.
func (c *call) forbidden(action Action, key string) error {
	on := ""
	if key != "" {
		on = fmt.Sprintf(" on key %q", Printable(key))
	}
	if !slices.ContainsFunc(c.apiKey.Grants, func(g fsm.Grant) bool { return Role(g.Role).Allows(action) }) {
		on += fmt.Sprintf("; that needs one of the roles %v", permissions[action].roles)
	} else if action == ActionPutIssuer || action == ActionDeleteIssuer || action == ActionSetKeyRingLimits {
		on += "; ask a Manager of the instance"
	}
	if slices.ContainsFunc(c.apiKey.Grants, func(g fsm.Grant) bool { return isExpired(g, c.now()) }) {
		on += "; expired roles do not count"
	}
	return ErrForbidden.WithDetail("the roles of this API key (%s) do not allow %s%s", FormatGrants(c.apiKey.Grants), action, on)
}
