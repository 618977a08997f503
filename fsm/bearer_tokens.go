package fsm

import (
	"cmp"
	"errors"
	"slices"
	"time"
)

// The state does not store bearer tokens. It remembers only the sessions of the web pages and the
// revoked tokens, until they expire. These records have no tag: they give no access.

const (
	// MaxKnownTokens is how many sessions and revoked tokens the state remembers for one API key.
	// To make room it forgets the oldest, and revokes all tokens of the API key up to that one. So
	// it never refuses a revocation.
	MaxKnownTokens = 1000
	// MaxAPIKeyUses is the maximum length of NoteAPIKeyUses.Uses.
	MaxAPIKeyUses = 500

	// expiredTokenMargin keeps a token revoked if the cluster's time is set back a little.
	expiredTokenMargin = time.Hour
)

// KnownToken is a bearer token that is a session of the web pages, or is revoked.
type KnownToken struct {
	APIKey  ID     `cbor:"1,keyasint"`
	ID      ID     `cbor:"2,keyasint"`
	Expires Time   `cbor:"3,keyasint"`
	Revoked bool   `cbor:"4,keyasint,omitzero"`
	At      Time   `cbor:"5,keyasint"`           // of the sign-in, or of the revocation
	Person  string `cbor:"6,keyasint,omitempty"` // name at the OpenID provider; "": none
	Address string `cbor:"7,keyasint,omitempty"` // from which the session began
	Index   uint64 `cbor:"8,keyasint,omitzero"`  // of the log entry that has stored this record
}

// APIKeyState says when an API key was last used, and which of its tokens are too old.
type APIKeyState struct {
	LastUsed Time `cbor:"1,keyasint,omitzero"`
	// RevokedBefore is a log index. Tokens that were issued from an earlier state are revoked.
	RevokedBefore uint64 `cbor:"2,keyasint,omitzero"`
}

func knownTokenKey(apiKey, token ID) []byte { return dbKey(prefixKnownToken, apiKey[:], token[:]) }

// APIKeyState returns the state of an API key, which is zero at first.
func (v *View) APIKeyState(id ID) (APIKeyState, error) {
	return getCachedOrZero[APIKeyState](v, dbKey(prefixAPIKeyState, id[:]))
}

// IsTokenRevoked reports whether a token is revoked. issuedAt is the Index of the view with which
// it was issued.
func (v *View) IsTokenRevoked(apiKey, token ID, issuedAt uint64) (bool, error) {
	state, err := v.APIKeyState(apiKey)
	if err != nil || issuedAt < state.RevokedBefore {
		return true, err
	}
	known, err := getCachedOrZero[KnownToken](v, knownTokenKey(apiKey, token))
	return known.Revoked, err
}

// KnownTokens returns the sessions and the revoked tokens of an API key. Some may have expired.
func (v *View) KnownTokens(apiKey ID) ([]KnownToken, error) {
	return getRecords[KnownToken](v.snap.get(), dbKey(prefixKnownToken, apiKey[:]))
}

// changeAPIKeyState returns ErrAPIKeyNotFound if there is no such API key.
func (t *tx) changeAPIKeyState(id ID, change func(*APIKeyState)) error {
	if found, err := t.exists(dbKey(prefixAPIKey, id[:])); err != nil {
		return err
	} else if !found {
		return ErrAPIKeyNotFound
	}
	var before APIKeyState
	if err := getRecord(t.from, dbKey(prefixAPIKeyState, id[:]), &before); err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	after := before
	if change(&after); after != before {
		t.put(dbKey(prefixAPIKeyState, id[:]), after)
	}
	return nil
}

// NoteBearerToken records a new session, or revokes a token.
type NoteBearerToken struct {
	Token KnownToken `cbor:"1,keyasint"`
	By    string     `cbor:"2,keyasint"` // id of the caller's API key
}

func (c *NoteBearerToken) proposedAt() Time  { return c.Token.At }
func (c *NoteBearerToken) isChange() bool    { return c.Token.Revoked }
func (c *NoteBearerToken) changedKeys() []ID { return []ID{c.Token.APIKey} }

