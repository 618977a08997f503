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
	"sync/atomic"
	"time"

	"tumbler/internal/retry"
	"tumbler/keystore"

	p11 "github.com/miekg/pkcs11"
)

const (
	sealingTimeout = 20 * time.Second // for one call
	sealingTagBits = 128
	// The pause before a node looks for its token again doubles from the first to the last one.
	firstPause, lastPause = 20 * time.Millisecond, 320 * time.Millisecond
	maxTries              = 6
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
		const aeadDecryptFailed = 0x35 // CKR_AEAD_DECRYPT_FAILED of PKCS #11 3.0
		if is(err, p11.CKR_ENCRYPTED_DATA_INVALID, p11.CKR_ENCRYPTED_DATA_LEN_RANGE, aeadDecryptFailed) {
			err = lastingError{err}
		}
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
	_, err = k.useWhenPresent(ctx, opened.(*store), func(t *token) (none keystore.Holding, _ error) {
		keys, err := t.find(ctx, p11.CKA_LABEL, k.Label)
		if err != nil {
			return none, err
		}
		if len(keys) != 1 {
			return none, lastingError{fmt.Errorf("it has %d secret keys with the label %.64q, and needs one: see docs/operate/sealing.md", len(keys), k.Label)}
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

// useWhenPresent is like store.use, but tries again if it has not come as far as C_Login. SoftHSM2
// hides a token for a moment while another process logs in.
func (k SealingKey) useWhenPresent(ctx context.Context, s *store, f func(*token) (keystore.Holding, error)) (keystore.Holding, error) {
	var hasTried atomic.Bool // see module.run
	guard := func(logIn func() error) error {
		hasTried.Store(true)
		return k.guard(logIn)
	}
	backoff := retry.Backoff{First: firstPause, Longest: lastPause}
	for tries := 1; ; tries++ {
		h, err := s.useAfter(ctx, func(t *token) error { return k.logIn(t, guard) }, func(t *token) (keystore.Holding, error) {
			hasTried.Store(true) // an earlier login may still hold, and f must run only once
			return f(t)
		})
		if hasTried.Load() || !errors.Is(err, keystore.ErrUnreachable) || ctx.Err() != nil || tries == maxTries {
			return h, err
		}
		time.Sleep(backoff.Pause(tries))
	}
}

// logIn runs while the library is held, so no second login comes between a wrong PIN and
// OnWrongPIN.
func (k SealingKey) logIn(t *token, guard func(logIn func() error) error) error {
	pin, err := k.PIN()
	if err != nil {
		return err
	}
	if err := t.logIn(pin, guard); !errors.Is(err, errWrongPIN) {
		return err
	}
	if err := k.OnWrongPIN(); err != nil {
		return err
	}
	delete(t.pins.accepted, digestOf(pin)) // the operator may give the token this PIN
	_, err = k.PIN()                       // its error says what to do
	return cmp.Or(err, errWrongPIN)
}

// guard calls logIn, which is C_Login, as BeforeLogin describes.
func (k SealingKey) guard(logIn func() error) error {
	if k.BeforeLogin == nil {
		return logIn()
	}
	settle, err := k.BeforeLogin()
	if err != nil {
		return err
	}
	if err = logIn(); err == nil || is(err, p11.CKR_DEVICE_REMOVED, p11.CKR_TOKEN_NOT_PRESENT, p11.CKR_SESSION_HANDLE_INVALID) {
		return errors.Join(err, settle(err == nil))
	}
	return err
}
