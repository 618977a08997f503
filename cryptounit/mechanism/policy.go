package mechanism

import (
	"cmp"
	"crypto/fips140"
	"fmt"
	"slices"
	"strings"

	ck "tumbler/cryptoki"
)

// Profile is a named set of mechanisms, keys and rules for templates.
type Profile uint8

// Values of Profile.
const (
	Compatible Profile = iota // everything that programs may rely on
	Modern                    // nothing that is weak, or leaks through time or errors
	FIPS                      // the part of Modern that Go's validated module does in approved ways
)

var profileNames = []string{"compatible", "modern", "fips"}

// Policy says which mechanisms and keys an instance allows. The zero value allows all. In a process
// with GODEBUG=fips140=only, no policy allows more mechanisms or keys than the profile FIPS.
type Policy struct {
	Profile Profile
	changed *rules // nil: those of the profile

	ignoresMode bool // see alone
}

// IsStrict reports whether the policy refuses what only older programs need.
func (p Policy) IsStrict() bool { return p.Profile != Compatible }

// NewPolicy returns a profile with mechanisms and curves added and removed, all by their names.
// With an error it also returns a safe policy: it skips unknown mechanisms and curves, and takes an
// unknown profile for the strictest one.
func NewPolicy(profile string, add, remove []string) (p Policy, err error) {
	if n := slices.Index(profileNames, profile); n >= 0 {
		p.Profile = Profile(n)
	} else {
		p.Profile, err = FIPS, fmt.Errorf("the profile %.40q is not compatible, modern or fips", profile)
	}
	for _, name := range slices.Concat(add, remove) {
		isCurve := slices.ContainsFunc(curves, func(c curve) bool { return c.name == name })
		if !isCurve && !slices.ContainsFunc(table, func(m Mechanism) bool { return m.Name == name }) {
			err = cmp.Or(err, fmt.Errorf("%.40q is no mechanism such as CKM_DES3_CBC, and no curve such as "+
				"secp256k1: `tumbler kms mechanisms show --all` lists the names", name))
		} else if isAmong(name, add) && isAmong(name, remove) {
			err = cmp.Or(err, fmt.Errorf("%s is both added and removed", name))
		}
	}
	p.changed = newRules(p.Profile, add, remove)
	return p, err
}

// standardName returns one name for all numbers of a mechanism. Otherwise a program could reach a
// removed mechanism by its other number.
func standardName(name string) string {
	switch name {
	case "CKM_IBM_CMAC":
		return "CKM_AES_CMAC"
	case "CKM_IBM_ED25519_SHA512":
		return "CKM_EDDSA"
	case "CKM_AES_KEY_WRAP_PAD":
		return "CKM_AES_KEY_WRAP_KWP"
	}
	return strings.Replace(name, "CKM_IBM_", "CKM_", 1)
}

func isAmong(name string, names []string) bool {
	name = standardName(name)
	return slices.ContainsFunc(names, func(other string) bool { return standardName(other) == name })
}

const generates = ck.Generate | ck.GenerateKeyPair

// functionsOf returns what a profile lets a mechanism do.
func (p Profile) functionsOf(m *Mechanism) ck.Function {
	name := standardName(m.Name)
	has := func(parts ...string) bool {
		return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(name, part) })
	}
	switch {
	case p == Compatible:
	case has("CKM_DES3", "CKM_DSA", "SHA1"): // the digest and the HMAC are spelled SHA_1
		return 0
	case p == FIPS && has("SHA_1", "CKM_DH", "ML_DSA", "ECB", "CMAC", "KEY_WRAP", "X_509"):
		return 0
	case p == FIPS && name == "CKM_RSA_PKCS":
		return signs
	case name == "CKM_RSA_PKCS": // a decryption is Bleichenbacher's oracle
		return signs | ck.Encrypt
	case has("AES_CBC"): // an unwrap would accept changed keys, and tell whether their padding is right
		return encrypts
	case p == FIPS && name == "CKM_AES_GCM":
		return ck.Decrypt | ck.Unwrap
	case name == "CKM_AES_GCM": // wrapping a known key with the same iv would reveal the other key
		return encrypts | ck.Unwrap
	}
	return m.Functions
}

func (p Profile) allowsCurve(c *curve) bool {
	return p == Compatible || strings.HasPrefix(c.name, "P-") || c.keyType == ck.CKK_EC_EDWARDS ||
		p == Modern && c.keyType == ck.CKK_EC_MONTGOMERY
}

// The smallest keys of strict profiles have a strength of 112 bits (NIST SP 800-131A).
const (
	strictModulusBits = 2048
	strictSecretBits  = 112
)

// minBits returns the size of the smallest key of a type that a profile allows. DSA has no limit,
// since whoever adds it has old keys.
func (p Profile) minBits(t ck.KeyType) uint64 {
	switch {
	case p == Compatible:
	case t == ck.CKK_RSA || t == ck.CKK_DH:
		return strictModulusBits
	case t != ck.CKK_AES && t != ck.CKK_DES3 && keyTypes[t].components[ck.CKO_SECRET_KEY] != nil:
		return strictSecretBits
	}
	return 0
}

// rules is a policy in the form in which calls look things up. It never changes.
type rules struct {
	profile    Profile
	name       string // for errors
	mechanisms map[uint64]permission
	types      map[ck.KeyType]bool
	curves     map[*curve]bool
}

// permission is what one mechanism may do.
type permission struct {
	functions ck.Function
	refused   trait
}

var (
	profileRules    = [...]*rules{newRules(Compatible, nil, nil), newRules(Modern, nil, nil), newRules(FIPS, nil, nil)}
	strictModeRules = func() *rules {
		r := *profileRules[FIPS]
		r.name = "this node runs with GODEBUG=fips140=only, which"
		return &r
	}()
)

