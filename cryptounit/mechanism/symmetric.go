package mechanism

import (
	"bytes"
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"crypto/des"
	"crypto/fips140"
	"crypto/rand"
	"crypto/sha1"
	"crypto/subtle"
	"math/big"
	"math/bits"
	"slices"

	ck "tumbler/cryptoki"
)

const (
	maxSecretSize  = 1024 // bytes of a generic secret
	desKeySize     = 24
	checkValueSize = 3
)

// secretTypeOf returns the type of the secret key that a template asks for.
func secretTypeOf(asked ck.Template) ck.KeyType {
	if !asked.Has(ck.CKA_KEY_TYPE) {
		return ck.CKK_GENERIC_SECRET
	}
	return asked.KeyType()
}

// secretSize returns the size in bytes of the secret key that a template asks for, or 0 if it does
// not say.
func secretSize(keyType ck.KeyType, asked ck.Template) (int, error) {
	size := asked.Number(ck.CKA_VALUE_LEN)
	if size > maxSecretSize {
		return 0, ck.CKR_KEY_SIZE_RANGE.With("CKA_VALUE_LEN is in bytes, and at most %d", maxSecretSize)
	}
	if keyType == ck.CKK_DES3 {
		return cmp.Or(int(size), desKeySize), nil
	}
	return int(size), nil
}

// secretKey returns the components of a secret key. It sets the parity bits of a 3DES key in value.
func secretKey(keyType ck.KeyType, value []byte) ck.Template {
	if keyType == ck.CKK_DES3 {
		for i, b := range value {
			value[i] ^= byte(^bits.OnesCount8(b) & 1)
		}
	}
	return classAndType(ck.CKO_SECRET_KEY, keyType).With(ck.Template{ck.CKA_VALUE: value})
}

// Random fills a new secret key with random bytes. The leak test replaces it, so that it can search
// for the keys.
var Random = func(key []byte) { rand.Read(key) }

func generateSecret(keyType ck.KeyType) func(ck.Template) (ck.Template, error) {
	return func(asked ck.Template) (ck.Template, error) {
		size, err := secretSize(keyType, asked)
		if err == nil && size == 0 {
			err = ck.CKR_TEMPLATE_INCOMPLETE.With("CKA_VALUE_LEN is missing")
		}
		value := make([]byte, size)
		Random(value)
		return secretKey(keyType, value), err
	}
}

// loadSecret sets k.value to a cipher.Block, unless the key is a generic secret. PKCS #11 defines
// the check value of a generic secret with SHA-1, so in strict mode such a key has none.
func loadSecret(k *Key) (err error) {
	keyType, value := k.attributes.KeyType(), k.attributes[ck.CKA_VALUE]
	if err := refuseInStrictMode(keyType == ck.CKK_DES3, ck.CKR_MECHANISM_INVALID, "3DES: use AES"); err != nil {
		return err
	}
	var block cipher.Block
	if newCipher := blockCiphers[keyType]; newCipher != nil {
		block, err = newCipher(value)
	}
	if err != nil || len(value) == 0 || len(value) > maxSecretSize {
		return ck.CKR_KEY_SIZE_RANGE.With("a key of the type %v cannot have %d bytes", keyType, len(value))
	}
	k.value, k.computed = block, ck.Template{ck.CKA_VALUE_LEN: ck.Number(len(value))}
	var check [sha1.Size]byte
	switch {
	case block != nil:
		block.Encrypt(check[:], check[:])
	case fips140.Enforced():
		return nil
	default:
		check = sha1.Sum(value)
	}
	k.computed[ck.CKA_CHECK_VALUE] = bytes.Clone(check[:checkValueSize])
	return nil
}

var blockCiphers = map[ck.KeyType]func([]byte) (cipher.Block, error){ck.CKK_AES: aes.NewCipher, ck.CKK_DES3: des.NewTripleDESCipher}

func (k *Key) block() cipher.Block { return k.value.(cipher.Block) }

func sameSize(_ *Operation, _ ck.Template, n int) int { return n }

func checkIV(size int) func(ck.Mechanism) error {
	return func(m ck.Mechanism) error {
		if len(m.Value) != size {
			return badParameter("the iv has %d bytes, not %d", len(m.Value), size)
		}
		return nil
	}
}

// takeBlocks returns the whole blocks of the pending bytes and data, and keeps the rest for the
// next part. With keepLast it keeps at least one byte.
func (o *Operation) takeBlocks(data []byte, blockSize int, keepLast bool) []byte {
	data = o.withPending(data)
	n := len(data)
	if keepLast && n > 0 {
		n--
	}
	n -= n % blockSize
	o.pending = bytes.Clone(data[n:])
	return data[:n]
}

