//go:build !(plantedkeys && unsealed)

package workstation

import (
	"bytes"
	"crypto/fips140"
	"errors"
	"fmt"
	"io"

	"filippo.io/age"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/order"
)

// The leak test replaces this file by sealing_testbuild.go, to show that its search finds
// unencrypted keys.

// seal encrypts a secret as an age file with one scrypt recipient. FIPS 140-3 approves neither
// scrypt nor ChaCha20-Poly1305, so seal and unseal are exempt from strict mode.
func (f *Dir) seal(secret []byte, password string) (sealed []byte, err error) {
	fips140.WithoutEnforcement(func() { sealed, err = encryptAge(secret, password, f.workFactor) })
	return sealed, err
}

func unseal(sealed []byte, password string) (secret []byte, err error) {
	fips140.WithoutEnforcement(func() { secret, err = decryptAge(sealed, password) })
	return secret, err
}

func encryptAge(secret []byte, password string, workFactor int) ([]byte, error) {
	recipient, err := age.NewScryptRecipient(password)
	if err != nil {
		return nil, err
	}
	recipient.SetWorkFactor(workFactor)
	var sealed bytes.Buffer
	w, err := age.Encrypt(&sealed, recipient)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(secret); err != nil {
		return nil, err
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	return sealed.Bytes(), nil
}

func decryptAge(sealed []byte, password string) ([]byte, error) {
	if password == "" {
		return nil, ErrWrongPassword
	}
	identity, err := age.NewScryptIdentity(password)
	if err != nil {
		return nil, err
	}
	identity.SetMaxWorkFactor(MaxWorkFactor)
	r, err := age.Decrypt(bytes.NewReader(sealed), identity)
	var none *age.NoIdentityMatchError
	if errors.As(err, &none) {
		return nil, ErrWrongPassword
	}
	if err != nil {
		return nil, fmt.Errorf("the file is damaged: %w: restore it from a backup", err)
	}
	secret, err := io.ReadAll(io.LimitReader(r, 1<<16))
	if err != nil {
		return nil, fmt.Errorf("the file is damaged: %w: restore it from a backup", err)
	}
	return secret, nil
}

// sealPart encrypts a key part for an importer key.
func sealPart(suite order.Suite, importerKey, info, part []byte) ([]byte, error) {
	return importer.Seal(suite, importerKey, info, part)
}
