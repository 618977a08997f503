package transit

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
	"tumbler/overload"
)

// A client of Vault sends an API key as its token, or logs in. For AppRole the role id is the
// id of an API key, and the secret id its secret. For the other methods the role is a sign-in rule.
// The cluster does not store tokens, so it cannot extend one: the client must log in again.

// AppRolePath is where a client of Vault gets a token for an API key.
const AppRolePath = vaultPrefix + "auth/approle/login"

const (
	jwtPath         = vaultPrefix + "auth/jwt/login"
	kubernetesPath  = vaultPrefix + "auth/kubernetes/login"
	certificatePath = vaultPrefix + "auth/cert/login"
)

// LoginPaths returns all endpoints at which a client of Vault gets a token.
func LoginPaths() []string { return []string{AppRolePath, jwtPath, kubernetesPath, certificatePath} }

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
		"client_token": token, "accessor": accessorOf(who), "policies": who.Roles, "token_policies": who.Roles, "metadata": metadataOf(who),
		"lease_duration": int(who.ValidFor.Seconds()), "renewable": false, "orphan": true, "token_type": "batch",
	}
}

// accessorOf returns the id of a workload's token. For all other callers it is that of the API key.
func accessorOf(who kms.Identity) string {
	if who.Rule != "" {
		return who.TokenID
	}
	return who.APIKeyID
}

// tokenMetadata is what Vault's login methods say about the owner of a token.
type tokenMetadata struct {
	APIKeyName string `json:"role_name"`
	Rule       string `json:"role,omitempty"`
	Subject    string `json:"subject,omitempty"`
	Namespace  string `json:"service_account_namespace,omitempty"`
	Account    string `json:"service_account_name,omitempty"`
}

func metadataOf(who kms.Identity) tokenMetadata {
	m := tokenMetadata{APIKeyName: who.Name, Rule: who.Rule, Subject: who.Subject}
	if account, ok := strings.CutPrefix(who.Subject, "system:serviceaccount:"); ok {
		m.Namespace, m.Account, _ = strings.Cut(account, ":")
	}
	return m
}

// login returns the handler of a login whose body is an In.
func login[In any](rule route.BodyRule, issue func(*http.Request, kms.Caller, In) (kms.Token, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		protocol := route.StateOf(r).Protocol
		token, err := route.IssueToken(r, func(caller kms.Caller) (kms.Token, error) {
			var in In
			if err := protocol.DecodeBody(r, rule, &in); err != nil {
				return kms.Token{}, err
			}
			return issue(r, caller, in)
		})
		if err != nil {
			protocol.Fail(w, r, err)
			return
		}
		route.WriteJSON(w, http.StatusOK, vaultResponse{RequestID: route.CorrelationID(r), Auth: authFields(token.AccessToken, token.Identity)})
	}
}

type appRoleLogin struct {
	RoleID   string `json:"role_id"`
	SecretID string `json:"secret_id"`
}

func (s *server) loginWithAppRole(r *http.Request, caller kms.Caller, in appRoleLogin) (kms.Token, error) {
	token, err := s.kms.IssueToken(r.Context(), in.SecretID, caller)
	if err == nil && in.RoleID != token.APIKeyID && in.RoleID != token.Name {
		err = kms.ErrInvalidField.WithDetail("role_id must be the id or the name of the API key whose secret is secret_id")
	}
	return token, err
}

type jwtLogin struct {
	Role string `json:"role"` // name of a sign-in rule
	JWT  string `json:"jwt"`
	// With this token Vault would ask Entra for the groups of a person. Some clients always send
	// it.
	GroupsToken string `json:"distributed_claim_access_token"`
}

func (s *server) loginWithJWT(r *http.Request, caller kms.Caller, in jwtLogin) (kms.Token, error) {
	return s.kms.IssueWorkloadToken(r.Context(), kms.Workload{Rule: in.Role, JWT: in.JWT}, caller)
}

// loginWithKubernetes differs from loginWithJWT as in Vault: a token that is refused gets 403.
func (s *server) loginWithKubernetes(r *http.Request, caller kms.Caller, in jwtLogin) (kms.Token, error) {
	token, err := s.loginWithJWT(r, caller, in)
	refusal, _ := errors.AsType[*kms.Error](err)
	if errors.Is(err, kms.ErrSignInRefused) && !errors.Is(err, kms.ErrSignInUnknown) && in.Role != "" && in.JWT != "" {
		err = kms.ErrForbidden.WithDetail("%s", refusal.Detail)
	}
	return token, err
}

type certificateLogin struct {
	Name string `json:"name"` // of a sign-in rule; "": the only one that fits
}

func (s *server) loginWithCertificate(r *http.Request, caller kms.Caller, in certificateLogin) (kms.Token, error) {
	return s.kms.IssueWorkloadToken(r.Context(), kms.Workload{Rule: in.Name, Chain: overload.ClientChain(r.Context())}, caller)
}

func (s *server) lookupToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	who, err := s.kms.Identify(ctx, r.Caller, kms.ActionLookupToken)
	data := fields{
		"accessor": accessorOf(who), "display_name": who.Name, "policies": who.Roles, "ttl": int(who.ValidFor.Seconds()), "expire_time": nil, "renewable": false,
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
