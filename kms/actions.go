package kms

import (
	"tumbler/fsm"
	"tumbler/internal/service/core"
	"tumbler/internal/service/migration"
)

// Role is a set of actions that an API key may do with one resource: a key, a key ring, a vault, a
// PKCS #11 token or the instance. The roles are those of IBM's service.
type Role = core.Role

// Each comment names only what the role allows in addition to the roles below it.
const (
	RoleManager    = core.RoleManager    // disables, deletes and restores keys, and sets policies; a Manager of the instance or of a key ring also makes and deletes API keys for it
	RoleWriter     = core.RoleWriter     // creates, imports and rotates keys, and changes their aliases and registrations
	RoleReaderPlus = core.RoleReaderPlus // reads the payloads of standard keys, signs, and makes HMACs
	RoleReader     = core.RoleReader     // lists keys, reads their metadata, wraps, unwraps and verifies

	RoleKeyPurge = core.RoleKeyPurge // purges deleted keys and does nothing else. No other role may purge keys

	// The next roles are for a vault, or for all vaults of the instance. Each may read the vault,
	// like a Reader. A Manager may do what all three may.
	RoleVaultAdministrator = core.RoleVaultAdministrator // changes the vault, its keystores and its templates
	RoleKeyCreator         = core.RoleKeyCreator         // the custodian who creates, changes, rotates and removes managed keys
	RoleKeyDeployer        = core.RoleKeyDeployer        // the custodian who activates, deactivates, destroys and syncs managed keys

	// The next roles are for a PKCS #11 token, or for all tokens of the instance. A Writer may do
	// what the first may, and a Manager what both may.
	RoleKeyOperator      = core.RoleKeyOperator      // calls GREP11, and uses a token without logging in or as its user
	RoleKeystoreOperator = core.RoleKeystoreOperator // creates, unlocks and deletes a token, and logs in as its security officer

	// RoleKMIPAdapterManager manages all KMIP adapters of the instance. It can register a client,
	// and so get every object.
	RoleKMIPAdapterManager = core.RoleKMIPAdapterManager
)

// Roles returns all roles.
func Roles() []Role { return core.Roles() }

// Action is the name of what a call does. The audit log has it, and a role allows or forbids it.
type Action = core.Action

