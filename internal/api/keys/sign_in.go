package keys

import (
	"context"
	"net/http"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// IBM's interface has none of the endpoints in this file.

func ok(body any, err error) (route.Response, error) {
	return route.Response{Status: http.StatusOK, Body: body}, err
}

func (s *server) listIssuers(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.kms.Issuers(ctx, r.Caller)
	out := client.Issuers{Issuers: make([]client.Issuer, len(all))}
	for n, record := range all {
		i := record.Issuer
		out.Issuers[n] = client.Issuer{
			Name: record.Name, URL: i.URL, Keys: i.Keys, KeysURL: i.KeysURL, ServerCA: i.ServerCA, ClientCA: i.ClientCA, Kind: string(i.Kind),
			CreatedAt: record.Created.At.Time(), CreatedBy: record.Created.By,
		}
	}
	return ok(out, err)
}

type issuerRequest struct {
	Name     string `json:"name"`
	URL      string `json:"url"`
	Keys     string `json:"keys"`
	KeysURL  string `json:"keys_url"`
	ServerCA string `json:"server_ca"`
	ClientCA string `json:"client_ca"`
	Kind     string `json:"kind"`
	Replace  bool   `json:"replace"`
}

func (s *server) putIssuer(ctx context.Context, r route.Request, in issuerRequest) (route.Response, error) {
	issuer := fsm.Issuer{URL: in.URL, Keys: in.Keys, KeysURL: in.KeysURL, ServerCA: in.ServerCA, ClientCA: in.ClientCA, Kind: fsm.IssuerKind(in.Kind)}
	return route.Response{Status: http.StatusCreated}, s.kms.PutIssuer(ctx, r.Caller, in.Name, issuer, in.Replace)
}

// deletionResult is the answer to a call that deletes something.
type deletionResult struct {
	Message   string `json:"message,omitempty"`
	Unchanged bool   `json:"unchanged,omitempty"` // there was no such thing
}

func deleteByName(do func(context.Context, kms.Caller, string) (bool, error)) func(context.Context, route.Request, route.Empty) (route.Response, error) {
	return func(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
		existed, err := do(ctx, r.Caller, r.PathValue("name"))
		return ok(deletionResult{Unchanged: !existed}, err)
	}
}

func (s *server) listRules(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.kms.SignInRules(ctx, r.Caller)
	out := client.SignInRules{Rules: make([]client.SignInRule, len(all))}
	for n, record := range all {
		rule := record.Rule
		out.Rules[n] = client.SignInRule{
			Name: record.Name, Issuer: rule.Issuer, Subject: rule.Subject, Audience: rule.Audience, Claims: rule.Claims, APIKey: kms.FormatID(rule.APIKey),
			CreatedAt: record.Created.At.Time(), CreatedBy: record.Created.By,
		}
	}
	return ok(out, err)
}

type ruleRequest struct {
	Name     string            `json:"name"`
	Issuer   string            `json:"issuer"`
	Subject  string            `json:"subject"`
	Audience string            `json:"audience"`
	Claims   map[string]string `json:"claims"`
	APIKey   string            `json:"api_key"`
}

func (s *server) createRule(ctx context.Context, r route.Request, in ruleRequest) (route.Response, error) {
	apiKey, isID := kms.ParseID(in.APIKey)
	if !isID {
		return route.Response{}, kms.ErrInvalidField.WithDetail("api_key: give the id of the API key whose roles the workloads get, and not its secret")
	}
	rule := fsm.SignInRule{Issuer: in.Issuer, Subject: in.Subject, Audience: in.Audience, Claims: in.Claims, APIKey: apiKey}
	return route.Response{Status: http.StatusCreated}, s.kms.CreateSignInRule(ctx, r.Caller, in.Name, rule)
}

func (s *server) listSessions(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.kms.Sessions(ctx, r.Caller)
	out := client.Sessions{Sessions: make([]client.Session, len(all))}
	for n, t := range all {
		out.Sessions[n] = client.Session{
			ID: kms.FormatID(t.ID), APIKey: kms.FormatID(t.APIKey), Person: t.Person, Address: t.Address, StartedAt: t.At.Time(), ExpiresAt: t.Expires.Time(),
		}
	}
	return ok(out, err)
}

func (s *server) revokeToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return route.Response{Status: http.StatusNoContent}, s.kms.RevokeToken(ctx, r.Caller, r.PathValue("id"), r.PathValue("token"))
}

func (s *server) revokeTokens(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return route.Response{Status: http.StatusNoContent}, s.kms.RevokeTokens(ctx, r.Caller, r.PathValue("id"))
}
