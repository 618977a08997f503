package mechanism

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"strings"

	ck "tumbler/cryptoki"
)

// refusal names what a policy does not allow. The zero value means that it allows the use.
type refusal struct {
	code ck.Code
	what string
}

func (r *rules) explain(no refusal) error {
	return no.code.With("%s does not allow %s: see `tumbler kms mechanisms show`", r.name, no.what)
}

// Check returns an error if the policy does not allow the mechanism, the parameter or the key of a
// use. Otherwise it allocates nothing.
func (p Policy) Check(u Use) error {
	for r := range p.eachRules {
		if no := r.check(u); no.code != ck.CKR_OK {
			return r.explain(no)
		}
	}
	return nil
}

// butStrictMode begins an effect that comes from the mode of the process, and not from the policy.
const butStrictMode = "allows this, but a node in strict FIPS mode "

// alone returns the policy as it holds on a node that is not in strict mode. It is only for
// reports, and must not leave this package.
func (p Policy) alone() Policy {
	p.ignoresMode = true
	return p
}

// NewlyAffects reports whether the policy stops a use that the present one allows, or changes one
// that it leaves alone. Strict mode does not count, since other nodes may not be in it.
func (p Policy) NewlyAffects(u Use, present Policy) bool {
	before, stopped := present.alone().Effect(u)
	after, stops := p.alone().Effect(u)
	return stops && !stopped || after != "" && before == ""
}

// NewlyStops is like NewlyAffects, for a key with these public attributes.
func (p Policy) NewlyStops(key ck.Template, present Policy) bool {
	return p.alone().effectOnKey(key) != "" && present.alone().effectOnKey(key) == ""
}

// Effect says in words what the policy does to a use, or returns "" if it does nothing. If stops is
// false, the call succeeds with another result than under the profile Compatible.
func (p Policy) Effect(u Use) (effect string, stops bool) {
	var byMode refusal
	for r := range p.eachRules {
		if no := r.check(u); r == strictModeRules {
			byMode = no
		} else if no.code != ck.CKR_OK {
			return "refuses " + no.what, true
		}
	}
	switch {
	case p.IsStrict() && u.traits&storesHeldKey != 0:
		return "refuses this: upgrade the PKCS #11 module, and copy no session key to a token", true
	case byMode.code != ck.CKR_OK:
		return butStrictMode + "refuses " + byMode.what, true
	case p.IsStrict() && u.traits&getsUnaskedUses != 0:
		return "lets the key wrap, unwrap, derive or be digested only if the template asks", false
	}
	return "", false
}

// EffectOnKey says why the policy lets a key with these public attributes do nothing. It returns ""
// if the key can do something, or cannot under any policy.
func (p Policy) EffectOnKey(key ck.Template) (effect string) {
	if effect = p.effectOnKey(key); effect == "" {
		return ""
	}
	return cmp.Or(p.alone().effectOnKey(key), butStrictMode+strings.TrimPrefix(effect, butStrictMode))
}

func (p Policy) effectOnKey(key ck.Template) (effect string) {
	facts := factsOf(key)
	if effect, stops := p.Effect(Use{key: facts}); stops || !facts.isKey {
		return effect
	}
	for i := range table {
		row := &table[i]
		if !slices.Contains(row.Types, facts.keyType) || !allowsMechanism(key, row.Number) {
			continue
		}
		for f, attribute := range useFor {
			if row.Functions&f == 0 || !key.Is(attribute) {
				continue
			}
			if p.Check(Use{row: row, function: f, key: facts}) == nil {
				return ""
			}
			effect = "refuses every mechanism that the key's attributes allow"
		}
	}
	return effect
}

func (r *rules) check(u Use) refusal {
	if u.row != nil {
		switch allowed := r.mechanisms[u.row.Number]; {
		case allowed.functions == 0:
			return refusal{ck.CKR_MECHANISM_INVALID, u.row.Name}
		case allowed.functions&u.function == 0:
			return refusal{ck.CKR_MECHANISM_INVALID, fmt.Sprintf("%s to %v", u.row.Name, u.function)}
		case allowed.refused&u.traits != 0:
			return traitRefusals[1<<bits.TrailingZeros(uint(allowed.refused&u.traits))]
		}
	}
	return r.checkKey(u.key)
}

