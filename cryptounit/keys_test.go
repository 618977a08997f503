package cryptounit

import (
	"bytes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func TestImportKeyUnderTwoMasterKeys(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	s := c.rotateUntilCommitted()
	a, b := c.currentPattern(1), c.unit(1).Status().Registers.NewPattern
	material := bytes.Repeat([]byte{0x5a}, 32)
	pair, err := c.unit(1).ImportKey(c.keyHeader(1, UseStandard, order.KMS), material, a, b)
	if err != nil || len(pair) != 2 {
		t.Fatalf("got %d blobs, want 2 (%v)", len(pair), err)
	}
	for i, want := range []masterkey.Pattern{a, b} {
		h, err := ParseHeader(pair[i])
		if err != nil || h.Pattern != want.Short() {
			t.Errorf("blob %d does not name master key %v: %+v (%v)", i, want, h, err)
		}
		got, err := c.unit(2).Export(keyBlobFromHeader(pair[i]))
		if err != nil || !bytes.Equal(got, material) {
			t.Errorf("blob %d contains the key %x (%v)", i, got, err)
		}
	}
	s.activate()
	c.expectRejected(1, ErrPatternUnknown, func(u *Unit) error {
		_, err := u.ImportKey(c.keyHeader(1, UseRoot, order.KMS), material, a)
		return err
	})
}

// TestMakeKeysInOneBatch makes imported and generated keys under two master keys. If one key is
// invalid, MakeKeys must return no blobs.
func TestMakeKeysInOneBatch(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	c.rotateUntilCommitted()
	u := c.unit(1)
	a, b := c.currentPattern(1), u.Status().Registers.NewPattern
	imported := []byte("imported by a program, 32 bytes.")
	keys := []KeySpec{
		{Header: c.keyHeader(1, UseStandard, order.KMS), Material: imported},
		{Header: c.keyHeader(2, UseStandard, order.KMS), Size: 24},
		{Header: c.keyHeader(3, UseStandard, order.KMS), Size: 24},
	}
	blobs, err := u.MakeKeys(keys, a, b)
	if err != nil {
		t.Fatal(err)
	}
	generated := map[string]bool{}
	for i := range keys {
		var opened [2][]byte
		for j := range opened {
			if opened[j], err = u.Export(keyBlobFromHeader(blobs[i][j])); err != nil {
				t.Fatal(err)
			}
		}
		if !bytes.Equal(opened[0], opened[1]) || len(opened[0]) != keys[i].materialSize() {
			t.Errorf("key %d differs under the two master keys: %d and %d bytes", i, len(opened[0]), len(opened[1]))
		}
		if i == 0 && !bytes.Equal(opened[0], imported) {
			t.Error("the blob does not contain the imported key")
		}
		generated[string(opened[0])] = true
	}
	if len(generated) != len(keys) {
		t.Error("two generated keys are equal")
	}
	keys[2].Header.Owner = string(make([]byte, 256))
	if blobs, err := u.MakeKeys(keys, a); !errors.Is(err, ErrInvalidBlob) || blobs != nil {
		t.Errorf("one of the keys is invalid: got %d blobs and error %v, want ErrInvalidBlob", len(blobs), err)
	}
}

func TestNothingIsSealedUnderAnUncommittedKey(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	c.startOrder(order.Rotate, nil).accept().generate().load()
	b := c.unit(1).Status().Registers.NewPattern
	c.expectRejected(1, ErrPatternUnknown, func(u *Unit) error {
		_, err := u.GenerateKey(c.keyHeader(1, UseRoot, order.KMS), 32, b)
		return err
	})
}

