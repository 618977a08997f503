package upgrade_test

import (
	"slices"
	"testing"

	"tumbler/tests/release"
)

// A kind is one kind of data that a release stores, or gives to its users to store.
//
// To add a kind, add a row to kinds whose since is the new row of release.All, and run `make keep`.
// Earlier archives lack the kind, and later ones must have it. Most kinds need only write: it makes
// the data, and passes calls that depend on the data to site.record. The test repeats those calls.
type kind struct {
	name  string
	since string // version of the first release whose archive has this kind

	write   func(*site) // runs once for each release, with the programs of that release
	use     func(*site) // runs before and after rotations, so it must leave the data usable
	consume func(*site) // runs once, after the rotations, and may use the data up
	serve   func(*site) // starts a server that the cluster calls, for write and for the test

	needsSoftHSM bool
}

// kinds are written, used and consumed in this order.
var kinds = []kind{
	// These are in the snapshot.
	{name: "root keys", since: "0.1.0", write: writeRootKeys, use: useRootKeys},
	{name: "quarantined key", since: "0.1.0", write: writeQuarantinedKey, consume: repairQuarantinedKey},
	{name: "key from before a restore", since: "0.3.0", write: writeKeysBeforeRestore, consume: rotateAcrossTheGap},
	{name: "snapshot and join token", since: "0.1.0", write: writeSnapshot, consume: joinFromSnapshot},
	{name: "restore point", since: "0.9.0-alpha.2", write: writeRestorePoint, consume: readRestorePoint},

	// These are in the log beyond the snapshot. From 0.2.0 on, each rotation cuts the log.
	{name: "operations", since: "0.1.0", write: writeOperations},
	{name: "version after a gap", since: "0.3.0", write: writeVersionAfterGap},
	{name: "standard keys", since: "0.1.0", write: writeStandardKeys},
	{name: "imported keys", since: "0.1.0", write: writeImportedKeys},
	{name: "transit ciphertexts and HMACs", since: "0.1.0", write: writeTransit},
	{name: "signing keys", since: "0.1.0", write: writeSigningKeys, use: useSigningKeys},
	{name: "Kubernetes secrets", since: "0.1.0", write: writeKubernetes, use: useKubernetes},
	{name: "disabled, deleted and purged keys", since: "0.1.0", write: writeKeyStates, consume: reviveKeys},
	{name: "key rings and aliases", since: "0.1.0", write: writeKeyRings},
	{name: "registrations", since: "0.1.0", write: writeRegistrations},
	{name: "policies of keys", since: "0.1.0", write: writeKeyPolicies, consume: deleteAsSecondUser},
	{name: "switched-off version", since: "0.2.0", write: writeSwitchedOffVersion, consume: switchVersionOn},
	{name: "KMIP objects", since: "0.8.0", write: writeKMIP, use: useKMIP, consume: changeKMIP},
	{name: "data keys of a bridge that is off", since: "0.8.0", write: writeDataKeys},
	{name: "break-in", since: "0.2.0", write: writeBreakIn, use: useBreakIn},
	{name: "API keys", since: "0.1.0", write: writeAPIKeys, consume: useAccessToken},
	{name: "OpenID", since: "0.8.0", serve: serveProvider, write: writeOpenID, use: useOpenID, consume: endSession},
	{name: "sign-in rule for a certificate", since: "0.8.0", write: writeCertificateRule, use: useCertificateRule},
	{name: "pinned issuer", since: "0.9.0-alpha.1", write: writePinnedIssuer, use: usePinnedIssuer},
	{name: "sign-in rule of a team", since: "0.5.0", write: writeSignInRule, use: useSignInRule},
	{name: "revoked token", since: "0.5.0", write: writeRevokedToken, consume: useRevokedToken},
	{name: "revoked certificate", since: "0.5.0", write: writeRevokedCertificate, use: useRevokedCertificate},
	{name: "revocation in a file", since: "0.8.0", write: writeRevocationFile, consume: signRevocationFile},
	{name: "mount with its keys", since: "0.6.0", write: writeMount},
	{name: "trimmed and restored key", since: "0.6.0", write: writeRestoredKey},
	{name: "kept trimmed version", since: "0.9.0-alpha.1", write: writeKeptVersion, consume: undoTrim},
	{name: "wrapping key that was replaced", since: "0.9.0-alpha.1", write: writeWrappingKey, use: useWrappingKey},
	{name: "renewed token with a child", since: "0.6.0", write: writeChildToken, consume: useChildToken},
	{name: "copied keys and their bridge", since: "0.7.0", serve: serveOldService, write: writeBridge, consume: useBridge},
	{name: "vault with an internal keystore", since: "0.1.0", write: writeVault, use: useVault},
	{name: "keystore with /api/v2", since: "0.1.0", write: writeKMSKeystore, use: useKMSKeystore},
	{name: "keystore in AWS", since: "0.1.0", serve: serveAWS, write: writeAWSKeystore, use: useAWSKeystore},
	{name: "mark in AWS", since: "0.9.0-alpha.1", write: writeAWSMark, use: useAWSMark},
	{name: "keystore in a PKCS #11 token", since: "0.8.0", needsSoftHSM: true, write: writeTokenKeystore, use: useTokenKeystore},
	{name: "approval in a vault", since: "0.1.0", write: writeApproval, consume: approve},
	{name: "import token", since: "0.1.0", write: writeImportToken, use: useImportToken},
	{name: "import token with a key ring's nonce", since: "0.9.0-alpha.1", write: writeImportNonce, use: useImportNonce},
	{name: "policies of the instance", since: "0.1.0", write: writeInstancePolicies},
	{name: "PKCS #11 token", since: "0.1.0", write: writeToken, use: useToken},
	{name: "locked PIN", since: "0.1.0", write: writeLockedPIN, consume: unlockPIN},
	{name: "trusted key", since: "0.4.0", write: writeTrustedKey, use: useTrustedKey},
	{name: "policy of mechanisms", since: "0.4.0", write: writeMechanismPolicy, use: useMechanismPolicy},
	{name: "held blobs of a replaced master key", since: "0.1.0", write: writeHeldBlobs, use: useHeldBlobs},
	{name: "invitations", since: "0.1.0", write: writeInvitations, consume: setUpFromInvitations},
	{name: "invitations for a restore", since: "0.9.0-alpha.3", write: writeRestoreInvitations, consume: setUpForRestore},
	{name: "set-up file and invited workstation", since: "0.9.0-alpha.3", write: writeSetupFile, consume: finishSetup},
	{name: "half-done change of nodes", since: "0.9.0-alpha.3", write: writeNodeChange, consume: finishNodeChange},
	{name: "link to a second site that is down", since: "0.9.0-alpha.4", write: writeLinkDown, consume: mendLink},
	{name: "takeover", since: "0.9.0-alpha.4", write: writeTakeover, consume: stopOldSite},
	{name: "unit file sealed by a transit engine", since: "0.1.0", write: writeSealedUnit, consume: openSealedUnit},
	{name: "workstation", since: "0.1.0", write: writeWorkstation, use: useWorkstation},
	{name: "smart cards", since: "0.8.0", needsSoftHSM: true, write: writeCards, use: useCards, consume: useKeyPartsOnCards},
	{name: "standing order", since: "0.2.0", write: writeStandingOrder, use: verifyReceipts, consume: endStandingOrder},
	{name: "term marks", since: "0.9.0-alpha.2", write: writeTermMarks, consume: compareTermMarks},
	{name: "audit sink", since: "0.8.0", serve: serveAuditSink, write: writeAuditSink, consume: continueAuditSink},
	{name: "scheduled backup", since: "0.8.0", write: writeSchedule, consume: replaceScheduledBackup},
	{name: "notifications and webhook", since: "0.1.0", serve: serveWebhook, write: writeNotifications, consume: checkWebhook},

	// Consuming these stops or replaces the cluster, so add new kinds above.
	{name: "audit logs", since: "0.1.0", write: writeAuditLogs, consume: verifyAuditLogs},
	{name: "retired master key", since: "0.1.0", write: writeRetiredKey, consume: restoreWithRetiredKey},
	{name: "rescue", since: "0.3.0", write: writeRescue, consume: restoreRescue},
	{name: "receipts", since: "0.1.0", write: writeReceipts, use: verifyReceipts},
	{name: "purged key in a rewrap", since: "0.8.0", write: writePurgedKey, consume: sweepPurgedKey},
	{name: chainKind, since: "0.9.0-alpha.2", write: writeChain, consume: restoreChain},
	{name: "rescue with holes", since: "0.9.0-alpha.2", write: writeHoles, consume: restoreHoles},
	{name: "intake in the log", since: "0.9.0-alpha.2", write: writeIntake},
	{name: "held blobs of the current master key", since: "0.1.0", write: writeHeldBlobs, use: useHeldBlobs},
	{name: "open rotation", since: "0.1.0", write: writeOpenRotation, use: useHeldBlobs},
	{name: "KMIP objects in the log", since: "0.8.0", write: writeKMIP, use: useKMIP},
	{name: "data key in the log", since: "0.8.0", write: writeNewestDataKey},
	{name: "wrapping key in the log", since: "0.9.0-alpha.1", write: writeWrappingKey, use: useWrappingKey},
	{name: "withdrawn proposal", since: "0.9.0-alpha.3", write: writeWithdrawnProposal},
	{name: "remembered settings", since: "0.9.0-alpha.3", write: writeSettings, consume: readSettings},
	{name: "backup", since: "0.1.0", write: writeBackup, consume: restoreBackup},
	{name: "last intake in the backup", since: "0.9.0-alpha.2", consume: takeSkippedKey},
}

// kindsOf returns the kinds that the archive of a release must have.
func kindsOf(t *testing.T, r release.Release) (found []kind) {
	t.Helper()
	for _, k := range kinds {
		since := slices.IndexFunc(release.All, func(r release.Release) bool { return r.Version == k.since })
		if since < 0 {
			t.Fatalf("no archive has the kind %q, because release.All lacks release %q: add it, and run `make keep`", k.name, k.since)
		}
		if since <= slices.Index(release.All, r) {
			found = append(found, k)
		}
	}
	return found
}
