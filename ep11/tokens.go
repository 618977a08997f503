package ep11

import (
	"context"
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
	"tumbler/label"
)

const (
	// MaxTokens is the largest number of tokens in an instance.
	MaxTokens = 1000
	// MaxLabelSize is the largest size of a token's label, in bytes. PKCS #11 has no room for more.
	MaxLabelSize = 32

	deletionsPerCommand = 500
)

// tokenBody is the body of a record of the kind fsm.KindToken. The name of the record is the
// token's label.
type tokenBody struct {
	Created fsm.Change `cbor:"1,keyasint"`
	PINs    [2]pin     `cbor:"2,keyasint"` // by cryptoki.User

	LastReset   fsm.ID `cbor:"3,keyasint,omitzero"`  // id of the last request that has reset the token
	IsResetting bool   `cbor:"4,keyasint,omitempty"` // that reset has not destroyed all objects yet
}

type token = record.Record[tokenBody]

var tokenKind = record.Kind[tokenBody]{Number: fsm.KindToken}

// Token describes a PKCS #11 token. Its private keystore has the objects with CKA_PRIVATE, which
// only its user sees. Its public keystore has all others.
type Token struct {
	ID            fsm.ID
	Label         string
	Created       time.Time
	Officer, User PINStatus
}

func describe(t *token) Token {
	return Token{t.ID, t.Name, t.Content.Created.At.Time(), t.Content.PINs[ck.SecurityOfficer].status(), t.Content.PINs[ck.NormalUser].status()}
}

// token returns the token with this id or label. A caller whose roles are for other tokens does not
// learn that it exists.
func (c *call) token(idOrLabel string) (*token, error) {
	id, _ := c.FindToken(idOrLabel)
	t, err := tokenKind.Load(c.Call, id)
	if _, isID := kms.ParseID(idOrLabel); errors.Is(err, fsm.ErrNotFound) || !c.AllowsInToken(c.action, id) || err == nil && !isID && t.Name != idOrLabel {
		return nil, ErrTokenNotFound.WithDetail("there is no PKCS #11 token %.64q for the roles of this API key", idOrLabel).WithCause(ck.CKR_TOKEN_NOT_PRESENT)
	}
	return t, err
}

// inToken is like Service.do, for a call that is about one token.
func (s *Service) inToken(ctx context.Context, caller kms.Caller, action kms.Action, idOrLabel string, step func(*call, *token) error) error {
	return s.do(ctx, caller, action, func(c *call) error {
		t, err := c.token(idOrLabel)
		if err == nil {
			err = c.Audit(t.ID, "token "+t.Name)
		}
		if err != nil {
			return err
		}
		return step(c, t)
	})
}

// Tokens returns the tokens for which the caller has a role, in the order of their labels.
func (s *Service) Tokens(ctx context.Context, caller kms.Caller) (all []Token, err error) {
	err = s.do(ctx, caller, kms.ActionListTokens, func(c *call) error {
		ids, err := c.View().VaultRecords(fsm.KindToken, fsm.ID{})
		all = nil
		for _, id := range slices.DeleteFunc(ids, func(id fsm.ID) bool { return !c.AllowsInToken(c.action, id) }) {
			t, err := c.token(kms.FormatID(id))
			if err == nil {
				all = append(all, describe(t))
			} else if !errors.Is(err, ErrTokenNotFound) {
				return err
			}
		}
		return err
	})
	return all, err
}

// NewToken says what a new token is to be.
type NewToken struct {
	ID                  fsm.ID // a random UUID, and the same if the request is sent again
	Label               string
	OfficerPIN, UserPIN []byte // without a PIN for the user, the security officer sets one later
}

// CreateToken creates an empty token.
func (s *Service) CreateToken(ctx context.Context, caller kms.Caller, n NewToken) (created Token, err error) {
	err = s.do(ctx, caller, kms.ActionCreateToken, func(c *call) error {
		t := tokenKind.New(n.ID, fsm.ID{}, n.Label, tokenBody{Created: c.stamp()})
		if earlier, err := c.token(kms.FormatID(n.ID)); err == nil && earlier.Name == n.Label && earlier.Content.Created.By == t.Content.Created.By {
			created = describe(earlier)
			return nil
		}
		if err := c.checkNewID(n.ID); err != nil {
			return err
		}
		if ids, err := c.View().VaultRecords(fsm.KindToken, fsm.ID{}); err != nil {
			return err
		} else if len(ids) >= MaxTokens {
			return ErrTooManyTokens.WithDetail("the instance has %d PKCS #11 tokens, and cannot have more", len(ids)).WithCause(ck.CKR_DEVICE_MEMORY)
		}
		err := c.checkLabel(t.ID, n.Label)
		if err == nil {
			err = c.setPIN(t, ck.SecurityOfficer, n.OfficerPIN, n.ID)
		}
		if err == nil && len(n.UserPIN) > 0 {
			err = c.setPIN(t, ck.NormalUser, n.UserPIN, n.ID)
		}
		if err == nil {
			err = c.Audit(t.ID, "token "+t.Name)
		}
		if err != nil {
			return err
		}
		created = describe(t)
		return c.save(t)
	})
	return created, err
}

