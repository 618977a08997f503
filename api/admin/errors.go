package admin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/revocation"
	"tumbler/overload"
)

// An errorRow says what a client gets for one error, besides the text of the error.
type errorRow struct {
	err    error       // nil: the code is used by a client.Error that this package returns, or by an error in Backend.Errors
	code   client.Code // the kind of error, for programs
	status int         // HTTP status; the same in all rows with the same code
	hint   string      // what the user can do next
}

// errorTable has the HTTP status, the code and the hint of each error. If several rows match an
// error, the first one counts.
var errorTable = []errorRow{
	{nil, client.CodeInvalidRequest, 400, ""},
	{nil, client.CodeUnauthenticated, 401, ""},
	{nil, client.CodeForbidden, 403, ""},
	{nil, client.CodeMethodNotAllowed, 405, ""},
	{nil, client.CodeConflict, 409, ""},
	{nil, client.CodeTooLarge, 413, ""},
	{nil, client.CodeUnsupportedType, 415, ""},
	{nil, client.CodeInternal, 500, ""},

	// The cluster and this node.
	{ErrOutcomeUnknown, client.CodeOutcomeUnknown, 503, hintCheckAndRetry}, // must come first, since it may wrap another error of this table
	{ErrNoLeader, client.CodeNoLeader, 503, "nothing was done; start the nodes that are down, since more than half must run"},
	{ErrNotReady, client.CodeNotReady, 503, hintTryAnotherNode},
	{fsm.ErrStopped, client.CodeNotReady, 503, "look at this node's log, and " + hintTryAnotherNode},
	{overload.ErrBusy, client.CodeBusy, 429, "try again in a moment: nothing was done"},
	{fsm.ErrNotFound, client.CodeNotFound, 404, ""},
	{ErrNotAccepted, client.CodeConflict, 409, ""},
	{fsm.ErrNotBootstrapped, client.CodeNotReady, 503, "`tumbler cluster status` says what this node needs"},
	{fsm.ErrAlreadyBootstrapped, "already_bootstrapped", 409, ""},
	{fsm.ErrOutcomeUnknown, client.CodeOutcomeUnknown, 503, hintCheckAndRetry},
	{fsm.ErrFeatureLevel, "feature_level", 409, "see `tumbler cluster upgrade status`"},
	{ErrUpgradeIncomplete, "upgrade_incomplete", 409, "start every member with the new release, or remove a node that is lost. Then run the command again"},
	{fsm.ErrInvalid, client.CodeInvalidRequest, 400, ""},
	{fsm.ErrOwnKeyChanged, client.CodeNotReady, 503, "run the same command again"},
	{fsm.ErrVersionInUse, client.CodeConflict, 409, ""},
	{fsm.ErrRecordsDiffer, client.CodeConflict, 409, ""},
	{fsm.ErrSecondSite, "second_site", 503, "run the command again when the link is back (`tumbler cluster sites`). " +
		"To allow changes meanwhile: `tumbler cluster sites set --second-site preferred`. " +
		"A rotation needs all sites: docs/operate/sites.md says how to remove a lost one"},
	{fsm.ErrClockSkew, client.CodeNotReady, 503, hintTryAnotherNode},
	{fsm.ErrNotificationUnknown, client.CodeNotFound, 404, "list the notifications: `tumbler notifications list`"},

	// Members of the cluster.
	{ErrInvalidJoin, client.CodeInvalidRequest, 400, "give the Raft address of a member, and the token that `tumbler cluster token create` has printed"},
	{nil, "no_member_answers", 400, "give the address that `tumbler cluster members` shows for a running node, not the address of its API"},
	{nil, "other_cluster", 409, "give the address of a member of this node's own cluster. " +
		"To move this node to the other cluster, first remove it from its own, unless that is lost. Then stop the node, copy the audit log (audit/ in its " +
		"data directory) elsewhere, empty the directory, start the node, and run the command again"},
	{nil, "join_interrupted", 409, "stop the node, empty raft/ and state/ in its data directory, keep unit/, start the node, and run the command again"},
	{nil, "number_taken", 409, "give each node its own number"},
	{nil, "member_unknown", 404, "list the members: `tumbler cluster members`"},
	{nil, "not_a_voter", 409, "wait until the node has joined"},
	{nil, "last_voter", 409, "add another member first"},
	{nil, "not_admitted", 403, "if the join token is not valid, create another: `tumbler cluster token create`"},
	{nil, codeNoMajority, 409, "start the nodes that are down, or remove them first"},
	{fsm.ErrTokenUnknown, client.CodeNotFound, 404, "list the tokens: `tumbler cluster token list`"},
	{fsm.ErrTokenExpired, "token_expired", 409, hintNewToken},
	{fsm.ErrTokenUsed, "token_used", 409, hintNewToken},
	{fsm.ErrTokenExists, client.CodeConflict, 409, ""},

	// Revocations.
	{revocation.ErrNoAuthority, client.CodeForbidden, 403, ""},
	{fsm.ErrRevocationsChanged, client.CodeConflict, 409, "run the same command again"},
	{fsm.ErrTooManyRevocations, client.CodeConflict, 409, "let administrators sign it (--keynum). If they cannot revoke more either, replace the CA"},
	{fsm.ErrNoMajorityLeft, codeNoMajority, 409, "nothing was changed. Start the nodes that are down, or first give the node a new key: `tumbler pki renew NAME --new-key`"},

	// Orders.
	{fsm.ErrOrderMalformed, client.CodeInvalidOrder, 400, ""},
	{fsm.ErrOrderOpen, client.CodeRotationOpen, 409, "wait until it is complete (`tumbler tke rotation status`), or cancel it (`tumbler tke rotation cancel`)"},
	{fsm.ErrOrderNumber, codeOrderNumber, 409, hintRecreateOrder},
	{fsm.ErrOrderCluster, "order_cluster", 409, hintRecreateOrder},
	{fsm.ErrOrderExpired, "order_expired", 409, hintRecreateOrder},
	{fsm.ErrOrderPattern, client.CodePatternMismatch, 409, hintRecreateOrder},
	{fsm.ErrOrderUnits, "order_units", 409, hintRecreateOrder},
	{fsm.ErrOrderTooFewUnits, "too_few_units", 409,
		"let another node join. If there is a master key already, also enroll its crypto unit: `tumbler tke enroll`"},
	{fsm.ErrOrderKind, "order_kind", 409, hintRotationStatus},
	{fsm.ErrOrderUnknown, client.CodeNotFound, 404, "list the orders: `tumbler tke rotation history`"},
	{fsm.ErrOrderNotOpen, "order_not_open", 409, hintRotationStatus},
	{fsm.ErrTooLateToCancel, "too_late_to_cancel", 409, "rotate again to replace it"},
	{fsm.ErrQuarantineMismatch, "quarantine_mismatch", 409, hintRecreateOrder},
	{fsm.ErrDiskSpace, "disk_space_low", 409, "free space on its disk"},
	{fsm.ErrMasterKeyRotationInProgress, client.CodeRotationOpen, 409, hintRotationStatus},
	{order.ErrInvalidSignature, client.CodeInvalidSignature, 403, "sign again with an administrator's key"},
	{order.ErrTooFewSignatures, client.CodeTooFewSignatures, 403, ""},
	{order.ErrNotAdministrator, client.CodeUnauthorizedSigner, 403,
		"sign with keys of this cluster's administrators: `tumbler tke cryptounit-compare` lists them"},
	{order.ErrAdministratorsMismatch, "administrators_mismatch", 409, hintRecreateOrder},
	{order.ErrTooManyAdministrators, codeTooManyAdministrators, 400, "name at most 8 administrators"},
	{order.ErrAdministratorExists, codeAdministratorExists, 400, "name each signature key only once"},
	{order.ErrSignatureThresholdZero, codeThresholdZero, 400, "set both thresholds to 1 to 8"},
	{order.ErrRevocationThresholdZero, codeRevocationThresholdZero, 400, "set both thresholds to 1 to 8"},
	{order.ErrRevocationThreshold, codeRevocationThreshold, 400, "name more administrators or a lower threshold"},
	{order.ErrSignatureThreshold, codeThreshold, 400, "name more administrators or a lower threshold"},
	{order.ErrInvalidAdministrator, client.CodeInvalidRequest, 400, ""},
	{order.ErrInvalidOrder, client.CodeInvalidOrder, 400, hintRecreateOrder},
	{order.ErrMissingEvidence, "unexpected_statement", 409, hintRotationStatus},
	{order.ErrWrongKind, "order_kind", 409, hintRotationStatus},
	{order.ErrMalformed, client.CodeInvalidOrder, 400, "use the same release of the command line as the nodes"},

	// Approvals and statements.
	{fsm.ErrSignature, client.CodeInvalidSignature, 403, "sign again with an administrator's key"},
	{fsm.ErrApprovalMalformed, client.CodeInvalidOrder, 400, ""},
	{fsm.ErrApprovalMismatch, client.CodePatternMismatch, 409, hintRotationStatus},
	{fsm.ErrApprovalEarly, "approval_early", 409, hintRotationStatus},
	{fsm.ErrApprovalNotRequired, "approval_not_required", 409, hintRotationStatus},
	{fsm.ErrRotationCancelled, "rotation_cancelled", 409, ""},
	{fsm.ErrNotRewrapping, "not_rewrapping", 409, hintRotationStatus},
	{fsm.ErrUnexpectedStatement, "unexpected_statement", 409, hintRotationStatus},
	{fsm.ErrStaleGeneration, codeGeneration, 409, "run the same command again"},
	{fsm.ErrStatementMalformed, client.CodeConflict, 409, ""},
	{fsm.ErrStatementConflict, client.CodeConflict, 409, ""},
	{fsm.ErrStatementUnit, client.CodeConflict, 409, ""},
	{fsm.ErrStatementOrder, client.CodeConflict, 409, ""},
	{fsm.ErrEnvelopes, client.CodeConflict, 409, ""},

	// Crypto units and their registers.
	{ErrLastMasterKeyCopy, codeLastMasterKeyCopy, 409, hintCopyMasterKey},
	{fsm.ErrLastMasterKeyCopy, codeLastMasterKeyCopy, 409, hintCopyMasterKey},
	{fsm.ErrUnitUnknown, client.CodeNotFound, 404, "list the units: `tumbler tke cryptounits`"},
	{fsm.ErrUnitImprint, client.CodeImprintMode, 409, hintSetAdministrators},
	{fsm.ErrAdministratorsMismatch, "administrators_mismatch", 409,
		"compare the units (`tumbler tke cryptounit-compare`). If they are equal, create the order again and sign it"},
	{fsm.ErrUnitFenced, "unit_fenced", 409, "start the unit's node, which then installs the current master key, or remove the unit: `tumbler tke unenroll`"},
	{fsm.ErrCurrentRegister, "current_register", 409,
		"compare the units (`tumbler tke cryptounit-compare`). `tumbler tke auto-recover` gives the master key to units whose current register is Empty"},
	{fsm.ErrNewRegister, "new_register", 409, hintCancelRotation},
	{fsm.ErrNewKeyIsCurrent, "new_key_is_current", 409, "load other key parts"},
	{fsm.ErrNoMasterKey, "no_master_key", 409, "initialize the crypto units: `tumbler tke auto-init`"},
	{fsm.ErrProposalUnknown, client.CodeNotFound, 404, "see `tumbler tke order list --all`"},
	{fsm.ErrProposalEnded, client.CodeConflict, 409, "run the command that made it again, and have the new one signed"},
	{fsm.ErrTooManyProposals, client.CodeConflict, 409, "withdraw some with `tumbler tke order withdraw`, or use a file (--order)"},
	{fsm.ErrOrderSequence, client.CodeConflict, 409, "see `tumbler tke order list --all`"},
	{fsm.ErrStandingOrder, "standing_order", 409, "see `tumbler tke standing-order show`"},
	{fsm.ErrRetiredUnknown, "retired_unknown", 409, "list them: `tumbler tke retired-key list`"},
	{fsm.ErrIdentityChanged, "identity_changed", 409,
		"do not trust this unit. If the enrolled unit is lost or was zeroized, remove it (`tumbler tke unenroll`), and enroll this one by its fingerprint"},
	{fsm.ErrRolledBack, "rolled_back", 409,
		"if you have the newest copy of the file, put it back and start the node. Otherwise zeroize the unit, remove it, and enroll it again"},
	{fsm.ErrUnitEnrolled, "unit_enrolled", 409, "remove it first: `tumbler tke unenroll`"},
	{fsm.ErrUnitUnenrolled, "unit_removed", 409, "let its node join again, and enroll the unit with its new identity"},
	{fsm.ErrTooFewUnitsLeft, "last_units", 409, "enroll another unit first, and give it the master key"},
	{fsm.ErrFenceNotNeeded, client.CodeConflict, 409, ""},
	{masterkey.ErrSameAsCurrent, "new_key_is_current", 409, "load other key parts"},
	{masterkey.ErrNewNotEmpty, "new_register", 409, hintCancelRotation},
	{nil, codeNotLoading, 409, hintRotationStatus},
	{nil, "key_part_source", 409,
		"let another administrator load this key part. If one administrator may load several, set allow_single_custodian in the node's configuration"},
	{nil, "key_part_waits", 409,
		"the administrator who loaded the key part has its verification pattern. To remove the key part, cancel the order: `tumbler tke rotation cancel`"},
	{nil, "key_parts_mismatch", 409,
		"load the right key part into this unit, or cancel the order and load every unit again. `tumbler tke cryptounit-mk` shows the verification patterns"},
	{nil, "key_part", 409, "load another key part: such a master key would be known to everyone, or to one custodian"},
	{nil, "key_part_envelope", 409, "run the same command again: it encrypts the key part to the importer key of this unit and order"},

	// Partitions, keys and API keys. Clients of this interface hardly see these errors, since nodes
	// propose most of these commands by themselves.
	{fsm.ErrPartitionUnknown, client.CodeConflict, 409, ""},
	{fsm.ErrStaleLease, client.CodeConflict, 409, ""},
	{fsm.ErrStalePass, client.CodeConflict, 409, ""},
	{fsm.ErrCursor, client.CodeConflict, 409, ""},
	{fsm.ErrTable, client.CodeConflict, 409, ""},
	{fsm.ErrBlobUnknown, client.CodeConflict, 409, ""},
	{fsm.ErrKeyNotFound, client.CodeNotFound, 404, ""},
	{fsm.ErrKeyExists, client.CodeConflict, 409, ""},
	{fsm.ErrRevisionConflict, client.CodeConflict, 409, ""},
	{fsm.ErrKeyState, client.CodeConflict, 409, ""},
	{fsm.ErrMasterKeyChanged, client.CodeConflict, 409, ""},
	{fsm.ErrSweepLater, client.CodeConflict, 409, ""},
	{fsm.ErrAliasTaken, client.CodeConflict, 409, ""},
	{fsm.ErrTooManySyncs, client.CodeConflict, 409, ""},
	{fsm.ErrInstanceChanged, client.CodeConflict, 409, ""},
	{fsm.ErrKeyRingUnknown, client.CodeNotFound, 404, ""},
	{fsm.ErrKeyRingFull, client.CodeConflict, 409, ""},
	{fsm.ErrKeyRingNotEmpty, client.CodeConflict, 409, ""},
	{fsm.ErrMountNotEmpty, client.CodeConflict, 409, ""},
	{fsm.ErrTooManyRenewals, client.CodeConflict, 409, ""},
	{fsm.ErrBridgeFull, client.CodeConflict, 409, ""},
	{fsm.ErrTooManyBridges, client.CodeConflict, 409, ""},
	{fsm.ErrKeyInUse, client.CodeConflict, 409, ""},
	{fsm.ErrSignInChanged, client.CodeConflict, 409, ""},
	{fsm.ErrIssuerInUse, client.CodeConflict, 409, ""},
	{fsm.ErrRecordChanged, client.CodeConflict, 409, ""},
	{fsm.ErrNameTaken, client.CodeConflict, 409, ""},
	{fsm.ErrRecordInUse, client.CodeConflict, 409, ""},
	{fsm.ErrAPIKeyNotFound, client.CodeNotFound, 404, ""},
	{fsm.ErrAPIKeyExists, client.CodeConflict, 409, ""},
	{fsm.ErrCallerDeleted, client.CodeConflict, 409, ""},

	// This must come last, since it may wrap an error above.
	{ErrUnitUnreachable, client.CodeUnitUnreachable, 503,
		"start the unit's node, and look at its log: the unit may have made the change before it stopped answering"},
}