// Actions on keys, API keys and the cluster. Every action except ActionIssueToken and
// ActionRevokeOwnToken needs a role.
const (
	ActionIssueToken      = core.ActionIssueToken
	ActionList            = core.ActionList
	ActionCreate          = core.ActionCreate
	ActionImport          = core.ActionImport
	ActionBulkCreate      = core.ActionBulkCreate
	ActionGet             = core.ActionGet
	ActionMetadata        = core.ActionMetadata
	ActionVersions        = core.ActionVersions
	ActionDelete          = core.ActionDelete
	ActionRestore         = core.ActionRestore
	ActionRestoreMaterial = core.ActionRestoreMaterial
	ActionPurge           = core.ActionPurge
	ActionRotate          = core.ActionRotate
	ActionWrap            = core.ActionWrap
	ActionUnwrap          = core.ActionUnwrap
	ActionRewrap          = core.ActionRewrap

	ActionKeySign     = core.ActionKeySign
	ActionKeyVerify   = core.ActionKeyVerify
	ActionKeyHMAC     = core.ActionKeyHMAC
	ActionKeyRandom   = core.ActionKeyRandom
	ActionKeyHash     = core.ActionKeyHash
	ActionTrim        = core.ActionTrim
	ActionExport      = core.ActionExport // also a backup
	ActionLookupToken = core.ActionLookupToken

	ActionRenewToken       = core.ActionRenewToken
	ActionCreateChildToken = core.ActionCreateChildToken
	ActionRevokeHeldToken  = core.ActionRevokeHeldToken

	ActionListMounts   = core.ActionListMounts
	ActionEnableMount  = core.ActionEnableMount
	ActionTuneMount    = core.ActionTuneMount
	ActionDisableMount = core.ActionDisableMount

	ActionCreateWithPolicies = core.ActionCreateWithPolicies // creates or imports a key with its own policies
	ActionDisable            = core.ActionDisable
	ActionEnable             = core.ActionEnable
	ActionSetMinVersion      = core.ActionSetMinVersion
	ActionSetForDeletion     = core.ActionSetForDeletion
	ActionUnsetForDeletion   = core.ActionUnsetForDeletion
	ActionSetKeyRing         = core.ActionSetKeyRing
	ActionSync               = core.ActionSync
	ActionCreateAlias        = core.ActionCreateAlias
	ActionDeleteAlias        = core.ActionDeleteAlias
	ActionGetKeyPolicies     = core.ActionGetKeyPolicies
	ActionSetKeyPolicies     = core.ActionSetKeyPolicies

	ActionListRegistrations    = core.ActionListRegistrations
	ActionListAllRegistrations = core.ActionListAllRegistrations
	ActionCreateRegistration   = core.ActionCreateRegistration
	ActionReplaceRegistration  = core.ActionReplaceRegistration
	ActionDeleteRegistration   = core.ActionDeleteRegistration

	ActionListKeyRings        = core.ActionListKeyRings
	ActionCreateKeyRing       = core.ActionCreateKeyRing
	ActionDeleteKeyRing       = core.ActionDeleteKeyRing
	ActionSetKeyRingLimits    = core.ActionSetKeyRingLimits
	ActionCreateImportToken   = core.ActionCreateImportToken
	ActionGetImportToken      = core.ActionGetImportToken
	ActionGetInstancePolicies = core.ActionGetInstancePolicies
	ActionSetInstancePolicies = core.ActionSetInstancePolicies
	ActionCheckMechanisms     = core.ActionCheckMechanisms
	ActionGetInstance         = core.ActionGetInstance // reads the id and the address of the instance. The method Service.Authorize checks it

	// ActionRestoreUnprovenMaterial restores material like ActionRestoreMaterial, but the caller
	// gives no ciphertext with which the crypto unit could check the material.
	ActionRestoreUnprovenMaterial = core.ActionRestoreUnprovenMaterial

	ActionCreateAPIKey = core.ActionCreateAPIKey
	ActionDeleteAPIKey = core.ActionDeleteAPIKey
	ActionListAPIKeys  = core.ActionListAPIKeys

	ActionListIssuers  = core.ActionListIssuers
	ActionPutIssuer    = core.ActionPutIssuer // adds or replaces an issuer
	ActionDeleteIssuer = core.ActionDeleteIssuer
	ActionListRules    = core.ActionListRules
	ActionCreateRule   = core.ActionCreateRule
	ActionDeleteRule   = core.ActionDeleteRule

	ActionCopyKey            = migration.ActionCopyKey
	ActionSetBridge          = migration.ActionSetBridge
	ActionProveBridge        = migration.ActionProveBridge
	ActionRememberCiphertext = migration.ActionRememberCiphertext
	ActionMigrationStatus    = migration.ActionMigrationStatus

	ActionListSessions   = core.ActionListSessions
	ActionRevokeToken    = core.ActionRevokeToken
	ActionRevokeOwnToken = core.ActionRevokeOwnToken

	ActionReadAudit = core.ActionReadAudit // for the web pages. The method Service.Authorize checks it

	// ActionClusterRead and ActionDismissNotifications are for the web pages. The first is to look
	// at the cluster, its rotations and notifications. The method Service.Authorize checks them.
	ActionClusterRead          = core.ActionClusterRead
	ActionDismissNotifications = core.ActionDismissNotifications
)

// Actions of package orchestrator.
const (
	ActionListVaults  = core.ActionListVaults // lists vaults, keystores, templates, managed keys, or approvals
	ActionReadVault   = core.ActionReadVault  // reads one of them
	ActionCreateVault = core.ActionCreateVault
	ActionUpdateVault = core.ActionUpdateVault
	ActionDeleteVault = core.ActionDeleteVault
	ActionSyncVault   = core.ActionSyncVault

	ActionCreateKeystore = core.ActionCreateKeystore
	ActionUpdateKeystore = core.ActionUpdateKeystore
	ActionDeleteKeystore = core.ActionDeleteKeystore

	ActionCreateTemplate    = core.ActionCreateTemplate
	ActionUpdateTemplate    = core.ActionUpdateTemplate
	ActionDeleteTemplate    = core.ActionDeleteTemplate
	ActionArchiveTemplate   = core.ActionArchiveTemplate
	ActionUnarchiveTemplate = core.ActionUnarchiveTemplate
	ActionExposeTemplate    = core.ActionExposeTemplate

	ActionCreateManagedKey     = core.ActionCreateManagedKey
	ActionUpdateManagedKey     = core.ActionUpdateManagedKey
	ActionDeleteManagedKey     = core.ActionDeleteManagedKey
	ActionRotateManagedKey     = core.ActionRotateManagedKey
	ActionActivateManagedKey   = core.ActionActivateManagedKey
	ActionDeactivateManagedKey = core.ActionDeactivateManagedKey
	ActionDestroyManagedKey    = core.ActionDestroyManagedKey
	ActionAlignManagedKey      = core.ActionAlignManagedKey // updates a key from its template
	ActionSyncManagedKey       = core.ActionSyncManagedKey

	// With these two, the caller also needs the role for the change that waits.
	ActionApprove = core.ActionApprove
	ActionReject  = core.ActionReject
)

