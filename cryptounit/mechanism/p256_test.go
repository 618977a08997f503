package mechanism

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"math/big"
	"testing"

	"filippo.io/bigmod"
)

// FuzzP256Inverse compares the inversion with that of package big.
func FuzzP256Inverse(f *testing.F) {
	n := elliptic.P256().Params().N
	for shift := range uint(256) {
		power := new(big.Int).Lsh(big.NewInt(1), shift)
		f.Add(power.Bytes())
		f.Add(new(big.Int).Sub(n, power).Bytes())
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		x := new(big.Int).SetBytes(b)
		if x.Mod(x, n).Sign() == 0 {
			return
		}
		nat, _ := bigmod.NewNat().SetBytes(x.Bytes(), p256Modulus)
		if got, want := uint256Of(nat).inverse().appendTo(nil), new(big.Int).ModInverse(x, n).FillBytes(make([]byte, p256Size)); !bytes.Equal(got, want) {
			t.Errorf("the inverse of %x is %x, want %x", x, got, want)
		}
	})
}

// TestP256WithAKnownNonce has the example of RFC 6979, section A.2.5. The mask must not change the signature.
func TestP256WithAKnownNonce(t *testing.T) {
	number := func(text string) *[p256Size]byte {
		b, _ := hex.DecodeString(text)
		return (*[p256Size]byte)(b)
	}
	private, nonce := number("c9afa9d845ba75166b5c215767b1d6934e50c3db36e89b127b8a622b120f6721"), number("a6e3c57dd01abe90086538398355dd4c3b17aa873382b0f24d6129493d8aad60")
	const want = "efd48b2aacb6a8fd1140dd9cd45e81d69d2c877b56aaf991c34d0ea84eaf3716f7cb1c942d657c41d436c7a1b6e29f65f3e900dbb9aff4064dc4ab2f843acda8"
	digest := sha256.Sum256([]byte("sample"))
	for i := range 100 {
		mask := sha256.Sum256([]byte{byte(i)})
		if got := hex.EncodeToString(signP256With(nil, private, &digest, nonce, &mask)); got != want {
			t.Fatalf("the signature with the mask %x is %s", mask, got)
		}
	}
	for _, outOfRange := range []*[p256Size]byte{{}, (*[p256Size]byte)(elliptic.P256().Params().N.Bytes())} {
		if signP256With(nil, private, &digest, outOfRange, nonce) != nil || signP256With(nil, private, &digest, nonce, outOfRange) != nil {
			t.Errorf("%x was used as a nonce or a mask", outOfRange)
		}
	}
}

func TestP256SignsDigestsOfAnySizeWithNewNonces(t *testing.T) {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	private, _ := key.Bytes()
	seen := map[string]bool{}
	for i := range 400 {
		digest := bytes.Repeat([]byte{0xff}, 1+i%66)
		signature := signP256(nil, (*[p256Size]byte)(private), digest)
		r, s := new(big.Int).SetBytes(signature[:p256Size]), new(big.Int).SetBytes(signature[p256Size:])
		if !ecdsa.Verify(&key.PublicKey, digest, r, s) || seen[r.String()] {
			t.Fatalf("the signature %x of %x is wrong, or has an earlier nonce", signature, digest)
		}
		seen[r.String()] = true
	}
}
