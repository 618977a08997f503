package call

import (
	"errors"
	"net/http"
	"strconv"
	"strings"

	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/internal/service/core"
	"tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

// errorTable has the HTTP status of every error, and what a client can do about it. If several
// entries match an error, the first one counts. IBM's client repeats a request several times if the
// status is 500 or more. So most errors that do not end by themselves have a lower status.
//
// An error from core.DeclareError needs no entry.
var errorTable = []struct {
	err    *kms.Error
	status int
	advice string
}{
	{kms.ErrUnauthorized, http.StatusUnauthorized, "get a token from /identity/token with an API key"},
	{kms.ErrTokenExpired, http.StatusUnauthorized, "get a new token from /identity/token with an API key"},
	{kms.ErrAPIKeyNotFound, http.StatusBadRequest, "make an API key with `tumbler kms apikey create`"},
	{kms.ErrSignInRefused, http.StatusBadRequest, ""},
	{kms.ErrSignInUnknown, http.StatusNotFound, ""},
	{kms.ErrSignInConflict, http.StatusConflict, ""},
	{kms.ErrForbidden, http.StatusForbidden, ""},
	{kms.ErrNetworkNotAllowed, http.StatusForbidden, "call from an allowed network, or ask a Manager of the instance to change the policy"},
	{kms.ErrBadHeader, http.StatusBadRequest, ""},
	{kms.ErrInstanceNotFound, http.StatusNotFound, ""},
	{kms.ErrKeyRingNotFound, http.StatusNotFound, ""},
	{kms.ErrNotBootstrapped, http.StatusConflict, "use another node. `tumbler cluster status` says what this one needs"},
	{kms.ErrNoMasterKey, http.StatusConflict, "run `tumbler tke auto-init`"},

	{kms.ErrBadBody, http.StatusBadRequest, ""},
	{kms.ErrBodyTooLarge, http.StatusRequestEntityTooLarge, "send less in one request"},
	{kms.ErrInvalidField, http.StatusBadRequest, ""},
	{kms.ErrBadQuery, http.StatusBadRequest, ""},
	{kms.ErrEndpointNotFound, http.StatusNotFound, ""},
	{kms.ErrMethodNotAllowed, http.StatusMethodNotAllowed, ""},

	{kms.ErrTooManyAPIKeys, http.StatusConflict, "delete API keys that nobody uses"},
	{kms.ErrKeyNotFound, http.StatusNotFound, ""},
	{kms.ErrKeyDeleted, http.StatusGone, ""},
	{kms.ErrKeyState, http.StatusConflict, ""},
	{kms.ErrVersionDisabled, http.StatusConflict, "a Manager can switch it on with `tumbler kms key min-version`"},
	{kms.ErrRootKeyRequired, http.StatusBadRequest, ""},
	{kms.ErrAliasTaken, http.StatusConflict, ""},
	{kms.ErrTooEarly, http.StatusConflict, ""},
	{kms.ErrTooLate, http.StatusConflict, ""},
	{kms.ErrKeyExists, http.StatusConflict, ""},
	{kms.ErrConflict, http.StatusConflict, "read the key again, and repeat the change if it is still needed"},
	{kms.ErrInvalidCiphertext, http.StatusUnprocessableEntity, ""},
	{kms.ErrQuarantined, http.StatusConflict, "restore the key with the same material, or purge it"},
	{kms.ErrMaterialMismatch, http.StatusUnprocessableEntity, ""},
	{kms.ErrPayloadRequired, http.StatusBadRequest, ""},
	{kms.ErrAliasNotFound, http.StatusNotFound, ""},
	{kms.ErrTooManyAliases, http.StatusConflict, "delete one first"},
	{kms.ErrKeyRingExists, http.StatusConflict, ""},
	{kms.ErrKeyRingNotEmpty, http.StatusConflict, ""},
	{kms.ErrTooManyKeyRings, http.StatusConflict, "delete one first"},
	{kms.ErrNotDualAuth, http.StatusConflict, ""},
	{kms.ErrAuthorizationsNotMet, http.StatusConflict, ""},
	{kms.ErrCreateImportAccess, http.StatusConflict, "a Manager of the instance can change the policy"},
	{kms.ErrPolicyExcludesCaller, http.StatusConflict, "allow this address too, or call from an allowed one"},
	{kms.ErrImportTokenNotFound, http.StatusNotFound, "create one"},
	{kms.ErrImportTokenExpired, http.StatusConflict, "create a new one"},
	{kms.ErrIncorrectNonce, http.StatusBadRequest, "encrypt the key with the public key of the token, and the nonce of the token with the key"},
	{kms.ErrRegistrationNotFound, http.StatusNotFound, ""},
	{kms.ErrRegistrationExists, http.StatusConflict, ""},
	{kms.ErrTooManyRegistrations, http.StatusConflict, "use another key"},
	{kms.ErrProtectedResource, http.StatusConflict, "delete the registrations, or delete the key with force"},
	{kms.ErrDeletionPrevented, http.StatusConflict, "delete that registration first"},
	{kms.ErrRotationInProgress, http.StatusConflict, "create, import and rotate keys after the rotation"},

	{kms.ErrBridgeLimit, http.StatusConflict, "a Manager can raise it with `tumbler migrate bridge limit`"},

	{orchestrator.ErrNotFound, http.StatusNotFound, ""},
	{orchestrator.ErrNameTaken, http.StatusConflict, ""},
	{orchestrator.ErrInUse, http.StatusConflict, ""},
	{orchestrator.ErrState, http.StatusConflict, ""},
	{orchestrator.ErrTooMany, http.StatusConflict, ""},
	{orchestrator.ErrUnsupported, http.StatusBadRequest, ""},
	{orchestrator.ErrETagMissing, http.StatusPreconditionRequired, "send the ETag of a GET in the header If-Match"},
	{orchestrator.ErrETagMismatch, http.StatusPreconditionFailed, "read it again, and repeat the change if it is still needed"},
	{orchestrator.ErrConnection, http.StatusUnprocessableEntity, "nothing was stored; correct that, and try again"},
	{orchestrator.ErrNeedsApproval, http.StatusConflict, "another user with the same role must approve it"},

	{ep11.ErrTokenNotFound, http.StatusNotFound, ""},
	{ep11.ErrLabelTaken, http.StatusConflict, ""},
	{ep11.ErrTokenNotEmpty, http.StatusConflict, "destroy its objects, or delete it with force"},
	{ep11.ErrTooManyTokens, http.StatusConflict, "delete one first"},

	{kms.ErrKeyInUse, http.StatusConflict, "delete the adapter before the key, or disable the key. To remove an old version, wait until the cluster has moved the objects to a newer one"},
	{kmip.ErrNotFound, http.StatusNotFound, ""},
	{kmip.ErrNotUnique, http.StatusConflict, ""},
	{kmip.ErrInUse, http.StatusConflict, "let the client revoke or destroy it, or delete with force. What it encrypts is then lost"},
	{kmip.ErrTooMany, http.StatusConflict, ""},
	{kmip.ErrUnknownClient, http.StatusUnauthorized, ""},
	{kmip.ErrUnknownOperation, http.StatusBadRequest, ""},
	{kmip.ErrUnsupported, http.StatusBadRequest, ""},
	{kmip.ErrFormat, http.StatusBadRequest, ""},
	{kmip.ErrIllegal, http.StatusBadRequest, ""},
	{kmip.ErrDenied, http.StatusConflict, ""},
	{kmip.ErrSensitive, http.StatusForbidden, ""},
	{kmip.ErrNotExtractable, http.StatusForbidden, ""},
	{kmip.ErrCryptography, http.StatusUnprocessableEntity, ""},
	{kmip.ErrResponseTooLarge, http.StatusBadRequest, ""},

	{kms.ErrRecoveryUnit, http.StatusForbidden, "use an operational node"},
	{kms.ErrRemovedUnit, http.StatusServiceUnavailable, "use another node"}, // the node of a removed unit stops soon
	{kms.ErrTooManyRequests, http.StatusTooManyRequests, "nothing was done; retry in a moment"},
	{kms.ErrRecordNotAuthentic, http.StatusServiceUnavailable, "use another node, and compare the nodes with `tumbler cluster digest`"},
	{kms.ErrDiskSpace, http.StatusServiceUnavailable, "nothing was done; free disk space on that node, then retry"},
	{kms.ErrSecondSite, http.StatusServiceUnavailable,
		"this attempt did nothing; retry when the link is back. An operator can check it, or change the policy, with `tumbler cluster sites`"},
	{kms.ErrNoLeader, http.StatusServiceUnavailable, "nothing was done; start the nodes that are down, since more than half must run"},
	{kms.ErrRecordKeyLost, http.StatusServiceUnavailable, "restore the cluster from a backup"},
	{kms.ErrUnavailable, http.StatusServiceUnavailable, "nothing was done; retry, or use another node"},
	{kms.ErrOutcomeUnknown, http.StatusServiceUnavailable,
		"the call may have been done; send the same request again within five minutes, with the same correlation-id; " +
			"after that, first check whether it was done"},
	{kms.ErrInternal, http.StatusInternalServerError, "unexpected error; this node's log has the details under this correlation id"},
}

// Rejection is the part of an error that the client receives.
type Rejection struct {
	Code    kms.Code
	Status  int    // HTTP status
	Problem string // what is wrong; may be empty
	Advice  string // what the client can do; may be empty
}

// Message returns the problem and the advice.
func (e Rejection) Message() string {
	if e.Problem != "" && e.Advice != "" {
		return e.Problem + ": " + e.Advice
	}
	return e.Problem + e.Advice
}

// Outcome returns the result of the call for the audit log. A call that has failed may have made
// its change.
func (e Rejection) Outcome() audit.Outcome {
	if e.Code == kms.ErrOutcomeUnknown.Code || e.Code == kms.ErrInternal.Code {
		return audit.Failed
	}
	return audit.Rejected
}

// RetryAfter returns the header Retry-After for an error with the status 429.
func RetryAfter(err error) string {
	if seconds, ok := errors.AsType[core.RetryAfter](err); ok {
		return strconv.Itoa(int(seconds))
	}
	return overload.RetryAfter
}

// Explain returns the part of an error that the client receives. cause is for this node's log, and
// may be nil.
func Explain(err error) (e Rejection, cause error) {
	var known *kms.Error
	switch {
	case errors.Is(err, overload.ErrBusy):
		_, limit, _ := strings.Cut(err.Error(), overload.ErrBusy.Error())
		known = kms.ErrTooManyRequests.WithDetail("too many requests at the same time, from this caller or in total%s", limit)
	case !errors.As(err, &known):
		known = kms.ErrInternal.WithCause(err)
	}
	for _, entry := range errorTable {
		if !known.Is(entry.err) {
			continue
		}
		return Rejection{known.Code, entry.status, known.Detail, entry.advice}, known.Cause
	}
	if answer, ok := core.AnswerTo(known.Code); ok {
		return Rejection{known.Code, answer.Status, known.Detail, answer.Advice}, known.Cause
	}
	return Rejection{known.Code, http.StatusInternalServerError, known.Detail, ""}, known.Cause
}
