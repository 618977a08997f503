package ep11_test

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

func (f fixture) setPIN(old []byte, change ep11.PINChange) ([]byte, error) {
	return f.SetPIN(f.ctx, f.caller, f.login.Token, ck.NormalUser, old, change)
}

func (f fixture) guess(times int) {
	f.t.Helper()
	for range times {
		f.expect("a wrong PIN", f.tryPIN(otherPIN), ck.CKR_PIN_INCORRECT)
	}
}

func TestTenWrongPINsInARowLockThePIN(t *testing.T) {
	f := newFixture(t)
	key := f.store(f.heldKey(), nil)
	f.guess(ck.MaxPINAttempts - 1)
	f.check(f.tryPIN(userPIN))
	f.guess(ck.MaxPINAttempts - 1)
	f.expect("a wrong old PIN", second(f.setPIN(otherPIN, ep11.PINChange{Request: kms.NewID(), New: otherPIN})), ck.CKR_PIN_INCORRECT)
	f.expect("the right PIN", f.restarted().tryPIN(userPIN), ck.CKR_PIN_LOCKED)
	f.expect("a login from before", f.useKey(key), nil)
	f.check(second(f.UnlockToken(f.ctx, f.caller, "first")), f.tryPIN(userPIN))

	for range ck.MaxPINAttempts {
		f.expect("a reset with the user's PIN", f.ResetToken(f.ctx, f.caller, "first", userPIN, "first", kms.NewID()), ck.CKR_PIN_INCORRECT)
	}
	f.expect("a reset with the right PIN", f.ResetToken(f.ctx, f.caller, "first", officerPIN, "first", kms.NewID()), ck.CKR_PIN_LOCKED)
	f.expect("the user, who has own attempts", f.tryPIN(userPIN), nil)
}

func TestConcurrentGuessesGetOnlyTenAnswers(t *testing.T) {
	f := newFixture(t)
	var guessers sync.WaitGroup
	var answered atomic.Int64
	for range 100 {
		guessers.Go(func() {
			if err := f.tryPIN(otherPIN); errors.Is(err, ck.CKR_PIN_INCORRECT) {
				answered.Add(1)
			} else {
				f.expect("a guess", err, ck.CKR_PIN_LOCKED)
			}
		})
	}
	if guessers.Wait(); answered.Load() != ck.MaxPINAttempts {
		t.Errorf("%d guesses were answered", answered.Load())
	}
}

func TestEveryAttemptIsInTheLogBeforeItIsAnswered(t *testing.T) {
	f := newFixture(t)
	f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable })
	for _, pin := range [][]byte{userPIN, otherPIN} {
		if ticket, err := f.Login(f.ctx, f.caller, "first", ck.NormalUser, pin, kms.NewID()); ticket != nil || !errors.Is(err, kms.ErrUnavailable) {
			t.Errorf("without the log, the PIN %q gets the ticket %x and the error %v", pin, ticket, err)
		}
	}
	f.beforeNextCommand(func() { f.guess(ck.MaxPINAttempts) })
	f.expect("the right guess, which wrong ones overtake", f.tryPIN(userPIN), ck.CKR_PIN_LOCKED)
}

func TestATicketIsValidOnlyForItsAPIKeyTokenAndUser(t *testing.T) {
	f := newFixture(t)
	key := f.store(f.heldKey(), nil)
	f.check(f.useKey(key))
	officer := f.loggedIn(ck.SecurityOfficer, officerPIN).login.Ticket
	for name, other := range map[string]fixture{
		"another API key":        f.as(fsm.Grant{Role: string(kms.RoleManager)}),
		"another token's ticket": f.withTicket(f.inNewToken("second").login.Ticket),
		"the officer as a user":  f.withTicket(append([]byte{byte(ck.NormalUser)}, officer[1:]...)),
		"a short ticket":         f.withTicket(f.login.Ticket[:1]),
	} {
		f.expect(name, other.useKey(key), ck.CKR_USER_NOT_LOGGED_IN)
		f.expect(name, second(other.find(nil)), ck.CKR_USER_NOT_LOGGED_IN)
	}
	f.expect("the user sets a PIN as the officer", f.InitPIN(f.ctx, f.caller, f.login, ep11.PINChange{Request: kms.NewID(), New: otherPIN}), ck.CKR_USER_NOT_LOGGED_IN)
	f.expect("a third user", second(f.Login(f.ctx, f.caller, "first", 2, userPIN, kms.NewID())), ck.CKR_USER_TYPE_INVALID)
}

