package transit

import (
	"errors"
	"net/http"
	"strings"

	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
)

// A client of Vault sends an API key as its token, or logs in. For AppRole the role id is the
// id of an API key, and the secret id its secret. For the other methods the role is a sign-in rule.

// AppRolePath is where a client of Vault gets a token for an API key.
const AppRolePath = vaultPrefix + "auth/approle/login"

const (
	jwtPath         = vaultPrefix + "auth/jwt/login"
	kubernetesPath  = vaultPrefix + "auth/kubernetes/login"
	certificatePath = vaultPrefix + "auth/cert/login"
)

// LoginPaths returns all endpoints at which a client of Vault gets a token.
func LoginPaths() []string { return []string{AppRolePath, jwtPath, kubernetesPath, certificatePath} }

// login returns the handler of a login whose body is an In.
func login[In any](issue func(*http.Request, kms.Caller, In) (kms.Token, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		token, err := route.IssueToken(r, func(caller kms.Caller) (kms.Token, error) {
			var in In
			if err := readInput(r, &in); err != nil {
				return kms.Token{}, err
			}
			return issue(r, caller, in)
		})
		if err != nil {
			route.StateOf(r).Protocol.Fail(w, r, err)
			return
		}
		route.WriteJSON(w, http.StatusOK, frame(r, nil, authFields(token.AccessToken, token.Identity)))
	}
}

type appRoleLogin struct {
	RoleID   string `json:"role_id"`
	SecretID string `json:"secret_id"`
}

func (s *server) loginWithAppRole(r *http.Request, caller kms.Caller, in appRoleLogin) (kms.Token, error) {
	token, err := s.kms.IssueToken(r.Context(), strings.TrimSpace(in.SecretID), caller) // it often comes from a file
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
