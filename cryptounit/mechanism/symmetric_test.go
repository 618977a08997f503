package mechanism

import (
	"bytes"
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"testing"

	ck "tumbler/cryptoki"
)

// This file has the comparisons for mechanisms with secret keys, and for digests.
// TestEveryMechanismAgreesWithAnotherImplementation calls them.

var message = someBytes(300)

func compareDigest(t *trial) {
	wantBytes(t.T, "digest", t.output(ck.Digest, t.m, nil, message), openssl(t.T, "dgst -binary -"+hashIn(t.row.Name), message))
}

func compareHMAC(t *trial) {
	h := hashIn(t.row.Name)
	blockSize := map[string]int{"sha384": 128, "sha512": 128, "sha3-224": 144, "sha3-256": 136, "sha3-384": 104, "sha3-512": 72}[h]
	for _, size := range []int{max(blockSize, 64), max(blockSize, 64) + 1} { // the longer key is hashed first
		k := must(importSecret(ck.CKK_GENERIC_SECRET, someBytes(size)))
		want := openssl(t.T, fmt.Sprintf("dgst -binary -%s -mac HMAC -macopt hexkey:%x", h, valueOf(k)), message)
		if t.is("GENERAL") {
			want = want[:t.m.Size]
		}
		wantBytes(t.T, "HMAC", t.output(ck.Sign, t.m, k, message), want)
		t.verifies(t.m, k, message, want)
	}
	for _, v := range wycheproof(t.T, "hmac_"+strings.ReplaceAll(h, "-", "_")) {
		k := must(importSecret(ck.CKK_GENERIC_SECRET, v.Key))
		if mac := t.output(ck.Sign, t.m, k, v.Msg); len(mac) == len(v.Tag) {
			v.judge(t.T, nil, nil, t.verify(t.m, k, v.Msg, v.Tag))
		}
	}
}

func compareCMAC(t *trial) {
	for _, v := range wycheproof(t.T, "aes_cmac") {
		k, err := importSecret(ck.CKK_AES, v.Key)
		if err == nil {
			err = t.verify(t.m, k, v.Msg, v.Tag)
		}
		v.judge(t.T, nil, nil, err)
	}
	k := sampleFor(t.row).private
	for _, data := range [][]byte{message, message[:48]} { // a whole last block has another subkey
		want := openssl(t.T, fmt.Sprintf("mac -binary -cipher aes-256-cbc -macopt hexkey:%x -in", valueOf(k)), data, "CMAC")
		wantBytes(t.T, "CMAC", t.output(ck.Sign, t.m, k, data), want)
		t.verifies(t.m, k, data, want)
	}
}

// crypts checks that each function of the row turns the plaintext into the ciphertext, or back.
func (t *trial) crypts(m ck.Mechanism, k *Key, plaintext, ciphertext []byte) {
	t.Helper()
	for _, f := range functionsOf(t.row.Functions & (ck.Encrypt | ck.Wrap)) {
		wantBytes(t.T, f.String(), t.output(f, m, k, plaintext), ciphertext)
	}
	for _, f := range functionsOf(t.row.Functions & (ck.Decrypt | ck.Unwrap)) {
		wantBytes(t.T, f.String(), t.output(f, m, k, ciphertext), plaintext)
	}
}

// cryptsVector checks a vector for encryption with AES.
func (t *trial) cryptsVector(v vector, m ck.Mechanism) {
	k, ciphertext := must(importSecret(ck.CKK_AES, v.Key)), slices.Concat(v.Ct, v.Tag)
	got, err := t.run(ck.Decrypt, m, k, ciphertext)
	v.judge(t.T, v.Msg, got, err)
	if err == nil {
		wantBytes(t.T, v.String(), t.output(ck.Encrypt, m, k, v.Msg), ciphertext)
	}
	if len(v.Msg) > 0 && len(v.Msg) <= maxSecretSize {
		got, err = t.run(ck.Unwrap, m, k, ciphertext)
		v.judge(t.T, v.Msg, got, err)
	}
}

func compareBlockMode(t *trial) {
	mode, data := strings.ToLower(strings.Split(t.row.Name, "_")[2]), message
	options := ""
	if len(t.m.Value) > 0 {
		options = fmt.Sprintf("-iv %x", t.m.Value)
	}
	if !t.is("PAD") && !t.is("CTR") {
		options, data = options+" -nopad", message[:96]
	}
	ciphers := map[string]int{"aes-128": 16, "aes-192": 24, "aes-256": 32}
	if t.is("DES3") {
		ciphers = map[string]int{"des-ede3": 24}
	}
	for name, size := range ciphers {
		k := must(importSecret(t.row.Types[0], someBytes(size)))
		t.crypts(t.m, k, data, openssl(t.T, fmt.Sprintf("enc -%s-%s -K %x %s -in", name, mode, valueOf(k), options), data))
	}
	if t.is("AES_CBC_PAD") {
		for _, v := range wycheproof(t.T, "aes_cbc_pkcs5") {
			t.cryptsVector(v, withValue(t.m, v.IV))
		}
	}
}

func compareGCM(t *trial) {
	for _, v := range wycheproof(t.T, "aes_gcm") {
		m := ck.Mechanism{Type: t.row.Number, Value: v.IV, Data: v.AAD, Size: v.group.TagSize}
		if len(v.IV) > 256 { // the limit of PKCS #11 2.40
			v.Result = "invalid"
		}
		t.cryptsVector(v, m)
		if m.Size = 96; v.Result == "valid" && len(v.IV) == 12 && len(v.Msg) > 0 {
			t.crypts(m, must(importSecret(ck.CKK_AES, v.Key)), v.Msg, slices.Concat(v.Ct, v.Tag[:12]))
		}
	}
}

