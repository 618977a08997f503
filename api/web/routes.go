package web

import (
	"net/http"

	"tumbler/keystore"
	"tumbler/kms"
)

const (
	homePath          = "/ui/"
	eventsPath        = homePath + "events"
	keysPath          = homePath + "keys"
	keyPath           = keysPath + "/{key}"
	keyRingsPath      = homePath + "key-rings"
	registrationsPath = homePath + "registrations"
	instancePath      = homePath + "instance"
	rotationsPath     = homePath + "rotations"
	backupsPath       = homePath + "backups"
	vaultsPath        = homePath + "vaults"
	vaultPath         = vaultsPath + "/{id}"
	keystorePath      = homePath + "keystores/{id}"
	templatePath      = homePath + "templates/{id}"
	managedKeyPath    = homePath + "managed-keys/{id}"
	outOfSyncPath     = homePath + "out-of-sync"
	approvalPath      = homePath + "approvals/{id}"
	apiKeysPath       = homePath + "api-keys"
	rulesPath         = homePath + "sign-in-rules"
	sessionsPath      = homePath + "sessions"
	auditPath         = homePath + "audit"
	tokensPath        = homePath + "pkcs11"
	kmipPath          = homePath + "kmip"
	adapterPath       = kmipPath + "/{id}"
	signInPath        = homePath + "signin"
	signOutPath       = homePath + "signout"
)

// Route is a page, or what a form on a page does.
type Route struct {
	Method        string
	Path          string // contains {key} in place of the id or an alias of a key, and {id} in place of the id of a KMIP adapter, of a vault, or of something in a vault
	Action        kms.Action
	ActionsByForm []kms.Action // other actions that it may do instead, depending on the form and on the caller's roles
}

type page struct {
	Route
	heavy  int64 // see cost
	handle func(http.ResponseWriter, *request) error
	form   string // name in formKinds of the form that is sent here; "": none
}

