package core

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"errors"
	"fmt"

	"tumbler/fsm"
	"tumbler/internal/fair"
)

const (
	defaultFindLimit = 50
	maxFindLimit     = 200
	maxIndexReads    = 200_000 // how many entries of the index Find may read for one page: that takes 20 to 40 ms
)

// FindOptions select keys for Find. The zero value selects all keys that are not deleted.
type FindOptions struct {
	Text   string // beginning of the name or an alias, or from 4 characters on of the id, in upper or lower case
	State  *State // nil: all states but Destroyed
	Cursor string // what Find returned with the previous page; "": the first page
	Limit  int    // the most keys of a page. 0: 50; at most 200
}

// Find returns a page of the keys that the caller may see, and the cursor of the next page, or ""
// after the last page. First come the keys whose names begin with the text, in the order of their
// names, then those with such an alias, and then those with such an id. Upper and lower case do not
// matter.
//
// Find reads a limited number of keys, so that each page takes a short time even among millions of
// keys. So a page can have fewer keys than the limit, or none, although there is a next page. For
// example, that happens if very many keys have an expiration date, and only a few have expired.
func (s *Service) Find(ctx context.Context, caller Caller, o FindOptions) (keys []Key, next string, err error) {
	c, err := s.begin(ctx, caller, ActionList, "")
	if err != nil {
		return nil, "", err
	}
	defer c.end()
	if o.Limit < 0 || o.Limit > maxFindLimit {
		return nil, "", ErrBadQuery.WithDetail("limit: %d; want 1 to %d", o.Limit, maxFindLimit)
	}
	if o.Limit == 0 {
		o.Limit = defaultFindLimit
	}
	cursors, err := c.newCursorCipher(o)
	if err != nil {
		return nil, "", TranslateError(err)
	}
	after, err := cursors.decrypt(o.Cursor)
	if err != nil {
		return nil, "", err
	}
	query, err := c.keyQuery(o)
	if err != nil {
		return nil, "", err
	}
	query.Yield = func() error { return fair.Yield(ctx) }
	ids, position, err := c.view.FindKeys(query, after, o.Limit)
	if err != nil {
		return nil, "", TranslateError(err)
	}
	for _, id := range ids {
		key, err := c.authorizedKey(FormatID(id)) // checks that the record is authentic, see List
		if err != nil && !errors.Is(err, ErrKeyNotFound) && !errors.Is(err, ErrForbidden) {
			return nil, "", err
		}
		// Nothing authenticates the index, and authorizedKey may have read a newer state. So check
		// again that the key is one that the caller may see and wants.
		if err == nil && query.Matches(&key) && (caller.KeyRing == "" || key.Metadata.KeyRing == caller.KeyRing) {
			keys = append(keys, c.toKey(key))
		}
	}
	return keys, cursors.encrypt(position), nil
}

// keyQuery returns the query for the keys that o selects and that the caller may see.
func (c *call) keyQuery(o FindOptions) (fsm.KeyQuery, error) {
	q := fsm.KeyQuery{Text: o.Text, Now: fsm.TimeOf(c.now()), MaxReads: maxIndexReads}
	q.States = []State{fsm.KeyPreActive, fsm.KeyActive, fsm.KeySuspended, fsm.KeyDeactivated}
	if o.State != nil {
		q.States = []State{*o.State}
	}
	scope, err := c.listScope()
	q.KeyRings, q.Keys = scope.KeyRings, scope.Keys
	return q, err
}

// cursorCipher encrypts the cursors of one search. A cursor has the name and the id of a key, and
// clients may write it to logs.
type cursorCipher struct {
	cipher.AEAD
	search []byte // what the search selects. A cursor of another search is invalid
}

func (c *call) newCursorCipher(o FindOptions) (none cursorCipher, err error) {
	keys, err := c.mac(recordAuthenticationKey, []byte("tumbler/v1/cursor")) // all nodes get the same key
	if err != nil {
		return none, err
	}
	block, err := aes.NewCipher(keys[0])
	if err != nil {
		return none, err
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	state := "any"
	if o.State != nil {
		state = fmt.Sprint(*o.State)
	}
	return cursorCipher{aead, fmt.Appendf(nil, "%s %s", state, o.Text)}, err
}

// encrypt returns the cursor for a position, or "" if position is nil.
func (c cursorCipher) encrypt(position []byte) string {
	if position == nil {
		return ""
	}
	return base64.RawURLEncoding.EncodeToString(c.Seal(nil, nil, position, c.search))
}

// decrypt returns the position of a cursor, or nil if the cursor is "".
func (c cursorCipher) decrypt(cursor string) ([]byte, error) {
	if cursor == "" {
		return nil, nil
	}
	data, err := base64.RawURLEncoding.DecodeString(cursor)
	if err == nil {
		data, err = c.Open(nil, nil, data, c.search)
	}
	if err != nil {
		return nil, ErrBadQuery.WithDetail("cursor: it does not belong to this search; omit it to get the first page")
	}
	return data, nil
}
