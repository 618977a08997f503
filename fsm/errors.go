package fsm

import (
	"errors"
	"fmt"
)

// ErrorCode identifies the reason why a command was rejected. Codes are part of the state: never
// change one, and never use it again.
type ErrorCode uint16

// A CommandError says why a command was rejected. The command changed nothing. errors.Is compares
// only the codes.
type CommandError struct {
	Code   ErrorCode
	Detail string // what the text of the code leaves out, for instance which key or unit; may be empty
}

var errorTexts = map[ErrorCode]string{}

// newError returns the error with that code, and registers its text.
func newError(code ErrorCode, text string) *CommandError {
	errorTexts[code] = text
	return &CommandError{Code: code}
}

func (e *CommandError) Error() string {
	text, ok := errorTexts[e.Code]
	if !ok {
		text = fmt.Sprintf("rejected with code %d", e.Code)
	}
	if e.Detail == "" {
		return text
	}
	return text + ": " + e.Detail
}

// Is reports whether target is a *CommandError with the same code.
func (e *CommandError) Is(target error) bool {
	other, ok := target.(*CommandError)
	return ok && other.Code == e.Code
}

// with returns a copy of the error with a detail.
func (e *CommandError) with(format string, args ...any) *CommandError {
	return &CommandError{Code: e.Code, Detail: fmt.Sprintf(format, args...)}
}

// result returns the result of a command that was rejected with the error.
func (e *CommandError) result(index uint64) Result {
	return Result{Index: index, Code: e.Code, Detail: e.Detail}
}

