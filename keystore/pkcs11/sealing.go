package pkcs11

import (
	"bytes"
	"errors"
)

// SealingKey is an AES key in a token, which encrypts the sealing key of a node with CKM_AES_GCM.
// It shares the library with the keystores of the process.
type SealingKey struct {
	Module       string // path of the library
	Token, Label string // labels of the token and of the key
	// PIN returns the PIN for a login, or an error if no login may be tried.
	PIN func() (string, error)
	// BeforeLogin may be nil. It is called before the token gets the PIN, and an error prevents
	// that. settle is called only if the token has accepted the PIN, or was not there.
	BeforeLogin func() (settle func(isAccepted bool) error, err error)
	// OnWrongPIN is called when the token has rejected the PIN. If it returns nil, PIN must fail
	// until an operator has acted. Otherwise this process never tries that PIN again.
	OnWrongPIN func() error
}

// lastingError says that a token which works cannot decrypt a key.
type lastingError struct{ error }

func (e lastingError) Unwrap() error { return e.error }

// Lasting tells a node that another start would fail too.
func (lastingError) Lasting() {}

const sealingNonceSize = 12

// Wrap encrypts key. It returns the label of the token's key, a zero, a nonce and the ciphertext.
func (k SealingKey) Wrap(key []byte) ([]byte, error) {
	sealed, err := k.encrypt(key)
	if err != nil {
		return nil, err
	}
	return append([]byte(k.Label+"\x00"), sealed...), nil
}

// Unwrap decrypts a result of Wrap with the key that it names, which need not be k.Label. So a node
// can change to another key of its token.
func (k SealingKey) Unwrap(wrapped []byte) ([]byte, error) {
	label, sealed, _ := bytes.Cut(wrapped, []byte{0})
	if len(label) == 0 || len(sealed) <= sealingNonceSize {
		return nil, lastingError{errors.New("the sealing key that a token has encrypted is damaged")}
	}
	k.Label = string(label)
	return k.decrypt(sealed)
}
