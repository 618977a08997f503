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

// listAccess reads the page that a request asks for. The metadata is zero without a cursor.
func (s *server) listAccess(ctx context.Context, r route.Request, kind fsm.AccessKind) ([]fsm.AccessItem, client.AccessMetadata, error) {
	q := fsm.AccessQuery{
		Kind: kind, Cursor: parseCursor(r.Query), Limit: r.Query.Integer("limit", 1, 1000),
		Find: r.Query.Values.Get("find"), Managers: r.Query.Flag("managers"),
	}
	if q.Find == "" && r.Query.Values.Has("find") {
		r.Query.SetError("find", "the name of an API key, or the beginning of its id")
	}
	if r.Query.Err != nil {
		return nil, client.AccessMetadata{}, r.Query.Err
	}
	page, err := s.kms.ListAccess(ctx, r.Caller, q)
	return page.Items, client.AccessMetadata{HasCursors: q.Cursor != "", NextCursor: page.Next}, err
}

func (s *server) listIssuers(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, metadata, err := s.listAccess(ctx, r, fsm.AccessIssuers)
	out := client.Issuers{Issuers: make([]client.Issuer, len(all)), Metadata: metadata}
	for n, item := range all {
		record, i := item.SignIn, item.SignIn.Issuer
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
	all, metadata, err := s.listAccess(ctx, r, fsm.AccessRules)
	out := client.SignInRules{Rules: make([]client.SignInRule, len(all)), Metadata: metadata}
	for n, item := range all {
		record, rule := item.SignIn, item.SignIn.Rule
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
	all, metadata, err := s.listAccess(ctx, r, fsm.AccessSessions)
	out := client.Sessions{Sessions: make([]client.Session, len(all)), Metadata: metadata}
	for n, item := range all {
		t := item.Session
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
