package kmip

import (
	"cmp"
	"crypto/aes"
	"crypto/rand"
	"errors"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
)

// Values of Block Cipher Mode, Padding Method and Hashing Algorithm.
const (
	modeCBC uint32 = 1
	modeECB uint32 = 2
	modeCTR uint32 = 6
	modeGCM uint32 = 9

	paddingNone  uint32 = 1
	paddingOAEP  uint32 = 2
	paddingPKCS5 uint32 = 3

	hashSHA1   uint32 = 4
	hashSHA256 uint32 = 6
)

const gcmIVSize, gcmTagSize = 12, 16

// aesModes has the mechanism and the usual size of the iv, by mode and padding.
var aesModes = map[[2]uint32]struct {
	mechanism string
	ivSize    int
}{
	{modeECB, paddingNone}: {"CKM_AES_ECB", 0}, {modeCTR, paddingNone}: {"CKM_AES_CTR", aes.BlockSize},
	{modeCBC, paddingNone}: {"CKM_AES_CBC", aes.BlockSize}, {modeCBC, paddingPKCS5}: {"CKM_AES_CBC_PAD", aes.BlockSize},
	{modeGCM, paddingNone}: {"CKM_AES_GCM", gcmIVSize},
}

// oaepHashes has the numbers of PKCS #11 for each hash function, and for MGF1 with it.
var oaepHashes = map[uint32]struct{ hash, mask uint64 }{hashSHA1: {0x220, 1}, 5: {0x255, 5}, hashSHA256: {0x250, 2}, 7: {0x260, 3}, 8: {0x270, 4}}

// cipher is one encryption or decryption.
type cipher struct {
	object    *object
	function  ck.Function
	class     ck.Class
	mechanism ck.Mechanism
	tagSize   int  // 0 unless the mode is GCM
	hasNewIV  bool // the server has chosen mechanism.Value
}

// encrypt encrypts data in the crypto unit (section 4.29). Before KMIP 1.4 the tag of GCM follows
// the data.
func (c *call) encrypt() error {
	ci, err := c.newCipher(ck.Encrypt)
	if err != nil {
		return err
	}
	out, err := c.run(ci, c.Payload.Field(ttlv.Data).Value)
	if err != nil {
		return err
	}
	end := len(out)
	if ttlv.AuthenticatedEncryptionTag.IsIn(c.Minor) {
		end -= ci.tagSize
	}
	return c.respond(idField(ci.object), ttlv.Bytes(ttlv.Data, out[:end]), ttlv.Bytes(ttlv.IVCounterNonce, ci.mechanism.Value).If(ci.hasNewIV),
		ttlv.Bytes(ttlv.AuthenticatedEncryptionTag, out[end:]).If(end < len(out)))
}

// decrypt decrypts data in the crypto unit (section 4.30).
func (c *call) decrypt() error {
	ci, err := c.newCipher(ck.Decrypt)
	if err != nil {
		return err
	}
	tag := c.Payload.Field(ttlv.AuthenticatedEncryptionTag)
	if !tag.IsAbsent() && len(tag.Value) != ci.tagSize {
		return kms.ErrInvalidField.WithDetail("%v has %d bytes, but the parameters say %d", tag.Tag, len(tag.Value), ci.tagSize)
	}
	out, err := c.run(ci, slices.Concat(c.Payload.Field(ttlv.Data).Value, tag.Value))
	if err != nil {
		return err
	}
	return c.respond(idField(ci.object), ttlv.Bytes(ttlv.Data, out))
}

func (c *call) run(ci cipher, data []byte) ([]byte, error) {
	if ci.class == ck.CKO_PRIVATE_KEY {
		release, err := c.AwaitProcessor(false)
		if err != nil {
			return nil, err
		}
		defer release()
	}
	out, err := ci.object.withValue(c.Call, func(unit *cryptounit.Unit, o cryptounit.SealedObject) ([]byte, error) {
		return unit.CryptWithObject(o, ci.class, ci.function, ci.mechanism, data)
	})
	if refusal, ok := errors.AsType[*ck.Error](err); ok {
		err = ErrCryptography.WithDetail("%s", refusal.Detail)
	}
	return out, err
}

