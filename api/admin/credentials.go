package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/strictjson"
)

const (
	tokenPrefix          = "tumbler-join-"
	defaultTokenLifetime = time.Hour
	maxTokenLifetime     = 30 * 24 * time.Hour
	maxTokens            = 1000 // join tokens of a cluster
)

// NewToken generates a join token. text is what the user gives to a new node: "tumbler-join-", the
// id in hex, "-", and a secret of 32 random bytes in hex. The state stores only the id and the hash
// of the secret, so text cannot be shown again.
func NewToken() (text string, id fsm.ID, hash [32]byte) {
	var secret [32]byte
	rand.Read(id[:])
	rand.Read(secret[:])
	return fmt.Sprintf("%s%x-%x", tokenPrefix, id[:], secret), id, sha256.Sum256(secret[:])
}

var errMiscopied = fmt.Errorf("%w: the join token was not copied correctly: copy all of it, and nothing else", ErrInvalidJoin)

// ParseToken parses the text of a join token. It returns ErrInvalidJoin if text is not a join
// token.
func ParseToken(text string) (id fsm.ID, hash [32]byte, err error) {
	idText, secretText, ok := strings.Cut(strings.TrimPrefix(strings.TrimSpace(text), tokenPrefix), "-")
	if !ok || !strings.HasPrefix(strings.TrimSpace(text), tokenPrefix) {
		return id, hash, fmt.Errorf("%w: a join token begins with %s", ErrInvalidJoin, tokenPrefix)
	}
	idBytes, err := hex.DecodeString(idText)
	if err != nil || len(idBytes) != len(id) {
		return id, hash, errMiscopied
	}
	secret, err := hex.DecodeString(secretText)
	if err != nil || len(secret) != 32 {
		return id, hash, errMiscopied
	}
	if text = strings.TrimSpace(text); text != strings.ToLower(text) { // each token has only one valid text
		return id, hash, fmt.Errorf("%w: a join token has no capital letters", ErrInvalidJoin)
	}
	return fsm.ID(idBytes), sha256.Sum256(secret), nil
}

func (s *Server) tokens(ctx context.Context, _ request) (client.Tokens, error) {
	out := client.Tokens{Tokens: []client.Token{}}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		records, err := v.Tokens()
		for _, record := range records {
			out.Tokens = append(out.Tokens, tokenOf(record, s.now()))
		}
		return err
	})
	return out, err
}

// createTokenRequest decodes a client.CreateTokenRequest. It rejects 0 and null for Unit: a script
// with an empty variable must not create a token that every node can use.
type createTokenRequest struct {
	Unit       strictjson.Limit[uint32] `json:"unit"`
	TTLSeconds int64                    `json:"ttl_seconds"`
}

func (s *Server) createToken(ctx context.Context, r request, in createTokenRequest) (client.CreatedToken, error) {
	lifetime := time.Duration(in.TTLSeconds) * time.Second
	switch {
	case in.TTLSeconds == 0:
		lifetime = defaultTokenLifetime
	case in.TTLSeconds < 0 || in.TTLSeconds > int64(maxTokenLifetime/time.Second):
		return client.CreatedToken{}, invalid("ttl_seconds is %d: want 1 to %d, or 0 for an hour", in.TTLSeconds, int64(maxTokenLifetime/time.Second))
	}
	if err := s.evictExpiredToken(ctx); err != nil {
		return client.CreatedToken{}, err
	}
	now := s.now() // only now: Backend.Now knows the time once the state has been read
	text, id, hash := NewToken()
	record := fsm.TokenRecord{ID: id, Hash: hash, Unit: in.Unit.Value, Expires: fsm.TimeOf(now.Add(lifetime)),
		Created: fsm.Change{At: fsm.TimeOf(now), By: r.ClientName}}
	if _, err := s.backend.Proposer.Propose(ctx, &fsm.CreateToken{Token: record}); err != nil {
		return client.CreatedToken{}, err
	}
	return client.CreatedToken{Token: tokenOf(record, now), Secret: text}, nil
}