func newRules(p Profile, add, remove []string) *rules {
	r := &rules{p, "the instance's policy of mechanisms (profile " + profileNames[p] + ")",
		map[uint64]permission{}, map[ck.KeyType]bool{}, map[*curve]bool{}}
	addedTypes := map[ck.KeyType]bool{} // an added mechanism is of no use without its keys
	for _, m := range table {
		if len(m.Types) == 1 && isAmong(m.Name, add) {
			addedTypes[m.Types[0]] = true
		}
	}
	hasCurve := map[ck.KeyType]bool{}
	for i := range curves {
		c := &curves[i]
		isAdded := isAmong(c.name, add) || c.keyType != ck.CKK_EC && addedTypes[c.keyType]
		r.curves[c] = (p.allowsCurve(c) || isAdded) && !isAmong(c.name, remove)
		hasCurve[c.keyType] = hasCurve[c.keyType] || r.curves[c]
	}
	for _, m := range table {
		allowed := permission{p.functionsOf(&m), refusedTraits[p]}
		switch {
		case isAmong(m.Name, remove):
			continue
		case len(m.Types) == 1 && slices.Contains(allCurveKeys.Types, m.Types[0]) && !hasCurve[m.Types[0]]:
			continue
		case isAmong(m.Name, add):
			allowed = permission{functions: m.Functions}
		case m.Functions&generates != 0 && addedTypes[m.Types[0]]:
			allowed.functions = m.Functions
		case isAmong(withSHA1[m.Name], add):
			allowed.refused &^= signsSHA1
		}
		r.mechanisms[m.Number] = allowed
		for _, t := range m.Types {
			r.types[t] = r.types[t] || allowed.functions != 0
		}
	}
	return r
}

// withSHA1 has the mechanisms that sign a digest, each with the one that also computes SHA-1. Most
// programs compute the digest themselves, so adding the second lets the first take such digests.
var withSHA1 = map[string]string{
	"CKM_RSA_PKCS": "CKM_SHA1_RSA_PKCS", "CKM_RSA_PKCS_PSS": "CKM_SHA1_RSA_PKCS_PSS", "CKM_ECDSA": "CKM_ECDSA_SHA1",
}

// eachRules yields the rules of the policy, and those of strict mode if the process is in it.
func (p Policy) eachRules(yield func(*rules) bool) {
	if yield(cmp.Or(p.changed, profileRules[p.Profile])) && fips140.Enforced() && !p.ignoresMode {
		yield(strictModeRules)
	}
}

// Find returns a mechanism with the functions and the sizes of keys that the policy allows, or
// CKR_MECHANISM_INVALID.
func (p Policy) Find(number uint64) (Mechanism, error) {
	row, err := Find(number)
	if err != nil {
		return Mechanism{}, err
	}
	m := *row
	for r := range p.eachRules {
		if m.Functions &= r.mechanisms[number].functions; m.Functions == 0 {
			return Mechanism{}, r.explain(refusal{ck.CKR_MECHANISM_INVALID, m.Name})
		}
		if len(m.Types) > 0 {
			m.Min = max(m.Min, r.profile.minBits(m.Types[0]))
		}
		var sizes []uint64
		for c, isAllowed := range r.curves {
			if isAllowed && slices.Contains(m.Types, c.keyType) {
				sizes = append(sizes, c.nominalBits())
			}
		}
		if len(sizes) > 0 {
			m.Min, m.Max = max(m.Min, slices.Min(sizes)), min(m.Max, slices.Max(sizes))
		}
	}
	return m, nil
}

// nominalBits returns the size of a curve as CK_MECHANISM_INFO has it.
func (c *curve) nominalBits() uint64 {
	if c.keyType != ck.CKK_EC {
		return edwardsKeys.Max
	}
	return min(8*uint64(c.size), ecKeys.Max)
}

// Curves returns the names of the curves that the policy allows, and those of the others.
func (p Policy) Curves() (allowed, refused []string) {
	for i, c := range curves {
		if p.Check(Use{key: keyFacts{keyType: c.keyType, isKey: true, curve: &curves[i]}}) == nil {
			allowed = append(allowed, c.name)
		} else {
			refused = append(refused, c.name)
		}
	}
	return allowed, refused
}

// Narrowed returns a new key without the uses that strict profiles give only if the template asks.
func (p Policy) Narrowed(k *Key, asked ck.Template) *Key {
	if !p.IsStrict() {
		return k
	}
	return k.Restricted(unaskedUses(k, asked))
}

// unaskedUses returns a template that takes those uses from a new key which give access to other
// keys or to its own value, and which it has only by default.
func unaskedUses(k *Key, asked ck.Template) ck.Template {
	uses, off := []ck.Attribute{ck.CKA_WRAP, ck.CKA_UNWRAP, ck.CKA_IBM_USE_AS_DATA}, ck.Template{}
	if k.attributes.KeyType() == ck.CKK_EC { // the other types that derive can do nothing else
		uses = append(uses, ck.CKA_DERIVE)
	}
	for _, use := range uses {
		if k.attributes.Is(use) && !asked.Is(use) {
			off[use] = ck.Bool(false)
		}
	}
	return off
}

// AskedOfUnwrap returns the template that counts for Policy.Narrowed after an unwrap.
func AskedOfUnwrap(m ck.Mechanism, kek *Key, asked ck.Template) ck.Template {
	if m.Type != attributeBoundWrap {
		return asked.With(kek.unwrapTemplate())
	}
	all := ck.Template{} // the key brings its uses, and gets none by default
	for _, use := range ck.Uses {
		all[use] = ck.Bool(true)
	}
	return all
}