func (c *call) newCipher(f ck.Function) (ci cipher, err error) {
	if ci.object, err = c.object(""); err != nil {
		return ci, err
	}
	o, parameters := ci.object, c.Payload.Field(ttlv.CryptographicParameters)
	if parameters.IsAbsent() {
		parameters = o.attributes.value(nameParameters)
	}
	shape, err := ttlv.Decode(o.Content.Shape)
	if err := cmp.Or(err, check(parameters, cryptographicParameters...)); err != nil {
		return ci, err
	}
	algorithm, t, secret := o.attributes.value(nameAlgorithm).Enum(), o.objectType(), valueIn(&shape)
	ci.function = f
	switch asked := parameters.Field(ttlv.CryptographicAlgorithm); {
	case c.Payload.Field(ttlv.InitIndicator).Bool() != c.Payload.Field(ttlv.FinalIndicator).Bool():
		return ci, ErrUnsupported.WithDetail("the data must come in one request")
	case !asked.IsAbsent() && asked.Enum() != algorithm:
		return ci, kms.ErrInvalidField.WithDetail("%v is not that of object %s", asked.Tag, o.id())
	case shape.Field(ttlv.KeyBlock).Has(ttlv.KeyWrappingData) || secret.Tag == ttlv.KeyValue || secret.Type != ttlv.TypeBytes:
		return ci, ErrIllegal.WithDetail("object %s is wrapped, or has a format that can only be stored", o.id())
	case t == TypeSymmetric && algorithm == algorithmAES:
		err = ci.useAES(parameters, c.Payload)
	case algorithm == algorithmRSA && (t == TypePublic && f == ck.Encrypt || t == TypePrivate && f == ck.Decrypt):
		err = ci.useOAEP(parameters, c.Payload)
	default:
		return ci, ErrIllegal.WithDetail("an AES key can encrypt and decrypt, a public RSA key encrypt, and a private one decrypt. Object %s cannot do this", o.id())
	}
	return ci, cmp.Or(c.checkUse(o, f), err, c.checkCannotDecrypt(ci))
}

// checkCannotDecrypt returns ErrDenied for an encryption that would do what Decrypt and Get refuse.
// Whoever chooses a block for AES to encrypt gets the key stream of GCM and CTR.
func (c *call) checkCannotDecrypt(ci cipher) error {
	choosesBlock := ci.function == ck.Encrypt && ci.class == ck.CKO_SECRET_KEY && !ci.hasNewIV
	if choosesBlock && ci.object.checkMayLeave() != nil && c.checkUse(ci.object, ck.Decrypt) != nil {
		return ErrDenied.WithDetail("object %s may not decrypt, so it encrypts only with an iv that the server chooses: "+
			"leave out %v, and do not use ECB", ci.object.id(), ttlv.IVCounterNonce)
	}
	return nil
}

// checkUse returns ErrDenied unless the state, the dates and the usage mask of a key allow a
// function.
func (c *call) checkUse(o *object, f ck.Function) error {
	now := c.Now()
	verb, bit, states := "encrypt", uint32(usageEncrypt), []State{Active}
	if f == ck.Decrypt {
		verb, bit, states = "decrypt", usageDecrypt, []State{Active, Deactivated, Compromised}
	}
	switch {
	case o.attributes.value(nameUsageMask).Enum()&bit == 0:
		return ErrDenied.WithDetail("the %s of object %s does not allow it to %s", nameUsageMask, o.id(), verb)
	case f == ck.Encrypt && o.hasReached(nameProtectStopDate, now):
		return ErrDenied.WithDetail("the %s of object %s has passed", nameProtectStopDate, o.id())
	case f == ck.Decrypt && o.attributes.has(nameProcessStartDate) && !o.hasReached(nameProcessStartDate, now):
		return ErrDenied.WithDetail("the %s of object %s has not come yet", nameProcessStartDate, o.id())
	}
	return o.checkState(o.state(now), verb, states...)
}