// contextErrors are rows that come after errorTable and Backend.Errors, since most other errors can
// wrap the errors in them.
var contextErrors = []errorRow{
	{context.DeadlineExceeded, client.CodeTimeout, 504, hintCheckAndRetry},
	{context.Canceled, codeClientClosedRequest, 499, ""}, // nobody reads the answer, but the audit log has the code
}

const (
	hintRotationStatus    = "run `tumbler tke rotation status`"
	hintCancelRotation    = "cancel the order that filled this register: `tumbler tke rotation cancel`"
	hintRecreateOrder     = "create the order again and sign it"
	hintSetAdministrators = "a new instance gets its administrators from `tumbler tke auto-init`, and a crypto unit that joined later from `tumbler tke enroll`"
	hintCopyMasterKey     = "start other crypto units that hold the master key, or first give it to them (`tumbler tke auto-recover`)"
	hintNewToken          = "create another join token: `tumbler cluster token create`"
	hintTryAnotherNode    = "try again, or give the address of another node"
	hintCheckAndRetry     = "check the status, then run the same command again: this is safe"
)

const (
	codeOrderNumber         client.Code = "order_number"
	codeGeneration          client.Code = "generation"
	codeClientClosedRequest client.Code = "client_gone"
	codeNoMajority          client.Code = "no_majority"
	codeLastMasterKeyCopy   client.Code = "last_master_key_copy"
	codeNotLoading          client.Code = "not_loading"

	codeTooManyAdministrators   client.Code = "too_many_administrators"
	codeAdministratorExists     client.Code = "administrator_exists"
	codeThreshold               client.Code = "threshold"
	codeThresholdZero           client.Code = "threshold_zero"
	codeRevocationThreshold     client.Code = "revocation_threshold"
	codeRevocationThresholdZero client.Code = "revocation_threshold_zero"
)

