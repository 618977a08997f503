package mechanism

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"

	ck "tumbler/cryptoki"
)

// Key is a key with its attributes, or a set of domain parameters, or the value of a private data
// object. It never changes, and is safe for concurrent use.
type Key struct {
	attributes ck.Template // what Encode writes: class, type, restrictions, origin, and the components of the key
	computed   ck.Template // attributes that follow from the components, such as CKA_MODULUS_BITS
	value      any         // the key as its algorithm needs it

	public ck.Template // components of the public key, if the key is one of a pair
	der    []byte      // see DER

	object ck.Template // see InObject
}

// Format writes [redacted], whatever the verb is.
func (Key) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// keyType describes one type of key.
type keyType struct {
	uses []ck.Attribute // what a key of this type can do. Each key of a pair can do its half
	// components has the attributes that make up a key, for each class that the type has.
	components map[ck.Class][]ck.Attribute
	// load checks the components in k.attributes, and sets the other fields of k.
	load func(k *Key) error
}

var (
	signingUses = []ck.Attribute{ck.CKA_SIGN, ck.CKA_VERIFY}
	derivingUse = []ck.Attribute{ck.CKA_DERIVE}
	cipherUses  = []ck.Attribute{ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_WRAP, ck.CKA_UNWRAP, ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_IBM_USE_AS_DATA}

	usesOfClass = map[ck.Class][]ck.Attribute{
		ck.CKO_SECRET_KEY:  ck.Uses,
		ck.CKO_PUBLIC_KEY:  {ck.CKA_ENCRYPT, ck.CKA_WRAP, ck.CKA_VERIFY, ck.CKA_DERIVE},
		ck.CKO_PRIVATE_KEY: {ck.CKA_DECRYPT, ck.CKA_UNWRAP, ck.CKA_SIGN, ck.CKA_DERIVE},
	}

	secretComponents = map[ck.Class][]ck.Attribute{ck.CKO_SECRET_KEY: {ck.CKA_VALUE}}
	curveComponents  = map[ck.Class][]ck.Attribute{ck.CKO_PUBLIC_KEY: {ck.CKA_EC_PARAMS, ck.CKA_EC_POINT}, ck.CKO_PRIVATE_KEY: {ck.CKA_EC_PARAMS, ck.CKA_VALUE}}
	seedComponents   = map[ck.Class][]ck.Attribute{ck.CKO_PUBLIC_KEY: {ck.CKA_PARAMETER_SET, ck.CKA_VALUE}, ck.CKO_PRIVATE_KEY: {ck.CKA_PARAMETER_SET, ck.CKA_SEED}}
	rsaComponents    = map[ck.Class][]ck.Attribute{
		ck.CKO_PUBLIC_KEY:  {ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT},
		ck.CKO_PRIVATE_KEY: {ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT, ck.CKA_PRIVATE_EXPONENT, ck.CKA_PRIME_1, ck.CKA_PRIME_2},
	}
)

var keyTypes = map[ck.KeyType]keyType{
	ck.CKK_GENERIC_SECRET: {append(signingUses, ck.CKA_IBM_USE_AS_DATA), secretComponents, loadSecret},
	ck.CKK_SHA_1_HMAC:     {signingUses, secretComponents, loadSecret},
	ck.CKK_SHA224_HMAC:    {signingUses, secretComponents, loadSecret},
	ck.CKK_SHA256_HMAC:    {signingUses, secretComponents, loadSecret},
	ck.CKK_SHA384_HMAC:    {signingUses, secretComponents, loadSecret},
	ck.CKK_SHA512_HMAC:    {signingUses, secretComponents, loadSecret},
	ck.CKK_AES:            {cipherUses, secretComponents, loadSecret},
	ck.CKK_DES3:           {[]ck.Attribute{ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_IBM_USE_AS_DATA}, secretComponents, loadSecret},
	ck.CKK_RSA:            {cipherUses, rsaComponents, loadRSA},
	ck.CKK_EC:             {append(signingUses, ck.CKA_DERIVE), curveComponents, loadOnCurve},
	ck.CKK_EC_EDWARDS:     {signingUses, curveComponents, loadOnCurve},
	ck.CKK_EC_MONTGOMERY:  {derivingUse, curveComponents, loadOnCurve},
	ck.CKK_DSA:            {signingUses, groupComponents(ck.CKK_DSA), loadInGroup},
	ck.CKK_DH:             {derivingUse, groupComponents(ck.CKK_DH), loadInGroup},
	ck.CKK_ML_DSA:         {signingUses, seedComponents, loadMLDSA},
	ck.CKK_ML_KEM:         {derivingUse, seedComponents, loadMLKEM},
}

// Decode returns the key that Key.Encode has encoded. The key shares memory with b.
func Decode(b []byte) (*Key, error) {
	attributes, err := ck.DecodeTemplate(b)
	if err != nil {
		return nil, err
	}
	return load(attributes)
}

