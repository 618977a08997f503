package kms

import (
	"tumbler/internal/service/core"
	"tumbler/internal/service/migration"
)

// Code names the reason why a call was rejected, for programs. Codes are those of IBM's interface,
// where that has one for the reason.
type Code = core.Code

// Error says why a call was rejected. Adapters add what the client can do about it.
type Error = core.Error

// Errors of a Service and of its adapters. Compare them with errors.Is.
var (
	ErrUnauthorized      = core.ErrUnauthorized      // the request has no valid token
	ErrTokenExpired      = core.ErrTokenExpired      // the token was valid, but has expired
	ErrAPIKeyNotFound    = core.ErrAPIKeyNotFound    // there is no such API key, or the secret is wrong
	ErrForbidden         = core.ErrForbidden         // the caller's roles do not allow the action
	ErrBadHeader         = core.ErrBadHeader         // a header is missing or malformed
	ErrInstanceNotFound  = core.ErrInstanceNotFound  // the cluster has no instance with this id
	ErrKeyRingNotFound   = core.ErrKeyRingNotFound   // the instance has no key ring with this name
	ErrNetworkNotAllowed = core.ErrNetworkNotAllowed // a policy of the instance does not allow the caller's address

	ErrSignInRefused  = core.ErrSignInRefused  // a sign-in rule does not accept the workload
	ErrSignInUnknown  = core.ErrSignInUnknown  // there is no such sign-in rule or issuer
	ErrSignInConflict = core.ErrSignInConflict // a rule or issuer has the name, is in use, or is one too many

	ErrNotInitialized  = core.ErrNotInitialized
	ErrNotBootstrapped = core.ErrNotBootstrapped
	ErrNoMasterKey     = core.ErrNoMasterKey

	ErrBadBody          = core.ErrBadBody      // the body is not the JSON that this call takes
	ErrBodyTooLarge     = core.ErrBodyTooLarge // the request is larger than this call allows
	ErrInvalidField     = core.ErrInvalidField // a field has a value that is not allowed
	ErrBadQuery         = core.ErrBadQuery     // a query parameter has a value that is not allowed
	ErrEndpointNotFound = core.ErrEndpointNotFound
	ErrMethodNotAllowed = core.ErrMethodNotAllowed

	ErrTooManyAPIKeys    = core.ErrTooManyAPIKeys
	ErrKeyNotFound       = core.ErrKeyNotFound
	ErrKeyDeleted        = core.ErrKeyDeleted
	ErrKeyState          = core.ErrKeyState
	ErrRootKeyRequired   = core.ErrRootKeyRequired
	ErrAliasTaken        = core.ErrAliasTaken
	ErrTooEarly          = core.ErrTooEarly
	ErrTooLate           = core.ErrTooLate
	ErrKeyExists         = core.ErrKeyExists // the caller chose the id of an existing key
	ErrConflict          = core.ErrConflict  // another call changed the key at the same time
	ErrInvalidCiphertext = core.ErrInvalidCiphertext
	ErrQuarantined       = core.ErrQuarantined
	ErrMaterialMismatch  = core.ErrMaterialMismatch // the given material is not the quarantined one

	ErrPayloadRequired = core.ErrPayloadRequired // an imported key is rotated without new material
	ErrAliasNotFound   = core.ErrAliasNotFound
	ErrTooManyAliases  = core.ErrTooManyAliases
	ErrKeyRingExists   = core.ErrKeyRingExists
	ErrKeyRingNotEmpty = core.ErrKeyRingNotEmpty
	ErrTooManyKeyRings = core.ErrTooManyKeyRings
	ErrKeyRingRate     = core.ErrKeyRingRate // the key ring has used up its rate on this node
	ErrKeyRingFull     = core.ErrKeyRingFull // the key ring would exceed its limit of keys

	ErrNotDualAuth          = core.ErrNotDualAuth          // the key does not have the policy dualAuthDelete
	ErrAuthorizationsNotMet = core.ErrAuthorizationsNotMet // the key has that policy, and two users have not authorized its deletion
	ErrCreateImportAccess   = core.ErrCreateImportAccess   // the policy keyCreateImportAccess forbids the new material
	ErrPolicyExcludesCaller = core.ErrPolicyExcludesCaller // with the new policies, the caller could not call again

	ErrImportTokenNotFound = core.ErrImportTokenNotFound
	ErrImportTokenExpired  = core.ErrImportTokenExpired // or it was retrieved as often as allowed
	ErrIncorrectNonce      = core.ErrIncorrectNonce     // anything is wrong with a payload that is encrypted for the import token

	ErrRegistrationNotFound = core.ErrRegistrationNotFound
	ErrRegistrationExists   = core.ErrRegistrationExists
	ErrTooManyRegistrations = core.ErrTooManyRegistrations
	ErrProtectedResource    = core.ErrProtectedResource // a key with registrations is deleted without force
	ErrDeletionPrevented    = core.ErrDeletionPrevented // a registration of the key has preventKeyDeletion

	// ErrRotationInProgress means that no key can be created, imported or rotated until the master
	// key rotation ends.
	ErrRotationInProgress = core.ErrRotationInProgress

	// ErrRecoveryUnit and ErrRemovedUnit mean that this node serves no clients.
	ErrRecoveryUnit = core.ErrRecoveryUnit
	ErrRemovedUnit  = core.ErrRemovedUnit

	// With the next errors, the call has changed nothing.
	ErrTooManyRequests    = core.ErrTooManyRequests    // too many requests at the same time, from the caller or in total
	ErrRecordNotAuthentic = core.ErrRecordNotAuthentic // somebody changed a record on this node's disk
	ErrDiskSpace          = core.ErrDiskSpace
	ErrUnavailable        = core.ErrUnavailable
	ErrNoLeader           = core.ErrNoLeader
	ErrSecondSite         = core.ErrSecondSite
	ErrRecordKeyLost      = core.ErrRecordKeyLost

	ErrOutcomeUnknown = core.ErrOutcomeUnknown // the call may have made its change
	ErrInternal       = core.ErrInternal       // an error that this package does not know
)

// ExpiredKeyDetail is in the detail of ErrKeyState if the key has expired. A node that is sealed
// with a transit key looks for these words.
const ExpiredKeyDetail = core.ExpiredKeyDetail

// Errors of a bridge.
var (
	ErrOldServiceAway    = migration.ErrOldServiceAway
	ErrOldServiceRefused = migration.ErrOldServiceRefused // it rejects the API key, or the call with this key
	ErrBridgeLimit       = core.ErrBridgeLimit
)

// ErrKeyInUse means that a KMIP adapter needs a root key, or one of its old versions.
var ErrKeyInUse = core.ErrKeyInUse

// ErrVersionDisabled means that a call needs a version below the key's MinVersion.
var ErrVersionDisabled = core.ErrVersionDisabled