func (ci *cipher) useAES(parameters, payload ttlv.Item) error {
	mode, padding := parameters.Field(ttlv.BlockCipherMode).Enum(), cmp.Or(parameters.Field(ttlv.PaddingMethod).Enum(), paddingNone)
	if mode == modeGCM || mode == modeCTR { // some clients name a padding for every mode
		padding = paddingNone
	}
	row, ok := aesModes[[2]uint32{mode, padding}]
	iv, additional := payload.Field(ttlv.IVCounterNonce).Value, payload.Field(ttlv.AuthenticatedEncryptionAdditionalData).Value
	switch {
	case !ok:
		return ErrUnsupported.WithDetail("%v must name GCM, CTR, CBC with or without PKCS #5, or ECB without padding", ttlv.CryptographicParameters)
	case len(additional) > 0 && mode != modeGCM:
		return kms.ErrInvalidField.WithDetail("only GCM authenticates additional data")
	case len(iv) > 0 && ci.function == ck.Encrypt && parameters.Field(ttlv.RandomIV).Bool():
		return kms.ErrInvalidField.WithDetail("give either %v or %v", ttlv.RandomIV, ttlv.IVCounterNonce)
	case len(iv) == 0 && row.ivSize > 0 && ci.function == ck.Decrypt:
		return kms.ErrBadBody.WithDetail("the request lacks the field %v", ttlv.IVCounterNonce)
	case len(iv) == 0 && row.ivSize > 0:
		iv, ci.hasNewIV = make([]byte, row.ivSize), true
		rand.Read(iv)
	}
	if err := checkIVParameters(parameters, len(iv)); err != nil {
		return err
	}
	ci.class, ci.mechanism = ck.CKO_SECRET_KEY, ck.Mechanism{Type: mechanism.Number(row.mechanism), Value: iv, Data: additional}
	if mode == modeGCM {
		ci.tagSize = cmp.Or(int(parameters.Field(ttlv.TagLength).Int()), len(payload.Field(ttlv.AuthenticatedEncryptionTag).Value), gcmTagSize)
		ci.mechanism.Size = 8 * uint64(ci.tagSize)
	}
	return nil
}

// checkIVParameters returns an error if the parameters ask for another iv or counter than the one
// that is used. The standard counts IV Length in bits, and OpenBao in bytes.
func checkIVParameters(parameters ttlv.Item, size int) error {
	if asked := int(parameters.Field(ttlv.IVLength).Int()); asked != 0 && asked != size && asked != 8*size {
		return ErrUnsupported.WithDetail("%v is %d, but the iv has %d bytes", ttlv.IVLength, asked, size)
	}
	for _, tag := range []ttlv.Tag{ttlv.FixedFieldLength, ttlv.InvocationFieldLength, ttlv.CounterLength, ttlv.InitialCounterValue} {
		if parameters.Field(tag).Int() != 0 {
			return ErrUnsupported.WithDetail("%v is not supported: give the whole iv or counter as %v", tag, ttlv.IVCounterNonce)
		}
	}
	return nil
}

// useOAEP takes the hash function for MGF1 too, unless the parameters name another one.
func (ci *cipher) useOAEP(parameters, payload ttlv.Item) error {
	const mgf1 = 1
	if parameters.Field(ttlv.PaddingMethod).Enum() != paddingOAEP || cmp.Or(parameters.Field(ttlv.MaskGenerator).Enum(), mgf1) != mgf1 {
		return ErrUnsupported.WithDetail("%v must name OAEP, with MGF1", ttlv.CryptographicParameters)
	}
	if len(payload.Field(ttlv.AuthenticatedEncryptionAdditionalData).Value) > 0 || len(payload.Field(ttlv.IVCounterNonce).Value) > 0 {
		return kms.ErrInvalidField.WithDetail("OAEP has no iv and no additional data: give a label as %v", ttlv.PSource)
	}
	hash := cmp.Or(parameters.Field(ttlv.HashingAlgorithm).Enum(), hashSHA1)
	mask := cmp.Or(parameters.Field(ttlv.MaskGeneratorHashingAlgorithm).Enum(), hash)
	ci.mechanism = ck.Mechanism{
		Type: mechanism.Number("CKM_RSA_PKCS_OAEP"), Hash: oaepHashes[hash].hash, MGF: oaepHashes[mask].mask, Data: parameters.Field(ttlv.PSource).Value,
	}
	if ci.class = ck.CKO_PUBLIC_KEY; ci.function == ck.Decrypt {
		ci.class = ck.CKO_PRIVATE_KEY
	}
	return nil
}
