package fsm

import (
	"bytes"
	"slices"
)

// MaxRenewals is how many renewed tokens the state remembers for one API key.
const MaxRenewals = 10_000

// Renewal replaces the end of a bearer token.
type Renewal struct {
	Until Time   `cbor:"1,keyasint"` // 0: the token was not renewed
	MAC   Digest `cbor:"2,keyasint"` // of the token's id and Until, under the key that has signed the token
}

func renewalKey(apiKey ID, limit Time, token ID) []byte {
	return dbKey(prefixRenewal, apiKey[:], u64(uint64(limit)), token[:])
}

// Renewal returns the last renewal of a token, or the zero value.
func (v *View) Renewal(apiKey ID, limit Time, token ID) (Renewal, error) {
	return getCachedOrZero[Renewal](v, renewalKey(apiKey, limit, token))
}

// RenewBearerToken stores the renewal of a token, and forgets those of the same API key whose
// tokens have ended for good.
type RenewBearerToken struct {
	APIKey  ID      `cbor:"1,keyasint"`
	Token   ID      `cbor:"2,keyasint"`
	Limit   Time    `cbor:"3,keyasint"` // when the token ends in spite of all renewals
	Renewal Renewal `cbor:"4,keyasint"`
	At      Time    `cbor:"5,keyasint"`
}

func (c *RenewBearerToken) proposedAt() Time  { return c.At }
func (c *RenewBearerToken) changedKeys() []ID { return []ID{c.APIKey} }

func (c *RenewBearerToken) apply(t *tx) error {
	own, ended := renewalKey(c.APIKey, c.Limit, c.Token), renewalKey(c.APIKey, max(0, c.At-Time(expiredTokenMargin)), ID{})
	others := 0
	err := scanPrefix(t.from, dbKey(prefixRenewal, c.APIKey[:]), func(key, _ []byte) (bool, error) {
		if bytes.Compare(key, ended) < 0 {
			t.remove(slices.Clone(key))
		} else if !bytes.Equal(key, own) {
			others++
		}
		return true, nil
	})
	switch {
	case err != nil:
		return err
	case others >= MaxRenewals:
		return ErrTooManyRenewals
	}
	t.put(own, c.Renewal)
	return t.changeAPIKeyState(c.APIKey, func(*APIKeyState) {})
}
