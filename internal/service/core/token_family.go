package core

import (
	"cmp"
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/fsm"
)

// The clients of Vault renew their tokens, and make children of them. A renewed token keeps its
// text, so the state stores its new end. A child has the API key of its parent, perhaps fewer
// roles, and the ids of its ancestors: it ends when one of them is revoked.

const (
	maxAncestors = 4
	// renewedLifetimes is how many times Config.TokenLifetime a token can last. It never lasts
	// longer than SessionLifetime, for which a version of the token key outlives a cutover.
	renewedLifetimes = 12
)

// childClaims are the claims that only a child has.
type childClaims struct {
	Ancestors []string          `json:"ancestors,omitempty"` // ids of tokens, the parent last; none if the parent is an API key
	Roles     [][]Role          `json:"roles,omitempty"`     // to which its ancestors and then the child itself were narrowed
	Name      string            `json:"name,omitempty"`
	Labels    map[string]string `json:"labels,omitempty"`
}

func (c *call) longestTokenLife() time.Duration {
	usual := c.service.cfg.TokenLifetime
	return max(usual, min(renewedLifetimes*usual, SessionLifetime))
}

// includes reports whether the role allows all that another one allows.
func (r Role) includes(other Role) bool {
	for _, p := range permissions {
		if slices.Contains(p.roles, other) && !slices.Contains(p.roles, r) {
			return false
		}
	}
	return other.Valid()
}

// narrowed returns the given roles, for each resource for which one of the grants includes them.
func narrowed(grants []fsm.Grant, roles []Role) (fewer []fsm.Grant) {
	for _, g := range grants {
		held := Role(g.Role)
		for _, role := range roles {
			if g.Role = string(role); held.includes(role) && !slices.Contains(fewer, g) {
				fewer = append(fewer, g)
			}
		}
	}
	return fewer
}

// ChildToken describes a token that Service.CreateChildToken makes.
type ChildToken struct {
	Lifetime  time.Duration // 0: as long as possible
	Longest   time.Duration // with all renewals; 0: as long as possible
	Renewable bool
	Roles     []Role // which the caller's roles must include; none: the caller's own
	Name      string
	Labels    map[string]string
}

// CreateChildToken returns a child of the caller's token or API key. It ends no later than its
// parent.
func (s *Service) CreateChildToken(ctx context.Context, caller Caller, want ChildToken) (Token, error) {
	c, err := s.begin(ctx, caller, ActionCreateChildToken, "")
	if err != nil {
		return Token{}, err
	}
	defer c.end()
	if err := c.checkTransitLevel("tokens can have children"); err != nil {
		return Token{}, err
	}
	child := &childClaims{Name: want.Name, Labels: want.Labels}
	longest := min(c.longestTokenLife(), cmp.Or(want.Longest, c.longestTokenLife()))
	if c.token != nil {
		parent := cmp.Or(c.token.Child, new(childClaims))
		child.Ancestors, child.Roles = append(slices.Clip(parent.Ancestors), c.token.ID), slices.Clip(parent.Roles)
		longest = min(longest, c.expires.Sub(c.now()))
	}
	if len(child.Ancestors) > maxAncestors {
		return Token{}, ErrInvalidField.WithDetail("a token can have at most %d ancestors", maxAncestors)
	}
	for _, role := range want.Roles {
		if !role.Valid() {
			return Token{}, ErrInvalidField.WithDetail("there is no policy %q: the policies of a token are roles, such as Reader. For a token that can use "+
				"only one key, run `tumbler kms apikey create --name NAME --role Reader --only-key KEY`", Printable(string(role)))
		}
		if len(narrowed(c.apiKey.Grants, []Role{role})) == 0 {
			return Token{}, ErrInvalidField.WithDetail("child policies must be subset of parent: the roles of the caller (%s) do not include %s",
				FormatGrants(c.apiKey.Grants), role)
		}
	}
	if roles := slices.Compact(slices.Sorted(slices.Values(want.Roles))); roles != nil {
		child.Roles, c.apiKey.Grants = append(child.Roles, roles), narrowed(c.apiKey.Grants, roles)
	}
	lifetime := min(cmp.Or(want.Lifetime, longest), longest)
	if !want.Renewable {
		longest = 0
	}
	token, err := c.signToken(lifetime, longest, child)
	if err == nil && len(child.Ancestors) > 0 {
		err = c.addDetail("child of token " + child.Ancestors[len(child.Ancestors)-1])
	}
	return token, cmp.Or(err, c.addDetail("roles "+strings.Join(token.Roles, " ")))
}

