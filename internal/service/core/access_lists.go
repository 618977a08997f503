package core

import (
	"context"
	"errors"

	"tumbler/fsm"
	"tumbler/internal/fair"
)

var accessListActions = map[fsm.AccessKind]Action{
	fsm.AccessAPIKeys: ActionListAPIKeys, fsm.AccessRules: ActionListRules,
	fsm.AccessIssuers: ActionListIssuers, fsm.AccessSessions: ActionListSessions,
}

// accessScope describes the API keys for which sees reports true.
func (c *call) accessScope() fsm.AccessScope {
	s := fsm.AccessScope{APIKey: c.apiKey.ID, Now: fsm.TimeOf(c.now())}
	for _, g := range c.apiKey.Grants {
		if grantsAllow([]fsm.Grant{g}, ActionListAPIKeys, ScopeKeyRing.satisfiedBy, c.now()) {
			s.All, s.KeyRings = s.All || g.KeyRing == "", append(s.KeyRings, g.KeyRing)
		}
	}
	return s
}

// ListAccess returns a page of the issuers, or of the API keys that the caller may see, their
// sign-in rules or their sessions. It returns ErrBadQuery for a wrong query, and for one without a
// cursor if the list has more than 10,000 items.
func (s *Service) ListAccess(ctx context.Context, caller Caller, q fsm.AccessQuery) (fsm.AccessPage, error) {
	action, isKnown := accessListActions[q.Kind]
	if !isKnown {
		return fsm.AccessPage{}, ErrBadQuery.WithDetail("the query needs a kind, such as fsm.AccessAPIKeys")
	}
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return fsm.AccessPage{}, err
	}
	defer c.end()
	q.Yield = func() error { return fair.Yield(ctx) }
	page, err := c.view.AccessPage(c.accessScope(), q)
	if wrong, ok := errors.AsType[fsm.AccessQueryError](err); ok {
		err = ErrBadQuery.WithDetail("%v", wrong)
	}
	if err != nil {
		return fsm.AccessPage{}, TranslateError(err)
	}
	if q.Kind == fsm.AccessAPIKeys {
		for n, i := range page.Items {
			page.Items[n].LastUsed = max(i.LastUsed, s.uses.last(i.APIKey.ID))
		}
	}
	return page, nil
}

func wholeAccessList[T any](ctx context.Context, s *Service, caller Caller, kind fsm.AccessKind, convert func(fsm.AccessItem) T) (all []T, _ error) {
	page, err := s.ListAccess(ctx, caller, fsm.AccessQuery{Kind: kind})
	for _, i := range page.Items {
		all = append(all, convert(i))
	}
	return all, err
}

// APIKeys returns the API keys that the caller may see, by id: all of them, or those whose roles
// are all in the caller's key rings. For more than 10,000 use ListAccess.
func (s *Service) APIKeys(ctx context.Context, caller Caller) (list []APIKey, err error) {
	return wholeAccessList(ctx, s, caller, fsm.AccessAPIKeys, func(i fsm.AccessItem) APIKey { return APIKey{i.APIKey, i.LastUsed.Time()} })
}

// Issuers returns all issuers, by name.
func (s *Service) Issuers(ctx context.Context, caller Caller) ([]fsm.SignInRecord, error) {
	return wholeAccessList(ctx, s, caller, fsm.AccessIssuers, func(i fsm.AccessItem) fsm.SignInRecord { return i.SignIn })
}

// SignInRules returns the rules of the API keys that the caller may see, by name. For more than
// 10,000 use ListAccess.
func (s *Service) SignInRules(ctx context.Context, caller Caller) ([]fsm.SignInRecord, error) {
	return wholeAccessList(ctx, s, caller, fsm.AccessRules, func(i fsm.AccessItem) fsm.SignInRecord { return i.SignIn })
}

// Sessions returns the open sessions of the web pages, the newest first, of the API keys that the
// caller may see. For more than 10,000 use ListAccess.
func (s *Service) Sessions(ctx context.Context, caller Caller) (open []fsm.KnownToken, err error) {
	return wholeAccessList(ctx, s, caller, fsm.AccessSessions, func(i fsm.AccessItem) fsm.KnownToken { return i.Session })
}