func (c *NoteBearerToken) apply(t *tx) error {
	token := c.Token
	if token.ID == (ID{}) || token.Expires == 0 {
		return ErrInvalid.with("a token needs an id and an expiration time")
	}
	all, err := getRecords[KnownToken](t.from, dbKey(prefixKnownToken, token.APIKey[:]))
	if err != nil {
		return err
	}
	var others []KnownToken
	for _, k := range all {
		switch {
		case k.ID == token.ID:
			token.Revoked, token.Expires = token.Revoked || k.Revoked, max(token.Expires, k.Expires)
			t.removeAccess(indexOfSessions, knownTokenKey(k.APIKey, k.ID))
		case k.Expires < token.At-Time(expiredTokenMargin):
			t.removeAccess(indexOfSessions, knownTokenKey(k.APIKey, k.ID))
		default:
			others = append(others, k)
		}
	}
	var oldest KnownToken
	if len(others) >= MaxKnownTokens {
		oldest = slices.MinFunc(others, func(a, b KnownToken) int { return cmp.Compare(a.Index, b.Index) })
		t.removeAccess(indexOfSessions, knownTokenKey(oldest.APIKey, oldest.ID))
	}
	token.Index = t.index
	apiKey, err := apiKeyOrID(t.from, token.APIKey)
	t.putAccess(AccessItem{APIKey: apiKey, Session: token}, token)
	return cmp.Or(err,
		t.changeAPIKeyState(token.APIKey, func(s *APIKeyState) { s.RevokedBefore = max(s.RevokedBefore, oldest.Index) }),
		t.checkCaller(c.By))
}

// RevokeBearerTokens revokes all tokens that were issued for an API key so far.
type RevokeBearerTokens struct {
	APIKey ID     `cbor:"1,keyasint"`
	By     string `cbor:"2,keyasint"` // id of the caller's API key
}

func (c *RevokeBearerTokens) changedKeys() []ID { return []ID{c.APIKey} }

func (c *RevokeBearerTokens) apply(t *tx) error {
	return cmp.Or(
		t.changeAPIKeyState(c.APIKey, func(s *APIKeyState) { s.RevokedBefore = t.index }),
		t.forgetTokens(c.APIKey), t.checkCaller(c.By))
}

func (t *tx) forgetTokens(apiKey ID) error {
	remove := func(key, _ []byte) (bool, error) {
		if key[0] == prefixKnownToken {
			t.removeAccess(indexOfSessions, slices.Clone(key))
		} else {
			t.remove(slices.Clone(key))
		}
		return true, nil
	}
	return cmp.Or(
		scanPrefix(t.from, dbKey(prefixKnownToken, apiKey[:]), remove),
		scanPrefix(t.from, dbKey(prefixRenewal, apiKey[:]), remove))
}

// APIKeyUse is the time of a call with an API key.
type APIKeyUse struct {
	APIKey ID   `cbor:"1,keyasint"`
	At     Time `cbor:"2,keyasint"`
}

// NoteAPIKeyUses records when one node has last seen API keys. It ignores those that are deleted.
type NoteAPIKeyUses struct {
	Uses []APIKeyUse `cbor:"1,keyasint"` // at most one for each API key
	At   Time        `cbor:"2,keyasint"` // no use counts as later
}

func (c *NoteAPIKeyUses) proposedAt() Time { return c.At }

func (c *NoteAPIKeyUses) apply(t *tx) error {
	if len(c.Uses) == 0 || len(c.Uses) > MaxAPIKeyUses {
		return ErrInvalid.with("%d uses, not 1 to %d", len(c.Uses), MaxAPIKeyUses)
	}
	for _, use := range c.Uses {
		err := t.changeAPIKeyState(use.APIKey, func(s *APIKeyState) { s.LastUsed = max(s.LastUsed, min(use.At, c.At)) })
		if err != nil && !errors.Is(err, ErrAPIKeyNotFound) {
			return err
		}
	}
	return nil
}