func renewalMessage(token fsm.ID, until fsm.Time) []byte {
	return fmt.Appendf(nil, "tumbler/v1/renewal %s %d", FormatID(token), until)
}

// readRenewal notes the last renewal of a renewable token, if it is authentic.
func (c *call) readRenewal(known *cachedToken) error {
	apiKey, _ := ParseID(known.Subject)
	renewal, err := c.view.Renewal(apiKey, known.limit(), known.id)
	if err != nil || renewal == known.renewal {
		return err
	}
	if renewal.Until != 0 {
		mac, _, err := c.tokenMAC(known.KeyVersion, renewalMessage(known.id, renewal.Until))
		if err != nil {
			return err
		}
		if !hmac.Equal(mac, renewal.MAC[:]) {
			return errInvalidToken
		}
	}
	known.renewal = renewal
	return nil
}

// withToken is a call about the caller's own token, or about another one that the caller has. use
// gets a call that is authenticated with that token. If it is not valid, invalid decides the error.
func (s *Service) withToken(ctx context.Context, caller Caller, action Action, token string, invalid error, use func(own, holder *call) error) error {
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return err
	}
	defer c.end()
	if token == "" {
		return use(c, c)
	}
	caller.Token = token
	holder := &call{service: s, ctx: ctx, caller: caller, view: c.view.Clone()}
	defer holder.end()
	if err := TranslateError(holder.authenticateToken()); errors.Is(err, ErrUnauthorized) || errors.Is(err, ErrTokenExpired) {
		return invalid
	} else if err != nil {
		return err
	}
	if err := c.recordDetail(fmt.Sprintf("of API key %s", holder.apiKeyID())); err != nil {
		return err
	}
	return use(c, holder)
}

// LookUpToken describes a token or an API key whose secret the caller has; "": the caller's own.
func (s *Service) LookUpToken(ctx context.Context, caller Caller, token string) (who Identity, err error) {
	err = s.withToken(ctx, caller, ActionLookupToken, token, ErrForbidden.WithDetail("bad token"), func(_, holder *call) error {
		who = holder.identity()
		return nil
	})
	return who, err
}

// RenewToken lets a token end after the given time from now, but not earlier than before, and not
// after its limit; 0: after its first lifetime. The token is one that the caller has; "": the
// caller's own. A token that is not renewable stays as it is.
func (s *Service) RenewToken(ctx context.Context, caller Caller, token string, lifetime time.Duration) (who Identity, err error) {
	err = s.withToken(ctx, caller, ActionRenewToken, token, ErrInvalidField.WithDetail("token not found"), func(own, holder *call) error {
		if who = holder.identity(); !who.Renewable {
			return nil
		}
		if err := own.addDetail("token " + holder.token.ID); err != nil {
			return err
		}
		now := holder.now()
		err := holder.renew(now, cmp.Or(lifetime, who.Lifetime))
		who.ValidFor = max(time.Second, holder.expires.Sub(now.Truncate(time.Second)))
		return err
	})
	return who, err
}

func (c *call) renew(now time.Time, lifetime time.Duration) error {
	until := time.Unix(min(now.Add(lifetime).Unix(), c.tokenLimit.Unix()), 0)
	if !until.After(c.expires) { // a child must not outlive its parent
		return nil
	}
	renew := &fsm.RenewBearerToken{APIKey: c.apiKey.ID, Token: c.tokenID, Limit: c.token.limit(), At: fsm.TimeOf(now)}
	renew.Renewal.Until = fsm.TimeOf(until)
	mac, _, err := c.tokenMAC(c.token.KeyVersion, renewalMessage(c.tokenID, renew.Renewal.Until))
	if err == nil && mac == nil {
		return errInvalidToken
	}
	if copy(renew.Renewal.MAC[:], mac); err == nil {
		err = c.propose(renew)
	}
	if errors.Is(err, fsm.ErrTooManyRenewals) { // the answer shows that the token ends soon, so the client logs in again
		return nil
	}
	if err == nil {
		c.expires = until
	}
	return TranslateError(err)
}

// RevokeHeldToken revokes a token that the caller has, with its children. It does nothing if the
// token is not valid.
func (s *Service) RevokeHeldToken(ctx context.Context, caller Caller, token string) error {
	return s.withToken(ctx, caller, ActionRevokeHeldToken, token, nil, func(own, holder *call) error { return own.revokeTokenOf(holder) })
}
