package cryptounit

import (
	"bytes"
	"encoding/asn1"
	"encoding/binary"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// A held blob is what a program keeps for GREP11, which has no state: a key, or the state of an
// operation. It is encrypted with an EP11 subkey, which is a subkey of a master key. It consists of
//   - for a public key or domain parameters: their DER, which is a sequence, so that programs can
//     read them
//   - kind and format, in one byte each
//   - the first half of the master key's verification pattern, and the id of the key, in 16 bytes
//     each
//   - length of the operation's key (2 bytes) and that key: a held blob or a reference. Only a
//     state has one
//   - nonce (24 bytes), ciphertext, and tag (16 bytes)
//
// All bytes before the nonce are authenticated.
type heldBlob struct {
	der     []byte
	kind    byte
	pattern [masterkey.ShortPatternSize]byte
	id      order.ID
	key     []byte
	sealed  []byte // nonce, ciphertext and tag
}

// The first byte of a held blob. A reference and a blob of the key store begin with other bytes.
const (
	kindOfKey   = 'K'
	kindOfState = 'S'
	derSequence = 0x30
)

const (
	heldFormat     = 1
	heldHeaderSize = 2 + masterkey.ShortPatternSize + 16 + 2
	// MaxHeldKeySize is the largest size of a key's held blob, in bytes. It is MAX_BLOB_SIZE of
	// EP11.
	MaxHeldKeySize = 9216
)

var errNoBlob = ck.CKR_IBM_BLOB_ERROR.With("this is no key or state that Tumbler has made, or it was changed")

// header returns the bytes before the nonce.
func (h *heldBlob) header() []byte {
	return slices.Concat(h.der, []byte{h.kind, heldFormat}, h.pattern[:], h.id[:], binary.BigEndian.AppendUint16(nil, uint16(len(h.key))), h.key)
}

// parseHeldBlob splits a held blob into its parts, which may be forged.
func parseHeldBlob(b []byte) (h heldBlob, err error) {
	if len(b) > 0 && b[0] == derSequence {
		var der asn1.RawValue
		if b, err = asn1.Unmarshal(b, &der); err != nil {
			return h, errNoBlob
		}
		h.der = der.FullBytes
	}
	if len(b) < heldHeaderSize || b[0] != kindOfKey && b[0] != kindOfState || b[1] != heldFormat {
		return h, errNoBlob
	}
	end := heldHeaderSize + int(binary.BigEndian.Uint16(b[heldHeaderSize-2:]))
	if len(b) < end+xaesOverhead {
		return h, errNoBlob
	}
	h.kind, h.key, h.sealed = b[0], b[heldHeaderSize:end], b[end:]
	copy(h.pattern[:], b[2:])
	copy(h.id[:], b[2+len(h.pattern):])
	return h, nil
}

// withEP11Subkey calls f in inSecret with the EP11 subkey of a master key. retired is the blob of
// that key, or nil if the master key is in a register.
func (u *Unit) withEP11Subkey(pattern [masterkey.ShortPatternSize]byte, retired *KeyBlob, f func(key []byte) error) (err error) {
	if retired != nil {
		return u.withKeyBlob(*retired, func(h Header, key []byte) error {
			if h.Use != UseSubkey {
				return errorf(ErrWrongUse, "it is not an EP11 subkey")
			}
			return f(key)
		})
	}
	return u.withRegister(pattern, func(register *secret) (err error) {
		inSecret(func() {
			var key *secret
			if key, err = register.subkey(purposeEP11); err == nil {
				err = f(key.bytes)
			}
		})
		return err
	})
}

// withRegister calls f with the master key that has this pattern.
func (u *Unit) withRegister(pattern [masterkey.ShortPatternSize]byte, f func(*secret) error) error {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return u.stopped
	}
	register, err := u.content.keyForPattern(pattern)
	if err != nil {
		return err
	}
	return f(register)
}

// EP11Subkey returns the EP11 subkey of a master key in a register, as the material of a blob with
// UseSubkey. With that blob, the unit can still decrypt what programs hold when the master key is
// gone. The EP11 subkey reveals nothing about the master key, or about the key store.
func (u *Unit) EP11Subkey(pattern [masterkey.ShortPatternSize]byte) (m *HiddenMaterial, err error) {
	err = u.withEP11Subkey(pattern, nil, func(key []byte) error {
		m = hide(UseSubkey, bytes.Clone(key))
		return nil
	})
	return m, err
}

// prepareSubkey has the source store the EP11 subkey of a master key that is in use. For an earlier
// master key it returns the stored one, for withEP11Subkey.
func (e EP11) prepareSubkey(pattern [masterkey.ShortPatternSize]byte) (retired *KeyBlob, err error) {
	if isInUse, err := e.Source.StoreSubkeyIfInUse(pattern); isInUse || err != nil {
		return nil, err
	}
	stored, err := e.Source.RetiredSubkey(pattern)
	return &stored, err
}

// sealHeld returns the held blob h with this plaintext, under the master key for new blobs.
func (e EP11) sealHeld(h heldBlob, plaintext func() []byte) (blob []byte, err error) {
	h.pattern = e.Under
	if _, err := e.prepareSubkey(h.pattern); err != nil {
		return nil, err
	}
	blob = h.header()
	err = e.Unit.withEP11Subkey(h.pattern, nil, func(key []byte) error {
		sealed, err := sealXAES(key, plaintext(), blob)
		blob = append(blob, sealed...)
		return err
	})
	if err == nil && h.kind == kindOfKey && len(blob) > MaxHeldKeySize {
		return nil, ck.CKR_DEVICE_MEMORY.With("the blob would have %d bytes, and at most %d are allowed", len(blob), MaxHeldKeySize)
	}
	return blob, err
}

// openHeld returns the plaintext of a held blob, which only code in inSecret may use. retired is
// what prepareSubkey has returned for it.
func (e EP11) openHeld(h heldBlob, retired *KeyBlob) (plaintext []byte, err error) {
	err = e.Unit.withEP11Subkey(h.pattern, retired, func(key []byte) error {
		if plaintext, err = openXAES(key, h.sealed, h.header()); err != nil {
			return errNoBlob
		}
		return nil
	})
	return plaintext, err
}

// parseAndPrepareSubkey splits a held blob of this kind, and calls prepareSubkey for it.
func (e EP11) parseAndPrepareSubkey(blob []byte, kind byte) (h heldBlob, retired *KeyBlob, err error) {
	if h, err = parseHeldBlob(blob); err != nil || h.kind != kind {
		return h, nil, errNoBlob
	}
	retired, err = e.prepareSubkey(h.pattern)
	return h, retired, err
}

// Rewrap returns a held key or state under the master key for new blobs.
func (e EP11) Rewrap(blob []byte) ([]byte, error) {
	h, err := parseHeldBlob(blob)
	if err != nil {
		return nil, err
	}
	retired, err := e.prepareSubkey(h.pattern)
	if err != nil {
		return nil, err
	}
	plaintext, err := e.openHeld(h, retired)
	if err == nil && len(h.key) > 0 && !ck.IsReference(h.key) {
		h.key, err = e.Rewrap(h.key)
	}
	if err != nil {
		return nil, err
	}
	e.Source.RecordKeyUse(h.id)
	return e.sealHeld(h, func() []byte { return plaintext })
}

// HeldPattern returns the short pattern of the master key that a held blob names. ok is false if
// the bytes are no held blob.
func HeldPattern(blob []byte) (pattern [masterkey.ShortPatternSize]byte, ok bool) {
	h, err := parseHeldBlob(blob)
	return h.pattern, err == nil
}