// The reasons why a command is rejected. Logs and the command line show these texts, each followed
// by its detail. So a text must be true for every use of its error. Only the leader returns
// ErrClockSkew, ErrSignature and ErrNoMajorityLeft, before a command enters the log.
var (
	ErrNotBootstrapped     = newError(1, "the cluster has not been bootstrapped")
	ErrAlreadyBootstrapped = newError(2, "the cluster has been bootstrapped already")
	ErrOutcomeUnknown      = newError(3, "the request was first sent too long ago: the cluster no longer knows its result")
	ErrFeatureLevel        = newError(4, "the feature level of the cluster does not allow this")
	ErrInvalid             = newError(5, "invalid request")
	ErrClockSkew           = newError(6, "the clock of the node that got the request is wrong, so nothing was done")

	ErrOrderMalformed         = newError(10, "the order is not valid")
	ErrOrderOpen              = newError(11, "an order is still open")
	ErrOrderNumber            = newError(12, "the order's number is not higher than that of the last order")
	ErrOrderCluster           = newError(13, "the order or approval is for another cluster, incarnation or instance")
	ErrOrderExpired           = newError(14, "the order has expired")
	ErrOrderPattern           = newError(15, "the order is for another master key")
	ErrOrderUnits             = newError(16, "the order names the wrong crypto units")
	ErrOrderTooFewUnits       = newError(17, "at least two crypto units must take part")
	ErrUnitImprint            = newError(18, "the administrators of a crypto unit are not set up yet (imprint mode)")
	ErrAdministratorsMismatch = newError(19, "the administrators or thresholds do not match")
	ErrUnitFenced             = newError(20, "a crypto unit is fenced")
	ErrCurrentRegister        = newError(21, "the current master key register of a crypto unit does not have the expected content")
	ErrNewRegister            = newError(22, "the new register of a crypto unit is not empty")
	ErrNewKeyIsCurrent        = newError(23, "the new master key is the current one")
	ErrDiskSpace              = newError(24, "a node has too little free disk space for the rotation")
	ErrOrderUnknown           = newError(26, "the order is unknown, or no longer open")
	ErrOrderNotOpen           = newError(27, "the order has ended, or is being cancelled")
	ErrTooLateToCancel        = newError(28, "too late to cancel or change the order: its master key is already the current one")
	ErrOrderKind              = newError(29, "an order of this kind is not accepted here")
	ErrQuarantineMismatch     = newError(30, "the quarantine order does not match the keys that cannot be decrypted")
	ErrTooFewUnitsLeft        = newError(31, "too few crypto units would remain")
	ErrRetiredUnknown         = newError(32, "no such retired master key")

	ErrStatementMalformed  = newError(40, "a statement or report of a crypto unit is not valid")
	ErrStaleGeneration     = newError(41, "the approval or statement does not fit the last known state of the crypto unit")
	ErrUnexpectedStatement = newError(42, "the order does not wait for this statement now")
	ErrStatementConflict   = newError(43, "the statement contradicts what the cluster knows")
	ErrStatementUnit       = newError(44, "the order does not name the crypto unit that made the statement")
	ErrStatementOrder      = newError(45, "the statement is about another order")
	ErrEnvelopes           = newError(46, "the envelopes do not match the statement or the order")
	ErrRotationCancelled   = newError(47, "the order was cancelled")
	ErrApprovalMalformed   = newError(48, "the approval is not valid")
	ErrApprovalMismatch    = newError(49, "the approval is for another master key")
	ErrSignature           = newError(50, "this was not signed by the crypto unit or the administrators that must sign")
	ErrApprovalEarly       = newError(51, "it is too early to approve this step")
	ErrApprovalNotRequired = newError(52, "the order needs no approval of this step")

	ErrPartitionUnknown = newError(60, "no such partition")
	ErrStaleLease       = newError(61, "the partition was assigned to an owner in the meantime")
	ErrStalePass        = newError(62, "the partition was started over in the meantime")
	ErrCursor           = newError(63, "the batch is not the next one of the partition")
	ErrTable            = newError(64, "the table of rewrapped keys is not valid")
	ErrNotRewrapping    = newError(65, "no keys are being rewrapped")
	ErrBlobUnknown      = newError(66, "the blob does not exist, or its state does not allow this command")

	ErrUnitUnknown       = newError(70, "no such crypto unit")
	ErrIdentityChanged   = newError(71, "the cluster knows another crypto unit under this number")
	ErrRolledBack        = newError(72, "the crypto unit reports an older generation than before: an old copy of its file may have been restored")
	ErrUnitEnrolled      = newError(73, "the crypto unit is enrolled")
	ErrFenceNotNeeded    = newError(74, "the order does not wait for this crypto unit")
	ErrUnitUnenrolled    = newError(75, "the crypto unit with this number was unenrolled")
	ErrLastMasterKeyCopy = newError(76, "no other crypto unit would still have the master key")

	ErrKeyNotFound                 = newError(80, "no such key") // or the key was purged
	ErrKeyExists                   = newError(81, "the key exists already")
	ErrRevisionConflict            = newError(82, "the key has been changed by another request")
	ErrKeyState                    = newError(83, "the state of the key does not allow this")
	ErrMasterKeyRotationInProgress = newError(84, "a master key rotation is in progress")
	ErrMasterKeyChanged            = newError(85, "the key is not encrypted under the master keys that are needed now")
	ErrSweepLater                  = newError(86, "purged keys cannot be removed while an order is open")
	ErrAliasTaken                  = newError(87, "another key has this alias")
	ErrNoMasterKey                 = newError(88, "the cluster has no master key yet")

	ErrAPIKeyNotFound = newError(90, "no such API key")
	ErrAPIKeyExists   = newError(91, "the API key exists already")
	ErrTokenUnknown   = newError(92, "no such join token")
	ErrTokenExpired   = newError(93, "the join token has expired")
	ErrTokenUsed      = newError(94, "the join token has been used")
	ErrTokenExists    = newError(95, "the join token exists already")
	ErrCallerDeleted  = newError(96, "the API key of the caller has been deleted")
	ErrSignInChanged  = newError(97, "the sign-in rule, its issuer or its API key has been changed by another request")
	ErrIssuerInUse    = newError(98, "a sign-in rule names the issuer")

	ErrNotificationUnknown = newError(100, "no such notification")
	ErrTooManySyncs        = newError(101, "too many keys were synchronized in the last 24 hours")

	ErrInstanceChanged = newError(110, "the settings of the instance have been changed by another request")
	ErrKeyRingUnknown  = newError(111, "no such key ring")
	ErrKeyRingNotEmpty = newError(112, "the key ring still has keys")
	ErrKeyRingFull     = newError(113, "the key ring would exceed its limit of keys") // the detail is its name

	ErrRecordChanged = newError(120, "a record of a vault has been changed by another request")
	ErrNameTaken     = newError(121, "another record of the vault has this name")
	ErrRecordInUse   = newError(122, "another record of the vault needs this one")

	ErrOwnKeyChanged = newError(130, "one of Tumbler's own keys was replaced in the meantime")
	ErrVersionInUse  = newError(131, "an old version of one of Tumbler's own keys is still in use")
	ErrRecordsDiffer = newError(132, "the nodes have different records: run `tumbler cluster digest`")

	ErrStandingOrder = newError(150, "the state of the standing order does not allow this")

	ErrRevocationsChanged = newError(170, "another certificate was revoked in the meantime")
	ErrTooManyRevocations = newError(171, "the list of revoked certificates is full")
	ErrNoMajorityLeft     = newError(172, "no majority of nodes would remain")

	ErrMountNotEmpty   = newError(180, "the mount has keys")
	ErrTooManyRenewals = newError(181, "the API key has too many renewed tokens")

	ErrBridgeFull     = newError(190, "the bridge has reached its limit of data keys")
	ErrTooManyBridges = newError(191, "the instance has too many bridges")

	ErrKeyInUse = newError(200, "a KMIP adapter needs the key, or one of its old versions")

	ErrProposalUnknown  = newError(210, "no such proposal")
	ErrProposalEnded    = newError(211, "the proposal has ended")
	ErrTooManyProposals = newError(212, "too many proposals are open")
	ErrOrderSequence    = newError(213, "the order before this one is not complete")

	ErrSecondSite = newError(220, "the link to the second site is down, and the site policy refuses changes without it")
)

// Errors of Store and View. They are not results of commands.
var (
	ErrNotFound     = errors.New("not found in the replicated state")
	ErrQuarantined  = errors.New("the key material is quarantined: import it again or purge the key")
	ErrNewerCluster = errors.New("the cluster was upgraded to a newer release")
	ErrUndecodable  = errors.New("the data cannot be decoded")
	ErrWrongCluster = errors.New("the store or a snapshot belongs to another cluster")
	ErrAheadOfLog   = errors.New("the replicated state is newer than the log, so the log has lost entries")
	ErrStopped      = errors.New("the store is closed or has failed")
)
