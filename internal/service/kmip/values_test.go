package kmip_test

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha1"
	"crypto/x509"
	"math/big"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

// Values of Key Format Type.
const raw, pkcs1, pkcs8, ecPrivateKey, transparentSymmetric, transparentRSA = 1, 3, 4, 6, 7, 10

// register returns the Unique Identifier of an active key. more are further fields of its Key
// Block.
func (f fixture) register(t store.ObjectType, kind, format uint32, material []byte, more ...ttlv.Item) ttlv.Item {
	f.t.Helper()
	tag := map[store.ObjectType]ttlv.Tag{store.TypeSymmetric: ttlv.SymmetricKey, store.TypePrivate: ttlv.PrivateKey}[t]
	block := append(items{enum(ttlv.KeyFormatType, format), ttlv.Structure(ttlv.KeyValue, ttlv.Bytes(ttlv.KeyMaterial, material))}, more...)
	return f.do(store.Register, ttlv.Enum(ttlv.ObjectType, t), ttlv.Structure(ttlv.TemplateAttribute, f.active(), algorithm(kind)),
		ttlv.Structure(tag, ttlv.Structure(ttlv.KeyBlock, block...))).Field(ttlv.UniqueIdentifier)
}

// materialIn returns the Key Material of a key in a format.
func (f fixture) materialIn(format uint32, id ttlv.Item) ttlv.Item {
	f.t.Helper()
	block := f.do(store.Get, id, enum(ttlv.KeyFormatType, format)).Items[2].Field(ttlv.KeyBlock)
	require.Equal(f.t, format, block.Field(ttlv.KeyFormatType).Enum())
	return block.Field(ttlv.KeyValue).Field(ttlv.KeyMaterial)
}

func TestAKeyHasTheLengthThatWasAskedFor(t *testing.T) {
	f := newFixture(t)
	for kind, bits := range map[uint32]int{aesKey: 512, chaCha: 256, hmacSHA256: 136} {
		template := ttlv.Structure(ttlv.TemplateAttribute, algorithm(kind), length(bits))
		id := f.do(store.Create, ttlv.Enum(ttlv.ObjectType, store.TypeSymmetric), template).Field(ttlv.UniqueIdentifier)
		require.Len(t, f.material(id), bits/8)
	}
}

func TestEachHalfOfAPairGetsItsOwnTemplateAndALink(t *testing.T) {
	f := newFixture(t)
	p384 := kc.Attribute("Cryptographic Domain Parameters", ttlv.Structure(0, enum(ttlv.RecommendedCurve, 0x0A)))
	made := f.do(store.CreateKeyPair, ttlv.Structure(ttlv.CommonTemplateAttribute, algorithm(ecKey), p384, text("Comment", "common")),
		ttlv.Structure(ttlv.PrivateKeyTemplateAttribute, text("Comment", "private"), flag("Extractable", false)))
	private, public := made.Items[0].As(ttlv.UniqueIdentifier), made.Items[1].As(ttlv.UniqueIdentifier)

	require.Equal(t, "private", f.attribute(private, "Comment").Text())
	require.Equal(t, "common", f.attribute(public, "Comment").Text())
	require.Equal(t, public.Text(), f.attribute(private, "Link").Field(ttlv.LinkedObjectIdentifier).Text())
	require.Equal(t, private.Text(), f.attribute(public, "Link").Field(ttlv.LinkedObjectIdentifier).Text())
	require.EqualValues(t, 384, f.attribute(private, "Cryptographic Length").Int())
	require.Equal(t, 384, must(x509.ParsePKIXPublicKey(f.material(public))).(*ecdsa.PublicKey).Params().BitSize)
	require.True(t, f.attribute(private, "Never Extractable").Bool())
	f.refuses(store.ErrNotExtractable, "not extractable", store.Get, private)
}

func TestARegisteredAESKeyEncryptsWithItsOwnParameters(t *testing.T) {
	f := newFixture(t)
	key, counter, message := []byte("a key of 16 byte"), []byte("the first block."), []byte("five.")
	id, iv := f.register(store.TypeSymmetric, aesKey, raw, key), ttlv.Bytes(ttlv.IVCounterNonce, counter)
	require.Equal(t, key, f.materialIn(transparentSymmetric, id).Field(ttlv.Key).Value)
	f.refuses(store.ErrFormat, "cannot be converted", store.Get, id, enum(ttlv.KeyFormatType, pkcs8))

	f.do(store.AddAttribute, id, kc.Attribute("Cryptographic Parameters", parameters(enum(ttlv.BlockCipherMode, ctr))))
	want := make([]byte, len(message))
	cipher.NewCTR(must(aes.NewCipher(key)), counter).XORKeyStream(want, message)
	require.Equal(t, items{id, data(want)}, f.do(store.Encrypt, id, iv, data(message)).Items)
	require.NotEqual(t, f.do(store.Encrypt, id, data(message)), f.do(store.Encrypt, id, data(message)), "each gets a new counter")
}

