package ep11

import (
	"context"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
)

// A key with CKA_ALWAYS_AUTHENTICATE works only in a call that brings the user's PIN. A ticket
// would not do: nothing would stop its second use.

var errNeedsPIN = ck.CKR_USER_NOT_LOGGED_IN.With("the key has CKA_ALWAYS_AUTHENTICATE: it only signs and decrypts, and each time needs C_Login with CKU_CONTEXT_SPECIFIC")

// Authentication is the login of a token's user, with the PIN.
type Authentication struct {
	Login   Login
	PIN     []byte
	Request fsm.ID // random, and the same if the request is sent again
}

// UseWithPIN is like Use, but first checks and counts the user's PIN as Login does. Then the keys
// of that token with CKA_ALWAYS_AUTHENTICATE work too.
func (s *Service) UseWithPIN(ctx context.Context, caller kms.Caller, action kms.Action, a Authentication, detail string, use func(cryptounit.EP11) error) error {
	return s.inToken(ctx, caller, action, a.Login.Token, func(c *call, t *token) error {
		in, err := c.session(t, a.Login.Ticket) // first, so that a PIN which has changed costs no attempt
		if err == nil && !in.isUser {
			err = ck.CKR_USER_NOT_LOGGED_IN.With("log in as the user of the token %q first", t.Name)
		}
		if err == nil {
			err = c.withPIN(t, ck.NormalUser, a.PIN, a.Request, nil)
		}
		if err != nil {
			return err
		}
		unit := c.unit()
		unit.Source = authenticated{c, t.ID}
		return c.use(unit, detail, use)
	})
}

// authenticated is a call that has checked the PIN of a token's user.
type authenticated struct {
	*call
	token fsm.ID
}

// Stored implements cryptounit.EP11Source.
func (a authenticated) Stored(reference []byte) (cryptounit.KeyBlob, ck.Template, error) {
	return a.stored(reference, a.token)
}
