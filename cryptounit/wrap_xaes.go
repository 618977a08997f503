package cryptounit

import (
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"sync"
	"weak"

	"tumbler/cryptounit/order"
)

// wrapKeyLabel separates the key of WrapXAES from all other uses of a root key.
const wrapKeyLabel = "tumbler/v1/wrap-key"

// WrapXAES encrypts data with XAES-256-GCM, under a key that it derives from a root key. The nonce
// has 24 random bytes, so unlike Wrap it can encrypt 2^80 messages. The ciphertext includes the
// tag.
func (u *Unit) WrapXAES(key KeyBlob, plaintext, aad []byte) (nonce, ciphertext []byte, err error) {
	out := make([]byte, xaesNonceSize, xaesOverhead+len(plaintext)) // before inSecret: see blobMemory
	nonce = out[:xaesNonceSize:xaesNonceSize]
	rand.Read(nonce)
	err = u.withWrapCipher(key, nonce, func(gcm cipher.AEAD) error {
		// out has room, so the iv that was used is the second half of nonce.
		ciphertext = sealGCM(gcm, out[xaesHalfNonce:], plaintext, aad)[gcmIVSize:]
		return nil
	})
	if err != nil {
		return nil, nil, err
	}
	return nonce, ciphertext, nil
}

// UnwrapXAES decrypts what WrapXAES returned for the same key and aad. It returns ErrNotAuthentic
// for anything else.
func (u *Unit) UnwrapXAES(key KeyBlob, nonce, ciphertext, aad []byte) (plaintext []byte, err error) {
	if len(nonce) != xaesNonceSize {
		return nil, errorf(ErrNotAuthentic, "the nonce has %d bytes", len(nonce))
	}
	err = u.withWrapCipher(key, nonce, func(gcm cipher.AEAD) (err error) {
		plaintext, err = openGCM(gcm, nonce[xaesHalfNonce:], ciphertext, aad)
		return err
	})
	return plaintext, err
}

// withWrapCipher calls f with the AES-GCM that XAES uses for a root key and a nonce.
func (u *Unit) withWrapCipher(key KeyBlob, nonce []byte, f func(cipher.AEAD) error) error {
	h, err := checkedHeader(key)
	if err != nil {
		return err
	}
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return u.stopped
	}
	wrapping, err := u.content.wrapKeyOf(h, key.Blob)
	if err != nil {
		return err
	}
	scratch := new([xaesKeySize]byte) // before inSecret: see blobMemory
	inSecret(func() {
		var gcm cipher.AEAD
		if gcm, err = wrapping.cipher.derive((*[xaesHalfNonce]byte)(nonce), scratch); err == nil {
			err = f(gcm)
		}
	})
	return err
}

// wrapKey is the key that WrapXAES derives from a root key. It is allocated in inSecret, so the
// garbage collector erases it.
type wrapKey struct {
	cipher xaes
	blob   string // of the root key
}

// wrapKeyOf returns the wrapKey of the root key in a blob with the header h.
func (c *content) wrapKeyOf(h Header, blob []byte) (key *wrapKey, err error) {
	master, err := c.masterKeyOf(blob)
	if err != nil {
		return nil, err
	}
	recent := &master.subkeys.wrapping
	if key = recent.get(h); key != nil && key.blob == string(blob) {
		return key, nil
	}
	memory := new(blobMemory)
	inSecret(func() { key, err = c.deriveWrapKey(h, blob, memory) })
	if err != nil {
		return nil, err
	}
	key.blob = string(blob)
	recent.add(h, key)
	return key, nil
}

// deriveWrapKey decrypts a root key, derives its wrapKey, and erases the root key. A root key is a
// uniformly random key already, so HKDF needs no extraction (RFC 5869, section 3.3).
func (c *content) deriveWrapKey(h Header, blob []byte, memory *blobMemory) (*wrapKey, error) {
	defer erase(memory.cipher.k1[:])
	material, err := c.decryptBlob(blob, memory)
	if err != nil {
		return nil, err
	}
	defer erase(material)
	if n := len(material); h.Use != UseRoot || n != 16 && n != 24 && n != 32 {
		return nil, errorf(ErrWrongUse, "it is not a root key")
	}
	derived, err := hkdf.Expand(sha256.New, material, wrapKeyLabel, xaesKeySize)
	if err != nil {
		return nil, err
	}
	defer erase(derived)
	key := new(wrapKey)
	return key, key.cipher.setKey(derived)
}

// maxRecentWrapKeys is the number of entries at which recentWrapKeys forgets all of them.
const maxRecentWrapKeys = 4096

// recentWrapKeys finds the wrapKeys that the garbage collector has not erased yet. Their AES key
// schedules are in memory until then in any case, and deriving one again takes a sixth of a call.
// The pointers are weak, so a key ends with the first collection after its last use. It is safe for
// concurrent use.
type recentWrapKeys struct {
	mu   sync.Mutex
	keys map[keyVersion]weak.Pointer[wrapKey]
}

type keyVersion struct {
	key     order.ID
	version uint32
}

// get returns the last wrapKey of the key and version in h, or nil. Anybody can write such a
// header, so the caller must compare the whole blob.
func (r *recentWrapKeys) get(h Header) *wrapKey {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.keys[keyVersion{h.Key, h.Version}].Value()
}

func (r *recentWrapKeys) add(h Header, key *wrapKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.keys == nil || len(r.keys) == maxRecentWrapKeys {
		r.keys = map[keyVersion]weak.Pointer[wrapKey]{}
	}
	r.keys[keyVersion{h.Key, h.Version}] = weak.Make(key)
}
