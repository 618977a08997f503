package route

import (
	"net/http"

	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

// IssueToken takes the steps that all requests for a token share. issue reads the request, and
// authenticates the caller. The handler then answers with the token, or with the error.
func IssueToken(r *http.Request, issue func(kms.Caller) (kms.Token, error)) (token kms.Token, err error) {
	s := StateOf(r)
	s.Entry.Action = string(kms.ActionIssueToken)
	if err = s.CheckHeaders(r); err == nil {
		token, err = issue(s.Caller(r))
	}
	if err == nil {
		err = s.Limits.Admit(r.Context(), token.APIKeyID, overload.Cost{})
	}
	if err != nil {
		s.Entry.Detail = "" // it may name a token that nobody gets
		return token, err
	}
	return token, call.EndEntry(s.Entry)
}

// RevokeOwnToken is the handler of an endpoint that revokes the token of the request.
func RevokeOwnToken(w http.ResponseWriter, r *http.Request) {
	s := StateOf(r)
	s.Entry.Action = string(kms.ActionRevokeOwnToken)
	err := s.CheckHeaders(r)
	if err == nil {
		err = s.Protocol.DecodeBody(r, OptionalOrNullBody, new(Empty))
	}
	if err == nil {
		err = s.Gate.service.RevokeOwnToken(r.Context(), s.Caller(r))
	}
	if err == nil {
		err = call.EndEntry(s.Entry)
	}
	if err != nil {
		s.Protocol.Fail(w, r, err)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}
