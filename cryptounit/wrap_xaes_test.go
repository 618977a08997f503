package cryptounit

import (
	"bytes"
	"encoding/hex"
	"errors"
	"runtime"
	"testing"

	"tumbler/cryptounit/order"
)

// The ciphertexts are from Python's package cryptography: HKDFExpand, CMAC and AESGCM.
func TestWrapXAES(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, aad := c.unit(1), []byte("aad")
	want := func(err, target error) {
		t.Helper()
		if !errors.Is(err, target) {
			t.Fatalf("the error is %v, want %v", err, target)
		}
	}
	for size, known := range map[int]string{
		16: "318ad45d2800e547a58f23a78e9c186bdd969d7f2ee1",
		24: "401abffb914f2df2e1b5c2e642e001972054e323a4b2",
		32: "90079f4aa2e2c9ff2a3755fcdc4be79ab8149ac6c810",
	} {
		material := bytes.Repeat([]byte{7}, size)
		blobs, err := u.ImportKey(c.keyHeader(1, UseRoot, order.KMS), material, u.content.Registers.CurrentPattern)
		want(err, nil)
		key := keyBlobFromHeader(blobs[0])
		ciphertext, _ := hex.DecodeString(known)
		plaintext, err := u.UnwrapXAES(key, []byte("ABCDEFGHIJKLMNOPQRSTUVWX"), ciphertext, aad)
		want(err, nil)
		if string(plaintext) != "secret" {
			t.Errorf("the plaintext is %q", plaintext)
		}

		nonce, ciphertext, err := u.WrapXAES(key, plaintext, aad)
		want(err, nil)
		_, err = u.UnwrapXAES(key, nonce, ciphertext, aad)
		want(err, nil)
		second, _, err := u.WrapXAES(key, plaintext, aad)
		want(err, nil)
		for _, wrong := range [][]byte{second, nonce[:11], append(nonce, 0)} {
			_, err = u.UnwrapXAES(key, wrong, ciphertext, aad)
			want(err, ErrNotAuthentic)
		}
	}
	_, _, err := u.WrapXAES(keyBlobFromHeader(c.generateBlob(1, c.keyHeader(1, UseStandard, order.KMS))), nil, nil)
	want(err, ErrWrongUse)
}

// A wrap key that is still in memory serves only the blob from which it was derived.
func TestRecentWrapKeyServesOnlyItsBlob(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, h := c.unit(1), c.keyHeader(1, UseRoot, order.KMS)
	blob, twin := c.generateBlob(1, h), c.generateBlob(1, h)
	recent, err := u.content.wrapKeyOf(h, blob)
	if err != nil {
		t.Fatal(err)
	}
	defer runtime.KeepAlive(recent)
	if again, _ := u.content.wrapKeyOf(h, blob); again != recent {
		t.Error("the key was derived again")
	}
	nonce, ciphertext, err := u.WrapXAES(keyBlobFromHeader(blob), []byte("secret"), nil)
	if err != nil {
		t.Fatal(err)
	}
	for i := range blob {
		damaged := keyBlobFromHeader(bytes.Clone(blob))
		damaged.Blob[i] ^= 1
		if _, err := u.UnwrapXAES(damaged, nonce, ciphertext, nil); err == nil {
			t.Errorf("the blob works although its byte %d is changed", i)
		}
	}
	if _, err := u.UnwrapXAES(keyBlobFromHeader(twin), nonce, ciphertext, nil); !errors.Is(err, ErrNotAuthentic) {
		t.Errorf("another key with the same header gives the error %v", err)
	}
}

func TestWrapKeyEndsWithTheNextCollection(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, h := c.unit(1), c.keyHeader(1, UseRoot, order.KMS)
	if _, _, err := u.WrapXAES(keyBlobFromHeader(c.generateBlob(1, h)), nil, nil); err != nil {
		t.Fatal(err)
	}
	runtime.GC()
	if recent := &u.content.currentKey.subkeys.wrapping; len(recent.keys) != 1 || recent.get(h) != nil {
		t.Errorf("the unit has %d entries, and should have one whose key is gone", len(recent.keys))
	}
}