func TestARequestThatDoesNotFitItsKeyOrModeIsRefused(t *testing.T) {
	f := newFixture(t)
	id, block, iv := f.create(f.active()), make([]byte, 16), ttlv.Bytes(ttlv.IVCounterNonce, make([]byte, 12))
	mode := func(n uint32, more ...ttlv.Item) ttlv.Item {
		return parameters(append(more, enum(ttlv.BlockCipherMode, n))...)
	}
	f.refuses(store.ErrCryptography, "16", store.Encrypt, id, mode(cbc), data(block[:5]))
	f.refuses(store.ErrUnsupported, "in one request", store.Encrypt, id, mode(ecb), data(block), ttlv.Boolean(ttlv.InitIndicator, true))
	f.refuses(kms.ErrInvalidField, "is not that of", store.Encrypt, id, mode(ecb, enum(ttlv.CryptographicAlgorithm, rsaKey)), data(block))
	f.refuses(kms.ErrInvalidField, "give either", store.Encrypt, id, mode(gcm, ttlv.Boolean(ttlv.RandomIV, true)), iv, data(block))
	f.refuses(kms.ErrBadBody, "lacks the field", store.Decrypt, id, mode(cbc), data(block))
	f.refuses(kms.ErrInvalidField, "the parameters say 16", store.Decrypt, id, mode(gcm, ttlv.Integer(ttlv.TagLength, 16)), iv, data(block),
		ttlv.Bytes(ttlv.AuthenticatedEncryptionTag, block[:12]))
	f.refuses(store.ErrIllegal, "cannot do this", store.Encrypt, f.register(store.TypeSymmetric, hmacSHA256, raw, block), mode(ecb), data(block))

	wrapped := f.register(store.TypeSymmetric, aesKey, raw, block, ttlv.Structure(ttlv.KeyWrappingData, kc.ID("another")))
	f.refuses(store.ErrIllegal, "is wrapped", store.Encrypt, wrapped, mode(ecb), data(block))
	f.refuses(store.ErrUnsupported, "does not unwrap", store.Get, wrapped, enum(ttlv.KeyWrapType, 1))
	f.refuses(store.ErrFormat, "cannot be converted", store.Get, wrapped, enum(ttlv.KeyFormatType, transparentSymmetric))
}

func TestARegisteredRSAKeyDecryptsAndComesBackInOtherFormats(t *testing.T) {
	f := newFixture(t)
	key := must(rsa.GenerateKey(rand.Reader, 1024)) // a small key is much faster to make
	id := f.register(store.TypePrivate, rsaKey, pkcs8, must(x509.MarshalPKCS8PrivateKey(key)))
	require.Equal(t, x509.MarshalPKCS1PrivateKey(key), f.materialIn(pkcs1, id).Value)
	numbers := f.materialIn(transparentRSA, id)
	for tag, want := range map[ttlv.Tag]*big.Int{ttlv.PrivateExponent: key.D, ttlv.P: key.Primes[0], ttlv.PrimeExponentQ: key.Precomputed.Dq} {
		require.Equal(t, ttlv.BigInteger(tag, want), numbers.Field(tag))
	}
	f.refuses(store.ErrFormat, "cannot be converted", store.Get, id, enum(ttlv.KeyFormatType, ecPrivateKey))

	const oaep, pkcs1v15 = 2, 8
	sealed := data(must(rsa.EncryptOAEP(sha1.New(), rand.Reader, &key.PublicKey, []byte("a key"), []byte("label"))))
	padding := enum(ttlv.PaddingMethod, oaep)
	require.Equal(t, "a key", f.do(store.Decrypt, id, parameters(padding, ttlv.Bytes(ttlv.PSource, []byte("label"))), sealed).Field(ttlv.Data).Text())
	f.refuses(store.ErrCryptography, "", store.Decrypt, id, parameters(padding), sealed)
	f.refuses(store.ErrUnsupported, "must name OAEP", store.Decrypt, id, parameters(enum(ttlv.PaddingMethod, pkcs1v15)), sealed)
	f.refuses(kms.ErrInvalidField, "has no iv", store.Decrypt, id, parameters(padding), sealed, ttlv.Bytes(ttlv.IVCounterNonce, []byte{1}))
}

func TestAKeyThatMayOnlyEncryptDoesNotDecrypt(t *testing.T) {
	f := newFixture(t)
	id := f.create(f.active(), kc.Attribute("Cryptographic Usage Mask", ttlv.Integer(0, 4)))
	block, mode := data(make([]byte, 16)), func(n uint32) ttlv.Item { return parameters(enum(ttlv.BlockCipherMode, n)) }
	f.do(store.Encrypt, id, mode(ecb), block) // Get would give the key itself
	f.do(store.ModifyAttribute, id, flag("Extractable", false))
	f.refuses(store.ErrDenied, "may not decrypt", store.Encrypt, id, mode(ecb), block)
	for _, n := range []uint32{gcm, ctr, cbc} {
		iv := f.do(store.Encrypt, id, mode(n), block).Field(ttlv.IVCounterNonce)
		f.refuses(store.ErrDenied, "may not decrypt", store.Encrypt, id, mode(n), block, iv)
	}
}

func TestAHiddenValueThatCanBeGuessedHasNoDigest(t *testing.T) {
	f := newFixture(t)
	for _, hide := range []ttlv.Item{flag("Sensitive", true), flag("Extractable", false)} {
		id := f.register(store.TypeSymmetric, hmacSHA256, raw, []byte("a weak password."))
		guess := kc.Attribute("Digest", f.attribute(id, "Digest"))
		require.Len(t, f.do(store.Locate, guess).Fields(ttlv.UniqueIdentifier), 1)
		f.do(store.ModifyAttribute, id, hide)
		require.True(t, f.attribute(id, "Digest").IsAbsent())
		require.Empty(t, f.do(store.Locate, guess).Fields(ttlv.UniqueIdentifier))
		require.False(t, f.attribute(f.create(hide), "Digest").IsAbsent(), "nobody can guess an AES key")
	}
}
