package keys

import (
	"context"
	"errors"
	"mime"
	"net/http"

	"tumbler/api/internal/call"
	"tumbler/api/rest/internal/route"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

const apiKeyGrant = "urn:ibm:params:oauth:grant-type:apikey"

// TokenPaths returns the endpoints at which a program gets a token for its API key. They do
// the same: older programs use the second.
func TokenPaths() []string { return []string{"/identity/token", "/oidc/token"} }

// tokenResponse is the answer to a request for a token (RFC 6749, section 5.1). The fields that the
// RFC does not have are for IBM's client.
type tokenResponse struct {
	AccessToken  string `json:"access_token"`
	RefreshToken string `json:"refresh_token"`
	TokenType    string `json:"token_type"`
	ExpiresIn    int64  `json:"expires_in"` // seconds
	Expiration   int64  `json:"expiration"` // seconds since the Unix epoch
	Scope        string `json:"scope"`
}

// tokenError is the answer of issueToken to a request that it rejects. All other errors are
// answered with an errorResource.
type tokenError struct {
	Code    string       `json:"errorCode"`
	Message string       `json:"errorMessage"`
	Context tokenContext `json:"context"`
}

type tokenContext struct {
	RequestID string `json:"requestId"`
}

// issueToken answers a request for a token.
func (s *server) issueToken(w http.ResponseWriter, r *http.Request) {
	state := route.StateOf(r)
	state.Entry.Action = string(kms.ActionIssueToken)
	var secret string
	var token kms.Token
	err := state.CheckHeaders(r)
	if err == nil {
		secret, err = parseTokenRequest(r)
	}
	if err == nil {
		token, err = s.kms.IssueToken(r.Context(), secret, state.Caller(r))
	}
	if err == nil {
		err = state.Limits.Admit(r.Context(), token.APIKeyID, overload.Cost{})
	}
	if err == nil {
		err = call.EndEntry(state.Entry)
	}
	if err != nil {
		e := route.Reject(w, r, err)
		route.WriteJSON(w, e.Status, tokenError{string(e.Code), e.Message(), tokenContext{route.CorrelationID(r)}})
		return
	}
	route.WriteJSON(w, http.StatusOK, tokenResponse{
		AccessToken: token.AccessToken, RefreshToken: "not_supported", TokenType: "Bearer",
		ExpiresIn: int64(token.ValidFor.Seconds()), Expiration: token.Expires.Unix(), Scope: "tumbler kms",
	})
}

// parseTokenRequest returns the secret of the API key in a request for a token.
func parseTokenRequest(r *http.Request) (string, error) {
	kind, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if err != nil || kind != "application/x-www-form-urlencoded" {
		return "", kms.ErrBadHeader.WithDetail("the header content-type must be application/x-www-form-urlencoded")
	}
	if err := r.ParseForm(); err != nil {
		var large *http.MaxBytesError
		if errors.As(err, &large) {
			return "", route.BodyError(err)
		}
		return "", kms.ErrBadBody.WithDetail("the form cannot be read").WithCause(err)
	}
	if grants := r.PostForm["grant_type"]; len(grants) != 1 || grants[0] != apiKeyGrant {
		return "", kms.ErrBadBody.WithDetail("the form must have one field grant_type with the value %s", apiKeyGrant)
	}
	keys := r.PostForm["apikey"]
	if len(keys) != 1 {
		return "", kms.ErrBadBody.WithDetail("the form must have one field apikey with the secret of an API key")
	}
	return keys[0], nil
}

// createAPIKeyRequest is the body of a request that makes an API key. IBM's interface has no such
// endpoint.
type createAPIKeyRequest struct {
	Name   string  `json:"name"`
	Grants []grant `json:"grants"`
}

// grant is the JSON form of kms.Grant. A resource or end that is given must not be empty: a script
// with an empty variable must not create a role for more than intended.
type grant struct {
	Role    string                            `json:"role"`
	KeyRing strictjson.Limit[string]          `json:"key_ring"`
	Key     strictjson.Limit[string]          `json:"key"`   // id or alias
	Vault   strictjson.Limit[string]          `json:"vault"` // id
	Token   strictjson.Limit[string]          `json:"token"` // id or label of a PKCS #11 token
	Expires strictjson.Limit[strictjson.Time] `json:"expires"`
}

// createAPIKeyResponse has a new API key. No other answer has the secret, and the cluster keeps
// only a hash.
type createAPIKeyResponse struct {
	ID     string `json:"id"`
	Secret string `json:"secret"`
}

func (s *server) createAPIKey(ctx context.Context, r route.Request, in createAPIKeyRequest) (route.Response, error) {
	grants := make([]kms.Grant, len(in.Grants))
	for i, g := range in.Grants {
		grants[i] = kms.Grant{
			Role: kms.Role(g.Role), KeyRing: g.KeyRing.Value, Key: g.Key.Value, Vault: g.Vault.Value, Token: g.Token.Value, Expires: g.Expires.Value.Time,
		}
	}
	record, secret, err := s.kms.CreateAPIKey(ctx, r.Caller, in.Name, grants)
	if err != nil {
		return route.Response{}, err
	}
	return route.Response{Status: http.StatusCreated, Body: createAPIKeyResponse{kms.FormatID(record.ID), secret}}, nil
}

func (s *server) deleteAPIKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	existed, last, err := s.kms.DeleteAPIKey(ctx, r.Caller, r.PathValue("id"))
	out := struct {
		Message   string `json:"message,omitempty"`
		Unchanged bool   `json:"unchanged,omitempty"` // there was no such API key
	}{Unchanged: !existed}
	if last {
		out.Message = "No API key is left that can make others. To make one, a quorum of administrators must sign `tumbler tke apikey-add`."
	}
	return route.Response{Status: http.StatusOK, Body: out}, err
}
