package cryptounit

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// keyForPattern returns the master key with this short pattern, which a blob contains. A master key
// in the new register must be committed.
func (c *content) keyForPattern(short [masterkey.ShortPatternSize]byte) (*secret, error) {
	if c.currentKey != nil && c.Registers.CurrentPattern.Short() == short {
		return c.currentKey, nil
	}
	if c.Registers.New == masterkey.NewRegisterFullCommitted && c.Registers.NewPattern.Short() == short {
		return c.newKey, nil
	}
	return nil, errorf(ErrPatternUnknown, "%x", short)
}

// subkeyCipher returns the cipher with the subkey of a master key for a purpose.
func (s *secret) subkeyCipher(p purpose) (*xaes, error) {
	key, err := s.subkey(p)
	if err != nil {
		return nil, err
	}
	return newXAES(key.bytes)
}

// KeyBlob is a blob, with the key, version and attributes that its header must have. Methods that
// get a KeyBlob return ErrBlobMismatch if the header has others. Otherwise somebody who can write
// to a disk could exchange two blobs.
type KeyBlob struct {
	Blob       []byte
	Key        order.ID
	Version    uint32
	Attributes []byte
}

// Size returns the size of the key in bytes, or 0 if the bytes are no blob.
func (s KeyBlob) Size() int {
	n, err := headerLength(s.Blob)
	if err != nil {
		return 0
	}
	return len(s.Blob) - n - xaesOverhead
}

// withKeyBlob checks the header of a blob and decrypts the key in it. Then it calls f with the key,
// and erases the key.
func (u *Unit) withKeyBlob(s KeyBlob, f func(h Header, material []byte) error) error {
	h, err := checkedHeader(s)
	if err != nil {
		return err
	}
	return u.withMaterial(s.Blob, func(material []byte) error { return f(h, material) })
}

// checkedHeader returns the header of a blob, or ErrBlobMismatch if it is not what the caller
// expects.
func checkedHeader(s KeyBlob) (Header, error) {
	h, err := ParseHeader(s.Blob)
	if err != nil {
		return h, err
	}
	if h.Key != s.Key || h.Version != s.Version || !bytes.Equal(h.Attributes, s.Attributes) {
		return h, errorf(ErrBlobMismatch, "it is version %d of key %v, not version %d of key %v, or its attributes differ", h.Version, h.Key, s.Version, s.Key)
	}
	return h, nil
}

// blobMemory is the memory in which a unit decrypts one blob. Each allocation in inSecret costs
// about as much as a wrap, since the runtime must remember to erase it. So this memory is allocated
// before, and the unit erases it. What is still allocated there must be erased by the runtime: the
// key schedules of AES, GCM and HMAC, which the standard library allocates, and plaintexts for
// callers.
type blobMemory struct {
	cipher   xaes
	opener   batchOpener
	material [80]byte // a larger key is allocated
}

// withMaterial decrypts the key in a blob, calls f with the key, and erases the key. It does not
// check for which key the blob is.
func (u *Unit) withMaterial(blob []byte, f func(material []byte) error) (err error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return u.stopped
	}
	memory := new(blobMemory)
	inSecret(func() {
		defer erase(memory.cipher.k1[:])
		var material []byte
		if material, err = u.content.decryptBlob(blob, memory); err == nil {
			defer erase(material)
			err = f(material)
		}
	})
	return err
}

// masterKeyOf returns the master key that a blob names. The blob must have a complete header.
func (c *content) masterKeyOf(blob []byte) (*secret, error) {
	if c.Instance.IsZero() {
		return nil, errorf(ErrPatternUnknown, "the unit does not belong to an instance yet")
	}
	if order.ID(blob[4:patternOffset]) != c.Instance {
		return nil, errorf(ErrInvalidBlob, "it belongs to another instance")
	}
	return c.keyForPattern(blobPattern(blob))
}

// decryptBlob returns the key in a blob. The caller must erase the key.
func (c *content) decryptBlob(blob []byte, memory *blobMemory) ([]byte, error) {
	n, err := headerLength(blob)
	if err != nil {
		return nil, err
	}
	register, err := c.masterKeyOf(blob)
	if err != nil {
		return nil, err
	}
	subkey, err := register.subkey(blobPurpose(Use(blob[1])))
	if err == nil {
		err = memory.cipher.setKey(subkey.bytes)
	}
	if err != nil {
		return nil, err
	}
	memory.opener.x = &memory.cipher
	material, err := memory.opener.open(memory.material[:0], blob[n:], blob[:n])
	if err != nil {
		return nil, errorf(ErrInvalidBlob, "it was changed or damaged")
	}
	return material, nil
}

// Export returns the payload of a standard key. It returns ErrWrongUse for any other key.
func (u *Unit) Export(key KeyBlob) (payload []byte, err error) {
	err = u.withKeyBlob(key, func(h Header, material []byte) error {
		if h.Use != UseStandard {
			return errorf(ErrWrongUse, "programs can read only standard keys")
		}
		payload = append([]byte(nil), material...)
		return nil
	})
	return payload, err
}

