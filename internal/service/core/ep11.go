package core

import (
	"context"
	"errors"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// This file has what package ep11 needs from a Call, besides what package orchestrator needs too.

// ReadOnce reads the state for calls that have arrived together, and calls do with a caller whose
// calls all begin with that state. Without a read lease, each of them would otherwise ask the
// cluster, one after the other.
func (s *Service) ReadOnce(ctx context.Context, caller Caller, do func(Caller)) error {
	c := &call{service: s, ctx: ctx}
	defer c.end()
	if err := c.refresh(); err != nil {
		return err
	}
	caller.view = c.view
	do(caller)
	return nil
}

// AllowsInToken reports whether the caller's roles allow an action in a PKCS #11 token.
func (c *Call) AllowsInToken(action Action, token fsm.ID) bool {
	return c.call.isAllowed(action, coversToken(token))
}

// MAC returns an HMAC-SHA-256 that only the crypto units of this instance can compute. It uses the
// key of the records' tags, so message must begin with a text that no record begins with.
func (c *Call) MAC(message []byte) (fsm.AuthTag, error) {
	return c.MACWithVersion(currentVersion, message)
}

// MACWithVersion is like MAC, for one version of the key. If that was removed, the caller's record
// is outdated, and the error makes Retry start over.
func (c *Call) MACWithVersion(number uint32, message []byte) (fsm.AuthTag, error) {
	macs, _, err := c.call.macWithVersion(recordAuthenticationKey, number, message)
	if errors.Is(err, errNoSystemKey) {
		err = fsm.ErrOwnKeyChanged
	}
	if err != nil {
		return fsm.AuthTag{}, err
	}
	return fsm.AuthTag(macs[0]), nil
}

// CurrentTokenVersion returns the version of the token key that TokenMAC must use for a new ticket.
func (c *Call) CurrentTokenVersion() (uint32, error) { return c.call.currentTokenVersion() }

// TokenMAC returns an HMAC-SHA-256 under a version of the key that signs bearer tokens, or nil if
// that version is not valid. end is when it stops being valid, or zero before the next rotation.
// message must begin with a text that no token begins with.
func (c *Call) TokenMAC(version uint32, message []byte) (mac []byte, end time.Time, err error) {
	return c.call.tokenMAC(version, message)
}

// NewOwnedKey returns the command that creates the key of a record. Call it inside Retry.
func (c *Call) NewOwnedKey(record fsm.ID, name string, use cryptounit.Use, material *cryptounit.HiddenMaterial, by fsm.Change) (*fsm.CreateKey, error) {
	return c.call.newOwnedKey(record, name, use, cryptounit.KeySpec{Hidden: material}, by)
}

// OwnedKey returns the blob of a record's key. The record of such a key has no tag, and needs none:
// the crypto unit checks the id and the use in the blob.
func (c *Call) OwnedKey(record fsm.ID) (cryptounit.KeyBlob, error) {
	key, err := c.View().Key(record)
	if err != nil {
		return cryptounit.KeyBlob{}, err
	}
	return c.call.currentBlob(record, key.CurrentVersion())
}

// FindToken returns the id of the PKCS #11 token with this id or label. It does not check the
// caller's roles, or whether the token's record is authentic.
func (c *Call) FindToken(idOrLabel string) (id fsm.ID, found bool) {
	id, isID := ParseID(idOrLabel)
	if !isID {
		id, _ = c.View().VaultRecordByName(fsm.KindToken, fsm.ID{}, idOrLabel) // no record has the id 0
	}
	record, err := c.View().VaultRecord(id)
	return id, err == nil && record.Kind == fsm.KindToken
}

// tokenOfGrant returns the id of the PKCS #11 token that a role is for, or zero. It returns an
// error if there is no such token, or if the role does not fit its resource.
func (c *call) tokenOfGrant(g Grant) (fsm.ID, error) {
	switch isTokenRole := g.Role == RoleKeyOperator || g.Role == RoleKeystoreOperator; {
	case isTokenRole && (g.Key != "" || g.KeyRing != "" || g.Vault != ""):
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: the role %s is for a PKCS #11 token, or for the instance", g.Role)
	case g.Token == "":
		return fsm.ID{}, nil
	case !isTokenRole:
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: the role %s cannot be for a PKCS #11 token", g.Role)
	}
	id, found := (&Call{c}).FindToken(g.Token)
	if !found {
		return id, ErrInvalidField.WithDetail("token: there is no PKCS #11 token with the id or label %q", Printable(g.Token))
	}
	return id, nil
}
