package call

import "tumbler/kms"

// IsScan reports whether an action can read many records, and changes none. Its calls through
// HTTP have overload.Cost.Scan.
func IsScan(action kms.Action) bool { return scans[action] }

var scans = map[kms.Action]bool{
	kms.ActionList: true, kms.ActionVersions: true, kms.ActionListRegistrations: true, kms.ActionListAllRegistrations: true,
	kms.ActionListKeyRings: true, kms.ActionListMounts: true, kms.ActionMigrationStatus: true,
	kms.ActionListAPIKeys: true, kms.ActionListSessions: true, kms.ActionListRules: true, kms.ActionListIssuers: true,
	kms.ActionListVaults: true, kms.ActionReadKMIP: true, kms.ActionListKMIPObjects: true,
	kms.ActionListTokens: true, kms.ActionListObjects: true, kms.ActionCheckMechanisms: true,
}