func TestKeysRejectOtherUses(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u := c.unit(1)
	blobs := map[Use][]byte{}
	for _, use := range []Use{UseRoot, UseStandard, UseMAC, UseKEK, UseTransport} {
		blobs[use] = c.generateBlob(1, c.keyHeader(1, use, order.KMS))
	}
	operations := map[Use]func([]byte) error{
		UseRoot:     func(b []byte) error { _, _, err := u.Wrap(keyBlobFromHeader(b), []byte("x"), nil); return err },
		UseStandard: func(b []byte) error { _, err := u.Export(keyBlobFromHeader(b)); return err },
		UseMAC:      func(b []byte) error { _, err := u.MAC(keyBlobFromHeader(b), []byte("x")); return err },
	}
	for use, do := range operations {
		for of, blob := range blobs {
			switch err := do(blob); {
			case use == of && err != nil:
				t.Errorf("a key with use %d is rejected for that use: %v", use, err)
			case use != of && !errors.Is(err, ErrWrongUse):
				t.Errorf("the use %d with a key for %d: got error %v, want ErrWrongUse", use, of, err)
			}
		}
	}
	if _, err := u.Unwrap(keyBlobFromHeader(blobs[UseMAC]), make([]byte, 12), make([]byte, 16), nil); !errors.Is(err, ErrWrongUse) {
		t.Errorf("Unwrap with a MAC key: got error %v, want ErrWrongUse", err)
	}
}

func TestUnwrapRejectsForgedCiphertext(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, blob := c.unit(1), c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	iv, sealed, err := u.Wrap(keyBlobFromHeader(blob), []byte("data key"), []byte("aad"))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := u.Unwrap(keyBlobFromHeader(blob), iv, sealed, []byte("aad")); err != nil || string(got) != "data key" {
		t.Errorf("Unwrap returns %q (%v)", got, err)
	}
	for name, f := range map[string]func() ([]byte, error){
		"other aad": func() ([]byte, error) { return u.Unwrap(keyBlobFromHeader(blob), iv, sealed, []byte("dad")) },
		"other ciphertext": func() ([]byte, error) {
			return u.Unwrap(keyBlobFromHeader(blob), iv, invertBits(sealed), []byte("aad"))
		},
		"other iv": func() ([]byte, error) {
			return u.Unwrap(keyBlobFromHeader(blob), invertBits(iv), sealed, []byte("aad"))
		},
		"short iv": func() ([]byte, error) { return u.Unwrap(keyBlobFromHeader(blob), iv[1:], sealed, []byte("aad")) },
		"nothing":  func() ([]byte, error) { return u.Unwrap(keyBlobFromHeader(blob), iv, nil, []byte("aad")) },
		"other key": func() ([]byte, error) {
			return u.Unwrap(keyBlobFromHeader(c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))), iv, sealed, []byte("aad"))
		},
	} {
		if got, err := f(); !errors.Is(err, ErrNotAuthentic) || got != nil {
			t.Errorf("%s: got %q, %v; want ErrNotAuthentic", name, got, err)
		}
	}
}

func TestMACIsHMACSHA256(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	key := bytes.Repeat([]byte{3}, 32)
	blobs, err := c.unit(1).ImportKey(c.keyHeader(1, UseMAC, order.SystemInternal), key, c.currentPattern(1))
	if err != nil {
		t.Fatal(err)
	}
	got, err := c.unit(1).MAC(keyBlobFromHeader(blobs[0]), []byte("message"))
	m := hmac.New(sha256.New, key)
	m.Write([]byte("message"))
	if err != nil || len(got) != 1 || !bytes.Equal(got[0], m.Sum(nil)) {
		t.Errorf("MAC returns %x, which is not the HMAC-SHA-256 (%v)", got, err)
	}
}

func TestModifiedBlobIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	for i := range blob {
		bad := bytes.Clone(blob)
		bad[i] ^= 0x10
		if err := c.unit(1).Check(bad); !errors.Is(err, ErrInvalidBlob) && !errors.Is(err, ErrPatternUnknown) {
			t.Errorf("with byte %d changed: got error %v", i, err)
		}
	}
	for n := range blob {
		if err := c.unit(1).Check(blob[:n]); !errors.Is(err, ErrInvalidBlob) {
			t.Errorf("cut to %d bytes: got error %v, want ErrInvalidBlob", n, err)
		}
	}
	if err := c.unit(1).Check(append(bytes.Clone(blob), 0)); !errors.Is(err, ErrInvalidBlob) {
		t.Errorf("with one more byte: got error %v, want ErrInvalidBlob", err)
	}
}

