package cryptounit

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"math"

	"tumbler/cryptounit/mechanism"
)

// XAES-256-GCM (c2sp.org/XAES-256-GCM) is AES-256-GCM with a nonce of 24 bytes. The first half of
// the nonce and the key give a derived key, by the counter KDF of NIST SP 800-108r1 with AES-CMAC.
// The second half is the nonce for AES-256-GCM with the derived key.
const (
	xaesKeySize   = 32
	xaesNonceSize = 24
	xaesHalfNonce = 12 // half of the nonce
	xaesTagSize   = 16
	xaesOverhead  = xaesNonceSize + xaesTagSize
)

// xaes is a key of 32 bytes, with the subkey K1 of AES-CMAC.
type xaes struct {
	block cipher.Block
	k1    [aes.BlockSize]byte
}

func newXAES(key []byte) (*xaes, error) {
	x := new(xaes)
	return x, x.setKey(key)
}

func (x *xaes) setKey(key []byte) error {
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	if len(key) != xaesKeySize {
		return aes.KeySizeError(len(key))
	}
	*x = xaes{block: block}
	block.Encrypt(x.k1[:], x.k1[:])
	mechanism.Double(x.k1[:])
	return nil
}

// derive returns AES-256-GCM with the key that is derived from the first half of a nonce. It
// computes that key in key, and erases it there.
func (x *xaes) derive(half *[xaesHalfNonce]byte, key *[xaesKeySize]byte) (cipher.AEAD, error) {
	clear(key[:]) // it may have been used before, and erase does nothing in one of the test builds
	defer erase(key[:])
	for i := range 2 {
		m := key[i*aes.BlockSize : (i+1)*aes.BlockSize]
		m[1], m[2] = byte(i+1), 'X'
		copy(m[4:], half[:])
		for j := range m {
			m[j] ^= x.k1[j]
		}
		x.block.Encrypt(m, m)
	}
	block, err := aes.NewCipher(key[:])
	if err != nil {
		return nil, err
	}
	return newGCM(block)
}

var errNoncesUsedUp = errors.New("a batch has at most 4,294,967,296 messages")

// batchSealer encrypts a batch of messages under one derived key. The nonces of a batch begin with
// the same 20 random bytes, and end with a counter of 4 bytes. Each batch has new random bytes, so
// no nonce is used twice, even after a restart. A batchSealer is not safe for concurrent use.
//
// In FIPS mode only the first half is the same, and the module chooses the second half at random.
// The counter then keeps the limit of 2^32 messages for one key (NIST SP 800-38D, section 8.3).
type batchSealer struct {
	aead    cipher.AEAD         // with the derived key
	nonce   [xaesNonceSize]byte // nonce of the last message
	counter uint64              // for the next message
}

func (x *xaes) newSealer() (*batchSealer, error) {
	s := new(batchSealer)
	rand.Read(s.nonce[:xaesNonceSize-4])
	aead, err := x.derive((*[xaesHalfNonce]byte)(s.nonce[:]), new([xaesKeySize]byte))
	if err != nil {
		return nil, err
	}
	s.aead = aead
	return s, nil
}

// seal encrypts a message, and appends the nonce, the ciphertext and the tag to dst.
func (s *batchSealer) seal(dst, plaintext, additional []byte) ([]byte, error) {
	if s.counter > math.MaxUint32 {
		return nil, errNoncesUsedUp
	}
	nonce := s.nonce[:xaesHalfNonce+s.aead.NonceSize()] // see newGCM
	binary.BigEndian.PutUint32(s.nonce[xaesNonceSize-4:], uint32(s.counter))
	s.counter++
	dst = append(dst, nonce...)
	return sealAEAD(s.aead, dst, nonce[xaesHalfNonce:], plaintext, additional), nil
}

// batchOpener decrypts messages. It keeps the last derived key, since messages of one batch are
// mostly decrypted together. It is not safe for concurrent use.
type batchOpener struct {
	x    *xaes
	half [xaesHalfNonce]byte // first half of the last nonce
	aead cipher.AEAD         // with the key that is derived from half, or nil

	scratch [xaesKeySize]byte // for derive
}

func (x *xaes) newOpener() *batchOpener { return &batchOpener{x: x} }

// open decrypts what batchSealer.seal appended, and appends the plaintext to dst.
func (o *batchOpener) open(dst, sealed, additional []byte) ([]byte, error) {
	if len(sealed) < xaesOverhead {
		return nil, errors.New("the ciphertext is shorter than a nonce and a tag")
	}
	half := (*[xaesHalfNonce]byte)(sealed)
	if o.aead == nil || *half != o.half {
		aead, err := o.x.derive(half, &o.scratch)
		if err != nil {
			return nil, err
		}
		o.half, o.aead = *half, aead
	}
	end := xaesHalfNonce + o.aead.NonceSize() // see newGCM
	return openAEAD(o.aead, dst, sealed[xaesHalfNonce:end], sealed[end:], additional)
}

// sealXAES encrypts one message.
func sealXAES(key, plaintext, additional []byte) ([]byte, error) {
	x, err := newXAES(key)
	if err != nil {
		return nil, err
	}
	s, err := x.newSealer()
	if err != nil {
		return nil, err
	}
	return s.seal(make([]byte, 0, len(plaintext)+xaesOverhead), plaintext, additional)
}

// openXAES decrypts what sealXAES returned.
func openXAES(key, sealed, additional []byte) ([]byte, error) {
	x, err := newXAES(key)
	if err != nil {
		return nil, err
	}
	return x.newOpener().open(nil, sealed, additional)
}