// checkNewID returns an error unless a new record can have an id that the caller has chosen.
func (c *call) checkNewID(id fsm.ID) error {
	if fsm.IsDerivedID(id) { // the caller could take an id that the orchestrator will need
		return kms.ErrInvalidField.WithDetail("an id must not be a UUID of version 8: use version 4").WithCause(ck.CKR_ARGUMENTS_BAD)
	}
	if _, err := c.View().VaultRecord(id); id == (fsm.ID{}) || err == nil {
		return kms.ErrInvalidField.WithDetail("the id %s is not new", kms.FormatID(id)).WithCause(ck.CKR_ARGUMENTS_BAD)
	}
	return nil
}

func (c *call) save(t *token) error { return c.saveAs(t, false) }

// saveAs commits a token. Attempts with a PIN are bookkeeping, so that users can log in while the
// cluster refuses changes.
func (c *call) saveAs(t *token, bookkeeping bool) error {
	if _, err := c.rehashPINs(t); err != nil { // the record key may have changed during the call
		return err
	}
	t.KeyVersion = t.Content.oldestRecordKey()
	return c.commit(&fsm.ChangeVaults{Put: []fsm.VaultRecord{t.Next()}, Bookkeeping: bookkeeping})
}

// checkLabel returns an error if a label is malformed, or if another token has it.
func (c *call) checkLabel(token fsm.ID, text string) error {
	if text == "" || len(text) > MaxLabelSize || text != strings.TrimSpace(text) || label.CheckText(text) != nil {
		return kms.ErrInvalidField.WithDetail("a label must be printable text of 1 to %d bytes, without spaces at its ends", MaxLabelSize).WithCause(ck.CKR_ARGUMENTS_BAD)
	}
	if _, isID := kms.ParseID(text); isID {
		return kms.ErrInvalidField.WithDetail("a label must not look like an id").WithCause(ck.CKR_ARGUMENTS_BAD)
	}
	if other, found := c.FindToken(text); found && other != token {
		return ErrLabelTaken.WithDetail("another PKCS #11 token has the label %q", text).WithCause(ck.CKR_IBM_GREP11_CONFLICT)
	}
	return nil
}

// ResetToken initializes a token again (C_InitToken): it destroys all objects, removes the user's
// PIN, and sets the label. request is random, and the same if the request is sent again. If a reset
// fails halfway, nobody can use the remaining objects, and the next reset destroys them.
func (s *Service) ResetToken(ctx context.Context, caller kms.Caller, idOrLabel string, officerPIN []byte, newLabel string, request fsm.ID) error {
	return s.inToken(ctx, caller, kms.ActionResetToken, idOrLabel, func(c *call, t *token) error {
		if request == (fsm.ID{}) {
			return errNoRequestID
		}
		var begin func() error
		if t.Content.LastReset != request {
			if err := c.checkLabel(t.ID, newLabel); err != nil {
				return err
			}
			begin = func() error {
				t.Name, t.Content.PINs[ck.NormalUser], t.Content.LastReset, t.Content.IsResetting = newLabel, pin{}, request, true
				return nil
			}
		}
		if err := c.withPIN(t, ck.SecurityOfficer, officerPIN, request, begin); err != nil {
			return err
		}
		return c.finishReset(t.ID)
	})
}

// finishReset destroys the objects of a token whose reset has begun, and makes the token usable
// again.
func (c *call) finishReset(id fsm.ID) error {
	if err := c.Refresh(); err != nil { // a user may have added an object since the call began
		return err
	}
	t, err := c.token(kms.FormatID(id))
	if err != nil || !t.Content.IsResetting {
		return err
	}
	if err := c.destroyAll(t); err != nil {
		return err
	}
	t.Content.IsResetting = false
	return c.save(t)
}

// destroyAll destroys all objects of a token. There may be too many for one command.
func (c *call) destroyAll(t *token) error {
	ids, err := c.View().VaultRecords(fsm.KindObject, t.ID)
	for some := range slices.Chunk(ids, deletionsPerCommand) {
		change := &fsm.ChangeVaults{Expect: t.AsRead()} // another attempt may have finished the reset
		for _, id := range some {
			o, err := c.object(t.ID, id)
			if err != nil {
				return err
			}
			change.Delete = append(change.Delete, o.AsRead()...)
		}
		if err := c.commit(change); err != nil {
			return err
		}
	}
	return err
}

// DeleteToken deletes a token for good. Without force it returns ErrTokenNotEmpty if the token has
// objects.
func (s *Service) DeleteToken(ctx context.Context, caller kms.Caller, idOrLabel string, force bool) error {
	hasBegun := false
	err := s.inToken(ctx, caller, kms.ActionDeleteToken, idOrLabel, func(c *call, t *token) error {
		count, err := c.View().CountRecords(objectList(t.ID), math.MaxInt)
		if err == nil && count > 0 && !force {
			return ErrTokenNotEmpty.WithDetail("the PKCS #11 token %q is not empty (objects: %d)", t.Name, count)
		}
		if err == nil && count > 0 {
			hasBegun = true
			err = c.destroyAll(t)
		}
		if err != nil {
			return err
		}
		return c.commit(&fsm.ChangeVaults{Delete: t.AsRead()})
	})
	if hasBegun && errors.Is(err, kms.ErrUnavailable) { // that error says that nothing was done
		return kms.ErrOutcomeUnknown.WithDetail("the token's objects may have been destroyed: delete it again").WithCause(err)
	}
	return err
}
