package ep11

import (
	"context"
	"errors"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
)

// The hash of a PIN is a MAC under the record key. The cluster does not know the PIN when that key
// is replaced. So each new version of the key hashes the old hash once more, and the old version
// stays until the PIN changes. The old version alone cannot test a PIN against the new hash.

// pinMessage returns a message that binds more to the current PIN of a user. purpose tells the uses
// apart.
func pinMessage(purpose string, t *token, user ck.User, more []byte) []byte {
	return slices.Concat([]byte("tumbler/v1/pkcs11-"+purpose+"\x00"), t.ID[:], []byte{byte(user)}, t.Content.PINs[user].Salt[:], more)
}

// hashPIN returns the hash that a user's PIN has if it is text.
func (c *call) hashPIN(t *token, user ck.User, text []byte) (fsm.AuthTag, error) {
	p := t.Content.PINs[user]
	hash, err := c.MACWithVersion(max(1, p.FirstKey), pinMessage("pin", t, user, text))
	if err != nil {
		return hash, err
	}
	return c.rehash(t, user, hash, p.FirstKey, p.LastKey)
}

// rehash hashes a hash with each version of the record key after one, up to last.
func (c *call) rehash(t *token, user ck.User, hash fsm.AuthTag, after, last uint32) (_ fsm.AuthTag, err error) {
	for version := max(1, after) + 1; version <= last && err == nil; version++ {
		hash, err = c.MACWithVersion(version, pinMessage("rehash", t, user, hash[:]))
	}
	return hash, err
}

// rehashPINs brings the PINs in t under the current record key, and reports whether that changes t.
func (c *call) rehashPINs(t *token) (isChanged bool, err error) {
	current := c.View().Retirement().RecordKey
	for user := range t.Content.PINs {
		p := &t.Content.PINs[user]
		if !p.status().IsSet || p.LastKey >= current {
			continue
		}
		if p.Hash, err = c.rehash(t, ck.User(user), p.Hash, p.LastKey, current); err != nil {
			return false, err
		}
		p.LastKey, p.Counted, isChanged = current, nil, true // a wrong attempt is often nearly the PIN
	}
	return isChanged, nil
}

// oldestRecordKey returns the oldest version of the record key that the PINs need.
func (b *tokenBody) oldestRecordKey() uint32 {
	oldest := b.PINs[ck.SecurityOfficer].FirstKey
	if p := b.PINs[ck.NormalUser]; p.status().IsSet {
		oldest = min(oldest, p.FirstKey)
	}
	return oldest
}

// RehashPINs brings the PINs of all tokens under the current record key. It is a part of
// kms.Service.ReplaceOwnKeys.
func (s *Service) RehashPINs(ctx context.Context) error {
	begun, err := s.kms.BeginOwn(ctx, false)
	if err != nil {
		return err
	}
	defer begun.End()
	c := &call{Call: begun, service: s}
	ids, err := c.View().VaultRecords(fsm.KindToken, fsm.ID{})
	for _, id := range ids {
		err := c.Retry(func() error {
			t, err := tokenKind.Load(c.Call, id)
			if err != nil {
				return err
			}
			if isChanged, err := c.rehashPINs(t); !isChanged {
				return err
			}
			return c.save(t)
		})
		if err != nil && !errors.Is(err, fsm.ErrNotFound) && !errors.Is(err, kms.ErrRecordNotAuthentic) {
			return err
		}
	}
	return err
}