// returnCodes has the return code and the reason code that IBM's crypto module (EP11) has for the
// same error. Scripts that were written for `ibmcloud tke` may check them.
var returnCodes = map[client.Code][2]int{
	client.CodePatternMismatch:    {101, 48},
	codeOrderNumber:               {163, 0}, // a transaction counter is too low
	codeGeneration:                {163, 0},
	client.CodeImprintMode:        {179, 0},
	client.CodeInvalidSignature:   {192, 0},
	client.CodeTooFewSignatures:   {208, 0},
	codeThreshold:                 {209, 57},
	codeRevocationThreshold:       {209, 58},
	codeThresholdZero:             {209, 76},
	codeRevocationThresholdZero:   {209, 77},
	codeAdministratorExists:       {256, 0},
	client.CodeUnauthorizedSigner: {257, 0},
	codeTooManyAdministrators:     {261, 0},
}

// errorRows returns errorTable, followed by a row for each error in others, and by contextErrors.
// The row of another error is a copy of the row in errorTable with the same code.
func errorRows(others []ErrorCode) []errorRow {
	rows := slices.Clone(errorTable)
	for _, other := range others {
		at := slices.IndexFunc(errorTable, func(row errorRow) bool { return row.code == other.Code })
		if at < 0 {
			panic(fmt.Sprintf("api/admin: errorTable has no row for code %q", other.Code))
		}
		row := errorTable[at]
		row.err = other.Err
		rows = append(rows, row)
	}
	return append(rows, contextErrors...)
}

