package core

import (
	"context"
	"errors"
	"fmt"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
)

// Code names the reason why a call was rejected, for programs. Codes are those of IBM's interface,
// where that has one for the reason.
type Code string

// Error says why a call was rejected. Adapters add what the client can do about it.
type Error struct {
	Code   Code
	Detail string // what is wrong, and with which key or field
	Cause  error  // for this node's log; clients never see it. May be nil
}

func (e *Error) Error() string {
	if e.Detail == "" {
		return string(e.Code)
	}
	return string(e.Code) + ": " + e.Detail
}

// Is reports whether target is an Error with the same code. If target has a detail, e must have the
// same one. So ErrNoMasterKey is an ErrNotInitialized, but not vice versa.
func (e *Error) Is(target error) bool {
	other, ok := target.(*Error)
	return ok && other.Code == e.Code && (other.Detail == "" || other.Detail == e.Detail)
}

func (e *Error) Unwrap() error { return e.Cause }

// WithDetail returns a copy of e with another detail.
func (e *Error) WithDetail(format string, args ...any) *Error {
	return &Error{e.Code, fmt.Sprintf(format, args...), e.Cause}
}

// WithCause returns a copy of e with another cause.
func (e *Error) WithCause(cause error) *Error { return &Error{e.Code, e.Detail, cause} }

