package rest

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/kms"
	"tumbler/overload"
)

// A client of Vault sends an API key as its token, or logs in with AppRole: then the role id is the id of an API key, and the secret id its secret. The cluster does
// not store tokens, so it cannot extend one: the client must log in again.

// AppRolePath is where a client of Vault gets a token for an API key.
const AppRolePath = vaultPrefix + "auth/approle/login"

// vaultToken returns the token of a request below /v1.
func vaultToken(r *http.Request, bearer string) string {
	if tokens := r.Header.Values("X-Vault-Token"); len(tokens) > 0 {
		return strings.Join(slices.Compact(slices.Clone(tokens)), ",") // Ceph sends its token twice. Of different tokens none is valid
	}
	return bearer
}

// keyRingOfNamespace returns the key ring that a request below /v1 is for: its namespace. Without one it is for all key rings, and creates keys in the default one.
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

func (s *Server) loginWithAppRole(w http.ResponseWriter, r *http.Request) {
	requestStateOf(r).entry.Action = string(kms.ActionIssueToken)
	var in struct {
		RoleID   string `json:"role_id"`
		SecretID string `json:"secret_id"`
	}
	var token kms.Token
	err := checkHeaders(r)
	if err == nil {
		err = decodeBody(r, requiredBody, &in)
	}
	if err == nil {
		token, err = s.kms.IssueToken(r.Context(), in.SecretID, callerOf(r))
	}
	if err == nil && in.RoleID != token.APIKeyID && in.RoleID != token.Name {
		err = kms.ErrInvalidField.WithDetail("role_id must be the id or the name of the API key whose secret is secret_id")
	}
	if err == nil {
		err = requestStateOf(r).overload.Admit(r.Context(), token.APIKeyID, overload.Cost{})
	}
	if err == nil {
		err = endEntry(r)
	}
	if err != nil {
		s.writeError(w, r, err)
		return
	}
	writeJSON(w, http.StatusOK, vaultResponse{RequestID: correlationID(r), Auth: authFields(token.AccessToken, token.Identity)})
}

func (s *Server) lookupToken(ctx context.Context, r request, _ emptyRequest) (response, error) {
	who, err := s.kms.Identify(ctx, r.caller, kms.ActionLookupToken)
	data := fields{
		"accessor": who.APIKeyID, "display_name": who.Name, "policies": who.Roles, "ttl": int(who.ValidFor.Seconds()), "expire_time": nil, "renewable": false,
		"orphan": true, "num_uses": 0, "type": "batch",
	}
	if who.ValidFor != 0 {
		data["expire_time"] = time.Now().Add(who.ValidFor).UTC()
	}
	return r.answer(data), err
}

type renewRequest struct {
	Increment json.RawMessage `json:"increment"` // a wish, which Vault need not grant either
}

// renewToken returns the caller's token, and says how long it is still valid. Clients call it to find out whether they must renew the token.
func (s *Server) renewToken(ctx context.Context, r request, _ renewRequest) (response, error) {
	who, err := s.kms.Identify(ctx, r.caller, kms.ActionLookupToken)
	return response{http.StatusOK, vaultResponse{RequestID: r.caller.CorrelationID, Auth: authFields(r.caller.Token, who)}}, err
}