func TestMakeKeysRejectsInvalidKeys(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	a := c.currentPattern(1)
	good := c.keyHeader(1, UseRoot, order.KMS)
	with := func(change func(*Header)) Header { h := good; change(&h); return h }
	for name, f := range map[string]func(*Unit) ([][]byte, error){
		"no material":       func(u *Unit) ([][]byte, error) { return u.ImportKey(good, nil, a) },
		"too much":          func(u *Unit) ([][]byte, error) { return u.ImportKey(good, make([]byte, MaxMaterial+1), a) },
		"no size":           func(u *Unit) ([][]byte, error) { return u.GenerateKey(good, 0, a) },
		"no master key":     func(u *Unit) ([][]byte, error) { return u.GenerateKey(good, 32) },
		"three master keys": func(u *Unit) ([][]byte, error) { return u.GenerateKey(good, 32, a, a, a) },
		"other instance": func(u *Unit) ([][]byte, error) {
			return u.GenerateKey(with(func(h *Header) { h.Instance[3] ^= 1 }), 32, a)
		},
		"unknown use": func(u *Unit) ([][]byte, error) {
			return u.GenerateKey(with(func(h *Header) { h.Use = UseTransit + 1 }), 32, a)
		},
		"unknown class": func(u *Unit) ([][]byte, error) { return u.GenerateKey(with(func(h *Header) { h.Class = 0 }), 32, a) },
		"long owner": func(u *Unit) ([][]byte, error) {
			return u.GenerateKey(with(func(h *Header) { h.Owner = string(make([]byte, 256)) }), 32, a)
		},
		"long attributes": func(u *Unit) ([][]byte, error) {
			return u.GenerateKey(with(func(h *Header) { h.Attributes = make([]byte, 1025) }), 32, a)
		},
	} {
		t.Run(name, func(t *testing.T) {
			c.expectRejected(1, ErrInvalidBlob, func(u *Unit) error { _, err := f(u); return err })
		})
	}
	// A unit without a master key makes no keys.
	empty := newTestInstance(t, 1, 1)
	empty.startOrder(order.Init, nil).accept()
	empty.expectRejected(1, ErrPatternUnknown, func(u *Unit) error { _, err := u.GenerateKey(good, 32, a); return err })
}

// TestSwappedBlobIsRejected checks that a blob is not used for another key, even if the unit can
// decrypt it. Otherwise somebody who can write to a disk could exchange two blobs.
func TestSwappedBlobIsRejected(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, blob := c.unit(1), c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	named := keyBlobFromHeader(blob)
	for what, change := range map[string]func(*KeyBlob){
		"another key":      func(s *KeyBlob) { s.Key[0]++ },
		"another version":  func(s *KeyBlob) { s.Version++ },
		"another material": func(s *KeyBlob) { s.Attributes = []byte{1, 3} },
		"no material":      func(s *KeyBlob) { s.Attributes = nil },
	} {
		asked := named
		change(&asked)
		if _, _, err := u.Wrap(asked, []byte("data key"), nil); !errors.Is(err, ErrBlobMismatch) {
			t.Errorf("%s: got error %v, want ErrBlobMismatch", what, err)
		}
	}
	if _, _, err := u.Wrap(named, []byte("data key"), nil); err != nil {
		t.Error(err)
	}
}

// TestTagGrantNeedsTheUnitsAdministrators checks that the unit authenticates an API key only if its
// own administrators ordered it.
func TestTagGrantNeedsTheUnitsAdministrators(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	key := keyBlobFromHeader(c.generateBlob(1, c.keyHeader(1, UseMAC, order.SystemInternal)))
	record := func(o *order.Order) ([]byte, error) { return append([]byte("record of "), o.Subject.APIKey...), nil }
	grant := func(change func(*order.Order)) *order.Order {
		o := c.draftOrder(order.GrantAPIKey)
		made, _, err := order.NewAPIKey("emergency")
		if err == nil {
			o.Subject.APIKey, err = made.Encode()
		}
		if err != nil {
			t.Fatal(err)
		}
		if change != nil {
			change(o)
		}
		return o
	}
	c.startOrder(order.Rotate, nil).accept() // another open order does not matter
	o := grant(nil)
	tag, err := c.unit(1).TagGrant(key, c.signOrder(o, 2), record)
	if err != nil {
		t.Fatal(err)
	}
	message, _ := record(o)
	if want, err := c.unit(1).MAC(key, message); err != nil || !bytes.Equal(tag, want[0]) {
		t.Errorf("%x is not the MAC of the record (%v)", tag, err)
	}
	list := newAdministrators(4, 1, 1)
	list.List = list.List[3:]
	digest, err := list.Digest()
	if err != nil {
		t.Fatal(err)
	}
	forged := c.signOrder(grant(func(o *order.Order) { o.Administrators = digest }), 0)
	if err := forged.Sign(administratorKeys()[3]); err != nil {
		t.Fatal(err)
	}
	for name, tc := range map[string]struct {
		signed order.SignedOrder
		want   error
	}{
		"one signature": {c.signOrder(grant(nil), 1), order.ErrTooFewSignatures},
		"other administrators, as a changed disk could have": {forged, order.ErrAdministratorsMismatch},
		"another kind":                   {c.signOrder(c.draftOrder(order.Rotate), 2), ErrOrderForeign},
		"another cluster":                {c.signOrder(grant(func(o *order.Order) { o.Cluster[0] ^= 2 }), 2), ErrOrderForeign},
		"the number of an earlier order": {c.signOrder(grant(func(o *order.Order) { o.Number = 1 }), 2), ErrOrderNumber},
		"an expired order":               {c.signOrder(grant(func(o *order.Order) { o.NotAfter = c.now.Add(-time.Hour) }), 2), ErrOrderExpired},
	} {
		t.Run(name, func(t *testing.T) {
			c.expectRejected(1, tc.want, func(u *Unit) error {
				_, err := u.TagGrant(key, tc.signed, record)
				return err
			})
		})
	}
}