// Wrap encrypts data with a root key. It uses AES-GCM (NIST SP 800-38D) with a random iv of 12
// bytes. The ciphertext includes the tag.
func (u *Unit) Wrap(key KeyBlob, plaintext, aad []byte) (iv, ciphertext []byte, err error) {
	out := make([]byte, gcmIVSize, gcmIVSize+len(plaintext)+aes.BlockSize) // before inSecret: see blobMemory
	rand.Read(out)
	err = u.withKeyBlob(key, func(h Header, material []byte) error {
		gcm, err := rootCipher(h, material)
		if err == nil {
			out = sealGCM(gcm, out, plaintext, aad)
		}
		return err
	})
	if err != nil {
		return nil, nil, err
	}
	return out[:gcmIVSize:gcmIVSize], out[gcmIVSize:], nil
}

// Unwrap decrypts what Wrap returned for the same key and aad. It returns ErrNotAuthentic for
// anything else.
func (u *Unit) Unwrap(key KeyBlob, iv, ciphertext, aad []byte) (plaintext []byte, err error) {
	err = u.withKeyBlob(key, func(h Header, material []byte) error {
		gcm, err := rootCipher(h, material)
		if err != nil {
			return err
		}
		plaintext, err = openGCM(gcm, iv, ciphertext, aad)
		return err
	})
	return plaintext, err
}

// rootCipher returns AES-GCM with a root key.
func rootCipher(h Header, material []byte) (cipher.AEAD, error) {
	if h.Use != UseRoot {
		return nil, errorf(ErrWrongUse, "it is not a root key")
	}
	block, err := aes.NewCipher(material)
	if err != nil {
		return nil, errorf(ErrWrongUse, "%v", err)
	}
	return newGCM(block)
}

// MAC returns the HMAC-SHA-256 (RFC 2104) of each message. The use of the key must be UseMAC.
func (u *Unit) MAC(key KeyBlob, messages ...[]byte) (macs [][]byte, err error) {
	all := make([]byte, 0, len(messages)*sha256.Size) // before inSecret: see blobMemory
	err = u.withKeyBlob(key, func(h Header, material []byte) error {
		if h.Use != UseMAC {
			return errorf(ErrWrongUse, "it is not a MAC key")
		}
		m := hmac.New(sha256.New, material)
		for i, message := range messages {
			if i > 0 { // the first Reset allocates
				m.Reset()
			}
			m.Write(message)
			all = m.Sum(all)
		}
		return nil
	})
	return slices.Collect(slices.Chunk(all, sha256.Size)), err
}

// TagGrant returns the MAC of the record of an API key that administrators ordered. record must
// return the record for the order.
//
// The unit verifies the order with its own list of administrators. The node has a list too, but on
// a disk to which somebody else may have written.
func (u *Unit) TagGrant(key KeyBlob, signed order.SignedOrder, record func(*order.Order) ([]byte, error)) ([]byte, error) {
	o, err := u.verifyGrantOrder(signed)
	if err != nil {
		return nil, err
	}
	message, err := record(o)
	if err != nil {
		return nil, err
	}
	macs, err := u.MAC(key, message)
	if err != nil {
		return nil, err
	}
	return macs[0], nil
}

// verifyGrantOrder returns the order if it is valid for this unit and grants an API key.
func (u *Unit) verifyGrantOrder(signed order.SignedOrder) (*order.Order, error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	o, err := u.content.verifyOneStepOrder(signed, order.GrantAPIKey)
	if err != nil {
		return nil, err
	}
	return o, u.checkNotExpired(o)
}

// Check returns an error unless the unit can decrypt the blob.
func (u *Unit) Check(blob []byte) error {
	return u.withMaterial(blob, func([]byte) error { return nil })
}

// KeySpec describes a key for MakeKeys.
type KeySpec struct {
	Header   Header
	Material []byte          // the key of a program, of 1 to MaxMaterial bytes. If it is nil, the unit generates a key
	Size     int             // size of the generated key, in bytes
	Hidden   *HiddenMaterial // if it is not nil, it is the key, and Material and Size do not matter
}

// given returns the key, or nil if the unit must generate one.
func (k *KeySpec) given() []byte {
	if k.Hidden != nil {
		return k.Hidden.bytes
	}
	return k.Material
}

func (k *KeySpec) materialSize() int {
	if k.Hidden != nil {
		return k.Hidden.size
	}
	if k.Material != nil {
		return len(k.Material)
	}
	return k.Size
}

