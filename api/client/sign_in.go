package client

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Issuer signs the JWTs or the client certificates with which workloads sign in. An issuer of
// certificates has only ClientCA and Kind.
type Issuer struct {
	Name     string `json:"name"`
	URL      string `json:"url,omitempty"`       // the claim iss of its JWTs; "": they have none
	Keys     string `json:"keys,omitempty"`      // public keys as JWKS or PEM; "": nodes fetch them
	KeysURL  string `json:"keys_url,omitempty"`  // of a JWKS; "": found by discovery at URL
	ServerCA string `json:"server_ca,omitempty"` // PEM, verifies the issuer's servers; "": the CAs of the nodes' systems
	ClientCA string `json:"client_ca,omitempty"` // PEM: CAs, or the client certificates themselves
	Kind     string `json:"kind,omitempty"`      // which of the two: "ca" or "pinned"; "": nobody has said it

	CreatedAt time.Time `json:"created_at,omitzero"`  // only in a list
	CreatedBy string    `json:"created_by,omitempty"` // only in a list: id of an API key
}

// Issuers is a list of issuers.
type Issuers struct {
	Issuers  []Issuer       `json:"issuers"`
	Metadata AccessMetadata `json:"metadata,omitzero"` // only in a node's answer to a cursor
}

// SignInRule gives the workloads that it describes the roles of an API key.
type SignInRule struct {
	Name     string            `json:"name"`
	Issuer   string            `json:"issuer"`             // name of an issuer
	Subject  string            `json:"subject"`            // may end in :* or /*
	Audience string            `json:"audience,omitempty"` // "" for certificates
	Claims   map[string]string `json:"claims,omitempty"`   // further claims that a JWT must have
	APIKey   string            `json:"api_key"`            // id

	CreatedAt time.Time `json:"created_at,omitzero"`  // only in a list
	CreatedBy string    `json:"created_by,omitempty"` // only in a list: id of an API key
}

// SignInRules is a list of sign-in rules.
type SignInRules struct {
	Rules    []SignInRule   `json:"sign_in_rules"`
	Metadata AccessMetadata `json:"metadata,omitzero"` // only in a node's answer to a cursor
}

// Session is somebody who is signed in to the web pages.
type Session struct {
	ID        string    `json:"id"`               // of its token
	APIKey    string    `json:"api_key"`          // id
	Person    string    `json:"person,omitempty"` // name at the OpenID provider
	Address   string    `json:"address"`          // from which the session began
	StartedAt time.Time `json:"started_at"`
	ExpiresAt time.Time `json:"expires_at"`
}

// Sessions is a list of sessions.
type Sessions struct {
	Sessions []Session      `json:"sessions"`
	Metadata AccessMetadata `json:"metadata,omitzero"` // only in a node's answer to a cursor
}

// Issuers lists the issuers. The caller must be a Manager of the instance or of a key ring.
func (k *KMS) Issuers(ctx context.Context) (all Issuers, err error) {
	all.Issuers, err = readAccessList(ctx, k.accessPage, "/issuers", url.Values{}, func(p accessPage) []Issuer { return p.Issuers })
	return all, err
}

// PutIssuer adds an issuer, and with replace also replaces one with its name. The caller must be a
// Manager of the instance.
func (k *KMS) PutIssuer(ctx context.Context, issuer Issuer, replace bool) error {
	issuer.CreatedAt, issuer.CreatedBy = time.Time{}, ""
	return k.call(ctx, request{method: http.MethodPost, path: "/issuers", effect: nonIdempotent}, struct {
		Issuer
		Replace bool `json:"replace"`
	}{issuer, replace}, nil)
}

// DeleteIssuer deletes an issuer that no rule names.
func (k *KMS) DeleteIssuer(ctx context.Context, name string) (done Result, err error) {
	err = k.call(ctx, request{method: http.MethodDelete, path: "/issuers/" + url.PathEscape(name), effect: nonIdempotent}, nil, &done)
	return done, err
}

// SignInRules lists the rules of the API keys that the caller manages.
func (k *KMS) SignInRules(ctx context.Context) (all SignInRules, err error) {
	all.Rules, err = readAccessList(ctx, k.accessPage, "/sign_in_rules", url.Values{}, func(p accessPage) []SignInRule { return p.Rules })
	return all, err
}

// CreateSignInRule creates a sign-in rule.
func (k *KMS) CreateSignInRule(ctx context.Context, rule SignInRule) error {
	rule.CreatedAt, rule.CreatedBy = time.Time{}, ""
	return k.call(ctx, request{method: http.MethodPost, path: "/sign_in_rules", effect: nonIdempotent}, rule, nil)
}

// DeleteSignInRule deletes a sign-in rule. Its bearer tokens become invalid at once.
func (k *KMS) DeleteSignInRule(ctx context.Context, name string) (done Result, err error) {
	err = k.call(ctx, request{method: http.MethodDelete, path: "/sign_in_rules/" + url.PathEscape(name), effect: nonIdempotent}, nil, &done)
	return done, err
}

// Sessions lists the open sessions of the API keys that the caller manages.
func (k *KMS) Sessions(ctx context.Context) (all Sessions, err error) {
	all.Sessions, err = readAccessList(ctx, k.accessPage, "/sessions", url.Values{}, func(p accessPage) []Session { return p.Sessions })
	return all, err
}

// RevokeToken revokes one bearer token or session of an API key. tokenID is its claim jti.
func (k *KMS) RevokeToken(ctx context.Context, apiKeyID, tokenID string) error {
	path := "/apikeys/" + url.PathEscape(apiKeyID) + "/tokens/" + url.PathEscape(tokenID)
	return k.call(ctx, request{method: http.MethodDelete, path: path, effect: nonIdempotent}, nil, nil)
}

// RevokeTokens revokes all bearer tokens and sessions that an API key has now.
func (k *KMS) RevokeTokens(ctx context.Context, apiKeyID string) error {
	return k.call(ctx, request{method: http.MethodDelete, path: "/apikeys/" + url.PathEscape(apiKeyID) + "/tokens", effect: nonIdempotent}, nil, nil)
}
