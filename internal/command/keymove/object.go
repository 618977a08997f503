package keymove

import (
	"context"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strings"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// MaxObjects is the most objects of one move, and of a token here.
const MaxObjects = 100_000

// Object is a key, a certificate or any other object of a side. It has no secret value.
type Object struct {
	Attributes ck.Template
	Blob       *wire.KeyBlob // for GREP11
	Unreadable error         // why some attributes are missing; may be nil

	handle uint64 // in a token
}

// Obstacle says why an object stays behind, and what to do.
type Obstacle struct{ Code, Advice string }

func (o *Obstacle) Error() string { return o.Advice }

func obstacle(code, format string, args ...any) *Obstacle {
	return &Obstacle{code, fmt.Sprintf(format, args...)}
}

var (
	yes, no = ck.Bool(true), ck.Bool(false)

	// A copy gets these attributes of its original.
	ofAnyObject = []ck.Attribute{ck.CKA_CLASS, ck.CKA_LABEL, ck.CKA_PRIVATE, ck.CKA_MODIFIABLE, ck.CKA_COPYABLE, ck.CKA_DESTROYABLE}
	ofAnyKey    = []ck.Attribute{ck.CKA_ID, ck.CKA_START_DATE, ck.CKA_END_DATE, ck.CKA_ALLOWED_MECHANISMS, ck.CKA_DERIVE}
	ofClass     = map[ck.Class][]ck.Attribute{
		ck.CKO_SECRET_KEY: append([]ck.Attribute{
			ck.CKA_KEY_TYPE, ck.CKA_VALUE_LEN, ck.CKA_SENSITIVE, ck.CKA_EXTRACTABLE, ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_VERIFY,
			ck.CKA_WRAP, ck.CKA_UNWRAP, ck.CKA_IBM_USE_AS_DATA, ck.CKA_WRAP_TEMPLATE, ck.CKA_UNWRAP_TEMPLATE,
		}, ofAnyKey...),
		ck.CKO_PRIVATE_KEY: append([]ck.Attribute{
			ck.CKA_SUBJECT, ck.CKA_SENSITIVE, ck.CKA_EXTRACTABLE, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_UNWRAP, ck.CKA_ALWAYS_AUTHENTICATE, ck.CKA_UNWRAP_TEMPLATE,
		}, ofAnyKey...),
		ck.CKO_PUBLIC_KEY: append([]ck.Attribute{ck.CKA_SUBJECT, ck.CKA_ENCRYPT, ck.CKA_VERIFY, ck.CKA_WRAP, ck.CKA_WRAP_TEMPLATE}, ofAnyKey...),
		ck.CKO_CERTIFICATE: {
			ck.CKA_CERTIFICATE_TYPE, ck.CKA_CERTIFICATE_CATEGORY, ck.CKA_VALUE, ck.CKA_ID, ck.CKA_SUBJECT, ck.CKA_ISSUER, ck.CKA_SERIAL_NUMBER,
			ck.CKA_START_DATE, ck.CKA_END_DATE,
		},
	}
	onCurve  = []ck.Attribute{ck.CKA_EC_PARAMS, ck.CKA_EC_POINT}
	ofPublic = map[ck.KeyType][]ck.Attribute{
		ck.CKK_RSA: {ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT}, ck.CKK_EC: onCurve, ck.CKK_EC_EDWARDS: onCurve, ck.CKK_EC_MONTGOMERY: onCurve,
		ck.CKK_DSA: {ck.CKA_PRIME, ck.CKA_SUBPRIME, ck.CKA_BASE, ck.CKA_VALUE}, ck.CKK_DH: {ck.CKA_PRIME, ck.CKA_BASE, ck.CKA_VALUE},
		ck.CKK_ML_DSA: {ck.CKA_PARAMETER_SET, ck.CKA_VALUE}, ck.CKK_ML_KEM: {ck.CKA_PARAMETER_SET, ck.CKA_VALUE},
	}

	templates   = []ck.Attribute{ck.CKA_WRAP_TEMPLATE, ck.CKA_UNWRAP_TEMPLATE}
	curveTypes  = []ck.KeyType{ck.CKK_EC, ck.CKK_EC_EDWARDS, ck.CKK_EC_MONTGOMERY}
	secretTypes = []ck.KeyType{
		ck.CKK_AES, ck.CKK_DES3, ck.CKK_GENERIC_SECRET, ck.CKK_SHA_1_HMAC, ck.CKK_SHA224_HMAC, ck.CKK_SHA256_HMAC, ck.CKK_SHA384_HMAC, ck.CKK_SHA512_HMAC,
	}
)

func (o Object) is(class ck.Class) bool {
	return o.Attributes.Has(ck.CKA_CLASS) && o.Attributes.Class() == class
}

// isHidden reports whether the object must be wrapped to move.
func (o Object) isHidden() bool { return o.is(ck.CKO_SECRET_KEY) || o.is(ck.CKO_PRIVATE_KEY) }

// Kind describes the object for people, such as "RSA private key".
func (o Object) Kind() string {
	t := o.Attributes
	class, isKnown := strings.CutPrefix(t.Class().String(), "CKO_")
	if class = strings.ToLower(strings.ReplaceAll(class, "_", " ")); !t.Has(ck.CKA_CLASS) {
		return "object"
	} else if !isKnown {
		return "vendor's object"
	}
	if o.is(ck.CKO_DATA) {
		return "data object"
	}
	if name, isKnown := strings.CutPrefix(t.KeyType().String(), "CKK_"); isKnown && t.Has(ck.CKA_KEY_TYPE) {
		return strings.Replace(name, "GENERIC_SECRET", "generic", 1) + " " + class
	}
	return class
}

// wanted returns the attributes to read, once class and type are known. None of them is secret.
func (o Object) wanted() []ck.Attribute {
	t := o.Attributes
	all := slices.Concat(ofAnyObject, ofClass[t.Class()], []ck.Attribute{ck.CKA_TRUSTED})
	if o.isHidden() {
		all = append(all, ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_IBM_ATTRBOUND)
	}
	if o.is(ck.CKO_SECRET_KEY) {
		all = append(all, ck.CKA_CHECK_VALUE)
	} else if t.IsKey() {
		all = append(all, ofPublic[t.KeyType()]...)
	}
	return slices.DeleteFunc(all, func(a ck.Attribute) bool { return t.IsSecret(a) || a == ck.CKA_CLASS || a == ck.CKA_KEY_TYPE })
}

// copyTemplate returns the template of the object's copy.
func (o Object) copyTemplate() ck.Template {
	t := o.Attributes.Only(slices.Concat(ofAnyObject, ofClass[o.Attributes.Class()])...)
	if t.IsKey() {
		t = onlyUses().With(t) // a template without uses would get all
	}
	if o.is(ck.CKO_PUBLIC_KEY) {
		t = t.With(o.publicHalf())
	}
	if t.Number(ck.CKA_VALUE_LEN) == 0 || t.KeyType() == ck.CKK_DES3 { // some tokens do not know it, or leave out the parity
		delete(t, ck.CKA_VALUE_LEN)
	}
	for _, a := range o.unreadTemplates() {
		delete(t, a)
	}
	return t
}

// onlyUses returns a template that allows these uses, and forbids all others.
func onlyUses(allowed ...ck.Attribute) ck.Template {
	t := ck.Template{}
	for _, use := range ck.Uses {
		t[use] = ck.Bool(slices.Contains(allowed, use))
	}
	return t
}

// publicHalf returns the class, type and components of the public key of a pair.
func (o Object) publicHalf() ck.Template {
	keyType := o.Attributes.KeyType()
	switch mechanism.CurveName(o.Attributes[ck.CKA_EC_PARAMS]) { // EP11 has CKK_EC for all curves
	case "edwards25519":
		keyType = ck.CKK_EC_EDWARDS
	case "curve25519":
		keyType = ck.CKK_EC_MONTGOMERY
	}
	return o.Attributes.Only(ofPublic[keyType]...).With(classAndType(ck.CKO_PUBLIC_KEY, keyType))
}

func classAndType(class ck.Class, keyType ck.KeyType) ck.Template {
	return ck.Template{ck.CKA_CLASS: ck.Number(class), ck.CKA_KEY_TYPE: ck.Number(keyType)}
}

// unreadTemplate is the value of a template that restricts a key in an unknown way.
var unreadTemplate = []byte("?")

func (o Object) unreadTemplates() []ck.Attribute {
	return slices.DeleteFunc(slices.Clone(templates), func(a ck.Attribute) bool {
		_, err := ck.DecodeTemplate(o.Attributes[a])
		return err == nil
	})
}

// Obstacle returns what keeps the object from moving to any Tumbler, or nil.
func (o Object) Obstacle() *Obstacle {
	t, replace := o.Attributes, "Make a new pair in Tumbler, and replace its certificates and the copies of its public key, while the old one still works."
	if !o.is(ck.CKO_PRIVATE_KEY) && !o.is(ck.CKO_PUBLIC_KEY) {
		replace = "Make a new key in Tumbler, and encrypt or authenticate the data again, while the old one still works."
	}
	switch {
	case o.Unreadable != nil:
		return obstacle("unreadable", "Its attributes cannot be read (%v).", o.Unreadable)
	case t.IsFalse(ck.CKA_EXTRACTABLE):
		return obstacle("not-extractable", "The key is not extractable, and nothing can change that. %s", replace)
	case ofClass[t.Class()] == nil:
		return obstacle("unsupported", "Only keys and certificates move. Let its program write the object again, or copy it with pkcs11-tool.")
	case o.lacking() != "":
		return obstacle("unsupported", "Tumbler cannot import %s. %s", o.lacking(), replace)
	case t.Is(ck.CKA_WRAP_WITH_TRUSTED):
		return obstacle("trusted-only", "The key leaves only under a key that the security officer of its token trusts: see docs/use/moving-keys.md, or replace it.")
	case t.Is(ck.CKA_IBM_ATTRBOUND) && o.isHidden():
		return obstacle("unsupported", "The key is attribute-bound, so only its own service can unwrap it. %s", replace)
	}
	return nil
}

// TemplateObstacle returns nil unless the object moves only with Mover.DropTemplates.
func (o Object) TemplateObstacle() *Obstacle {
	if len(o.unreadTemplates()) == 0 {
		return nil
	}
	return obstacle("template", "A template limits which keys this key wraps or unwraps, and it cannot be copied. --drop-templates copies the key without that limit.")
}

// lacking names the property of a key that Tumbler does not support, or returns "".
func (o Object) lacking() string {
	t := o.Attributes
	rsa, _ := mechanism.Find(mechanism.Number("CKM_RSA_PKCS"))
	bits := uint64(new(big.Int).SetBytes(t[ck.CKA_MODULUS]).BitLen())
	switch keyType := t.KeyType(); {
	case o.is(ck.CKO_SECRET_KEY) && !slices.Contains(secretTypes, keyType),
		o.is(ck.CKO_PRIVATE_KEY) && keyType != ck.CKK_RSA && !slices.Contains(curveTypes, keyType),
		o.is(ck.CKO_PUBLIC_KEY) && ofPublic[keyType] == nil:
		return "keys of this type"
	case len(t[ck.CKA_EC_PARAMS]) > 0 && mechanism.CurveName(t[ck.CKA_EC_PARAMS]) == "":
		return "keys on this curve"
	case bits > 0 && (bits < rsa.Min || bits > rsa.Max):
		return fmt.Sprintf("RSA keys of %d bits", bits)
	}
	return ""
}

// Notes says how a copy differs from the object.
func (o Object) Notes() []string {
	t, notes := o.Attributes, []string{}
	if t.Is(ck.CKA_TRUSTED) {
		notes = append(notes, "The copy is not trusted: only the security officer here can trust an object")
	}
	if len(o.unreadTemplates()) > 0 {
		notes = append(notes, "The copy lacks CKA_WRAP_TEMPLATE and CKA_UNWRAP_TEMPLATE")
	}
	if o.is(ck.CKO_PRIVATE_KEY) && mechanism.CurveName(t[ck.CKA_EC_PARAMS]) == "secp256k1" {
		notes = append(notes, "The copy has ECDSA and ECDH, but no BIP32, SLIP10 or Schnorr signatures")
	}
	if o.is(ck.CKO_PRIVATE_KEY) && t.KeyType() == ck.CKK_EC && !t.Has(ck.CKA_EC_PARAMS) {
		notes = append(notes, "The source does not tell the curve. Tumbler lacks some curves, and BIP32, SLIP10 and Schnorr signatures")
	}
	if o.isHidden() && t.IsFalse(ck.CKA_SENSITIVE) {
		notes = append(notes, "The key is not sensitive, so its users can read it here")
	}
	if o.is(ck.CKO_SECRET_KEY) && t.Is(ck.CKA_DERIVE) {
		notes = append(notes, "The copy cannot derive keys, as a seed of BIP32 or SLIP10 must")
	}
	if o.isHidden() && o.Blob == nil && t.IsFalse(ck.CKA_PRIVATE) {
		notes = append(notes, "The key works without the PIN, there and here")
	}
	return notes
}

var ep11Curves = strings.NewReplacer(
	"BP-256R", "brainpoolP256r1", "BP-384R", "brainpoolP384r1", "BP-512R", "brainpoolP512r1", "SECP256K1", "secp256k1", "ed25519", "edwards25519",
)

// meansMissing has the codes with which sides answer for an attribute that they do not have.
var meansMissing = []ck.Code{
	ck.CKR_ATTRIBUTE_TYPE_INVALID, ck.CKR_ATTRIBUTE_SENSITIVE, ck.CKR_ATTRIBUTE_VALUE_INVALID, ck.CKR_TEMPLATE_INCONSISTENT, ck.CKR_ARGUMENTS_BAD,
	ck.CKR_FUNCTION_NOT_SUPPORTED, ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL, cannotMarshal, ck.CKR_BUFFER_TOO_SMALL,
}

const cannotMarshal = ck.CKR_IBM_GREP11_CANNOT_UNMARSHAL + 1

// read adds those of these attributes that the object has. It notes a refusal in the object.
// One missing attribute fails a whole call, so those that were ever missing get calls of their own.
func (s *Side) read(ctx context.Context, o *Object, wanted ...ck.Attribute) error {
	key := func(a ck.Attribute) any { return [2]uint64{uint64(o.Attributes.Class()), uint64(a)} }
	calls := []ck.Template{{}}
	for _, a := range wanted {
		if _, isRare := s.lacked.Load(key(a)); isRare || a == ck.CKA_SENSITIVE { // among others, NSS can deny that a key is sensitive
			calls = append(calls, ck.Template{a: nil})
		} else {
			calls[0][a] = nil
		}
	}
	found := ck.Template{}
	for n := 0; n < len(calls) && o.Unreadable == nil; n++ {
		if len(calls[n]) == 0 {
			continue
		}
		got, err := s.call(ctx, call{function: readAttributes, key: *o, template: calls[n]})
		switch asked := calls[n].Sorted(); {
		case err == nil:
			found = found.With(got.object.Attributes.Only(asked...))
		case !isRefusal(err):
			return err
		// SoftHSM 2.6 cannot read the dates of a private object. No token enforces them.
		case !slices.Contains(meansMissing, ck.CodeOf(err)) && !(errors.Is(err, ck.CKR_GENERAL_ERROR) && len(calls[n].Only(ck.CKA_START_DATE, ck.CKA_END_DATE)) > 0):
			o.Unreadable = err
		case len(asked) == 1:
			s.lacked.Store(key(asked[0]), true)
			if asked[0].Kind() == ck.KindTemplate && !errors.Is(err, ck.CKR_ATTRIBUTE_TYPE_INVALID) { // the key may have one
				found[asked[0]] = unreadTemplate
			}
		default:
			for _, a := range asked {
				calls = append(calls, ck.Template{a: nil})
			}
		}
	}
	o.Attributes = o.Attributes.With(found)
	if name, _ := asn1.Marshal(ep11Curves.Replace(string(o.Attributes[ck.CKA_EC_PARAMS]))); mechanism.CurveName(name) != "" { // EP11 also takes a name that is not in DER
		o.Attributes[ck.CKA_EC_PARAMS] = name
	}
	return nil
}