func compareKeyWrap(t *trial) {
	file, m, options, data := "aes_kwp", t.m, "-id-aes256-wrap-pad -iv a65959a6", message
	if t.row.Name == "CKM_AES_KEY_WRAP" {
		m.Value = someBytes(8)
		file, options, data = "aes_wrap", fmt.Sprintf("-id-aes256-wrap -iv %x", m.Value), message[:40]
	}
	t.crypts(m, transportKey, data, openssl(t.T, fmt.Sprintf("enc %s -K %x -in", options, valueOf(transportKey)), data))
	for _, v := range wycheproof(t.T, file) {
		t.cryptsVector(v, t.m)
	}
}

// compareSecretKeys has OpenSSL compute the check values of the smallest and the largest key.
func compareSecretKeys(t *trial) {
	for _, size := range []int{int(t.row.Min), int(t.row.Max)} {
		if t.is("GENERIC") {
			size /= 8
		}
		k := t.generate(sized(ck.CKA_VALUE_LEN, size)).private
		value, check := must(k.Value()), []byte(nil)
		switch {
		case t.is("AES"):
			check = openssl(t.T, fmt.Sprintf("enc -aes-%d-ecb -K %x -in", 8*size, value), make([]byte, 16))
		case t.is("DES3"):
			check = openssl(t.T, fmt.Sprintf("enc -des-ede3-ecb -K %x -in", value), make([]byte, 8))
			if slices.ContainsFunc(value, func(b byte) bool { return bits.OnesCount8(b)%2 == 0 }) {
				t.Errorf("a byte of %x has even parity", value)
			}
		default:
			check = openssl(t.T, "dgst -binary -sha1", value)
		}
		wantBytes(t.T, "CKA_CHECK_VALUE", k.Attributes()[ck.CKA_CHECK_VALUE], check[:3])
		if other := valueOf(t.generate(sized(ck.CKA_VALUE_LEN, size)).private); len(value) != size || size > 8 && bytes.Equal(value[size-8:], other[size-8:]) {
			t.Errorf("keys of %d bytes are %x and %x", size, value, other)
		}
	}
}

// compareBoundWrap opens the format with OpenSSL, as the comment at attributeBoundWrap describes
// it. GCM encrypts like CTR, beginning with the counter 2.
func compareBoundWrap(t *trial) {
	const label = "tumbler/v1/attribute-bound-wrap"
	key, mac, aesKEK := newBoundAES(), newBoundAES(), newBoundAES()
	for _, kek := range []pair{{aesKEK, aesKEK}, must(newPair("RSA_PKCS_KEY_PAIR_GEN", sized(ck.CKA_MODULUS_BITS, 1024).With(bound)))} {
		wrapped, err := Wrap(t.m, key, kek.public, mac)
		if t.note(ck.Wrap, t.m, err) != nil {
			t.Fatal(err)
		}
		seed, rest := wrapped[:32], wrapped[32:]
		if kek.private.isPrivate() {
			options := fmt.Sprintf("-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256 -pkeyopt rsa_oaep_label:%x", label)
			seed, rest = openssl(t.T, "pkeyutl -decrypt -keyform DER -inkey", must(marshalPKCS8(kek.private)), options, "-in", wrapped[:128]), wrapped[128:]
		}
		secret := openssl(t.T, fmt.Sprintf("kdf -binary -keylen 32 -kdfopt digest:sha256 -kdfopt hexkey:%x%x -kdfopt hexsalt:%x -kdfopt info:%s HKDF",
			valueOf(mac), valueOf(kek.private), seed, label))
		wantBytes(t.T, "content", openssl(t.T, fmt.Sprintf("enc -d -aes-256-ctr -K %x -iv %x00000002 -in", secret, rest[:12]), rest[12:len(rest)-16]), key.Encode())
		unwrapped, err := Unwrap(t.m, wrapped, kek.private, mac, nil)
		if t.note(ck.Unwrap, t.m, err) != nil {
			t.Fatal(err)
		}
		wantBytes(t.T, "unwrapped key", unwrapped.Encode(), key.Encode())
	}
}

func newBoundAES(more ...ck.Template) *Key {
	return must(Generate(named("AES_KEY_GEN"), sized(ck.CKA_VALUE_LEN, 32).With(bound).With(more...)))
}

func TestTheCounterOfCTRNeverOverflows(t *testing.T) {
	for _, counterBits := range []uint64{1, 8, 32, 128, 0} {
		m := withValue(named("AES_CTR"), append(bytes.Repeat([]byte{0xff}, 15), 0xfe)) // two blocks are left
		m.Size = counterBits
		o := &Operation{Function: ck.Encrypt, Mechanism: m}
		wantCode(t, "33 bytes", errorOf(single(ck.Encrypt, m, transportKey, message[:33], nil)), ck.CKR_DATA_LEN_RANGE)
		wantCode(t, "32 bytes", errorOf(o.Update(transportKey, message[:32])), ck.CKR_OK)
		wantCode(t, "one more byte", errorOf(o.Update(transportKey, message[:1])), ck.CKR_DATA_LEN_RANGE)
	}
}

func TestEveryByteOfThePaddingCounts(t *testing.T) {
	for _, blockSize := range []int{8, 16} {
		for size := range 256 {
			for changed := -1; changed < blockSize-1; changed++ {
				block, want := bytes.Repeat([]byte{byte(size)}, blockSize), size
				if changed >= 0 {
					block[changed] ^= 0x80
				}
				if size > blockSize || changed >= blockSize-size {
					want = 0
				}
				if got := paddingSize(block); got != want {
					t.Fatalf("%x has a padding of %d bytes, want %d", block, got, want)
				}
			}
		}
	}
}