// checkWholeBlocks returns an error if the last part has left a part of a block.
func (o *Operation) checkWholeBlocks(blockSize int, last bool) error {
	if last && len(o.pending) > 0 {
		return o.badLength("the size of the data is not a multiple of %d bytes", blockSize)
	}
	return nil
}

// ecb returns the mode ECB (NIST SP 800-38A, section 6.1).
func ecb(blockSize int) Algorithm {
	return Algorithm{size: sameSize, run: func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		out, crypt := bytes.Clone(o.takeBlocks(data, blockSize, false)), k.block().Encrypt
		if o.decrypts() {
			crypt = k.block().Decrypt
		}
		for block := range slices.Chunk(out, blockSize) {
			crypt(block, block)
		}
		return out, o.checkWholeBlocks(blockSize, last)
	}}
}

// cbc returns the mode CBC (NIST SP 800-38A, section 6.2).
func cbc(blockSize int) Algorithm {
	return Algorithm{check: checkIV(blockSize), size: sameSize, run: func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		return o.chain(k.block(), o.takeBlocks(data, blockSize, false)), o.checkWholeBlocks(blockSize, last)
	}}
}

// chain encrypts or decrypts whole blocks with CBC, and notes the iv for the next part.
func (o *Operation) chain(block cipher.Block, in []byte) []byte {
	if len(in) == 0 {
		return nil
	}
	out := make([]byte, len(in))
	ciphertext, mode := out, cipher.NewCBCEncrypter
	if o.decrypts() {
		ciphertext, mode = in, cipher.NewCBCDecrypter
	}
	mode(block, o.Mechanism.Value).CryptBlocks(out, in)
	o.Mechanism.Value = ciphertext[len(in)-block.BlockSize():]
	return out
}

// cbcWithPadding returns CBC with the padding of RFC 5652, section 6.3.
func cbcWithPadding(blockSize int) Algorithm {
	size := func(o *Operation, _ ck.Template, n int) int {
		if o.decrypts() {
			return n
		}
		return n - n%blockSize + blockSize
	}
	return Algorithm{check: checkIV(blockSize), size: size, run: func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		if last && !o.decrypts() {
			padding := blockSize - (len(o.pending)+len(data))%blockSize
			data = append(make([]byte, 0, len(data)+padding), data...)
			for range padding {
				data = append(data, byte(padding))
			}
		}
		out := o.chain(k.block(), o.takeBlocks(data, blockSize, o.decrypts() && !last))
		if err := o.checkWholeBlocks(blockSize, last); err != nil || !last || !o.decrypts() {
			return out, err
		}
		if len(out) == 0 {
			return nil, o.badLength("the ciphertext is empty")
		}
		padding := paddingSize(out[len(out)-blockSize:])
		if padding == 0 {
			return nil, errCannotDecrypt
		}
		return out[:len(out)-padding], nil
	}}
}

// paddingSize returns the bytes of padding in the last block, or 0 if the padding is wrong. Its
// time does not depend on the content of the block.
func paddingSize(block []byte) int {
	size := block[len(block)-1]
	isValid := subtle.ConstantTimeLessOrEq(int(size), len(block))
	for i, b := range block {
		isPadding := subtle.ConstantTimeLessOrEq(len(block)-i, int(size))
		isValid &= subtle.ConstantTimeByteEq(b, size) | (isPadding ^ 1)
	}
	return subtle.ConstantTimeSelect(isValid, int(size), 0)
}

// ctr returns AES-CTR (NIST SP 800-38A, section 6.5). The counter has the last Mechanism.Size bits
// of the block, or all if that is 0. It must not overflow.
func ctr() Algorithm {
	const blockBits = 8 * aes.BlockSize
	check := func(m ck.Mechanism) error {
		if m.Size > blockBits {
			return badParameter("the counter can have at most %d bits", blockBits)
		}
		return checkIV(aes.BlockSize)(m)
	}
	return Algorithm{Parameter: CTRParameter, check: check, size: sameSize, run: func(o *Operation, k *Key, data []byte, _ bool) ([]byte, error) {
		if len(data) == 0 {
			return nil, nil
		}
		// Value stays the counter of the last block that was used, and pending has a zero for each
		// byte of that block that was used.
		out, used := slices.Concat(o.pending, data), len(o.pending)
		first, counterBits := new(big.Int).SetBytes(o.Mechanism.Value), uint(cmp.Or(o.Mechanism.Size, blockBits))
		lastUsed := new(big.Int).Add(first, big.NewInt(int64((len(out)-1)/aes.BlockSize)))
		if new(big.Int).Rsh(lastUsed, counterBits).Cmp(new(big.Int).Rsh(first, counterBits)) != 0 {
			return nil, o.badLength("the counter of %d bits would overflow", counterBits)
		}
		cipher.NewCTR(k.block(), o.Mechanism.Value).XORKeyStream(out, out)
		o.Mechanism.Value, o.pending = lastUsed.FillBytes(make([]byte, aes.BlockSize)), make([]byte, (len(out)-1)%aes.BlockSize+1)
		return out[used:], nil
	}}
}

