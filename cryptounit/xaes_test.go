package cryptounit

import (
	"bytes"
	"crypto/sha3"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"math"
	"testing"

	"tumbler/tests/fixtures/level"
)

// TestXAESMatchesTheAccumulatedVector encrypts 10,000 random messages, and compares a hash of the
// results with the one in the specification.
func TestXAESMatchesTheAccumulatedVector(t *testing.T) {
	rng, digest := sha3.NewSHAKE128(), sha3.NewSHAKE128()
	read := func(n int) []byte {
		b := make([]byte, n)
		rng.Read(b)
		return b
	}
	for range 10_000 {
		key, nonce := read(xaesKeySize), read(xaesNonceSize)
		plaintext := read(int(read(1)[0]))
		aad := read(int(read(1)[0]))
		sealed := sealWithNonce(t, key, nonce, plaintext, aad)
		digest.Write(sealed)
		opened, err := openXAES(key, append(nonce, sealed...), aad)
		if err != nil || !bytes.Equal(opened, plaintext) {
			t.Fatalf("the message is decrypted as %x (%v)", opened, err)
		}
	}
	var sum [32]byte
	digest.Read(sum[:])
	const want = "e6b9edf2df6cec60c8cbd864e2211b597fb69a529160cd040d56c0c210081939"
	if hex.EncodeToString(sum[:]) != want {
		t.Errorf("the hash of all results is %x, want %s", sum, want)
	}
}

func TestABatchSharesOneDerivedKeyAndNoNonce(t *testing.T) {
	x, err := newXAES(make([]byte, xaesKeySize))
	if err != nil {
		t.Fatal(err)
	}
	s, err := x.newSealer()
	if err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	var half []byte
	for i := range 100 {
		sealed, err := s.seal(nil, []byte("m"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if half == nil {
			half = sealed[:xaesHalfNonce]
		}
		if !bytes.Equal(half, sealed[:xaesHalfNonce]) {
			t.Errorf("the first half of the nonce of message %d differs from that of the first message", i)
		}
		seen[string(sealed[:xaesNonceSize])] = true
	}
	if len(seen) != 100 {
		t.Errorf("100 messages have only %d different nonces", len(seen))
	}
	other, err := x.newSealer()
	if err != nil {
		t.Fatal(err)
	}
	if other.nonce == s.nonce || bytes.Equal(other.nonce[xaesHalfNonce:20], s.nonce[xaesHalfNonce:20]) {
		t.Error("two batches have the same random part of the nonce")
	}
}

func TestABatchEndsWithItsCounter(t *testing.T) {
	x, err := newXAES(make([]byte, xaesKeySize))
	if err != nil {
		t.Fatal(err)
	}
	s, err := x.newSealer()
	if err != nil {
		t.Fatal(err)
	}
	s.counter = math.MaxUint32
	if _, err := s.seal(nil, nil, nil); err != nil {
		t.Errorf("the message with the last nonce: %v", err)
	}
	if _, err := s.seal(nil, nil, nil); !errors.Is(err, errNoncesUsedUp) {
		t.Errorf("one more message: got error %v, want %v", err, errNoncesUsedUp)
	}
}

// sealWithNonce encrypts with a nonce that the test chooses.
func sealWithNonce(t *testing.T, key, nonce, plaintext, aad []byte) []byte {
	t.Helper()
	x, err := newXAES(key)
	if err != nil {
		t.Fatal(err)
	}
	derived := make([]byte, 0, xaesKeySize)
	for i := range byte(2) {
		block := append([]byte{0, i + 1, 'X', 0}, nonce[:xaesHalfNonce]...)
		subtle.XORBytes(block, block, x.k1[:])
		x.block.Encrypt(block, block)
		derived = append(derived, block...)
	}
	return plainGCM(t, derived).Seal(nil, nonce[xaesHalfNonce:], plaintext, aad)
}

func TestStrictModeHasXAES(t *testing.T) {
	level.FIPS(t)
	t.Run("WrapXAES", TestWrapXAES)
	t.Run("XAESMatchesTheAccumulatedVector", TestXAESMatchesTheAccumulatedVector)
	t.Run("ABatchSharesOneDerivedKeyAndNoNonce", TestABatchSharesOneDerivedKeyAndNoNonce)
}
