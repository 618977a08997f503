package mechanism

import (
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"filippo.io/bigmod"
	"filippo.io/nistec"
)

// This file signs on P-256, the curve of most TLS servers. Package ecdsa allocates memory 60 times for a signature, and in a crypto unit the runtime must note each
// allocation to erase it. That makes it several times as slow as this. Packages nistec and bigmod are the arithmetic of package ecdsa, published as modules.

const p256Size = 32

var (
	p256Modulus, _ = bigmod.NewModulus(elliptic.P256().Params().N.Bytes()) // the order of the curve, which is odd
	p256Order      = uint256Of(p256Modulus.Nat())
)

// signP256 appends the ECDSA signature of a digest (FIPS 186-5, section 6.4.1) to room, as r and s. private must be a valid key.
func signP256(room []byte, private *[p256Size]byte, digest []byte) []byte {
	var z, nonce, mask [p256Size]byte
	digest = digest[:min(len(digest), p256Size)]
	copy(z[p256Size-len(digest):], digest)
	for {
		// The nonce is a hash of random bytes, the key and the digest. So two digests never share a nonce, even if the random bytes repeat.
		var input [3 * p256Size]byte
		rand.Read(input[:p256Size])
		copy(input[p256Size:], private[:])
		copy(input[2*p256Size:], z[:])
		nonce = sha256.Sum256(input[:])
		rand.Read(mask[:])
		if signature := signP256With(room, private, &z, &nonce, &mask); signature != nil {
			return signature
		}
	}
}

// signP256With appends the signature with a nonce k. It returns nil if k or the mask is out of range, or gives no valid signature: that happens once in 2^31 calls.
//
// The only step that does not take constant time is an inversion. It sees k × mask, which is random and says nothing about k.
func signP256With(room []byte, private, digest, nonce, mask *[p256Size]byte) []byte {
	n := p256Modulus
	k, errNonce := bigmod.NewNat().SetBytes(nonce[:], n)
	b, errMask := bigmod.NewNat().SetBytes(mask[:], n)
	if errNonce != nil || errMask != nil || k.IsZero()|b.IsZero() == 1 {
		return nil
	}
	// None of the next steps can fail: all values have 32 bytes, and k is from 1 to n - 1.
	point, _ := nistec.NewP256Point().ScalarBaseMult(nonce[:])
	x, _ := point.BytesX()
	r, _ := bigmod.NewNat().SetOverflowingBytes(x, n)
	z, _ := bigmod.NewNat().SetOverflowingBytes(digest[:], n)
	s, _ := bigmod.NewNat().SetBytes(private[:], n)

	inverse, _ := bigmod.NewNat().SetBytes(uint256Of(k.Mul(b, n)).inverse().appendTo(make([]byte, 0, p256Size)), n)
	s.Mul(r, n).Add(z, n).Mul(inverse.Mul(b, n), n) // (z + r d) / k
	if r.IsZero()|s.IsZero() == 1 {
		return nil
	}
	return uint256Of(s).appendTo(uint256Of(r).appendTo(room))
}

// uint256 is a number that is not secret, from its lowest word to its highest. Unlike a big.Int it needs no allocation.
type uint256 struct{ w0, w1, w2, w3 uint64 }

func uint256Of(x *bigmod.Nat) uint256 {
	var w [4]uint64
	for i, limb := range x.Bits() {
		w[i*bits.UintSize/64] |= uint64(limb) << (i * bits.UintSize % 64)
	}
	return uint256{w[0], w[1], w[2], w[3]}
}

func (x uint256) appendTo(b []byte) []byte {
	for _, word := range [...]uint64{x.w3, x.w2, x.w1, x.w0} {
		b = binary.BigEndian.AppendUint64(b, word)
	}
	return b
}

// plus returns x + y if bit is 1, and x if it is 0.
func (x uint256) plus(y uint256, bit uint64) (sum uint256, carry uint64) {
	sum.w0, carry = bits.Add64(x.w0, y.w0&-bit, 0)
	sum.w1, carry = bits.Add64(x.w1, y.w1&-bit, carry)
	sum.w2, carry = bits.Add64(x.w2, y.w2&-bit, carry)
	sum.w3, carry = bits.Add64(x.w3, y.w3&-bit, carry)
	return sum, carry
}

func (x uint256) minus(y uint256) (difference uint256, borrow uint64) {
	difference.w0, borrow = bits.Sub64(x.w0, y.w0, 0)
	difference.w1, borrow = bits.Sub64(x.w1, y.w1, borrow)
	difference.w2, borrow = bits.Sub64(x.w2, y.w2, borrow)
	difference.w3, borrow = bits.Sub64(x.w3, y.w3, borrow)
	return difference, borrow
}

// shifted returns (x + top 2^256) / 2^k, for k from 1 to 63.
func (x uint256) shifted(top uint64, k uint) uint256 {
	down, up := k&63, (64-k)&63
	return uint256{x.w0>>down | x.w1<<up, x.w1>>down | x.w2<<up, x.w2>>down | x.w3<<up, x.w3>>down | top<<up}
}

// plusMultiple returns x + m y.
func (x uint256) plusMultiple(y uint256, m uint64) (sum uint256, top uint64) {
	var low, high uint256
	high.w1, low.w0 = bits.Mul64(y.w0, m)
	high.w2, low.w1 = bits.Mul64(y.w1, m)
	high.w3, low.w2 = bits.Mul64(y.w2, m)
	top, low.w3 = bits.Mul64(y.w3, m)
	sum, first := x.plus(low, 1)
	sum, second := sum.plus(high, 1)
	return sum, top + first + second
}

// inverse returns 1/x modulo the order n of P-256, by the binary GCD (Handbook of Applied Cryptography, algorithm 14.61). x is from 1 to n - 1.
func (x uint256) inverse() uint256 {
	const minusInverseOfN = 0xccd1c8aaee00bc4f            // modulo 2^64
	u, v, a, b := x, p256Order, uint256{w0: 1}, uint256{} // a x = u and b x = v modulo n, and v is odd
	for u != (uint256{}) {
		if u.w0&1 == 1 {
			if _, isLess := u.minus(v); isLess == 1 {
				u, v, a, b = v, u, b, a
			}
			u, _ = u.minus(v)
			difference, borrow := a.minus(b)
			a, _ = difference.plus(p256Order, borrow)
		}
		// Divide u and a by 2^k. A multiple of n makes a divisible.
		k := uint(bits.TrailingZeros64(u.w0 | 1<<63))
		divisible, top := a.plusMultiple(p256Order, a.w0*minusInverseOfN&(1<<k-1))
		u, a = u.shifted(0, k), divisible.shifted(top, k)
	}
	return b
}
