package keywrap

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"encoding/hex"
	"slices"
	"strings"
	"testing"
)

func unhex(t testing.TB, text string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(text, " ", ""))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func newKEK(t testing.TB, text string) cipher.Block {
	t.Helper()
	kek, err := aes.NewCipher(unhex(t, text))
	if err != nil {
		t.Fatal(err)
	}
	return kek
}

const (
	kek3394 = "000102030405060708090A0B0C0D0E0F101112131415161718191A1B1C1D1E1F"
	kek5649 = "5840df6e29b02af1ab493b705bf16ea1ae8338f4dcc176a8"
)

// TestVectorsOfRFC3394 has the examples of section 4.
func TestVectorsOfRFC3394(t *testing.T) {
	const data = "00112233445566778899AABBCCDDEEFF000102030405060708090A0B0C0D0E0F"
	for _, v := range []struct {
		kekBits, keyBits int
		wrapped          string
	}{
		{128, 128, "1FA68B0A8112B447 AEF34BD8FB5A7B82 9D3E862371D2CFE5"},
		{192, 128, "96778B25AE6CA435 F92B5B97C050AED2 468AB8A17AD84E5D"},
		{256, 128, "64E8C3F9CE0F5BA2 63E9777905818A2A 93C8191E7D6E8AE7"},
		{192, 192, "031D33264E15D332 68F24EC260743EDC E1C6C7DDEE725A93 6BA814915C6762D2"},
		{256, 192, "A8F9BC1612C68B3F F6E6F4FBE30E71E4 769C8B80A32CB895 8CD5D17D6B254DA1"},
		{256, 256, "28C9F404C4B810F4 CBCCB35CFB87F826 3F5786E2D80ED326 CBC7F0E71A99F43B" +
			"FB988B9B7A02DD21"},
	} {
		kek, key := newKEK(t, kek3394[:v.kekBits/4]), unhex(t, data[:v.keyBits/4])
		wrapped := Wrap(kek, DefaultIV(), key)
		if got, ok := Unwrap(kek, DefaultIV(), wrapped); !ok || !bytes.Equal(got, key) {
			t.Errorf("%s is unwrapped as %x, %t", v.wrapped, got, ok)
		}
		if !bytes.Equal(wrapped, unhex(t, v.wrapped)) {
			t.Errorf("%x is wrapped as %x, want %s", key, wrapped, v.wrapped)
		}
		if _, ok := Unwrap(kek, IV{}, wrapped); ok {
			t.Errorf("%s is unwrapped with another initial value", v.wrapped)
		}
	}
}

// TestVectorsOfRFC5649 has the examples of section 6.
func TestVectorsOfRFC5649(t *testing.T) {
	kek := newKEK(t, kek5649)
	for _, v := range []struct{ key, wrapped string }{
		{"c37b7e6492584340 bed1220780894115 5068f738",
			"138bdeaa9b8fa7fc 61f97742e72248ee 5ae6ae5360d1ae6a 5f54f373fa543b6a"},
		{"466f7250617369", "afbeb0f07dfbf541 9200f2ccb50bb24f"},
	} {
		wrapped := WrapPadded(kek, unhex(t, v.key))
		if got, ok := UnwrapPadded(kek, wrapped); !ok || !bytes.Equal(got, unhex(t, v.key)) {
			t.Errorf("%s is unwrapped as %x, %t", v.wrapped, got, ok)
		}
		if !bytes.Equal(wrapped, unhex(t, v.wrapped)) {
			t.Errorf("%s is wrapped as %x, want %s", v.key, wrapped, v.wrapped)
		}
	}
}

func TestUnwrapPaddedChecksTheSizeAndThePadding(t *testing.T) {
	kek, key := newKEK(t, kek5649), slices.Concat(bytes.Repeat([]byte{1}, 15), make([]byte, 9))
	for name, wrapped := range map[string][]byte{
		"another initial value":    Wrap(kek, IV{7: 24}, key),
		"padding that is not zero": Wrap(kek, paddedIV(14), key[:16]),
		"too much padding":         Wrap(kek, paddedIV(16), key),
		"a size beyond the end":    Wrap(kek, paddedIV(25), key),
		"the largest size":         Wrap(kek, paddedIV(-1), key),
		"a size of zero":           Wrap(kek, paddedIV(0), make([]byte, 16)),
	} {
		if got, ok := UnwrapPadded(kek, wrapped); ok {
			t.Errorf("%s: unwrapped as %x", name, got)
		}
	}
}

// watchedKEK remembers the buffer into which it decrypts.
type watchedKEK struct {
	cipher.Block
	buffer []byte
}

func (w *watchedKEK) Decrypt(dst, src []byte) {
	w.buffer = dst[:cap(dst)]
	w.Block.Decrypt(dst, src)
}

func TestARejectedKeyIsErased(t *testing.T) {
	kek := &watchedKEK{Block: newKEK(t, kek3394)}
	wrapped := Wrap(kek, IV{1}, bytes.Repeat([]byte{1}, 32))
	if Unwrap(kek, DefaultIV(), wrapped); slices.Max(kek.buffer) != 0 {
		t.Errorf("Unwrap leaves %x", kek.buffer)
	}
	if UnwrapPadded(kek, wrapped); slices.Max(kek.buffer) != 0 {
		t.Errorf("UnwrapPadded leaves %x", kek.buffer)
	}
}

// FuzzUnwrap checks that an unwrapped key is wrapped to the same bytes.
func FuzzUnwrap(f *testing.F) {
	kek := newKEK(f, kek3394)
	for size := range 42 {
		f.Add(make([]byte, size))
		f.Add(WrapPadded(kek, make([]byte, size+1)))
	}
	f.Add(Wrap(kek, DefaultIV(), make([]byte, 32)))
	f.Fuzz(func(t *testing.T, wrapped []byte) {
		key, ok := Unwrap(kek, DefaultIV(), wrapped)
		if ok && !bytes.Equal(Wrap(kek, DefaultIV(), key), wrapped) {
			t.Errorf("Unwrap accepts %x", wrapped)
		}
		key, ok = UnwrapPadded(kek, wrapped)
		if ok && !bytes.Equal(WrapPadded(kek, key), wrapped) {
			t.Errorf("UnwrapPadded accepts %x", wrapped)
		}
	})
}