// IsSlow reports whether an operation with an encoded key can compute for about a millisecond or
// more. 3DES needs that long for 20 KiB.
func IsSlow(encoded []byte) bool {
	t, _ := ck.DecodeTemplate(encoded) // Decode reports the error
	switch isPrivate := t.Class() == ck.CKO_PRIVATE_KEY; t.KeyType() {
	case ck.CKK_EC:
		return CurveName(t[ck.CKA_EC_PARAMS]) != "P-256"
	case ck.CKK_RSA:
		return isPrivate || len(t[ck.CKA_MODULUS]) > 2048/8+1 // it may begin with a zero
	case ck.CKK_ML_DSA:
		return isPrivate
	case ck.CKK_DSA, ck.CKK_DH, ck.CKK_DES3:
		return true
	case ck.CKK_GENERIC_SECRET, ck.CKK_AES, ck.CKK_EC_EDWARDS, ck.CKK_EC_MONTGOMERY, ck.CKK_ML_KEM,
		ck.CKK_SHA_1_HMAC, ck.CKK_SHA224_HMAC, ck.CKK_SHA256_HMAC, ck.CKK_SHA384_HMAC, ck.CKK_SHA512_HMAC:
	}
	return false
}

// Encode returns the key with its attributes, in the clear.
func (k *Key) Encode() []byte { return k.attributes.Encode() }

// load returns the key with these attributes. It returns an error if they do not make a valid key.
func load(attributes ck.Template) (*Key, error) {
	k := &Key{attributes: attributes, computed: ck.Template{}}
	if attributes.Class() == ck.CKO_DATA {
		return k, nil
	}
	kind := keyTypes[attributes.KeyType()]
	needed := kind.components[attributes.Class()]
	if needed == nil {
		return nil, ck.CKR_TEMPLATE_INCONSISTENT.With("objects of the class %v and the type %v are not supported", attributes.Class(), attributes.KeyType())
	}
	if err := require(attributes, needed...); err != nil {
		return nil, err
	}
	return k, kind.load(k)
}

func require(t ck.Template, needed ...ck.Attribute) error {
	for _, a := range needed {
		if !t.Has(a) {
			return ck.CKR_TEMPLATE_INCOMPLETE.With("%v is missing", a)
		}
	}
	return nil
}

func (k *Key) isPrivate() bool { return k.attributes.Class() == ck.CKO_PRIVATE_KEY }

// DER returns a public key as a SubjectPublicKeyInfo, and domain parameters as a sequence of
// numbers, both in the form of EP11. For other keys it returns nil.
func (k *Key) DER() []byte {
	if k.isPrivate() {
		return nil
	}
	return k.der
}

// Attributes returns copies of the attributes of the key, without its secret values.
func (k *Key) Attributes() ck.Template {
	all := k.attributes.With(k.computed)
	maps.DeleteFunc(all, func(a ck.Attribute, _ []byte) bool { return k.attributes.IsSecret(a) })
	for a, value := range all {
		all[a] = bytes.Clone(value) // the original shares its memory with the secret values, and would keep them from being erased
	}
	return all
}

// Value returns CKA_VALUE. For a key with secret values it returns CKR_ATTRIBUTE_SENSITIVE, unless
// the key is extractable and not sensitive.
func (k *Key) Value() ([]byte, error) {
	if t := k.attributes; t.IsKey() && t.IsSecret(ck.CKA_VALUE) && (t.Is(ck.CKA_SENSITIVE) || !t.Is(ck.CKA_EXTRACTABLE)) {
		return nil, ck.CKR_ATTRIBUTE_SENSITIVE.With("the value of the key cannot be read")
	}
	return bytes.Clone(k.attributes[ck.CKA_VALUE]), nil
}

// Secrets returns the secret values of a key or of private data, if Value allows to read them.
func (k *Key) Secrets() (ck.Template, error) {
	if _, err := k.Value(); err != nil {
		return nil, err
	}
	secrets := ck.Template{}
	for a, value := range k.attributes.With(k.crtValues()) {
		if k.attributes.IsSecret(a) {
			secrets[a] = bytes.Clone(value)
		}
	}
	return secrets, nil
}

// Restricted returns the key with those of cryptoki.Restrictions that t has. It ignores the rest of
// t, so the result can never do more than k.
func (k *Key) Restricted(t ck.Template) *Key {
	restricted := k
	for a, stricter := range ck.Restrictions {
		if value, ok := t[a]; ok && bytes.Equal(value, stricter) && k.canHave(a) && !bytes.Equal(k.attributes[a], stricter) {
			if restricted == k {
				restricted = &Key{k.attributes.With(), k.computed, k.value, k.public, k.der, k.object}
			}
			restricted.attributes[a] = stricter
		}
	}
	return restricted
}

// canHave reports whether a restriction applies to the key.
func (k *Key) canHave(a ck.Attribute) bool {
	return k.attributes.Has(a) || a == ck.CKA_WRAP_WITH_TRUSTED && k.attributes.Has(ck.CKA_EXTRACTABLE)
}