func (s *Server) pages() []page {
	type handler = func(http.ResponseWriter, *request) error
	get := func(path string, action kms.Action, heavy int64, handle handler, others ...kms.Action) page {
		return page{Route{http.MethodGet, path, action, others}, heavy, handle, ""}
	}
	post := func(path string, action kms.Action, heavy int64, form string, handle handler, others ...kms.Action) page {
		return page{Route{http.MethodPost, path, action, others}, heavy, handle, form}
	}
	change := func(path string, action kms.Action, form string, readers ...formReader) page {
		return post(path, action, 0, form, s.changeVault(action, readers...))
	}
	return []page{
		get(homePath+"{$}", kms.ActionClusterRead, 0, s.showOverview),
		get(eventsPath, kms.ActionClusterRead, 0, s.sendEvents),
		get(rotationsPath, kms.ActionClusterRead, 1, s.showRotations),
		get(rotationsPath+"/{order}", kms.ActionClusterRead, 1, s.showRotations),
		get(rotationsPath+"/{order}/receipt", kms.ActionClusterRead, 1, s.sendReceipt),
		get(backupsPath, kms.ActionClusterRead, 0, s.showBackups),
		get(homePath+"certificates", kms.ActionClusterRead, 1, s.showCertificates),
		post(homePath+"notifications/{number}/dismiss", kms.ActionDismissNotifications, 0, "", s.dismissNotification),

		get(keysPath, kms.ActionList, 1, s.showKeys),
		post(keysPath, kms.ActionCreate, 0, "create", s.createKey, kms.ActionImport, kms.ActionCreateWithPolicies),
		get(keyPath, kms.ActionMetadata, 1, s.showKey),
		post(keyPath+"/rotate", kms.ActionRotate, 0, "rotate", s.changeKey(s.rotateKey)),
		post(keyPath+"/disable", kms.ActionDisable, 0, "disable", s.actOnKey((*kms.Service).Disable)),
		post(keyPath+"/enable", kms.ActionEnable, 0, "enable", s.actOnKey((*kms.Service).Enable)),
		post(keyPath+"/min-version", kms.ActionSetMinVersion, 0, "min-version", s.changeKey(s.setMinVersion)),
		post(keyPath+"/move", kms.ActionSetKeyRing, 0, "move", s.changeKey(s.moveKey)),
		post(keyPath+"/set-for-deletion", kms.ActionSetForDeletion, 0, "set-for-deletion", s.actOnKey((*kms.Service).SetKeyForDeletion)),
		post(keyPath+"/unset-for-deletion", kms.ActionUnsetForDeletion, 0, "unset-for-deletion", s.actOnKey((*kms.Service).UnsetKeyForDeletion)),
		post(keyPath+"/delete", kms.ActionDelete, 0, "delete", s.deleteKey),
		post(keyPath+"/restore", kms.ActionRestore, 0, "restore", s.restoreKey),
		post(keyPath+"/aliases", kms.ActionCreateAlias, 0, "add-alias", s.changeKey(s.addAlias)),
		post(keyPath+"/aliases/remove", kms.ActionDeleteAlias, 0, "remove-alias", s.changeKey(s.removeAlias)),
		post(keyPath+"/policies/rotation", kms.ActionSetKeyPolicies, 0, "key-rotation", s.changeKey(s.setRotationPolicy)),
		post(keyPath+"/policies/dual-authorization", kms.ActionSetKeyPolicies, 0, "key-dual-authorization", s.changeKey(s.requireDualAuthorization)),
		post(keyPath+"/registrations", kms.ActionCreateRegistration, 0, "register", s.changeKey(s.register)),
		post(keyPath+"/registrations/remove", kms.ActionDeleteRegistration, 0, "unregister", s.changeKey(s.unregister)),
		post(keyPath+"/sync", kms.ActionSync, 1, "sync", s.actOnKey((*kms.Service).Sync)),

		get(registrationsPath, kms.ActionListAllRegistrations, 1, s.showRegistrations),
		get(keyRingsPath, kms.ActionListKeyRings, 1, s.showKeyRings),
		post(keyRingsPath, kms.ActionCreateKeyRing, 0, "create-ring", s.createKeyRing),
		post(keyRingsPath+"/limits", kms.ActionSetKeyRingLimits, 0, "ring-limits", s.setKeyRingLimits),
		post(keyRingsPath+"/delete", kms.ActionDeleteKeyRing, 1, "delete-ring", s.deleteKeyRing),

		get(instancePath, kms.ActionGetInstance, 0, s.showInstance, kms.ActionGetInstancePolicies),
		post(instancePath+"/policies/rotation", kms.ActionSetInstancePolicies, 0, "rotation", s.setPolicy(rotationPolicy)),
		post(instancePath+"/policies/dual-authorization", kms.ActionSetInstancePolicies, 0, "dual-authorization", s.setPolicy(dualAuthorizationPolicy)),
		post(instancePath+"/policies/key-access", kms.ActionSetInstancePolicies, 0, "key-access", s.setPolicy(accessPolicy)),
		post(instancePath+"/policies/allowed-network", kms.ActionSetInstancePolicies, 0, "allowed-network", s.setPolicy(networkPolicy)),
		post(instancePath+"/policies/allowed-ip", kms.ActionSetInstancePolicies, 0, "allowed-ip", s.setPolicy(addressPolicy)),
		post(instancePath+"/policies/metrics", kms.ActionSetInstancePolicies, 0, "metrics", s.setPolicy(metricsPolicy)),
		post(instancePath+"/import-token", kms.ActionCreateImportToken, 0, "create-token", s.createImportToken),
		post(instancePath+"/import-token/retrieve", kms.ActionGetImportToken, 0, "retrieve-token", s.retrieveImportToken),

		get(apiKeysPath, kms.ActionListAPIKeys, 1, s.showAPIKeys),
		post(apiKeysPath, kms.ActionCreateAPIKey, 1, "create-api-key", s.createAPIKey),
		post(apiKeysPath+"/delete", kms.ActionDeleteAPIKey, 1, "delete-api-key", s.deleteAPIKey),
		post(apiKeysPath+"/revoke-tokens", kms.ActionRevokeToken, 0, "revoke-tokens", s.revokeTokens),
		get(rulesPath, kms.ActionListRules, 1, s.showRules),
		post(rulesPath, kms.ActionCreateRule, 1, "create-rule", s.createRule),
		post(rulesPath+"/delete", kms.ActionDeleteRule, 0, "delete-rule", s.deleteRule),
		get(sessionsPath, kms.ActionListSessions, 1, s.showSessions),
		post(sessionsPath+"/end", kms.ActionRevokeToken, 0, "end-session", s.endSession),
		get(auditPath, kms.ActionReadAudit, 1, s.showAudit),

		get(tokensPath, kms.ActionListTokens, 1, s.showTokens),
		get(tokensPath+"/{token}", kms.ActionListObjects, 1, s.showToken),

		get(kmipPath, kms.ActionReadKMIP, 1, s.showAdapters),
		post(kmipPath, kms.ActionCreateKMIPAdapter, 0, "create-adapter", s.createAdapter),
		get(adapterPath, kms.ActionListKMIPObjects, 1, s.showAdapter, kms.ActionReadKMIP),
		post(adapterPath+"/delete", kms.ActionDeleteKMIPAdapter, 1, "delete-adapter", s.deleteAdapter),
		post(adapterPath+"/certificates", kms.ActionCreateKMIPCertificate, 0, "add-client", s.addClient),
		post(adapterPath+"/certificates/delete", kms.ActionDeleteKMIPCertificate, 0, "delete-client", s.deleteClient),
		post(adapterPath+"/objects/delete", kms.ActionDeleteKMIPObject, 0, "delete-object", s.deleteObject),
		post(adapterPath+"/objects/restore", kms.ActionRestoreKMIPObject, 0, "restore-object", s.restoreObject),

		get(vaultsPath, kms.ActionListVaults, 1, s.showVaults),
		change(vaultsPath, kms.ActionCreateVault, "create-vault", readNames),
		get(vaultPath, kms.ActionReadVault, 1, s.showVault, kms.ActionListVaults),
		change(vaultPath+"/sync", kms.ActionSyncVault, "sync-vault"),
		get(vaultPath+"/settings", kms.ActionReadVault, 1, s.showVaultSettings),
		change(vaultPath+"/settings", kms.ActionUpdateVault, "edit-vault", readNames, readDualControl),
		change(vaultPath+"/delete", kms.ActionDeleteVault, "delete-vault"),
		get(vaultPath+"/approvals", kms.ActionReadVault, 1, s.showApprovals, kms.ActionListVaults),
		change(approvalPath+"/approve", kms.ActionApprove, "approve"),
		change(approvalPath+"/reject", kms.ActionReject, "reject"),

		get(vaultPath+"/keystores", kms.ActionReadVault, 1, s.showKeystores, kms.ActionListVaults),
		change(vaultPath+"/keystores/internal", kms.ActionCreateKeystore, "add-internal", readConnection(keystore.TypeKMS)),
		change(vaultPath+"/keystores/kms", kms.ActionCreateKeystore, "add-kms", readConnection(keystore.TypeKMS), readCredentials),
		change(vaultPath+"/keystores/aws", kms.ActionCreateKeystore, "add-aws", readConnection(keystore.TypeAWS), readCredentials),
		change(vaultPath+"/keystores/pkcs11", kms.ActionCreateKeystore, "add-pkcs11", readConnection(keystore.TypePKCS11), readCredentials),
		get(keystorePath, kms.ActionReadVault, 0, s.showKeystore),
		change(keystorePath+"/edit", kms.ActionUpdateKeystore, "edit-keystore", readNames, readGroups),
		change(keystorePath+"/credentials", kms.ActionUpdateKeystore, "renew", readCredentials),
		change(keystorePath+"/delete", kms.ActionDeleteKeystore, "delete-keystore", readConfirmation, readMode),

		get(vaultPath+"/templates", kms.ActionReadVault, 1, s.showTemplates, kms.ActionListVaults),
		change(vaultPath+"/templates", kms.ActionCreateTemplate, "add-template", readTemplate),
		get(templatePath, kms.ActionReadVault, 0, s.showTemplate),
		change(templatePath+"/edit", kms.ActionUpdateTemplate, "edit-template", readTemplate),
		change(templatePath+"/archive", kms.ActionArchiveTemplate, "archive"),
		change(templatePath+"/unarchive", kms.ActionUnarchiveTemplate, "unarchive"),
		change(templatePath+"/delete", kms.ActionDeleteTemplate, "delete-template"),

		change(vaultPath+"/keys", kms.ActionCreateManagedKey, "create-managed", readManagedKey),
		get(outOfSyncPath, kms.ActionListVaults, 1, s.showOutOfSync),
		get(managedKeyPath, kms.ActionReadVault, 0, s.showManagedKey),
		change(managedKeyPath+"/sync", kms.ActionSyncManagedKey, "sync-managed"),
		change(managedKeyPath+"/rotate", kms.ActionRotateManagedKey, "rotate-managed"),
		change(managedKeyPath+"/activate", kms.ActionActivateManagedKey, "activate"),
		change(managedKeyPath+"/deactivate", kms.ActionDeactivateManagedKey, "deactivate"),
		change(managedKeyPath+"/update", kms.ActionAlignManagedKey, "align"),
		change(managedKeyPath+"/destroy", kms.ActionDestroyManagedKey, "destroy", readConfirmation),
		change(managedKeyPath+"/delete", kms.ActionDeleteManagedKey, "delete-managed"),
	}
}

// Routes returns the pages and forms that need a role.
func Routes() []Route {
	var routes []Route
	for _, p := range (&Server{}).pages() {
		routes = append(routes, p.Route)
	}
	return routes
}