// Errors of a Service and of its adapters. Compare them with errors.Is.
var (
	ErrUnauthorized      = &Error{Code: "UNAUTHORIZED_ERR"}        // the request has no valid token
	ErrTokenExpired      = &Error{Code: "TOKEN_EXPIRED_ERR"}       // the token was valid, but has expired
	ErrAPIKeyNotFound    = &Error{Code: "API_KEY_NOT_FOUND_ERR"}   // there is no such API key, or the secret is wrong
	ErrForbidden         = &Error{Code: "FORBIDDEN_ERR"}           // the caller's roles do not allow the action
	ErrBadHeader         = &Error{Code: "BAD_HEADER_ERR"}          // a header is missing or malformed
	ErrInstanceNotFound  = &Error{Code: "INSTANCE_NOT_FOUND_ERR"}  // the cluster has no instance with this id
	ErrKeyRingNotFound   = &Error{Code: "KEY_RING_NOT_FOUND_ERR"}  // the instance has no key ring with this name
	ErrNetworkNotAllowed = &Error{Code: "NETWORK_NOT_ALLOWED_ERR"} // a policy of the instance does not allow the caller's address

	ErrSignInRefused  = &Error{Code: "SIGN_IN_REFUSED_ERR"}   // a sign-in rule does not accept the workload
	ErrSignInUnknown  = &Error{Code: "SIGN_IN_NOT_FOUND_ERR"} // there is no such sign-in rule or issuer
	ErrSignInConflict = &Error{Code: "SIGN_IN_CONFLICT_ERR"}  // a rule or issuer has the name, is in use, or is one too many

	ErrNotInitialized  = &Error{Code: "INSTANCE_NOT_INITIALIZED_ERR"}
	ErrNotBootstrapped = ErrNotInitialized.WithDetail("the cluster was not bootstrapped yet")
	ErrNoMasterKey     = ErrNotInitialized.WithDetail("the instance has no master key yet")

	ErrBadBody          = &Error{Code: "BAD_BODY_ERR"}        // the body is not the JSON that this call takes
	ErrBodyTooLarge     = &Error{Code: "BODY_TOO_LARGE_ERR"}  // the request is larger than this call allows
	ErrInvalidField     = &Error{Code: "INVALID_FIELD_ERR"}   // a field has a value that is not allowed
	ErrBadQuery         = &Error{Code: "BAD_QUERY_PARAM_ERR"} // a query parameter has a value that is not allowed
	ErrEndpointNotFound = &Error{Code: "ENDPOINT_NOT_FOUND"}
	ErrMethodNotAllowed = &Error{Code: "METHOD_NOT_ALLOWED"}

	ErrTooManyAPIKeys    = &Error{Code: "TOO_MANY_API_KEYS_ERR"}
	ErrKeyNotFound       = &Error{Code: "KEY_NOT_FOUND_ERR"}
	ErrKeyDeleted        = &Error{Code: "KEY_DELETED_ERR"}
	ErrKeyState          = &Error{Code: "KEY_ACTION_INVALID_STATE_ERR"}
	ErrRootKeyRequired   = &Error{Code: "KEY_ROOT_REQ_ERR"}
	ErrAliasTaken        = &Error{Code: "KEY_ALIAS_NOT_UNIQUE_ERR"}
	ErrTooEarly          = &Error{Code: "REQ_TOO_EARLY_ERR"}
	ErrTooLate           = &Error{Code: "REQ_TOO_LATE_ERR"}
	ErrKeyExists         = &Error{Code: "KEY_ID_NOT_UNIQUE_ERR"} // the caller chose the id of an existing key
	ErrConflict          = &Error{Code: "CONFLICT_ERR"}          // another call changed the key at the same time
	ErrInvalidCiphertext = &Error{Code: "UNPROCESSABLE_CIPHERTEXT_ERR"}
	ErrQuarantined       = &Error{Code: "KEY_MATERIAL_QUARANTINED_ERR"}
	ErrMaterialMismatch  = &Error{Code: "KEY_MATERIAL_MISMATCH_ERR"} // the given material is not the quarantined one

	ErrPayloadRequired = &Error{Code: "KEY_PAYLOAD_REQ_ERR"} // an imported key is rotated without new material
	ErrAliasNotFound   = &Error{Code: "KEY_ALIAS_NOT_FOUND_ERR"}
	ErrTooManyAliases  = &Error{Code: "TOO_MANY_ALIASES_ERR"}
	ErrKeyRingExists   = &Error{Code: "KEY_RING_NOT_UNIQUE_ERR"}
	ErrKeyRingNotEmpty = &Error{Code: "KEY_RING_NOT_EMPTY_ERR"}
	ErrTooManyKeyRings = &Error{Code: "TOO_MANY_KEY_RINGS_ERR"}

	ErrNotDualAuth          = &Error{Code: "NOT_DUAL_AUTH_ERR"}            // the key does not have the policy dualAuthDelete
	ErrAuthorizationsNotMet = &Error{Code: "AUTHORIZATIONS_NOT_MET"}       // the key has that policy, and two users have not authorized its deletion
	ErrCreateImportAccess   = &Error{Code: "KEY_CREATE_IMPORT_ACCESS_ERR"} // the policy keyCreateImportAccess forbids the new material
	ErrPolicyExcludesCaller = &Error{Code: "POLICY_EXCLUDES_CALLER_ERR"}   // with the new policies, the caller could not call again

	ErrImportTokenNotFound = &Error{Code: "IMPORT_TOKEN_NOT_FOUND_ERR"}
	ErrImportTokenExpired  = &Error{Code: "IMPORT_TOKEN_EXPIRED_ERR"} // or it was retrieved as often as allowed
	ErrIncorrectNonce      = &Error{Code: "INCORRECT_NONCE_ERR"}      // anything is wrong with a payload that is encrypted for the import token

	ErrRegistrationNotFound = &Error{Code: "REGISTRATION_NOT_FOUND_ERR"}
	ErrRegistrationExists   = &Error{Code: "REGISTRATION_NOT_UNIQUE_ERR"}
	ErrTooManyRegistrations = &Error{Code: "TOO_MANY_REGISTRATIONS_ERR"}
	ErrProtectedResource    = &Error{Code: "PROTECTED_RESOURCE_ERR"} // a key with registrations is deleted without force
	ErrDeletionPrevented    = &Error{Code: "PREV_KEY_DEL_ERR"}       // a registration of the key has preventKeyDeletion

	// ErrRotationInProgress means that no key can be created, imported or rotated until the master
	// key rotation ends.
	ErrRotationInProgress = &Error{Code: "MASTER_KEY_ROTATION_IN_PROGRESS"}

	// ErrRecoveryUnit and ErrRemovedUnit mean that this node serves no clients.
	ErrRecoveryUnit = &Error{Code: "RECOVERY_UNIT_ERR", Detail: "this node has a recovery unit, which serves no clients"}
	ErrRemovedUnit  = &Error{Code: "REMOVED_UNIT_ERR", Detail: "this node's crypto unit was removed from the instance"}

	// With the next errors, the call has changed nothing.
	ErrTooManyRequests    = &Error{Code: "TOO_MANY_REQUESTS_ERR"}    // too many requests at the same time, from the caller or in total
	ErrRecordNotAuthentic = &Error{Code: "RECORD_NOT_AUTHENTIC_ERR"} // somebody changed a record on this node's disk
	ErrDiskSpace          = &Error{Code: "DISK_SPACE_LOW_ERR"}
	ErrUnavailable        = &Error{Code: "SERVICE_UNAVAILABLE_ERR"}
	ErrNoLeader           = ErrUnavailable.WithDetail("the cluster has no leader")
	ErrRecordKeyLost      = ErrUnavailable.WithDetail("the key that authenticates all records is quarantined, so no record can be trusted")

	ErrOutcomeUnknown = &Error{Code: "OUTCOME_UNKNOWN_ERR"} // the call may have made its change
	ErrInternal       = &Error{Code: "INTERNAL_ERR"}        // an error that this package does not know
)

