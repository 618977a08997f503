package transit

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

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
	auth := fields{
		"client_token": token, "accessor": accessorOf(who), "policies": who.Roles, "token_policies": who.Roles, "metadata": metadataOf(who),
		"lease_duration": int(who.ValidFor.Seconds()), "renewable": who.Renewable, "orphan": !who.IsChild, "token_type": "service",
		"entity_id": "", "mfa_requirement": nil, "num_uses": 0,
	}
	if who.IsChild {
		auth["metadata"] = who.Labels
	}
	return auth
}

// accessorOf returns the id of a child or of a workload's token. For all other callers it is that
// of the API key.
func accessorOf(who kms.Identity) string {
	if who.Rule != "" || who.IsChild {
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

func answerWithToken(r route.Request, token string, who kms.Identity, warning string) route.Response {
	return route.Response{Status: http.StatusOK, Body: frame(r.Request, nil, authFields(token, who), warning)}
}

// shortened returns a warning if a token ends before the caller wants it to.
func shortened(want time.Duration, who kms.Identity) string {
	if who.ValidFor == 0 || want <= who.ValidFor+time.Second {
		return ""
	}
	return "TTL of " + want.String() + " exceeded the effective max_ttl; TTL value is capped at " + who.ValidFor.Truncate(time.Second).String()
}

type createTokenRequest struct {
	Roles     []string          `json:"policies"`
	Name      string            `json:"display_name"`
	Labels    map[string]string `json:"meta"`
	Lifetime  json.RawMessage   `json:"ttl"`
	Lease     json.RawMessage   `json:"lease"` // the old name of ttl
	Longest   json.RawMessage   `json:"explicit_max_ttl"`
	Renewable *bool             `json:"renewable"`
	Type      string            `json:"type"`
	NoDefault bool              `json:"no_default_policy"` // no token has Vault's policy default

	ID          string          `json:"id"`
	NoParent    bool            `json:"no_parent"`
	Uses        uint32          `json:"num_uses"`
	Period      json.RawMessage `json:"period"`
	EntityAlias string          `json:"entity_alias"`
}

func (s *server) createToken(ctx context.Context, r route.Request, in createTokenRequest) (route.Response, error) {
	lifetime, badLifetime := parseDuration("ttl", in.Lifetime)
	lease, badLease := parseDuration("lease", in.Lease)
	longest, badLongest := parseDuration("explicit_max_ttl", in.Longest)
	period, badPeriod := parseDuration("period", in.Period)
	if err := cmp.Or(badLifetime, badLease, badLongest, badPeriod, refuseFields("a token is a child that can be used until its ttl ends", map[string]bool{
		"id": in.ID != "", "no_parent": in.NoParent, "num_uses": in.Uses != 0, "period": orZero(period) != 0, "entity_alias": in.EntityAlias != "",
		"this type": !slices.Contains([]string{"", "service", "batch"}, in.Type),
	})); err != nil {
		return route.Response{}, err
	}
	want := kms.ChildToken{
		Lifetime: cmp.Or(orZero(lifetime), orZero(lease)), Longest: orZero(longest), Name: in.Name, Labels: in.Labels,
		Renewable: in.Type != "batch" && *cmp.Or(in.Renewable, new(true)),
	}
	for _, name := range in.Roles {
		role, all := kms.Role(name), kms.Roles()
		if at := slices.IndexFunc(all, func(r kms.Role) bool { return strings.EqualFold(string(r), name) }); at >= 0 {
			role = all[at]
		}
		// Vault's policy default allows what every token may do here. If it were dropped when it
		// stands alone, the child would get all roles.
		if name != "default" || !slices.ContainsFunc(in.Roles, func(other string) bool { return other != name }) {
			want.Roles = append(want.Roles, role)
		}
	}
	token, err := s.kms.CreateChildToken(ctx, r.Caller, want)
	return answerWithToken(r, token.AccessToken, token.Identity, shortened(want.Lifetime, token.Identity)), err
}

// heldToken names a token that the caller has, besides its own.
type heldToken struct {
	Token string `json:"token"`
}

var errNoToken = kms.ErrInvalidField.WithDetail("token is missing")

func (s *server) lookUpOwnToken(ctx context.Context, r route.Request, _ heldToken) (route.Response, error) {
	return s.lookUpToken(ctx, r, heldToken{})
}

func (s *server) lookUpToken(ctx context.Context, r route.Request, in heldToken) (route.Response, error) {
	who, err := s.kms.LookUpToken(ctx, r.Caller, in.Token)
	data := fields{
		"id": cmp.Or(in.Token, r.Caller.Token), "accessor": accessorOf(who), "display_name": who.Name, "policies": who.Roles, "meta": who.Labels,
		"creation_time": who.Issued.Unix(), "issue_time": who.Issued.UTC(), "creation_ttl": int(who.Lifetime.Seconds()),
		"ttl": int(who.ValidFor.Seconds()), "expire_time": nil, "explicit_max_ttl": 0, "renewable": who.Renewable,
		"orphan": !who.IsChild, "num_uses": 0, "type": "service", "entity_id": "", "path": "auth/token/create",
	}
	if who.ValidFor != 0 {
		data["expire_time"] = time.Now().Add(who.ValidFor).UTC()
	}
	if who.IsChild {
		data["display_name"] = strings.TrimSuffix("token-"+who.ChildName, "-")
	}
	return answer(r, data), err
}

type renewRequest struct {
	heldToken
	Increment json.RawMessage `json:"increment"`
}

// renewOwnToken also answers for a token that cannot be renewed, with the time that it has left.
func (s *server) renewOwnToken(ctx context.Context, r route.Request, in renewRequest) (route.Response, error) {
	return s.renew(ctx, r, "", in.Increment)
}

func (s *server) renewToken(ctx context.Context, r route.Request, in renewRequest) (route.Response, error) {
	if in.Token == "" {
		return route.Response{}, errNoToken
	}
	return s.renew(ctx, r, in.Token, in.Increment)
}

func (s *server) renew(ctx context.Context, r route.Request, token string, increment json.RawMessage) (route.Response, error) {
	lifetime, _ := parseDuration("increment", increment) // it is only a wish
	who, err := s.kms.RenewToken(ctx, r.Caller, token, orZero(lifetime))
	return answerWithToken(r, cmp.Or(token, r.Caller.Token), who, shortened(orZero(lifetime), who)), err
}

func (s *server) revokeToken(ctx context.Context, r route.Request, in heldToken) (route.Response, error) {
	if in.Token == "" {
		return route.Response{}, errNoToken
	}
	return noContent(s.kms.RevokeHeldToken(ctx, r.Caller, in.Token))
}
