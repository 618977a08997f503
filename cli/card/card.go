// Package card uses smart cards (PKCS #11 tokens) for administrators' signature keys and for key
// parts, which are parts of a master key.
//
// A private key never leaves the card, and a key part leaves it only encrypted for a crypto unit. A
// wrong PIN is never tried twice. The last attempt before the card locks itself needs the user's
// permission (TUMBLER_LAST_PIN_TRY=yes). The package needs cgo, as keystore/pkcs11 and
// pkcs11/backend do. In a build without cgo, New returns an error.
package card

import (
	"crypto/ecdsa"
	"errors"
	"fmt"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Errors of this package.
var (
	ErrNotBuilt    = errors.New("this program was built without support for smart cards") // the build is without cgo
	ErrNoModule    = errors.New("the PKCS #11 library cannot be used")
	ErrNoCard      = errors.New("the smart card was not found")               // or several cards match the URI
	ErrNoObject    = errors.New("the object was not found on the smart card") // or several objects have the name
	ErrExists      = errors.New("the smart card already has an object with this name")
	ErrWrongPIN    = errors.New("the PIN is wrong")
	ErrLastTry     = errors.New("one more wrong PIN locks the smart card")
	ErrLocked      = errors.New("the PIN of the smart card is locked")
	ErrNoPattern   = errors.New("this smart card cannot compute the verification pattern of a key part")
	ErrCannotSeal  = errors.New("this smart card cannot encrypt a key part for crypto units")
	ErrExtractable = errors.New("the smart card does not protect this key")
)

func errorf(err error, format string, args ...any) error {
	return fmt.Errorf("%w: %s", err, fmt.Sprintf(format, args...))
}

// ID has what a card reports about itself.
type ID struct{ Label, Serial, Manufacturer, Model string }

// String returns the card's name for prompts and messages.
func (t ID) String() string { return fmt.Sprintf("%s (serial number %s)", t.Label, t.Serial) }

// Prompter gets PINs from the user.
type Prompter struct {
	// AskPIN returns the PIN of a card. file is the path of a file with the PIN, if the card's URI
	// names one (pin-source), or "".
	AskPIN func(token ID, file string) (string, error)
	// Warn shows a warning about a card before its PIN is asked for.
	Warn func(text string)
	// AllowLastTry permits the last attempt before the card is locked.
	AllowLastTry bool
}

// Sessions opens cards, and keeps them open until Close. It asks for the PIN of each card once. It
// is not safe for concurrent use.
type Sessions interface {
	// Open finds the card that a URI names, and logs in. Errors: ErrNoModule, ErrNoCard,
	// ErrWrongPIN, ErrLastTry, ErrLocked.
	Open(uri URI) (Card, error)
	Close() error
}

// Card is a card that its owner has logged in to. A label is the name of an object on the card.
type Card interface {
	ID() ID
	// NewKey creates a P-521 signature key. It returns ErrExists if the label is in use.
	NewKey(label string) (*ecdsa.PublicKey, error)
	// Signer returns a signature key. Errors: ErrNoObject, ErrExtractable.
	Signer(label string) (order.Signer, error)
	// NewPart creates a random key part. It returns ErrExists if the label is in use.
	NewPart(label string) error
	// Pattern returns the verification pattern of a key part. Errors: ErrNoObject, ErrExtractable,
	// ErrNoPattern.
	Pattern(label string) (masterkey.Pattern, error)
	// Suites returns the suites that the card supports for key parts, the best first.
	Suites() []order.Suite
	// SealPart encrypts a key part for an importer key, and returns the Sealed bytes of an
	// order.Envelope. Errors: ErrNoObject, ErrCannotSeal.
	SealPart(label string, suite order.Suite, importer []byte) ([]byte, error)
}

// pinState is what a card reports about its PIN.
type pinState uint8

const (
	pinOK       pinState = iota
	pinWasWrong          // the last PIN was wrong, and there is more than one attempt left
	pinLastTry           // one attempt is left
	pinLocked
)

// parsePINState returns the state from the flags of a token (PKCS #11, CK_TOKEN_INFO). Not every
// card sets these flags.
func parsePINState(flags uint) pinState {
	const countLow, finalTry, locked = 0x10000, 0x20000, 0x40000
	switch {
	case flags&locked != 0:
		return pinLocked
	case flags&finalTry != 0:
		return pinLastTry
	case flags&countLow != 0:
		return pinWasWrong
	}
	return pinOK
}

// checkPINState returns an error if no PIN may be tried.
func (a Prompter) checkPINState(token ID, state pinState) error {
	switch state {
	case pinLocked:
		return errorf(ErrLocked, "%v: no PIN was tried. Unlock the card with its own tools", token)
	case pinLastTry:
		if !a.AllowLastTry {
			return errorf(ErrLastTry, "%v: no PIN was tried. If you are sure of the PIN, set TUMBLER_LAST_PIN_TRY=yes and run the command again", token)
		}
		a.Warn("This is the last attempt for the PIN of " + token.String() + ": a wrong PIN locks the card.")
	case pinWasWrong:
		a.Warn("The last PIN that was tried for " + token.String() + " was wrong. More wrong PINs lock the card.")
	case pinOK:
	}
	return nil
}

// wrongPINError returns the error for a wrong PIN. state is what the card reports after the
// attempt.
func wrongPINError(token ID, state pinState) error {
	switch state {
	case pinLocked:
		return errorf(ErrLocked, "%v: the PIN was wrong, and this was the last attempt. Unlock the card with its own tools", token)
	case pinLastTry:
		return errorf(ErrWrongPIN, "%v: one attempt is left before the card is locked", token)
	case pinOK, pinWasWrong:
	}
	return errorf(ErrWrongPIN, "%v: only one attempt was used. Run the command again with the correct PIN", token)
}