var errOtherAdministrators = ErrUnavailable.WithDetail("this node's crypto unit does not have the current administrators yet")

// TranslateError translates an error of packages fsm, cryptounit and order into an *Error. If err
// already wraps an *Error, or is nil, it returns err itself.
func TranslateError(err error) error {
	var known *Error
	if err == nil || errors.As(err, &known) { // an ErrOutcomeUnknown may wrap an error of the table below, and must stay one
		return err
	}
	if errors.Is(err, fsm.ErrSecondSite) { // it must keep its cause
		return errLinkDown
	}
	if refusal, ok := errors.AsType[transitkey.Refusal](err); ok {
		return ErrInvalidField.WithDetail("%s", string(refusal))
	}
	for _, e := range []struct {
		err error
		is  *Error
	}{
		{fsm.ErrMasterKeyRotationInProgress, ErrRotationInProgress.WithDetail("the master key is being rotated")},
		{fsm.ErrNotBootstrapped, ErrNotBootstrapped},
		{fsm.ErrNoMasterKey, ErrNoMasterKey},
		{fsm.ErrKeyNotFound, ErrKeyNotFound.WithDetail("there is no such key")},
		{fsm.ErrNotFound, ErrKeyNotFound.WithDetail("there is no such key")},
		{fsm.ErrKeyState, ErrKeyState.WithDetail("the state of the key does not allow this action")},
		{fsm.ErrKeyExists, ErrKeyExists.WithDetail("a key with one of these ids exists, so no key was created")},
		{fsm.ErrAliasTaken, ErrAliasTaken.WithDetail("another key has one of these aliases")},
		{fsm.ErrRevisionConflict, ErrConflict.WithDetail("another call changed the key at the same time")},
		{fsm.ErrInstanceChanged, ErrUnavailable.WithDetail("other calls keep changing the settings of the instance")},
		{fsm.ErrRecordChanged, ErrUnavailable.WithDetail("other calls keep changing the same record")},
		{fsm.ErrRecordsDiffer, ErrRecordNotAuthentic.WithDetail("the nodes have different records")},
		{fsm.ErrKeyRingUnknown, ErrKeyRingNotFound.WithDetail("the key ring was deleted at the same time")},
		{fsm.ErrKeyRingNotEmpty, ErrKeyRingNotEmpty.WithDetail("another call has put a key into the key ring at the same time")},
		{fsm.ErrMountNotEmpty, ErrKeyRingNotEmpty.WithDetail("the mount has keys: delete them first")},
		{fsm.ErrBridgeFull, ErrBridgeLimit.WithDetail("the bridge has reached its limit of data keys, and opens no ciphertext that it could not remember")},
		{fsm.ErrTooManyBridges, ErrInvalidField.WithDetail("the instance has %d bridges: switch one off first", fsm.MaxBridges)},
		{fsm.ErrKeyInUse, ErrKeyInUse.WithDetail("a KMIP adapter needs the key, or one of its old versions")},
		{fsm.ErrTooManySyncs, ErrTooEarly.WithDetail("in 24 hours a key can have %d syncs, and the instance %d", fsm.MaxSyncsOfAKeyPerDay, fsm.MaxSyncsPerDay)},
		{fsm.ErrQuarantined, ErrQuarantined.WithDetail("no running crypto unit could decrypt the key's material, and administrators quarantined it")},
		{fsm.ErrCallerDeleted, ErrUnauthorized.WithDetail("the API key of this token was deleted")},
		{fsm.ErrAPIKeyNotFound, ErrAPIKeyNotFound.WithDetail("the API key was deleted at the same time")},
		{fsm.ErrSignInChanged, ErrSignInConflict.WithDetail("another call changed the rule, the issuer or the API key at the same time")},
		{fsm.ErrIssuerInUse, ErrSignInConflict.WithDetail("sign-in rules name this issuer: delete them first")},
		{fsm.ErrOutcomeUnknown, ErrOutcomeUnknown},
		{fsm.ErrAPIKeyExists, ErrOutcomeUnknown.WithDetail("another node received the same request")},
		{fsm.ErrInvalid, ErrInvalidField.WithDetail("the cluster rejected a value in the request")},
		{fsm.ErrStopped, ErrUnavailable.WithDetail("this node is stopping")},
		{fsm.ErrClockSkew, ErrUnavailable.WithDetail("this node's clock was wrong")},
		{fsm.ErrOwnKeyChanged, ErrUnavailable.WithDetail("a master key rotation replaced one of Tumbler's own keys during the call")},
		{fsm.ErrMasterKeyChanged, ErrUnavailable.WithDetail("a master key rotation began or ended during the call")},
		{cryptounit.ErrPatternUnknown, ErrUnavailable.WithDetail("this node's crypto unit does not have the current master key yet")},
		{cryptounit.ErrBlobMismatch, ErrRecordNotAuthentic},
		{cryptounit.ErrClosed, ErrUnavailable},
		{cryptounit.ErrImprint, errOtherAdministrators},
		{order.ErrAdministratorsMismatch, errOtherAdministrators},
		{context.DeadlineExceeded, ErrUnavailable.WithDetail("the call took too long")},
		{context.Canceled, ErrUnavailable.WithDetail("the caller cancelled the call")},
	} {
		if errors.Is(err, e.err) {
			return e.is.WithCause(err)
		}
	}
	return ErrInternal.WithCause(err)
}

// UpgradeNotFinal returns the error for something that the cluster's feature level does not allow.
func UpgradeNotFinal(what string) error {
	return ErrTooEarly.WithDetail("%s when the cluster's upgrade is final: an operator must run `tumbler cluster upgrade finalize`", what)
}

// IsNotFound reports whether err means that the state has no such record.
func IsNotFound(err error) bool {
	return errors.Is(err, fsm.ErrNotFound) || errors.Is(err, fsm.ErrKeyNotFound)
}

// ExpiredKeyDetail is in the detail of ErrKeyState if the key has expired. A node that is sealed
// with a transit key looks for these words.
const ExpiredKeyDetail = "has expired"
