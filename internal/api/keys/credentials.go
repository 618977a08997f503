package keys

import (
	"context"
	"errors"
	"mime"
	"net/http"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

// The values of grant_type.
const (
	apiKeyGrant      = "urn:ibm:params:oauth:grant-type:apikey"
	jwtGrant         = "urn:ibm:params:oauth:grant-type:cr-token" // as IBM's ContainerAuthenticator sends it
	certificateGrant = "client_credentials"                       // RFC 8705, section 2
)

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
	token, err := route.IssueToken(r, func(caller kms.Caller) (kms.Token, error) { return s.tokenFor(r, caller) })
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

// tokenFor returns a token for the credentials in the form of a request.
func (s *server) tokenFor(r *http.Request, caller kms.Caller) (kms.Token, error) {
	secret, workload, err := parseTokenRequest(r)
	switch {
	case err != nil:
		return kms.Token{}, err
	case workload != nil:
		return s.kms.IssueWorkloadToken(r.Context(), *workload, caller)
	}
	return s.kms.IssueToken(r.Context(), secret, caller)
}

// parseTokenRequest returns the secret of the API key in a request for a token, or the workload.
func parseTokenRequest(r *http.Request) (secret string, w *kms.Workload, err error) {
	kind, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if err != nil || kind != "application/x-www-form-urlencoded" {
		return "", nil, kms.ErrBadHeader.WithDetail("the header content-type must be application/x-www-form-urlencoded")
	}
	if err := r.ParseForm(); err != nil {
		if errors.As(err, new(*http.MaxBytesError)) {
			return "", nil, route.BodyError(err)
		}
		return "", nil, kms.ErrBadBody.WithDetail("the form cannot be read").WithCause(err)
	}
	field := func(name, content string) string {
		if len(r.PostForm[name]) != 1 && err == nil {
			err = kms.ErrBadBody.WithDetail("the form must have one field %s with %s", name, content)
		}
		return r.PostForm.Get(name)
	}
	const ruleName, grantTypes = "the name of a sign-in rule", "the value " + apiKeyGrant + ", " + jwtGrant + " or " + certificateGrant
	switch field("grant_type", grantTypes) {
	case apiKeyGrant:
		secret = field("apikey", "the secret of an API key")
	case jwtGrant:
		w = &kms.Workload{Rule: field("profile_name", ruleName), JWT: field("cr_token", "the workload's JWT")}
	case certificateGrant:
		w = &kms.Workload{Rule: field("client_id", ruleName), Chain: overload.ClientChain(r.Context())}
	default:
		err = kms.ErrBadBody.WithDetail("the form must have one field grant_type with %s", grantTypes)
	}
	return secret, w, err
}

func (s *server) listAPIKeys(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, metadata, err := s.listAccess(ctx, r, fsm.AccessAPIKeys)
	idOrEmpty := func(id fsm.ID) string {
		if id == (fsm.ID{}) {
			return ""
		}
		return kms.FormatID(id)
	}
	out := client.APIKeys{APIKeys: make([]client.APIKey, len(all)), Metadata: metadata}
	for n, item := range all {
		k := item.APIKey
		out.APIKeys[n] = client.APIKey{ID: kms.FormatID(k.ID), Name: k.Name, CreatedAt: k.Created.At.Time(), CreatedBy: k.Created.By, LastUsed: item.LastUsed.Time()}
		for _, g := range k.Grants {
			out.APIKeys[n].Grants = append(out.APIKeys[n].Grants, client.Grant{
				Role: g.Role, KeyRing: g.KeyRing, Key: idOrEmpty(g.Key), Vault: idOrEmpty(g.Vault), Token: idOrEmpty(g.Token), Expires: g.Expires.Time(),
			})
		}
	}
	return ok(out, err)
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
	out := deletionResult{Unchanged: !existed}
	if last {
		out.Message = "No API key is left that can make others. To make one, a quorum of administrators must sign `tumbler tke apikey-add`."
	}
	return route.Response{Status: http.StatusOK, Body: out}, err
}
