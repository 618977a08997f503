// Package keywrap encrypts keys with AES key wrap (RFC 3394), and with AES key wrap with padding
// (RFC 5649). It uses only the standard library.
//
// Each function works in the one buffer that it returns, and leaves its arguments as they are. The
// caller must erase an unwrapped key. If a wrapped key is not authentic, the buffer is erased.
package keywrap

import (
	"bytes"
	"crypto/cipher"
	"crypto/subtle"
	"encoding/binary"
	"slices"
)

// HalfBlock is half a block of AES, in bytes. It is the size of an initial value, and the size of
// a wrapped key is a multiple of it.
const HalfBlock = 8

// IV is an initial value, which unwrapping checks.
type IV [HalfBlock]byte

// DefaultIV returns the initial value of RFC 3394, section 2.2.3.1.
func DefaultIV() IV { return IV{0xa6, 0xa6, 0xa6, 0xa6, 0xa6, 0xa6, 0xa6, 0xa6} }

// paddedIV returns the initial value of RFC 5649, section 3, for a key of size bytes.
func paddedIV(size int) IV {
	iv := IV{0xa6, 0x59, 0x59, 0xa6}
	binary.BigEndian.PutUint32(iv[4:], uint32(size))
	return iv
}

// CanWrap reports whether Wrap takes a key of size bytes: two or more whole half blocks.
func CanWrap(size int) bool { return size >= 2*HalfBlock && size%HalfBlock == 0 }

// CanUnwrap reports whether Wrap can return size bytes.
func CanUnwrap(size int) bool { return CanWrap(size - HalfBlock) }

// CanUnwrapPadded reports whether WrapPadded can return size bytes.
func CanUnwrapPadded(size int) bool { return CanWrap(size) }

// Wrap encrypts a key with the AES cipher kek (RFC 3394). It panics unless CanWrap accepts the
// size of the key.
func Wrap(kek cipher.Block, iv IV, key []byte) []byte {
	if !CanWrap(len(key)) {
		panic("keywrap: the key must have at least 16 bytes, and a multiple of 8")
	}
	return encrypt(kek, slices.Concat(iv[:], key))
}

// Unwrap returns the key that Wrap has encrypted with kek and iv. It returns false for all other
// bytes.
func Unwrap(kek cipher.Block, iv IV, wrapped []byte) (key []byte, ok bool) {
	if !CanUnwrap(len(wrapped)) {
		return nil, false
	}
	b := decrypt(kek, bytes.Clone(wrapped))
	if subtle.ConstantTimeCompare(b[:HalfBlock], iv[:]) != 1 {
		clear(b)
		return nil, false
	}
	return b[HalfBlock:], true
}

// WrapPadded encrypts a key of any size with the AES cipher kek (RFC 5649). It panics if the key
// is empty.
func WrapPadded(kek cipher.Block, key []byte) []byte {
	if len(key) == 0 {
		panic("keywrap: the key is empty")
	}
	return encrypt(kek, padded(key))
}

// UnwrapPadded returns the key that WrapPadded has encrypted with kek. It returns false for all
// other bytes.
func UnwrapPadded(kek cipher.Block, wrapped []byte) (key []byte, ok bool) {
	if !CanUnwrapPadded(len(wrapped)) {
		return nil, false
	}
	b := decrypt(kek, bytes.Clone(wrapped))
	key = b[HalfBlock:]
	key = key[:min(uint64(binary.BigEndian.Uint32(b[4:])), uint64(len(key)))]
	want := padded(key) // one comparison checks the initial value, the size and the padding
	defer clear(want)
	if subtle.ConstantTimeCompare(b, want) != 1 {
		clear(b)
		return nil, false
	}
	return key, true
}

// padded returns the initial value for a key, the key, and zeros up to a whole half block.
func padded(key []byte) []byte {
	iv := paddedIV(len(key))
	return slices.Concat(iv[:], key, make([]byte, -len(key)&(HalfBlock-1)))
}

// encrypt encrypts an initial value and a key in place, with the function W of NIST SP 800-38F,
// section 6.1. A single block is simply encrypted.
func encrypt(kek cipher.Block, b []byte) []byte {
	n := len(b)/HalfBlock - 1
	if n == 1 {
		kek.Encrypt(b, b)
		return b
	}
	for step := 1; step <= 6*n; step++ {
		cryptHalves(kek.Encrypt, b, (step-1)%n+1)
		xorStep(b, step)
	}
	return b
}

// decrypt undoes encrypt.
func decrypt(kek cipher.Block, b []byte) []byte {
	n := len(b)/HalfBlock - 1
	if n == 1 {
		kek.Decrypt(b, b)
		return b
	}
	for step := 6 * n; step >= 1; step-- {
		xorStep(b, step)
		cryptHalves(kek.Decrypt, b, (step-1)%n+1)
	}
	return b
}

// cryptHalves encrypts or decrypts the half blocks 0 and i of b as one block, in place.
func cryptHalves(crypt func(dst, src []byte), b []byte, i int) {
	first, other := b[:2*HalfBlock], (*[HalfBlock]byte)(b[i*HalfBlock:])
	second := (*[HalfBlock]byte)(first[HalfBlock:])
	*second, *other = *other, *second
	crypt(first, first)
	*second, *other = *other, *second
}

func xorStep(b []byte, step int) {
	binary.BigEndian.PutUint64(b, binary.BigEndian.Uint64(b)^uint64(step))
}
