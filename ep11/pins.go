package ep11

import (
	"context"
	"crypto/hmac"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
)

// pin is what a token knows about one PIN. Only a crypto unit can compute Hash, so somebody with
// the disk or a backup cannot try PINs.
type pin struct {
	Salt     fsm.ID      `cbor:"1,keyasint"` // id of the request that has set the PIN; zero: there is no PIN
	Hash     fsm.AuthTag `cbor:"2,keyasint"`
	Failures int         `cbor:"3,keyasint"` // wrong attempts since the last right one

	// Counted has a MAC of the request's id and the PIN, for each of the last wrong attempts. With
	// it a request that is sent again costs no further attempt.
	Counted []fsm.AuthTag `cbor:"4,keyasint,omitempty"`

	// FirstKey and LastKey are the first and the last version of the record key that have made
	// Hash. See fsm.StoredVersion.
	FirstKey uint32 `cbor:"5,keyasint,omitzero"`
	LastKey  uint32 `cbor:"6,keyasint,omitzero"`
	// OnlyRenewable means that nobody has got a lasting ticket for this PIN, so none is valid.
	OnlyRenewable bool `cbor:"7,keyasint,omitzero"`

	Stamp fsm.ID `cbor:"8,keyasint,omitzero"` // see fsm.Lockout.Stamp
}

// PINStatus says whether somebody can log in with a PIN.
type PINStatus struct {
	IsSet        bool
	AttemptsLeft int // 0: the PIN is locked
}

func (p pin) status() PINStatus { return PINStatus{p.Salt != fsm.ID{}, ck.MaxPINAttempts - p.Failures} }

var errNoRequestID = ck.CKR_ARGUMENTS_BAD.With("the request has no id")

func checkPIN(text []byte, request fsm.ID) error {
	if len(text) < ck.MinPINSize || len(text) > ck.MaxPINSize {
		return kms.ErrInvalidField.WithDetail("a PIN must have %d to %d bytes", ck.MinPINSize, ck.MaxPINSize).WithCause(ck.CKR_PIN_LEN_RANGE)
	}
	if request == (fsm.ID{}) {
		return errNoRequestID
	}
	return nil
}

// setPIN changes a PIN in t. That ends all logins with the previous one.
func (c *call) setPIN(t *token, user ck.User, text []byte, request fsm.ID) (err error) {
	if err := checkPIN(text, request); err != nil {
		return err
	}
	stamp, err := c.stampOfPIN(t, user, text)
	if err != nil {
		return err
	}
	key := c.View().Retirement().RecordKey
	t.Content.PINs[user] = pin{Salt: request, FirstKey: key, LastKey: key, OnlyRenewable: c.knowsRenewableTickets(), Stamp: stamp}
	t.Content.PINs[user].Hash, err = c.hashPIN(t, user, text)
	return err
}

// withPIN checks a PIN, and counts the attempt. If the PIN is right, it also commits what change
// does to t. change may be nil.
//
// A right PIN goes through the log too, even if it changes nothing. Suppose that an attacker sends
// a thousand guesses at once. The wrong ones wait for the log. If the right one did not, it would
// get its answer before ten of them are counted, and the lock would come too late.
func (c *call) withPIN(t *token, user ck.User, text []byte, request fsm.ID, change func() error) error {
	p := &t.Content.PINs[user]
	switch status := p.status(); {
	case !status.IsSet:
		return ck.CKR_USER_PIN_NOT_INITIALIZED.With("the token %q has no PIN for its user: the security officer must set one", t.Name)
	case status.AttemptsLeft <= 0:
		return ck.CKR_PIN_LOCKED.With("the PIN of the %v of the token %q is locked: see `tumbler pkcs11 token unlock`", user, t.Name)
	}
	isRehashed, err := c.rehashPINs(t) // a later change of the hash would end this login
	if err != nil {
		return err
	}
	hash, err := c.hashPIN(t, user, text)
	switch {
	case err != nil:
		return err
	case !hmac.Equal(hash[:], p.Hash[:]):
		if err := c.countWrongPIN(t, user, text, request); err != nil {
			return err
		}
		return ck.CKR_PIN_INCORRECT.With("the PIN of the %v of the token %q is wrong (attempts left: %d)", user, t.Name, p.status().AttemptsLeft)
	case p.Failures == 0 && change == nil && !isRehashed:
		return c.commit(&fsm.ChangeVaults{Expect: t.AsRead(), Bookkeeping: true}) // so logins do not conflict with each other
	}
	if p.Failures = 0; change != nil {
		if err := change(); err != nil {
			return err
		}
	}
	return c.saveAs(t, change == nil || c.action == kms.ActionLoginUser || c.action == kms.ActionLoginOfficer)
}

// countWrongPIN commits a wrong attempt, unless the same request with the same PIN is counted
// already. A request without an id always counts.
func (c *call) countWrongPIN(t *token, user ck.User, text []byte, request fsm.ID) error {
	p := &t.Content.PINs[user]
	attempt, err := c.MAC(pinMessage("attempt", t, user, slices.Concat(request[:], text)))
	if err != nil || slices.Contains(p.Counted, attempt) {
		return err
	}
	if p.Failures++; request != (fsm.ID{}) {
		p.Counted = append(p.Counted[max(0, len(p.Counted)+1-ck.MaxPINAttempts):], attempt)
	}
	return c.saveAs(t, true)
}

