//go:build cgo

package pkcs11

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/keystore"

	p11 "github.com/miekg/pkcs11"
)

const (
	sealingTimeout = 20 * time.Second // for one call
	sealingTagBits = 128
)

func (k SealingKey) encrypt(plain []byte) ([]byte, error) {
	plain = bytes.Clone(plain) // see module.run
	return k.use("encrypting", func(t *token, key p11.ObjectHandle) ([]byte, error) {
		defer clear(plain)
		nonce := make([]byte, sealingNonceSize)
		rand.Read(nonce)
		params := p11.NewGCMParams(nonce, nil, sealingTagBits)
		defer params.Free()
		if err := t.library.EncryptInit(t.session, []*p11.Mechanism{p11.NewMechanism(p11.CKM_AES_GCM, params)}, key); err != nil {
			return nil, err
		}
		sealed, err := t.library.Encrypt(t.session, plain)
		return append(params.IV(), sealed...), err // some tokens replace the nonce
	})
}

func (k SealingKey) decrypt(sealed []byte) ([]byte, error) {
	return k.use("decrypting", func(t *token, key p11.ObjectHandle) ([]byte, error) {
		params := p11.NewGCMParams(sealed[:sealingNonceSize], nil, sealingTagBits)
		defer params.Free()
		if err := t.library.DecryptInit(t.session, []*p11.Mechanism{p11.NewMechanism(p11.CKM_AES_GCM, params)}, key); err != nil {
			return nil, err
		}
		plain, err := t.library.Decrypt(t.session, sealed[sealingNonceSize:])
		if err != nil {
			return nil, fmt.Errorf("%w: check that this key has sealed the file, and not another one with its label", err)
		}
		return plain, nil
	})
}

// use calls f with the key. Unless a keystore uses the library, it stops the library afterwards, so
// that each call shows whether a new process could log in.
func (k SealingKey) use(what string, f func(*token, p11.ObjectHandle) ([]byte, error)) ([]byte, error) {
	opened, err := open(k.Module, k.Token, "")
	if err != nil {
		return nil, fmt.Errorf("cannot find the PKCS #11 module %s: correct sealing.pkcs11.module", k.Module)
	}
	defer func() { _ = opened.Close() }() // it fails only if the library hangs
	ctx, cancel := context.WithTimeout(context.Background(), sealingTimeout)
	defer cancel()
	var result []byte
	_, err = opened.(*store).useAfter(ctx, k.logIn, func(t *token) (none keystore.Holding, _ error) {
		keys, err := t.find(ctx, p11.CKA_LABEL, k.Label)
		if err != nil {
			return none, err
		}
		if len(keys) != 1 {
			return none, fmt.Errorf("it has %d secret keys with the label %.64q, and needs one: see docs/operate/sealing.md", len(keys), k.Label)
		}
		return none, call(ctx, fmt.Sprintf("%s with CKM_AES_GCM and the key %.64q", what, k.Label), func() (err error) {
			result, err = f(t, keys[0])
			return err
		})
	})
	for _, kind := range []error{keystore.ErrConfiguration, keystore.ErrUnreachable} {
		if errors.Is(err, kind) { // its text is about keystores
			err = errors.New(strings.TrimPrefix(err.Error(), kind.Error()+": "))
		}
	}
	if err != nil {
		return nil, fmt.Errorf("the PKCS #11 token %q: %w", k.Token, err)
	}
	return result, nil
}

// logIn runs while the library is held, so no second login comes between a wrong PIN and
// OnWrongPIN.
func (k SealingKey) logIn(t *token) error {
	pin, err := k.PIN()
	if err != nil {
		return err
	}
	if err := t.logIn(pin); !errors.Is(err, errWrongPIN) {
		return err
	}
	if err := k.OnWrongPIN(); err != nil {
		return err
	}
	delete(t.pins.accepted, digestOf(pin)) // the operator may give the token this PIN
	_, err = k.PIN()                       // its error says what to do
	return cmp.Or(err, errWrongPIN)
}
