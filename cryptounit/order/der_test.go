package order

import (
	"crypto/rand"
	"encoding/binary"
	"testing"
)

// TestVerifyOnce checks that verifyOnce remembers only successful results, and only for exactly the
// same parts.
func TestVerifyOnce(t *testing.T) {
	var key, message, signature [32]byte
	rand.Read(key[:])
	rand.Read(message[:])
	rand.Read(signature[:])
	ask := func(key, message, signature []byte, good bool) (answer, verified bool) {
		answer = verifyOnce("signature", func() bool { verified = true; return good }, key, message, signature)
		return answer, verified
	}
	if answer, verified := ask(key[:], message[:], signature[:], false); answer || !verified {
		t.Fatalf("a bad signature: verifyOnce returned %v, and called verify: %v", answer, verified)
	}
	if answer, verified := ask(key[:], message[:], signature[:], true); !answer || !verified {
		t.Fatalf("the bad result was remembered: verifyOnce returned %v, and called verify: %v", answer, verified)
	}
	if answer, verified := ask(key[:], message[:], signature[:], false); !answer || verified {
		t.Fatalf("the good result was not remembered: verifyOnce returned %v, and called verify: %v", answer, verified)
	}
	other := key
	other[31] ^= 1
	for name, parts := range map[string][3][]byte{
		"another key":                            {other[:], message[:], signature[:]},
		"another message":                        {key[:], other[:], signature[:]},
		"another signature":                      {key[:], message[:], other[:]},
		"the same bytes in other lengths":        {key[:31], append(key[31:], message[:]...), signature[:]},
		"the signature as a part of the message": {key[:], append(message[:], signature[:]...), nil},
	} {
		if answer, verified := ask(parts[0], parts[1], parts[2], false); answer || !verified {
			t.Errorf("%s: verifyOnce returned %v, and called verify: %v", name, answer, verified)
		}
	}
}

func TestVerifiedCacheIsBounded(t *testing.T) {
	for i := range uint64(2*maxVerifiedCache + 1) {
		verifyOnce("number", func() bool { return true }, binary.BigEndian.AppendUint64(nil, i))
	}
	if n := len(verifiedCache.good); n == 0 || n > maxVerifiedCache {
		t.Errorf("the cache has %d entries, want 1 to %d", n, maxVerifiedCache)
	}
}