// evictExpiredToken makes room for another join token. If there are maxTokens of them, it removes
// one that has expired, or returns an error if none has.
func (s *Server) evictExpiredToken(ctx context.Context) error {
	var tokens []fsm.TokenRecord
	err := s.viewLinearizable(ctx, func(v *fsm.View) (err error) {
		tokens, err = v.Tokens()
		return err
	})
	if err != nil || len(tokens) < maxTokens {
		return err
	}
	at := slices.IndexFunc(tokens, func(t fsm.TokenRecord) bool { return !s.now().Before(t.Expires.Time()) })
	if at < 0 {
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("there are %d join tokens, and there cannot be more", len(tokens)),
			Hint: "revoke some that no node needs: `tumbler cluster token list`, `tumbler cluster token revoke ID`"}
	}
	_, err = s.backend.Proposer.Propose(ctx, &fsm.RevokeToken{ID: tokens[at].ID})
	if errors.Is(err, fsm.ErrTokenUnknown) { // another request has removed it
		return nil
	}
	return err
}

func (s *Server) revokeToken(ctx context.Context, r request) (client.Result, error) {
	id, err := uuid.Parse(r.PathValue("id"))
	if err != nil || !strings.EqualFold(id.String(), r.PathValue("id")) { // uuid.Parse also accepts urn:uuid: and braces
		return client.Result{}, notFound("%q is not the id of a join token", r.PathValue("id"))
	}
	if err := s.viewLinearizable(ctx, func(*fsm.View) error { return nil }); err != nil { // Propose would wait for a leader
		return client.Result{}, err
	}
	_, err = s.backend.Proposer.Propose(ctx, &fsm.RevokeToken{ID: fsm.ID(id)})
	return s.removalResult("the token was revoked", err)
}

func tokenOf(record fsm.TokenRecord, now time.Time) client.Token {
	out := client.Token{ID: uuidText(record.ID), Unit: record.Unit, State: "unused", CreatedAt: record.Created.At.Time(),
		ExpiresAt: record.Expires.Time(), CreatedBy: record.Created.By, UsedBy: record.UsedBy, UsedAt: optionalTime(record.Used)}
	switch {
	case record.Used != 0:
		out.State = "used"
	case !now.Before(out.ExpiresAt):
		out.State = "expired"
	}
	return out
}

// apiKeys lists the API keys. This interface cannot create or delete them: callers need an API key
// of a Manager for that (see package rest), or an order of the administrators.
func (s *Server) apiKeys(ctx context.Context, r request) (client.APIKeys, error) {
	out, query := client.APIKeys{APIKeys: []client.APIKey{}}, r.URL.Query()
	limit, err := queryNumber(r, "limit", 0)
	if err != nil {
		return out, err
	}
	q := fsm.AccessQuery{Kind: fsm.AccessAPIKeys, Cursor: query.Get("cursor"), Limit: int(limit), Find: query.Get("find"), Managers: query.Has("managers")}
	if q.Managers && query.Get("managers") != "true" {
		return out, invalid("managers must be true, or left out")
	}
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		page, err := v.AccessPage(fsm.AccessScope{All: true, Now: fsm.TimeOf(s.now())}, q)
		if wrong, ok := errors.AsType[fsm.AccessQueryError](err); ok {
			return invalid("%v", wrong)
		}
		for _, item := range page.Items {
			out.APIKeys = append(out.APIKeys, apiKeyOf(v, item))
		}
		out.Metadata = client.AccessMetadata{HasCursors: q.Cursor != "", NextCursor: page.Next}
		return err
	})
	return out, err
}

func apiKeyOf(v *fsm.View, item fsm.AccessItem) client.APIKey {
	record := item.APIKey
	out := client.APIKey{
		ID: uuidText(record.ID), Name: record.Name, CreatedAt: record.Created.At.Time().UTC(), CreatedBy: record.Created.By, LastUsed: item.LastUsed.Time(),
	}
	for _, g := range record.Grants {
		shown := client.Grant{Role: g.Role, KeyRing: g.KeyRing, Expires: g.Expires.Time().UTC()}
		if g.Vault != (fsm.ID{}) {
			shown.Vault = uuidText(g.Vault)
		}
		if g.Token != (fsm.ID{}) {
			shown.Token = uuidText(g.Token)
		}
		if g.Key != (fsm.ID{}) {
			shown.Key = uuidText(g.Key)
		}
		if named, err := v.VaultRecord(cmp.Or(g.Vault, g.Token)); err == nil {
			shown.Name = named.Name
		}
		out.Grants = append(out.Grants, shown)
	}
	return out
}
