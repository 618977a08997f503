package grep11

import (
	"errors"
	"net/http"
	"strings"

	"google.golang.org/grpc/codes"

	"tumbler/api/grep11/wire"
	"tumbler/audit"
	ck "tumbler/cryptoki"
	"tumbler/internal/service/call"
	"tumbler/kms"
)

// failure is an error as a client gets it.
type failure struct {
	answer
	text       string
	httpStatus int // for the metrics, which count the calls of all interfaces alike
	outcome    audit.Outcome
	cause      error // for this node's log; may be nil
}

// answer says how an error is sent.
type answer struct {
	code  ck.Code
	grpc  codes.Code
	retry bool
}

// answers has the answer to each error of package kms, by its HTTP status.
var answers = map[int]answer{
	http.StatusBadRequest:          {ck.CKR_ARGUMENTS_BAD, codes.InvalidArgument, false},
	http.StatusUnauthorized:        {ck.CKR_IBM_GREP11_NOT_AUTHENTICATED, codes.Unauthenticated, false},
	http.StatusForbidden:           {ck.CKR_FUNCTION_REJECTED, codes.PermissionDenied, false},
	http.StatusNotFound:            {ck.CKR_ARGUMENTS_BAD, codes.NotFound, false},
	http.StatusConflict:            {ck.CKR_IBM_GREP11_CONFLICT, codes.FailedPrecondition, false},
	http.StatusTooManyRequests:     {ck.CKR_DEVICE_ERROR, codes.ResourceExhausted, true},
	http.StatusInternalServerError: {ck.CKR_GENERAL_ERROR, codes.Internal, false},
	http.StatusServiceUnavailable:  {ck.CKR_DEVICE_ERROR, codes.Unavailable, true},
}

// specialAnswers has the errors whose answer does not follow from their HTTP status.
var specialAnswers = []struct {
	err *kms.Error
	answer
}{
	{kms.ErrRotationInProgress, answer{ck.CKR_IBM_READONLY, codes.FailedPrecondition, true}},
	{kms.ErrNoMasterKey, answer{ck.CKR_IBM_WK_NOT_INITIALIZED, codes.FailedPrecondition, false}},
	{kms.ErrNotBootstrapped, answers[http.StatusServiceUnavailable]},
	{kms.ErrRecoveryUnit, answers[http.StatusServiceUnavailable]},
	{kms.ErrAPIKeyNotFound, answers[http.StatusUnauthorized]},
	{kms.ErrSignInRefused, answers[http.StatusUnauthorized]},
	{kms.ErrBadBody, answer{ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL, codes.InvalidArgument, false}},
	{kms.ErrQuarantined, answer{ck.CKR_IBM_BLOB_ERROR, codes.FailedPrecondition, false}},
}

// explain returns what the client gets for an error. An error with a return code of its own keeps
// it.
func explain(err error) *failure {
	if e, ok := errors.AsType[*ck.Error](err); ok {
		return &failure{answer{e.Code, codes.InvalidArgument, false}, e.Detail, http.StatusBadRequest, audit.Rejected, nil}
	}
	e, cause := call.Explain(err)
	f := &failure{answers[http.StatusConflict], e.Problem, e.Status, e.Outcome(), cause}
	if a, ok := answers[e.Status]; ok {
		f.answer = a
	}
	for _, special := range specialAnswers {
		if errors.Is(err, special.err) {
			f.answer = special.answer
		}
	}
	if code, ok := errors.AsType[ck.Code](err); ok {
		f.code = code
	}
	if e.Advice != "" && f.code != ck.CKR_IBM_READONLY { // that advice is about KMS keys
		f.text = strings.TrimPrefix(e.Problem+": "+e.Advice, ": ")
	}
	return f
}

func (f *failure) detail() *wire.Grep11Error {
	return &wire.Grep11Error{Code: uint64(f.code), Detail: strings.ToValidUTF8(f.text, "?"), Retry: f.retry}
}
