package sealing

import (
	"bytes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
)

// Device is hardware that encrypts sealing keys. A result of Wrap has less than 32 KiB. An error
// counts as temporary, unless it has a method Lasting.
type Device interface {
	Wrap(key []byte) ([]byte, error)
	Unwrap(wrapped []byte) ([]byte, error)
}

var errDamaged = errors.New("the encrypted key of the crypto unit's file is damaged")

// lastingError says that a device which works cannot decrypt a key.
type lastingError struct{ error }

func (e lastingError) Unwrap() error { return e.error }
func (lastingError) Lasting()        {}

type temporaryError struct{ error }

func (e temporaryError) Unwrap() error { return e.error }

// IsTemporary reports whether err comes from a device or a transit engine, and may end by itself.
// Such an error says nothing about the unit's file.
func IsTemporary(err error) bool { return errors.As(err, new(temporaryError)) }

// deviceError marks an error of a Device for IsTemporary. Devices fail in more ways than a list
// could name, and a needless restart does less harm than a node that stays down.
func deviceError(err error) error {
	if errors.As(err, new(interface{ Lasting() })) || errors.Is(err, ErrPINRejected) {
		return err
	}
	return temporaryError{err}
}

// appendField appends the length of a field in 2 bytes, and the field.
func appendField(to, field []byte) []byte {
	return append(binary.BigEndian.AppendUint16(to, uint16(len(field))), field...)
}

// cutField reads what appendField has written.
func cutField(data []byte) (field, rest []byte, ok bool) {
	if len(data) < 2 || int(binary.BigEndian.Uint16(data)) > len(data)-2 {
		return nil, nil, false
	}
	end := 2 + int(binary.BigEndian.Uint16(data))
	return data[2:end], data[end:], true
}

// SealWithTPM makes a sealing key for Seal, and has Sealer.TPM encrypt it. The Sealer must not be
// in use yet.
func (s *Sealer) SealWithTPM() error { return s.sealWithDevice(sealedByTPM, s.TPM) }

// SealWithToken is like SealWithTPM, for Sealer.Token.
func (s *Sealer) SealWithToken() error { return s.sealWithDevice(sealedByToken, s.Token) }

func (s *Sealer) sealWithDevice(format byte, device Device) error {
	key := make([]byte, KeySize)
	defer clear(key)
	rand.Read(key)
	wrapped, err := device.Wrap(key)
	if err != nil {
		return deviceError(err)
	}
	// With a device that only encrypts, the node would replace its file by one that never opens.
	back, err := device.Unwrap(wrapped)
	defer clear(back)
	if err == nil && !bytes.Equal(back, key) {
		err = errors.New("it returns another key")
	}
	if err != nil {
		return fmt.Errorf("the device does not decrypt what it has encrypted, so nothing was sealed with it: %w", deviceError(err))
	}
	s.header = string(appendField([]byte{format}, wrapped))
	s.wrappedKeys[s.header], err = newCipher(key)
	return err
}

func (s *Sealer) openWithDevice(sealed []byte) ([]byte, error) {
	device, missing := s.TPM, "a TPM has sealed the crypto unit's file: give that TPM as sealing.tpm_device"
	if sealed[0] == sealedByToken {
		device, missing = s.Token, "a PKCS #11 token has sealed the crypto unit's file: give that token as sealing.pkcs11"
	}
	if device == nil {
		return nil, errors.New(missing)
	}
	wrapped, rest, ok := cutField(sealed[1:])
	if !ok {
		return nil, errDamaged
	}
	return s.openWithWrappedKey(sealed, rest, func() (cipher.AEAD, error) {
		key, err := device.Unwrap(wrapped)
		if err != nil {
			return nil, deviceError(err)
		}
		defer clear(key)
		return newCipher(key)
	})
}

// BorrowKey lets s open the files that running writes without their device, if a spare key opens
// them too. So a node whose device has failed can still check its backups. s must not be in use
// yet.
func (s *Sealer) BorrowKey(running *Sealer) {
	running.mu.Lock()
	defer running.mu.Unlock()
	if running.Spare != nil && running.header != "" && running.header[0] != sealedByTransitKey {
		s.wrappedKeys[running.header] = running.wrappedKeys[running.header]
	}
}