// actionFor returns the action of a user: each has its own roles.
func actionFor(user ck.User, ofOfficer, ofUser kms.Action) (kms.Action, error) {
	if action, ok := map[ck.User]kms.Action{ck.SecurityOfficer: ofOfficer, ck.NormalUser: ofUser}[user]; ok {
		return action, nil
	}
	return "", ck.CKR_USER_TYPE_INVALID.With("a token has only a security officer and a user")
}

// Login checks a PIN, and returns the ticket for later calls. After cryptoki.MaxPINAttempts wrong
// PINs in a row it returns CKR_PIN_LOCKED. request is random, and the same if the request is sent
// again.
func (s *Service) Login(ctx context.Context, caller kms.Caller, idOrLabel string, user ck.User, text []byte, request fsm.ID) (ticket []byte, err error) {
	return s.login(ctx, caller, Login{Token: idOrLabel}, user, text, request, false)
}

// LoginRenewable is like Login, but the ticket ends 12 hours after the next rotation. The caller
// then logs in again, with the old ticket in earlier. If the PIN has changed since that ticket, the
// error is CKR_USER_NOT_LOGGED_IN, and no attempt is counted.
func (s *Service) LoginRenewable(ctx context.Context, caller kms.Caller, earlier Login, user ck.User, text []byte, request fsm.ID) (ticket []byte, err error) {
	return s.login(ctx, caller, earlier, user, text, request, true)
}

func (s *Service) login(ctx context.Context, caller kms.Caller, earlier Login, user ck.User, text []byte, request fsm.ID, renewable bool) (ticket []byte, err error) {
	action, err := actionFor(user, kms.ActionLoginOfficer, kms.ActionLoginUser)
	if err != nil {
		return nil, err
	}
	err = s.inToken(ctx, caller, action, earlier.Token, func(c *call, t *token) (err error) {
		p := &t.Content.PINs[user]
		if len(earlier.Ticket) > 0 && !p.hasMade(earlier.Ticket) {
			return loginEnded(t)
		}
		var change func() error
		if p.OnlyRenewable && !renewable {
			change = func() error { p.OnlyRenewable = false; return nil }
		} else if failures := p.Failures; len(earlier.Ticket) > 0 && failures > 0 {
			change = func() error { p.Failures = failures; return nil } // a renewal gives nobody more guesses
		}
		if err = c.withPIN(t, user, text, request, change); err == nil {
			ticket, err = c.newTicket(t, user, renewable)
		}
		return err
	})
	return ticket, err
}

// PINChange is a new PIN.
type PINChange struct {
	Request fsm.ID // random, and the same if the request is sent again
	New     []byte
	// Renewable asks SetPIN for a ticket like that of LoginRenewable.
	Renewable bool
}

// SetPIN changes the PIN of a user who knows the old one (C_SetPIN). It returns a ticket for the
// new PIN.
func (s *Service) SetPIN(ctx context.Context, caller kms.Caller, idOrLabel string, user ck.User, old []byte, change PINChange) (ticket []byte, err error) {
	action, err := actionFor(user, kms.ActionSetOfficerPIN, kms.ActionSetUserPIN)
	if err != nil {
		return nil, err
	}
	err = s.inToken(ctx, caller, action, idOrLabel, func(c *call, t *token) (err error) {
		switch err = checkPIN(change.New, change.Request); {
		case err != nil:
		case t.Content.PINs[user].Salt == change.Request: // an earlier attempt has made the change
			err = c.withPIN(t, user, change.New, change.Request, nil)
		default:
			err = c.withPIN(t, user, old, change.Request, func() error {
				err := c.setPIN(t, user, change.New, change.Request)
				if !change.Renewable {
					t.Content.PINs[user].OnlyRenewable = false
				}
				return err
			})
		}
		if err == nil {
			ticket, err = c.newTicket(t, user, change.Renewable)
		}
		return err
	})
	return ticket, err
}

// InitPIN lets the security officer set the user's PIN (C_InitPIN).
func (s *Service) InitPIN(ctx context.Context, caller kms.Caller, login Login, change PINChange) error {
	return s.inToken(ctx, caller, kms.ActionInitUserPIN, login.Token, func(c *call, t *token) error {
		isOfficer, err := c.isLoggedIn(t, ck.SecurityOfficer, login.Ticket)
		if err == nil && !isOfficer {
			err = ck.CKR_USER_NOT_LOGGED_IN.With("only the security officer sets the user's PIN")
		}
		before := t.Content.PINs[ck.NormalUser].Hash
		if err == nil {
			err = c.setPIN(t, ck.NormalUser, change.New, change.Request)
		}
		if err != nil || t.Content.PINs[ck.NormalUser].Hash == before { // the hash covers the request's id, so an earlier attempt has made the change
			return err
		}
		return c.save(t)
	})
}

// UnlockToken gives both PINs of a token all their attempts back. It changes no PIN. Without it,
// whoever may call a token could make its keys unusable for good.
func (s *Service) UnlockToken(ctx context.Context, caller kms.Caller, idOrLabel string) (unlocked Token, err error) {
	err = s.inToken(ctx, caller, kms.ActionUnlockToken, idOrLabel, func(c *call, t *token) error {
		t.Content.PINs[ck.SecurityOfficer].Failures, t.Content.PINs[ck.NormalUser].Failures = 0, 0
		unlocked = describe(t)
		return c.save(t)
	})
	return unlocked, err
}