func TestAKeyStopsWorkingAtOnceAlsoInARunningOperation(t *testing.T) {
	initPIN := func(f fixture, request fsm.ID) error {
		return f.InitPIN(f.ctx, f.caller, f.loggedIn(ck.SecurityOfficer, officerPIN).login, ep11.PINChange{Request: request, New: otherPIN})
	}
	for name, test := range map[string]struct {
		end  func(f fixture, key fsm.ID) error
		want error
	}{
		"the object is destroyed": {func(f fixture, key fsm.ID) error { return f.DestroyObject(f.ctx, f.caller, f.login, key) }, ck.CKR_KEY_HANDLE_INVALID},
		"the token is deleted":    {func(f fixture, _ fsm.ID) error { return f.DeleteToken(f.ctx, f.caller, "first", true) }, ck.CKR_KEY_HANDLE_INVALID},
		"the token is reset": {func(f fixture, _ fsm.ID) error {
			return f.ResetToken(f.ctx, f.caller, "first", officerPIN, "new", kms.NewID())
		}, ck.CKR_KEY_HANDLE_INVALID},
		"the object is restricted": {func(f fixture, key fsm.ID) error {
			return second(f.UpdateObject(f.ctx, f.caller, f.login, key, ck.Template{ck.CKA_ENCRYPT: no}))
		}, ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
		"the user changes the PIN": {func(f fixture, _ fsm.ID) error {
			return second(f.setPIN(userPIN, ep11.PINChange{Request: kms.NewID(), New: otherPIN}))
		}, ck.CKR_USER_NOT_LOGGED_IN},
		"the officer sets the PIN":                   {func(f fixture, _ fsm.ID) error { return initPIN(f, kms.NewID()) }, ck.CKR_USER_NOT_LOGGED_IN},
		"the new PIN has the request id of the last": {func(f fixture, _ fsm.ID) error { return initPIN(f, f.token) }, ck.CKR_USER_NOT_LOGGED_IN},
		"the role for the token expires":             {func(f fixture, _ fsm.ID) error { f.clock.Add(int64(11 * time.Minute)); return nil }, ck.CKR_KEY_HANDLE_INVALID},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			f = f.as(
				fsm.Grant{Role: string(kms.RoleKeyOperator), Token: f.token, Expires: fsm.TimeOf(time.Now().Add(10 * time.Minute))},
				fsm.Grant{Role: string(kms.RoleKeyOperator), Token: f.inNewToken("second").token}, fsm.Grant{Role: string(kms.RoleKeystoreOperator)},
			).loggedIn(ck.NormalUser, userPIN)
			key := f.store(f.heldKey(), nil)
			state := f.begin(f.reference(key))
			f.check(test.end(f, key))
			f.expect("a new operation", f.useKey(key), test.want)
			f.expect("a running operation", second(f.finish(state)), test.want)
		})
	}
}

func TestARequestThatIsSentAgainCostsOneAttempt(t *testing.T) {
	f := newFixture(t)
	for name, try := range map[string]func(pin []byte, request fsm.ID) error{
		"Login": func(pin []byte, request fsm.ID) error {
			return second(f.Login(f.ctx, f.caller, "first", ck.SecurityOfficer, pin, request))
		},
		"SetPIN": func(pin []byte, request fsm.ID) error {
			return second(f.SetPIN(f.ctx, f.caller, "first", ck.SecurityOfficer, pin, ep11.PINChange{Request: request, New: otherPIN}))
		},
		"ResetToken": func(pin []byte, request fsm.ID) error {
			return f.ResetToken(f.ctx, f.caller, "first", pin, "first", request)
		},
	} {
		f.loggedIn(ck.SecurityOfficer, officerPIN)
		request := kms.NewID()
		for _, pin := range [][]byte{otherPIN, otherPIN, userPIN, otherPIN, userPIN} { // another PIN with the same id is another guess
			f.expect(name, try(pin, request), ck.CKR_PIN_INCORRECT)
		}
		if tokens, err := f.Tokens(f.ctx, f.caller); err != nil || tokens[0].Officer.AttemptsLeft != ck.MaxPINAttempts-2 {
			t.Errorf("%s: after two wrong PINs the tokens are %+v (%v)", name, tokens, err)
		}
	}
}

func TestAResetThatIsSentAgainIsFinishedOnce(t *testing.T) {
	f := newFixture(t)
	public, request := f.store(f.heldKey(), ck.Template{ck.CKA_PRIVATE: no}), kms.NewID()
	reset := func() error { return f.ResetToken(f.ctx, f.caller, f.login.Token, officerPIN, "first", request) }
	f.beforeNextCommand(func() { f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable }) })
	f.expect("a reset whose second command fails", reset(), kms.ErrUnavailable)
	f.node.BeforePropose.Set(nil)
	f.expect("a key that is left", f.withTicket(nil).useKey(public), ck.CKR_TOKEN_NOT_RECOGNIZED)
	f.check(reset())
	f.withTicket(nil).expectObjects("after the reset", 0)

	f.check(f.InitPIN(f.ctx, f.caller, f.loggedIn(ck.SecurityOfficer, officerPIN).login, ep11.PINChange{Request: kms.NewID(), New: userPIN}))
	user := f.loggedIn(ck.NormalUser, userPIN)
	user.store(f.heldKey(), nil)
	f.check(reset())
	user.expectObjects("after the same request has come late", 1)
}

func TestADigestStopsWorkingWithTheStoredKeyThatItIncludes(t *testing.T) {
	f := newFixture(t)
	key, other := f.store(f.heldKey(), nil), f.store(f.heldKey(), nil)
	var state []byte
	add := func(blob []byte) error {
		return f.use(func(u cryptounit.EP11) error {
			next, err := u.DigestKey(state, blob)
			if err == nil {
				state = next
			}
			return err
		})
	}
	finish := func(u cryptounit.EP11) error { return second(u.Finish(ck.Digest, state, nil, nil)) }
	f.check(f.use(func(u cryptounit.EP11) (err error) {
		state, _, err = u.Begin(ck.Digest, named("CKM_SHA256"), nil, nil)
		return err
	}), add(f.reference(key)), add(f.heldKey()), f.use(finish))
	f.expect("a second stored key", add(f.reference(other)), ck.CKR_KEY_INDIGESTIBLE)
	f.check(f.DestroyObject(f.ctx, f.caller, f.login, key))
	f.expect("after the key was destroyed", f.use(finish), ck.CKR_KEY_HANDLE_INVALID)
}
