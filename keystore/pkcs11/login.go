//go:build cgo

package pkcs11

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"time"

	"tumbler/keystore"

	p11 "github.com/miekg/pkcs11"
)

// pinDigest stands for a PIN, in this process only.
type pinDigest [sha256.Size]byte

var pinKey = rand.Text()

func digestOf(pin string) pinDigest {
	mac := hmac.New(sha256.New, []byte(pinKey))
	mac.Write([]byte(pin))
	return pinDigest(mac.Sum(nil))
}

// Each login with the right PIN resets the token's count of wrong ones, so the token would not stop
// somebody who guesses. After freeGuesses wrong PINs, a node tries a new PIN only if the last wrong
// one was guessInterval ago.
const (
	freeGuesses   = 3
	guessInterval = time.Minute
)

// pins is what a token has said to PINs.
type pins struct {
	accepted map[pinDigest]bool
	wrong    int
	lastTime time.Time // of the last wrong one
}

var errWrongPIN = fmt.Errorf("%w: the token has rejected the PIN, and this node does not try it again: renew the keystore's credentials", keystore.ErrConfiguration)

// logIn makes sure that the token has accepted this PIN for the current login. A token accepts any
// PIN while its user is logged in, so it logs out first. guard runs the call of C_Login.
func (t *token) logIn(pin string, guard func(logIn func() error) error) error {
	digest := digestOf(pin)
	if t.pin == digest {
		return nil
	}
	accepted, tried := t.pins.accepted[digest]
	if tried && !accepted {
		return errWrongPIN
	}
	if !tried && t.pins.wrong >= freeGuesses && time.Since(t.pins.lastTime) < guessInterval {
		return fmt.Errorf("%w: the token has rejected several PINs, so this node tries only one new PIN a minute", keystore.ErrConfiguration)
	}
	info, err := t.library.GetTokenInfo(t.slot)
	if err != nil {
		return fmt.Errorf("%w: reading the token's state: %w", keystore.ErrUnreachable, err)
	}
	if info.Flags&(p11.CKF_USER_PIN_FINAL_TRY|p11.CKF_USER_PIN_LOCKED) != 0 {
		return fmt.Errorf("%w: the token is locked, or one more wrong PIN locks it: log in to it with its own tools", keystore.ErrConfiguration)
	}
	t.pin, t.public = pinDigest{}, nil // a logout destroys the private session objects
	if err = t.library.Logout(t.session); err == nil || is(err, p11.CKR_USER_NOT_LOGGED_IN) {
		err = guard(func() error { return t.library.Login(t.session, p11.CKU_USER, pin) })
	}
	switch {
	case err == nil:
		t.pin, t.pins.accepted[digest] = digest, true
		return nil
	case is(err, p11.CKR_PIN_INCORRECT, p11.CKR_PIN_INVALID, p11.CKR_PIN_LEN_RANGE):
		t.pins.accepted[digest], t.pins.wrong, t.pins.lastTime = false, t.pins.wrong+1, time.Now()
		return errWrongPIN
	case is(err, p11.CKR_PIN_LOCKED, p11.CKR_PIN_EXPIRED, p11.CKR_USER_PIN_NOT_INITIALIZED):
		return fmt.Errorf("%w: logging in: %w: set the PIN with the token's own tools", keystore.ErrConfiguration, err)
	}
	return fmt.Errorf("%w: logging in: %w", keystore.ErrUnreachable, err)
}

func unguarded(logIn func() error) error { return logIn() }