// Actions of package ep11: those of GREP11, and those on PKCS #11 tokens.
const (
	ActionMechanisms = core.ActionMechanisms
	ActionRandom     = core.ActionRandom
	ActionDigest     = core.ActionDigest
	ActionEncrypt    = core.ActionEncrypt
	ActionDecrypt    = core.ActionDecrypt
	ActionReencrypt  = core.ActionReencrypt
	ActionSign       = core.ActionSign
	ActionVerify     = core.ActionVerify
	ActionGenerate   = core.ActionGenerate
	ActionImportBlob = core.ActionImportBlob
	ActionWrapKey    = core.ActionWrapKey
	ActionUnwrapKey  = core.ActionUnwrapKey
	ActionDerive     = core.ActionDerive
	ActionReadBlob   = core.ActionReadBlob
	ActionChangeBlob = core.ActionChangeBlob
	ActionRewrapBlob = core.ActionRewrapBlob

	ActionListTokens    = core.ActionListTokens
	ActionCreateToken   = core.ActionCreateToken
	ActionResetToken    = core.ActionResetToken
	ActionUnlockToken   = core.ActionUnlockToken
	ActionDeleteToken   = core.ActionDeleteToken
	ActionLoginUser     = core.ActionLoginUser
	ActionSetUserPIN    = core.ActionSetUserPIN
	ActionLoginOfficer  = core.ActionLoginOfficer
	ActionSetOfficerPIN = core.ActionSetOfficerPIN
	ActionInitUserPIN   = core.ActionInitUserPIN
	ActionListObjects   = core.ActionListObjects // describes all objects of a token, without a PIN
	ActionFindObjects   = core.ActionFindObjects
	ActionCreateObject  = core.ActionCreateObject
	ActionUpdateObject  = core.ActionUpdateObject
	ActionDeleteObject  = core.ActionDeleteObject
)

// Actions of internal/service/kmip that need a role. The operations of KMIP's clients need none.
const (
	ActionReadKMIP              = core.ActionReadKMIP // lists or reads adapters and certificates, or the metadata of one object
	ActionListKMIPObjects       = core.ActionListKMIPObjects
	ActionCreateKMIPAdapter     = core.ActionCreateKMIPAdapter
	ActionDeleteKMIPAdapter     = core.ActionDeleteKMIPAdapter
	ActionCreateKMIPCertificate = core.ActionCreateKMIPCertificate
	ActionDeleteKMIPCertificate = core.ActionDeleteKMIPCertificate
	ActionCreateKMIPKey         = core.ActionCreateKMIPKey
	ActionDeleteKMIPObject      = core.ActionDeleteKMIPObject
	ActionRestoreKMIPObject     = core.ActionRestoreKMIPObject
)

// Scope says for which resource a caller must have a role, so that the role allows an action. Its
// text is for docs/reference/access.md.
type Scope = core.Scope

// The most restrictive scope comes first.
const (
	ScopeInstance = core.ScopeInstance
	ScopeKeyRing  = core.ScopeKeyRing
	ScopeKey      = core.ScopeKey
	ScopeVault    = core.ScopeVault
	ScopeToken    = core.ScopeToken
	ScopeAny      = core.ScopeAny
)

// Actions returns the actions that need a role, in the order of their names.
func Actions() []Action { return core.Actions() }

// FormatGrants returns roles as text for people, such as "Reader of key 5d4c… until
// 2099-12-31T00:00:00Z".
func FormatGrants(grants []fsm.Grant) string { return core.FormatGrants(grants) }