// MakeKeys encrypts keys under one or two master keys. blobs[i][j] has key i under master key j. As
// a check, MakeKeys also decrypts each blob. If one key fails, it returns no blobs.
func (u *Unit) MakeKeys(keys []KeySpec, under ...masterkey.Pattern) (blobs [][][]byte, err error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	if len(under) == 0 || len(under) > 2 {
		return nil, errorf(ErrInvalidBlob, "it must be encrypted under 1 or 2 master keys, not %d", len(under))
	}
	size := 0
	for i := range keys {
		k := &keys[i]
		if k.materialSize() <= 0 || k.materialSize() > MaxMaterial {
			return nil, errorf(ErrInvalidBlob, "the key would have %d bytes, and 1 to %d are allowed", k.materialSize(), MaxMaterial)
		}
		if k.Header.Instance != u.content.Instance {
			return nil, errorf(ErrInvalidBlob, "it belongs to another instance")
		}
		if k.Hidden != nil && k.Hidden.use != k.Header.Use {
			return nil, errorf(ErrWrongUse, "the material was made for use %d, not %d", k.Hidden.use, k.Header.Use)
		}
		size += len(under) * (fixedHeaderSize + 3 + len(k.Header.Owner) + len(k.Header.Attributes) + k.materialSize() + xaesOverhead)
	}
	// Allocate all memory here if possible, since allocations in inSecret are slow.
	m := &keyMaker{arena: make([]byte, 0, size), blobs: make([][][]byte, len(keys))}
	all := make([][]byte, len(keys)*len(under))
	for i := range keys {
		m.blobs[i] = all[i*len(under) : (i+1)*len(under)]
	}
	for j, pattern := range under {
		if m.masterKeys[j], err = u.content.keyForPattern(pattern.Short()); err != nil {
			return nil, err
		}
	}
	inSecret(func() { err = m.makeAll(keys, under) })
	if err != nil {
		return nil, err
	}
	return m.blobs, nil
}

// keyMaker has the state of one call of MakeKeys.
type keyMaker struct {
	arena      []byte     // memory for all blobs
	blobs      [][][]byte // result of MakeKeys
	masterKeys [2]*secret
	ciphers    [2]perPurpose[batchCiphers] // for each master key
}

// batchCiphers encrypt the blobs of one purpose under one master key, and decrypt them as a check.
type batchCiphers struct {
	sealer *batchSealer
	opener batchOpener
}

// ciphersFor returns the ciphers for a purpose under master key j. It derives them at the first
// call, since most calls of MakeKeys need only one purpose.
func (m *keyMaker) ciphersFor(j int, p purpose) (*batchCiphers, error) {
	ciphers := &m.ciphers[j].blob
	if p == purposeKEK {
		ciphers = &m.ciphers[j].kek
	}
	if ciphers.sealer != nil {
		return ciphers, nil
	}
	x, err := m.masterKeys[j].subkeyCipher(p)
	if err != nil {
		return nil, err
	}
	ciphers.opener.x = x
	ciphers.sealer, err = x.newSealer()
	return ciphers, err
}

// makeAll generates the keys that are missing, and encrypts all of them.
func (m *keyMaker) makeAll(keys []KeySpec, under []masterkey.Pattern) error {
	var generated, again [MaxMaterial]byte
	defer erase(generated[:])
	defer erase(again[:])
	for i := range keys {
		k := &keys[i]
		material := k.given()
		if material == nil {
			material = generated[:k.Size]
			random(secretKindOf(k.Header.Use), material)
		}
		for j, pattern := range under {
			if err := m.sealKey(i, j, k.Header, pattern, material, again[:0]); err != nil {
				return err
			}
		}
	}
	return nil
}

// sealKey encrypts key i under master key j, and checks that the blob can be decrypted. again is a
// buffer for the decrypted key.
func (m *keyMaker) sealKey(i, j int, h Header, under masterkey.Pattern, material, again []byte) error {
	ciphers, err := m.ciphersFor(j, blobPurpose(h.Use))
	if err != nil {
		return err
	}
	h.Pattern = under.Short()
	start := len(m.arena)
	if m.arena, err = h.append(m.arena); err != nil {
		return err
	}
	head := m.arena[start:]
	if m.arena, err = ciphers.sealer.seal(m.arena, material, head); err != nil {
		return err
	}
	blob := m.arena[start:len(m.arena):len(m.arena)]
	again, err = ciphers.opener.open(again, blob[len(head):], blob[:len(head)])
	if err != nil || subtle.ConstantTimeCompare(again, material) != 1 {
		return ErrContentMismatch
	}
	m.blobs[i][j] = blob
	return nil
}

// GenerateKey generates a key of size bytes. It returns the blob of the key under each master key.
func (u *Unit) GenerateKey(h Header, size int, under ...masterkey.Pattern) ([][]byte, error) {
	return firstKeyBlobs(u.MakeKeys([]KeySpec{{Header: h, Size: size}}, under...))
}

// ImportKey encrypts a key that a program brought. It returns the blob of the key under each master
// key. The caller must erase material.
func (u *Unit) ImportKey(h Header, material []byte, under ...masterkey.Pattern) ([][]byte, error) {
	return firstKeyBlobs(u.MakeKeys([]KeySpec{{Header: h, Material: material, Size: -1}}, under...))
}

func firstKeyBlobs(blobs [][][]byte, err error) ([][]byte, error) {
	if err != nil {
		return nil, err
	}
	return blobs[0], nil
}