func (r *rules) checkKey(k keyFacts) refusal {
	switch least := r.profile.minBits(k.keyType); {
	case !k.isKey:
	case k.curve != nil && !r.curves[k.curve]:
		return refusal{ck.CKR_CURVE_NOT_SUPPORTED, "the curve " + k.curve.name}
	case !r.types[k.keyType]:
		return refusal{ck.CKR_KEY_TYPE_INCONSISTENT, fmt.Sprintf("keys of the type %v", k.keyType)}
	case k.bits != 0 && k.bits < least:
		return refusal{ck.CKR_KEY_SIZE_RANGE, fmt.Sprintf("keys of the type %v below %d bits", k.keyType, least)}
	case k.hasSmallExponent && r.profile != Compatible:
		return refusal{ck.CKR_KEY_SIZE_RANGE, "RSA keys with a public exponent below 65537"}
	case k.keyType == ck.CKK_RSA && k.bits%2 == 1 && r.profile == FIPS:
		return refusal{ck.CKR_KEY_SIZE_RANGE, "RSA keys with an odd number of bits"}
	}
	return refusal{}
}

// trait is a set of properties of a call, apart from its mechanism and its key.
type trait uint16

const (
	signsSHA1 trait = 1 << iota
	signsRawData
	shortMAC
	shortGCM
	generatesOtherExponent
	boundWrapOfStoredKey

	sha1InOAEP
	rareDigestInfo
	longSalt
	longGCMIV
	ecdhOutsideModule

	storesHeldKey
	getsUnaskedUses
)

const (
	weakTraits       = signsSHA1 | signsRawData | shortMAC | shortGCM | generatesOtherExponent | boundWrapOfStoredKey
	unapprovedTraits = sha1InOAEP | rareDigestInfo | longSalt | longGCMIV | ecdhOutsideModule
)

var refusedTraits = [...]trait{Modern: weakTraits, FIPS: weakTraits | unapprovedTraits}

var traitRefusals = map[trait]refusal{
	signsSHA1:              {ck.CKR_MECHANISM_INVALID, "signatures with SHA-1, or of other digests below 28 bytes"},
	signsRawData:           {ck.CKR_MECHANISM_INVALID, "CKM_RSA_PKCS for other data than a DigestInfo of SHA-2 or SHA-3"},
	shortMAC:               {ck.CKR_MECHANISM_PARAM_INVALID, "a MAC below 16 bytes"},
	shortGCM:               {ck.CKR_MECHANISM_PARAM_INVALID, "GCM with an iv below 12 bytes or a tag below 128 bits"},
	generatesOtherExponent: {ck.CKR_ATTRIBUTE_VALUE_INVALID, "generating RSA keys with another public exponent than 65537"},
	boundWrapOfStoredKey:   {ck.CKR_KEY_NOT_WRAPPABLE, "CKM_IBM_ATTRIBUTEBOUND_WRAP for a key of a token, since an unwrap would give a blob of it"},
	sha1InOAEP:             {ck.CKR_MECHANISM_PARAM_INVALID, "OAEP with SHA-1"},
	rareDigestInfo:         {ck.CKR_MECHANISM_INVALID, "CKM_RSA_PKCS with SHA-3, SHA-512/224 or SHA-512/256"},
	longSalt:               {ck.CKR_MECHANISM_PARAM_INVALID, "PSS with a salt that is longer than the digest"},
	longGCMIV:              {ck.CKR_MECHANISM_PARAM_INVALID, "GCM with an iv above 12 bytes"},
	ecdhOutsideModule:      {ck.CKR_MECHANISM_PARAM_INVALID, "ECDH on P-224, or with another key derivation than CKD_NULL"},
}
