package core

import (
	"context"

	"tumbler/fsm"
)

// checkNotRevoked returns ErrUnauthorized if the caller's token or one of its ancestors is revoked,
// or its rule deleted.
func (c *call) checkNotRevoked(token *claims) error {
	if !c.hasAccessLevel() {
		return nil
	}
	issuedAt := token.Index
	if token.Incarnation != c.view.Cluster().Incarnation { // it is older than the restore, whatever its index
		issuedAt = 0
	}
	family := []string{token.ID}
	if token.Child != nil {
		family = append(family, token.Child.Ancestors...)
	}
	for _, text := range family {
		id, _ := ParseID(text)
		if revoked, err := c.view.IsTokenRevoked(c.apiKey.ID, id, issuedAt); err != nil {
			return err
		} else if revoked {
			return ErrUnauthorized.WithDetail("the token was revoked")
		}
	}
	if token.Workload.Rule == "" {
		return nil
	}
	rule, err := c.view.SignInRule(token.Workload.Rule) // only its serial counts, and the token has that
	if serial, _ := ParseID(token.Workload.Serial); IsNotFound(err) || err == nil && rule.Serial != serial {
		return ErrUnauthorized.WithDetail("the sign-in rule of this token was deleted")
	}
	return err
}

// noteToken records a session or a revocation.
func (c *call) noteToken(apiKey, id fsm.ID, token fsm.KnownToken) error {
	token.APIKey, token.ID, token.At = apiKey, id, fsm.TimeOf(c.now())
	return TranslateError(c.propose(&fsm.NoteBearerToken{Token: token, By: c.apiKeyID()}))
}

// RevokeOwnToken revokes the caller's token, on all nodes at once. Every valid token may do that.
func (s *Service) RevokeOwnToken(ctx context.Context, caller Caller) error {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error = errNoToken
	if TokenID(caller.Token) != "" || caller.hasAPIKey() { // no state makes anything else valid
		if err = c.refresh(); err == nil {
			err = c.checkMayChange(ActionRevokeToken) // first: to a retry, "unauthorized" would mean success
		}
		if err == nil {
			err = TranslateError(c.authenticateToken())
		}
	}
	if err := c.auditDecision(ActionRevokeOwnToken, "", err); err != nil {
		return err
	}
	return c.revokeTokenOf(c)
}

// revokeTokenOf revokes the token with which the call holder is authenticated.
func (c *call) revokeTokenOf(holder *call) error {
	switch {
	case holder.token == nil:
		return ErrInvalidField.WithDetail("this is the secret of an API key, and no token: a Manager ends it with `tumbler kms apikey delete`")
	case !c.hasAccessLevel():
		return UpgradeNotFinal("tokens can be revoked")
	}
	if err := c.addDetail("token " + holder.token.ID); err != nil {
		return err
	}
	return c.noteToken(holder.apiKey.ID, holder.tokenID, fsm.KnownToken{Revoked: true, Expires: fsm.TimeOf(holder.tokenLimit)})
}

// beginRevocation calls begin for a call that revokes tokens of an API key, and returns its id.
func (s *Service) beginRevocation(ctx context.Context, caller Caller, apiKeyID, detail string) (*call, fsm.ID, error) {
	c, err := s.begin(ctx, caller, ActionRevokeToken, apiKeyID)
	if err != nil {
		return nil, fsm.ID{}, err
	}
	id, isID := ParseID(apiKeyID)
	switch err = c.recordDetail(detail); {
	case err != nil:
	case !isID:
		err = ErrInvalidField.WithDetail("%q is not the id of an API key", Printable(apiKeyID))
	case !c.hasAccessLevel():
		err = UpgradeNotFinal("tokens can be revoked")
	default:
		_, err = c.managedAPIKey(id, "revoke the tokens of")
	}
	if err != nil {
		c.end()
		return nil, id, err
	}
	return c, id, nil
}

// RevokeToken revokes one token or session of an API key, on all nodes at once. The cluster does
// not store tokens, so it cannot tell whether one has this id.
func (s *Service) RevokeToken(ctx context.Context, caller Caller, apiKeyID, tokenID string) error {
	c, apiKey, err := s.beginRevocation(ctx, caller, apiKeyID, "token "+Printable(tokenID))
	if err != nil {
		return err
	}
	defer c.end()
	id, ok := ParseID(tokenID)
	if !ok || id == apiKey {
		return ErrInvalidField.WithDetail("this is not the id of a token: want the UUID in its claim jti, and not that of its API key")
	}
	latest := c.now().Add(max(SessionLifetime, s.cfg.TokenLifetime))
	return c.noteToken(apiKey, id, fsm.KnownToken{Revoked: true, Expires: fsm.TimeOf(latest)})
}

// RevokeTokens revokes all tokens and sessions that an API key has now. Its secret and its sign-in
// rules still give new ones.
func (s *Service) RevokeTokens(ctx context.Context, caller Caller, apiKeyID string) error {
	c, apiKey, err := s.beginRevocation(ctx, caller, apiKeyID, "all tokens")
	if err != nil {
		return err
	}
	defer c.end()
	return TranslateError(c.propose(&fsm.RevokeBearerTokens{APIKey: apiKey, By: c.apiKeyID()}))
}
