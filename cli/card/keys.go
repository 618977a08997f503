//go:build cgo

package card

import (
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha512"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"slices"

	"github.com/miekg/pkcs11"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// p521 is CKA_EC_PARAMS: the object identifier of secp521r1.
var p521 = []byte{0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23}

const signatureKey = "signature key"

func (c *token) NewKey(label string) (*ecdsa.PublicKey, error) {
	for _, class := range []uint{pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_PUBLIC_KEY} {
		if err := c.vacant(class, signatureKey, label); err != nil {
			return nil, err
		}
	}
	if !slices.Contains(c.mechanisms, pkcs11.CKM_ECDSA) { // it might create a key that it cannot use
		return nil, c.lacks(signatureKey, "sign with ECDSA (CKM_ECDSA)")
	}
	const generating = "generate a key on the curve P-521 (CKM_EC_KEY_PAIR_GEN)"
	if !slices.Contains(c.mechanisms, pkcs11.CKM_EC_KEY_PAIR_GEN) {
		return nil, c.lacks(signatureKey, generating)
	}
	id := make([]byte, 16)
	_, _ = rand.Read(id) // it never fails
	public, _, err := c.ctx.GenerateKeyPair(c.session, mechanism(pkcs11.CKM_EC_KEY_PAIR_GEN, nil),
		template(uint(pkcs11.CKA_TOKEN), true, uint(pkcs11.CKA_VERIFY), true, uint(pkcs11.CKA_EC_PARAMS), p521, uint(pkcs11.CKA_LABEL), label, uint(pkcs11.CKA_ID), id),
		template(uint(pkcs11.CKA_TOKEN), true, uint(pkcs11.CKA_PRIVATE), true, uint(pkcs11.CKA_SENSITIVE), true, uint(pkcs11.CKA_EXTRACTABLE), false,
			uint(pkcs11.CKA_SIGN), true, uint(pkcs11.CKA_LABEL), label, uint(pkcs11.CKA_ID), id))
	if err != nil && (!c.can(pkcs11.CKM_EC_KEY_PAIR_GEN, pkcs11.CKF_GENERATE_KEY_PAIR, 521) || is(err, pkcs11.CKR_CURVE_NOT_SUPPORTED, pkcs11.CKR_DOMAIN_PARAMS_INVALID)) {
		return nil, fmt.Errorf("%w (%w)", c.lacks(signatureKey, generating), err)
	}
	if err != nil {
		return nil, c.failed("creating a P-521 key", err)
	}
	return c.publicKey(public, label)
}

// lacks returns the error for a card that cannot do what a kind of object needs.
func (c *token) lacks(noun, ability string) error {
	return fmt.Errorf("%v cannot %s, which a %s needs: use another kind of card, or a file", c.name, ability, noun)
}

func (c *token) publicKey(object pkcs11.ObjectHandle, label string) (*ecdsa.PublicKey, error) {
	values, err := c.attributes(object, pkcs11.CKA_EC_POINT)
	if err != nil {
		return nil, c.failed("reading the public key of "+label, err)
	}
	point, err := pointOf(values[0])
	if err != nil {
		return nil, errorf(ErrNoObject, "%v: %q is not a P-521 key", c.name, label)
	}
	return point, nil
}

// pointOf decodes CKA_EC_POINT: an octet string in DER, or on some cards the point itself.
func pointOf(value []byte) (*ecdsa.PublicKey, error) {
	var point []byte
	if rest, err := asn1.Unmarshal(value, &point); err != nil || len(rest) > 0 {
		point = value
	}
	return ecdsa.ParseUncompressedPublicKey(elliptic.P521(), point)
}

func (c *token) Signer(label string) (order.Signer, error) {
	private, err := c.object(pkcs11.CKO_PRIVATE_KEY, signatureKey, label)
	if err != nil {
		return nil, err
	}
	object, err := c.object(pkcs11.CKO_PUBLIC_KEY, "public key of a signature key", label)
	if err != nil {
		return nil, err
	}
	public, err := c.publicKey(object, label)
	if err != nil {
		return nil, err
	}
	kept, err := c.flags(private, pkcs11.CKA_SENSITIVE, pkcs11.CKA_EXTRACTABLE)
	if err != nil {
		return nil, c.failed("reading the attributes of "+label, err)
	}
	if !kept[0] || kept[1] {
		return nil, errorf(ErrExtractable, "%v: signature key %q can be read from the card: create another one", c.name, label)
	}
	return &key{c, private, public}, nil
}

// key is a signature key on a card.
type key struct {
	card    *token
	private pkcs11.ObjectHandle
	public  *ecdsa.PublicKey
}

func (k *key) Public() *ecdsa.PublicKey { return k.public }

// SignMessage signs the SHA-512 of a message (CKM_ECDSA).
func (k *key) SignMessage(message []byte) ([]byte, error) {
	digest := sha512.Sum512(message)
	c := k.card
	if err := c.ctx.SignInit(c.session, mechanism(pkcs11.CKM_ECDSA, nil), k.private); err != nil {
		return nil, c.failed("signing", err)
	}
	raw, err := c.ctx.Sign(c.session, digest[:])
	if err != nil {
		return nil, c.failed("signing", err)
	}
	half := len(raw) / 2
	return asn1.Marshal(struct{ R, S *big.Int }{new(big.Int).SetBytes(raw[:half]), new(big.Int).SetBytes(raw[half:])})
}

const keyPart = "key part"

func (c *token) NewPart(label string) error {
	if err := c.vacant(pkcs11.CKO_SECRET_KEY, keyPart, label); err != nil {
		return err
	}
	how, kind := uint(pkcs11.CKM_GENERIC_SECRET_KEY_GEN), uint(pkcs11.CKK_GENERIC_SECRET)
	if !c.can(how, pkcs11.CKF_GENERATE, 0) {
		how, kind = pkcs11.CKM_AES_KEY_GEN, pkcs11.CKK_AES
	}
	if !slices.Contains(c.mechanisms, how) {
		return c.lacks(keyPart, "generate a secret key (CKM_GENERIC_SECRET_KEY_GEN or CKM_AES_KEY_GEN)")
	}
	attributes := template(uint(pkcs11.CKA_CLASS), uint(pkcs11.CKO_SECRET_KEY), uint(pkcs11.CKA_KEY_TYPE), kind, uint(pkcs11.CKA_VALUE_LEN), masterkey.Size,
		uint(pkcs11.CKA_LABEL), label, uint(pkcs11.CKA_TOKEN), true, uint(pkcs11.CKA_PRIVATE), true,
		uint(pkcs11.CKA_SENSITIVE), true, uint(pkcs11.CKA_EXTRACTABLE), true) // the value can leave the card only encrypted
	for _, use := range []uint{pkcs11.CKA_ENCRYPT, pkcs11.CKA_DECRYPT, pkcs11.CKA_SIGN, pkcs11.CKA_VERIFY, pkcs11.CKA_WRAP, pkcs11.CKA_UNWRAP, pkcs11.CKA_DERIVE} {
		attributes = append(attributes, pkcs11.NewAttribute(use, false))
	}
	object, err := c.ctx.GenerateKey(c.session, mechanism(how, nil), attributes)
	if err != nil {
		return c.failed("creating a key part", err)
	}
	return c.checkProtected(object, label)
}

// part finds a key part. It returns an error unless the key part can leave the card, and only
// encrypted.
func (c *token) part(label string) (pkcs11.ObjectHandle, error) {
	object, err := c.object(pkcs11.CKO_SECRET_KEY, keyPart, label)
	if err != nil {
		return 0, err
	}
	return object, c.checkProtected(object, label)
}

func (c *token) checkProtected(object pkcs11.ObjectHandle, label string) error {
	kept, err := c.flags(object, pkcs11.CKA_SENSITIVE, pkcs11.CKA_EXTRACTABLE)
	if err != nil {
		return c.failed("reading the attributes of "+label, err)
	}
	if !kept[0] {
		return errorf(ErrExtractable, "%v: the value of %q can be read: create another key part", c.name, label)
	}
	if !kept[1] {
		return errorf(ErrCannotSeal, "%v: %q cannot leave the card, not even encrypted: create another key part", c.name, label)
	}
	return nil
}

func (c *token) Pattern(label string) (masterkey.Pattern, error) {
	object, err := c.part(label)
	if err != nil {
		return masterkey.Pattern{}, err
	}
	if !slices.Contains(c.mechanisms, pkcs11.CKM_SHA256) {
		return masterkey.Pattern{}, errorf(ErrNoPattern, "%v does not support SHA-256", c.name)
	}
	digest, err := c.digest(object)
	switch {
	case is(err, pkcs11.CKR_KEY_INDIGESTIBLE, pkcs11.CKR_KEY_FUNCTION_NOT_PERMITTED, pkcs11.CKR_FUNCTION_NOT_SUPPORTED, pkcs11.CKR_MECHANISM_INVALID,
		pkcs11.CKR_KEY_SIZE_RANGE, pkcs11.CKR_KEY_HANDLE_INVALID):
		return masterkey.Pattern{}, errorf(ErrNoPattern, "%v: %v", c.name, err)
	case err != nil:
		return masterkey.Pattern{}, c.failed("computing the verification pattern of a key part", err)
	}
	var pattern masterkey.Pattern
	copy(pattern[:masterkey.PatternSize-4], digest) // the last 4 bytes are zero
	return pattern, nil
}

// digest returns SHA-256(0x01 ‖ key), which the card computes.
func (c *token) digest(object pkcs11.ObjectHandle) ([]byte, error) {
	if err := c.ctx.DigestInit(c.session, mechanism(pkcs11.CKM_SHA256, nil)); err != nil {
		return nil, err
	}
	if err := c.ctx.DigestUpdate(c.session, []byte{1}); err != nil {
		return nil, err
	}
	if err := c.ctx.DigestKey(c.session, object); err != nil {
		return nil, err
	}
	return c.ctx.DigestFinal(c.session)
}

// keyWraps returns the mechanisms that wrap 32 bytes by RFC 3394 or RFC 5649. On some cards the
// last mechanism is a different algorithm. keyWrap detects that by the size of the result.
func keyWraps() []uint {
	const keyWrapKWP = 0x210b // PKCS #11 3.0
	return []uint{pkcs11.CKM_AES_KEY_WRAP, keyWrapKWP, pkcs11.CKM_AES_KEY_WRAP_PAD}
}

func (c *token) Suites() (suites []order.Suite) {
	wraps := slices.ContainsFunc(keyWraps(), func(m uint) bool { return c.can(m, pkcs11.CKF_WRAP, 0) })
	if wraps && c.can(pkcs11.CKM_ECDH1_DERIVE, pkcs11.CKF_DERIVE, 521) && c.can(pkcs11.CKM_EC_KEY_PAIR_GEN, pkcs11.CKF_GENERATE_KEY_PAIR, 521) {
		suites = append(suites, order.SuiteECDH)
	}
	if c.can(pkcs11.CKM_RSA_PKCS_OAEP, pkcs11.CKF_WRAP, 4096) {
		suites = append(suites, order.SuiteRSA)
	}
	return suites
}

func (c *token) SealPart(label string, suite order.Suite, public []byte) ([]byte, error) {
	if !slices.Contains(c.Suites(), suite) {
		return nil, errorf(ErrCannotSeal, "%v does not support %v", c.name, suite)
	}
	part, err := c.part(label)
	if err != nil {
		return nil, err
	}
	return c.seal(part, suite, public)
}

// wrap returns a key part that the card has encrypted for an importer key.
func (c *token) wrap(part pkcs11.ObjectHandle, suite order.Suite, public []byte) ([]byte, error) {
	if suite == order.SuiteRSA {
		return c.sealRSA(part, public)
	}
	return c.sealECDH(part, public)
}

// sealRSA wraps a key part with RSAES-OAEP (SHA-1, MGF1 with SHA-1, no label).
func (c *token) sealRSA(part pkcs11.ObjectHandle, public []byte) (sealed []byte, err error) {
	key, err := importer.ParseRSAPublicKey(public)
	if err != nil {
		return nil, err
	}
	object, err := c.ctx.CreateObject(c.session, template(uint(pkcs11.CKA_CLASS), uint(pkcs11.CKO_PUBLIC_KEY), uint(pkcs11.CKA_KEY_TYPE), uint(pkcs11.CKK_RSA),
		uint(pkcs11.CKA_TOKEN), false, uint(pkcs11.CKA_WRAP), true,
		uint(pkcs11.CKA_MODULUS), key.N.Bytes(), uint(pkcs11.CKA_PUBLIC_EXPONENT), big.NewInt(int64(key.E)).Bytes()))
	if err != nil {
		return nil, c.failed("storing the importer key of a crypto unit", err)
	}
	defer func() { err = errors.Join(err, c.ctx.DestroyObject(c.session, object)) }()
	oaep := pkcs11.NewOAEPParams(pkcs11.CKM_SHA_1, pkcs11.CKG_MGF1_SHA1, pkcs11.CKZ_DATA_SPECIFIED, nil)
	sealed, err = c.ctx.WrapKey(c.session, mechanism(pkcs11.CKM_RSA_PKCS_OAEP, oaep), object, part)
	if err != nil {
		return nil, c.failed("wrapping a key part", err)
	}
	return sealed, nil
}

// sealECDH creates a temporary key pair, derives an AES key from it and the importer key, and wraps
// the key part with the AES key.
func (c *token) sealECDH(part pkcs11.ObjectHandle, public []byte) (sealed []byte, err error) {
	if _, err := ecdh.P521().NewPublicKey(public); err != nil {
		return nil, errorf(importer.ErrPublicKey, "%v", err)
	}
	var made []pkcs11.ObjectHandle
	defer func() {
		for _, object := range made {
			err = errors.Join(err, c.ctx.DestroyObject(c.session, object))
		}
	}()
	own, private, err := c.ctx.GenerateKeyPair(c.session, mechanism(pkcs11.CKM_EC_KEY_PAIR_GEN, nil),
		template(uint(pkcs11.CKA_TOKEN), false, uint(pkcs11.CKA_EC_PARAMS), p521),
		template(uint(pkcs11.CKA_TOKEN), false, uint(pkcs11.CKA_PRIVATE), true, uint(pkcs11.CKA_SENSITIVE), true, uint(pkcs11.CKA_EXTRACTABLE), false,
			uint(pkcs11.CKA_DERIVE), true))
	if err != nil {
		return nil, c.failed("creating a temporary P-521 key", err)
	}
	made = append(made, own, private)
	ownKey, err := c.publicKey(own, "the temporary key")
	if err != nil {
		return nil, err
	}
	point, err := ownKey.Bytes()
	if err != nil {
		return nil, err
	}
	wrapping, err := c.derive(private, public)
	if err != nil {
		return nil, c.failed("deriving an AES key from the importer key of a crypto unit", err)
	}
	made = append(made, wrapping)
	wrapped, err := c.keyWrap(wrapping, part)
	if err != nil {
		return nil, err
	}
	return append(point, wrapped...), nil
}

// derive returns an AES-256 key from a private key and the point of another public key
// (CKM_ECDH1_DERIVE with CKD_NULL). Some cards accept the point only in DER.
func (c *token) derive(private pkcs11.ObjectHandle, point []byte) (pkcs11.ObjectHandle, error) {
	attributes := template(uint(pkcs11.CKA_CLASS), uint(pkcs11.CKO_SECRET_KEY), uint(pkcs11.CKA_KEY_TYPE), uint(pkcs11.CKK_AES), uint(pkcs11.CKA_VALUE_LEN), 32,
		uint(pkcs11.CKA_TOKEN), false, uint(pkcs11.CKA_SENSITIVE), true, uint(pkcs11.CKA_EXTRACTABLE), false, uint(pkcs11.CKA_WRAP), true)
	derive := func(point []byte) (pkcs11.ObjectHandle, error) {
		return c.ctx.DeriveKey(c.session, mechanism(pkcs11.CKM_ECDH1_DERIVE, pkcs11.NewECDH1DeriveParams(pkcs11.CKD_NULL, nil, point)), private, attributes)
	}
	key, err := derive(point)
	if !is(err, pkcs11.CKR_MECHANISM_PARAM_INVALID, pkcs11.CKR_ARGUMENTS_BAD) {
		return key, err
	}
	der, failed := asn1.Marshal(point)
	if failed != nil {
		return 0, failed
	}
	return derive(der)
}

func (c *token) keyWrap(key, part pkcs11.ObjectHandle) ([]byte, error) {
	for _, m := range keyWraps() {
		if !c.can(m, pkcs11.CKF_WRAP, 0) {
			continue
		}
		wrapped, err := c.ctx.WrapKey(c.session, mechanism(m, nil), key, part)
		if err != nil {
			return nil, c.failed("wrapping a key part", err)
		}
		if len(wrapped) == masterkey.Size+8 {
			return wrapped, nil
		}
	}
	return nil, errorf(ErrCannotSeal, "%v supports neither RFC 3394 nor RFC 5649", c.name)
}
