package transit

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/api/internal/call"
	"tumbler/api/rest/internal/route"
	"tumbler/kms"
	"tumbler/overload"
)

// A client of Vault sends an API key as its token, or logs in with AppRole: then the role id is the
// id of an API key, and the secret id its secret. The cluster does not store tokens, so it cannot
// extend one: the client must log in again.

// AppRolePath is where a client of Vault gets a token for an API key.
const AppRolePath = vaultPrefix + "auth/approle/login"

// vaultToken returns the token of a request below /v1.
func vaultToken(r *http.Request, bearer string) string {
	if tokens := r.Header.Values("X-Vault-Token"); len(tokens) > 0 {
		return strings.Join(slices.Compact(slices.Clone(tokens)), ",") // Ceph sends its token twice. Of different tokens none is valid
	}
	return bearer
}

// keyRingOfNamespace returns the key ring that a request below /v1 is for: its namespace. Without
// one it is for all key rings, and creates keys in the default one.
func keyRingOfNamespace(r *http.Request) string {
	if name := strings.Trim(strings.Join(r.Header.Values("X-Vault-Namespace"), ","), "/"); name != "root" {
		return name
	}
	return ""
}

func authFields(token string, who kms.Identity) fields {
	return fields{
		"client_token": token, "accessor": who.APIKeyID, "policies": who.Roles, "token_policies": who.Roles, "metadata": fields{"role_name": who.Name},
		"lease_duration": int(who.ValidFor.Seconds()), "renewable": false, "orphan": true, "token_type": "batch",
	}
}

func (s *server) loginWithAppRole(w http.ResponseWriter, r *http.Request) {
	state := route.StateOf(r)
	state.Entry.Action = string(kms.ActionIssueToken)
	var in struct {
		RoleID   string `json:"role_id"`
		SecretID string `json:"secret_id"`
	}
	var token kms.Token
	err := state.CheckHeaders(r)
	if err == nil {
		err = state.Protocol.DecodeBody(r, route.RequiredBody, &in)
	}
	if err == nil {
		token, err = s.kms.IssueToken(r.Context(), in.SecretID, state.Caller(r))
	}
	if err == nil && in.RoleID != token.APIKeyID && in.RoleID != token.Name {
		err = kms.ErrInvalidField.WithDetail("role_id must be the id or the name of the API key whose secret is secret_id")
	}
	if err == nil {
		err = state.Limits.Admit(r.Context(), token.APIKeyID, overload.Cost{})
	}
	if err == nil {
		err = call.EndEntry(state.Entry)
	}
	if err != nil {
		state.Protocol.Fail(w, r, err)
		return
	}
	route.WriteJSON(w, http.StatusOK, vaultResponse{RequestID: route.CorrelationID(r), Auth: authFields(token.AccessToken, token.Identity)})
}

func (s *server) lookupToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	who, err := s.kms.Identify(ctx, r.Caller, kms.ActionLookupToken)
	data := fields{
		"accessor": who.APIKeyID, "display_name": who.Name, "policies": who.Roles, "ttl": int(who.ValidFor.Seconds()), "expire_time": nil, "renewable": false,
		"orphan": true, "num_uses": 0, "type": "batch",
	}
	if who.ValidFor != 0 {
		data["expire_time"] = time.Now().Add(who.ValidFor).UTC()
	}
	return answer(r, data), err
}

type renewRequest struct {
	Increment json.RawMessage `json:"increment"` // a wish, which Vault need not grant either
}

// renewToken returns the caller's token, and says how long it is still valid. Clients call it to
// find out whether they must renew the token.
func (s *server) renewToken(ctx context.Context, r route.Request, _ renewRequest) (route.Response, error) {
	who, err := s.kms.Identify(ctx, r.Caller, kms.ActionLookupToken)
	return route.Response{Status: http.StatusOK, Body: vaultResponse{RequestID: r.Caller.CorrelationID, Auth: authFields(r.Caller.Token, who)}}, err
}