// Changed returns the key with other Boolean attributes. It returns an error if the change would
// widen what the key can do.
func (k *Key) Changed(change ck.Template) (*Key, error) {
	for _, a := range change.Sorted() {
		if a.Kind() != ck.KindBool {
			return nil, ck.CKR_ATTRIBUTE_READ_ONLY.With("only Boolean attributes of a blob can be changed, and %v is none", a)
		}
	}
	unsealed := ck.Template{ck.CKA_WRAP_WITH_TRUSTED: ck.Bool(false)}
	if _, err := unsealed.With(k.attributes).Changed(change); err != nil {
		return nil, err
	}
	return k.Restricted(change), nil
}

// Import returns the key whose components are in a template, in the clear. It also takes the value
// of a private data object.
func Import(t ck.Template) (*Key, error) {
	t, err := ck.DecodeTemplate(t.Encode()) // the key must not share memory with the request
	if err == nil {
		err = cmp.Or(t.Check(), require(t, ck.CKA_CLASS))
	}
	if err == nil && t.Class() == ck.CKO_DATA {
		return load(ck.Template{ck.CKA_CLASS: t[ck.CKA_CLASS], ck.CKA_PRIVATE: ck.Bool(true), ck.CKA_VALUE: t[ck.CKA_VALUE]})
	}
	if err == nil {
		err = require(t, ck.CKA_KEY_TYPE)
	}
	if err != nil {
		return nil, err
	}
	components, asked := withPrimes(t), t.With()
	for _, a := range keyTypes[t.KeyType()].components[t.Class()] {
		delete(asked, a)
	}
	if t.KeyType() == ck.CKK_RSA || t.Has(ck.CKA_SEED) { // their other secret values follow from the components
		maps.DeleteFunc(asked, func(a ck.Attribute, _ []byte) bool { return t.IsSecret(a) })
	}
	return newKey(asked, components, notGenerated)
}

// Generate returns a new secret key, or new domain parameters.
func Generate(m ck.Mechanism, asked ck.Template) (*Key, error) {
	components, err := generate(ck.Generate, m, asked)
	if err != nil {
		return nil, err
	}
	return newKey(asked, components, m.Type)
}

// GeneratePair returns a new pair of keys.
func GeneratePair(m ck.Mechanism, askedPublic, askedPrivate ck.Template) (public, private *Key, err error) {
	components, err := generate(ck.GenerateKeyPair, m, askedPrivate.With(askedPublic))
	if err == nil {
		private, err = newKey(askedPrivate, components, m.Type)
	}
	if err == nil {
		public, err = newKey(askedPublic, private.public.With(classAndType(ck.CKO_PUBLIC_KEY, components.KeyType())), m.Type)
	}
	return public, private, err
}

func generate(f ck.Function, m ck.Mechanism, asked ck.Template) (ck.Template, error) {
	row, err := Check(f, m, nil)
	if err == nil {
		err = asked.Check()
	}
	if err != nil {
		return nil, err
	}
	if asked.Has(ck.CKA_KEY_TYPE) && !slices.Contains(row.Types, asked.KeyType()) {
		return nil, ck.CKR_TEMPLATE_INCONSISTENT.With("%s does not generate keys of the type %v", row.Name, asked.KeyType())
	}
	components, err := row.generate(asked)
	if err == nil && components.KeyType() == ck.CKK_GENERIC_SECRET { // also the types for one HMAC
		components[ck.CKA_KEY_TYPE] = ck.Number(secretTypeOf(asked))
	}
	if err == nil && !slices.Contains(row.Types, components.KeyType()) {
		err = ck.CKR_TEMPLATE_INCONSISTENT.With("%s does not generate keys on this curve", row.Name)
	}
	return components, err
}

func classAndType(class ck.Class, keyType ck.KeyType) ck.Template {
	return ck.Template{ck.CKA_CLASS: ck.Number(class), ck.CKA_KEY_TYPE: ck.Number(keyType)}
}

// Derive returns the secret key that a key agreement gives. With a public key of ML-KEM it also
// returns the ciphertext for the owner of the private key.
func Derive(m ck.Mechanism, base *Key, asked ck.Template) (derived *Key, ciphertext []byte, err error) {
	row, err := Check(ck.Derive, m, base.attributes)
	if err != nil {
		return nil, nil, err
	}
	if !base.isPrivate() && base.attributes.KeyType() != ck.CKK_ML_KEM {
		return nil, nil, ck.CKR_KEY_TYPE_INCONSISTENT.With("%s needs a private key", row.Name)
	}
	keyType := secretTypeOf(asked)
	size, err := secretSize(keyType, asked)
	if err != nil {
		return nil, nil, err
	}
	secret, ciphertext, err := row.derive(m, base, size)
	if err == nil {
		derived, err = newKey(asked, secretKey(keyType, secret), notGenerated)
	}
	return derived, ciphertext, err
}

// lastBytes shortens a shared secret to size bytes, unless size is 0. PKCS #11 removes bytes from
// the beginning.
func lastBytes(secret []byte, size int) ([]byte, error) {
	if size > len(secret) {
		return nil, ck.CKR_KEY_SIZE_RANGE.With("the shared secret has only %d bytes", len(secret))
	}
	if size == 0 {
		return secret, nil
	}
	return secret[len(secret)-size:], nil
}

func invalidKey(format string, args ...any) error {
	return ck.CKR_ATTRIBUTE_VALUE_INVALID.With(format, args...)
}