// faultyAEAD encrypts the first correctSeals messages correctly. After that, it calls faultySeal.
type faultyAEAD struct {
	cipher.AEAD
	correctSeals int
	faultySeal   func(dst, nonce, plaintext, additional []byte) []byte
}

func (w *faultyAEAD) Seal(dst, nonce, plaintext, additional []byte) []byte {
	if w.correctSeals > 0 {
		w.correctSeals--
		return w.AEAD.Seal(dst, nonce, plaintext, additional)
	}
	return w.faultySeal(dst, nonce, plaintext, additional)
}

// TestMakeKeysDecryptsEachBlobAgain checks that MakeKeys returns no blobs if one of them cannot be
// decrypted to the same key.
func TestMakeKeysDecryptsEachBlobAgain(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	c.rotateUntilCommitted()
	u := c.unit(1)
	under := []masterkey.Pattern{c.currentPattern(1), u.Status().Registers.NewPattern}
	keys := []KeySpec{
		{Header: c.keyHeader(1, UseRoot, order.KMS), Material: bytes.Repeat([]byte{1}, 32)},
		{Header: c.keyHeader(2, UseRoot, order.KMS), Material: bytes.Repeat([]byte{2}, 32)},
	}
	makeWith := func(wrong func(right cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte) (*keyMaker, error) {
		m := &keyMaker{masterKeys: [2]*secret{u.content.currentKey, u.content.newKey}, blobs: [][][]byte{{nil, nil}, {nil, nil}}}
		ciphers, err := m.ciphersFor(1, purposeBlob)
		if err != nil {
			t.Fatal(err)
		}
		sealer := ciphers.sealer
		right := sealer.aead
		sealer.aead = &faultyAEAD{right, 1, func(dst, nonce, plaintext, additional []byte) []byte {
			return wrong(right, dst, nonce, plaintext, additional)
		}}
		return m, m.makeAll(keys, under)
	}
	for what, wrong := range map[string]func(right cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte{
		"a bit of the ciphertext is wrong": func(right cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte {
			sealed := right.Seal(dst, nonce, plaintext, additional)
			sealed[len(dst)] ^= 1
			return sealed
		},
		"another key was encrypted": func(right cipher.AEAD, dst, nonce, plaintext, additional []byte) []byte {
			return right.Seal(dst, nonce, bytes.Repeat([]byte{3}, len(plaintext)), additional)
		},
		"the header was left out": func(right cipher.AEAD, dst, nonce, plaintext, _ []byte) []byte {
			return right.Seal(dst, nonce, plaintext, nil)
		},
	} {
		m, err := makeWith(wrong)
		if !errors.Is(err, ErrContentMismatch) || m.blobs[1][1] != nil {
			t.Errorf("%s: got error %v, want ErrContentMismatch", what, err)
		}
	}
	if _, err := makeWith(cipher.AEAD.Seal); err != nil {
		t.Errorf("with a correct cipher: %v", err)
	}
}
