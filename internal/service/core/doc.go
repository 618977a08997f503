// Package core has what all services share: callers and their roles, the tags of records, and the
// keys of programs with their names and policies. Package kms publishes it, and lists what it
// promises. The core imports no service that builds on it.
//
// # For services
//
// A service declares its actions with [DeclareAction], and its errors with [DeclareError]. If it
// stores records of its own, it works with a [Call]. If it works with the keys of programs, as
// transit and migration do, it uses a [KeyCall]. The core calls back only through [Bridge].
//
// Package kms embeds Service, and has aliases of most types here. So each exported method or field
// of those types is public, and must stay forever. What only services need belongs to KeyCall, or
// is a function.
//
// # Authorization
//
// Service.begin authorizes a call, and passes the decision to the audit log.
//
// Some methods do not go through Service.begin. IssueToken and IssueSession authenticate a caller
// who has no token yet. Before that they create the system internal keys, if they are missing.
// IssuePersonSession does the same for a person whom the adapter has authenticated, and
// IssueWorkloadToken for a workload. BeginKMIP is for clients without an API key. RevokeOwnToken
// needs no role. Adapters call Authorize, IdentifyForAudit, MayDo, Hints and KeyNames
// besides the method that does the work. The node itself calls TagGrant, EnsureSystemKeys,
// ReplaceOwnKeys, KeysDueForRotation, RotateIfDue, KeysWithEndedTrims and RemoveTrimmedVersions.
package core
