package ep11

import (
	"crypto/hmac"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
)

// stampOfPIN returns the fsm.Lockout.Stamp for a PIN that is about to be set. The present PIN is
// not renewed by setting it again.
func (c *call) stampOfPIN(t *token, user ck.User, text []byte) (fsm.ID, error) {
	present := t.Content.PINs[user]
	lockout, err := c.View().StoredLockout()
	if err != nil || lockout.Index == 0 || !present.status().IsSet {
		return lockout.Stamp, err
	}
	hash, err := c.hashPIN(t, user, text)
	if hmac.Equal(hash[:], present.Hash[:]) {
		return present.Stamp, err
	}
	return lockout.Stamp, err
}

// ExposedPINs returns the users of a token whose PINs are older than the lockout.
func ExposedPINs(r fsm.VaultRecord, lockout fsm.Lockout) (users []ck.User) {
	body, err := tokenKind.Peek(r)
	for user, p := range body.PINs {
		if err != nil || p.status().IsSet && lockout.ExposesStamped(p.Stamp) {
			users = append(users, ck.User(user))
		}
	}
	return users
}

// ExposedObject returns an object, and whether it or its original is older than the lockout.
func ExposedObject(r fsm.VaultRecord, lockout fsm.Lockout) (Object, bool) {
	body, err := objectKind.Peek(r)
	return objectOf(&object{VaultRecord: r, Content: body}), err != nil || lockout.ExposesStamped(body.Stamp)
}