// clientError returns the error that the client gets for err.
func (s *Server) clientError(err error) *client.Error {
	var clientErr *client.Error
	if errors.As(err, &clientErr) {
		return s.withStatus(*clientErr)
	}
	at := slices.IndexFunc(s.errorRows, func(row errorRow) bool { return row.err != nil && errors.Is(err, row.err) })
	if at < 0 { // the text of an unknown error may have file names and addresses, so only this node's log has it
		return s.withStatus(client.Error{Code: client.CodeInternal, Message: "internal error of this node", Hint: "look at the node's log"})
	}
	row := s.errorRows[at]
	out := client.Error{Code: row.code, Message: err.Error(), Hint: row.hint}
	if row.code == client.CodeNoLeader { // the cause is about calls between nodes
		out.Message = ErrNoLeader.Error()
	}
	var rejection *fsm.CommandError
	if errors.As(err, &rejection) && errors.Is(rejection, row.err) { // only the reason, and not the errors that wrap it
		out.Message = rejection.Error()
	}
	return s.withStatus(out)
}

// explain adds to err the error that a client gets for it. The exported methods of Server return
// such errors. explain returns nil for nil.
func (s *Server) explain(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", s.clientError(err), err)
}

// withStatus returns a copy of e with the HTTP status of its code. If e has no return codes, the
// copy also gets those.
func (s *Server) withStatus(e client.Error) *client.Error {
	e.Status = http.StatusConflict
	if at := slices.IndexFunc(s.errorRows, func(row errorRow) bool { return row.code == e.Code }); at >= 0 {
		e.Status = s.errorRows[at].status
	}
	if e.ReturnCode == 0 {
		e.ReturnCode, e.ReasonCode = returnCodes[e.Code][0], returnCodes[e.Code][1]
	}
	return &e
}

func invalid(format string, args ...any) error {
	return &client.Error{Code: client.CodeInvalidRequest, Message: fmt.Sprintf(format, args...)}
}

func notFound(format string, args ...any) error {
	return &client.Error{Code: client.CodeNotFound, Message: fmt.Sprintf(format, args...)}
}