// gcm returns AES-GCM (NIST SP 800-38D). A decryption returns nothing before it has checked the
// tag.
func gcm() Algorithm {
	const usualIV, maxIV, fullTag, shortestTag = 12, 256, 16, 12
	const maxAdditional = 64 << 10 // so that it fits into a request beside MaxData
	tagSize := func(m ck.Mechanism) int { return cmp.Or(int(m.Size/8), fullTag) }
	check := func(m ck.Mechanism) error {
		switch {
		case len(m.Value) == 0 || len(m.Value) > maxIV:
			return badParameter("the iv must have 1 to %d bytes", maxIV)
		case len(m.Data) > maxAdditional:
			return badParameter("the additional data can have at most %d bytes", maxAdditional)
		case m.Size%8 != 0 || m.Size > 8*fullTag || tagSize(m) < shortestTag || tagSize(m) != fullTag && len(m.Value) != usualIV:
			return badParameter("the tag must have 128 bits, or 96 to 128 bits with an iv of 12 bytes")
		}
		return nil
	}
	size := func(o *Operation, _ ck.Template, n int) int {
		if o.decrypts() {
			return max(0, n-tagSize(o.Mechanism))
		}
		return n + tagSize(o.Mechanism)
	}
	return Algorithm{Parameter: GCMParameter, check: check, size: size, run: whole(func(o *Operation, k *Key, data []byte) (out []byte, err error) {
		m := o.Mechanism
		err = cmp.Or(
			refuseInStrictMode(!o.decrypts(), ck.CKR_MECHANISM_INVALID, "encryption with AES-GCM and the caller's iv: use wrap or transit"),
			refuseInStrictMode(len(m.Value) != usualIV || tagSize(m) != fullTag, ck.CKR_MECHANISM_PARAM_INVALID,
				"AES-GCM without an iv of 12 bytes and a tag of 128 bits"))
		if err != nil {
			return nil, err
		}
		var aead cipher.AEAD
		switch {
		case fips140.Enforced(): // the only GCM of this mode expects the iv before the ciphertext
			aead, err = cipher.NewGCMWithRandomNonce(k.block())
			m.Value, data = nil, slices.Concat(m.Value, data)
		case len(m.Value) == usualIV:
			aead, err = cipher.NewGCMWithTagSize(k.block(), tagSize(m))
		default:
			aead, err = cipher.NewGCMWithNonceSize(k.block(), len(m.Value))
		}
		if err != nil {
			return nil, badParameter("%v", err)
		}
		if !o.decrypts() {
			return aead.Seal(nil, m.Value, data, m.Data), nil
		}
		if out, err = aead.Open(nil, m.Value, data, m.Data); err != nil {
			return nil, errCannotDecrypt
		}
		return out, nil
	})}
}

// cmac returns AES-CMAC (NIST SP 800-38B).
func cmac() Algorithm {
	return Algorithm{size: fixedSize(aes.BlockSize), run: func(o *Operation, k *Key, data []byte, last bool) ([]byte, error) {
		block, mac := k.block(), make([]byte, aes.BlockSize)
		add := func(part []byte) {
			subtle.XORBytes(mac, mac, part)
			block.Encrypt(mac, mac)
		}
		copy(mac, o.progress)
		for part := range slices.Chunk(o.takeBlocks(data, aes.BlockSize, true), aes.BlockSize) {
			add(part)
		}
		if o.progress = mac; !last {
			return nil, nil
		}
		subkey := make([]byte, aes.BlockSize)
		block.Encrypt(subkey, subkey)
		Double(subkey)
		if len(o.pending) < aes.BlockSize {
			Double(subkey)
			o.pending = append(o.pending, 0x80)
		}
		subtle.XORBytes(subkey, subkey, o.pending)
		add(subkey)
		return o.signOrVerifyMAC(mac)
	}}
}

// Double multiplies a block of 16 bytes by x in GF(2^128), as CMAC does for its subkeys (NIST SP
// 800-38B, section 6.1).
func Double(block []byte) {
	var carry byte
	for i := len(block) - 1; i >= 0; i-- {
		block[i], carry = block[i]<<1|carry, block[i]>>7
	}
	block[len(block)-1] ^= carry * 0b10000111
}
