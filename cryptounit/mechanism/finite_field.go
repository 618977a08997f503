package mechanism

import (
	"crypto"
	"crypto/dsa"
	"crypto/rand"
	"encoding/asn1"
	"math/big"
	"slices"
	"sync"

	"filippo.io/bigmod"

	ck "tumbler/cryptoki"
)

// This file has DSA (FIPS 186-4, chapter 4) and Diffie-Hellman (PKCS #3). Both compute in a group
// modulo a prime.

const (
	minPrimeBits = 1024
	maxPrimeBits = 4096
)

var groupOIDs = map[ck.KeyType]asn1.ObjectIdentifier{ck.CKK_DSA: {1, 2, 840, 10040, 4, 1}, ck.CKK_DH: {1, 2, 840, 113549, 1, 3, 1}}

// groupAttributes returns the attributes that describe a group, in the order that DER has them.
func groupAttributes(keyType ck.KeyType) []ck.Attribute {
	if keyType == ck.CKK_DSA {
		return []ck.Attribute{ck.CKA_PRIME, ck.CKA_SUBPRIME, ck.CKA_BASE}
	}
	return []ck.Attribute{ck.CKA_PRIME, ck.CKA_BASE}
}

func groupComponents(keyType ck.KeyType) map[ck.Class][]ck.Attribute {
	key := append(groupAttributes(keyType), ck.CKA_VALUE)
	return map[ck.Class][]ck.Attribute{ck.CKO_DOMAIN_PARAMETERS: groupAttributes(keyType), ck.CKO_PUBLIC_KEY: key, ck.CKO_PRIVATE_KEY: key}
}

// group has the domain parameters of DSA or DH. For DH, P is a safe prime and Q is P - 1: the order
// of G is Q or Q/2.
type group struct {
	dsa.Parameters
	modulus *bigmod.Modulus
}

func loadGroup(keyType ck.KeyType, t ck.Template) (g group, err error) {
	if err := require(t, groupAttributes(keyType)...); err != nil {
		return g, err
	}
	g.P, g.Q, g.G = number(t, ck.CKA_PRIME), number(t, ck.CKA_SUBPRIME), number(t, ck.CKA_BASE)
	if keyType == ck.CKK_DH {
		g.Q = new(big.Int).Sub(g.P, big.NewInt(1))
	}
	if bits := g.P.BitLen(); bits < minPrimeBits || bits > maxPrimeBits || keyType == ck.CKK_DSA && uint64(bits) > dsaKeys.Max {
		return g, ck.CKR_KEY_SIZE_RANGE.With("CKA_PRIME cannot have %d bits", bits)
	}
	if g.P.Bit(0) == 0 || !g.contains(g.G) || keyType == ck.CKK_DSA && !g.hasDSAOrder() {
		return g, ck.CKR_DOMAIN_PARAMS_INVALID.With("the numbers do not make a group for %v", keyType)
	}
	if !isPrime(g.P) {
		return g, ck.CKR_DOMAIN_PARAMS_INVALID.With("CKA_PRIME is not a prime")
	}
	if keyType == ck.CKK_DH && !isPrime(new(big.Int).Rsh(g.P, 1)) { // the other party would learn the private key modulo each small factor of P - 1
		return g, ck.CKR_DOMAIN_PARAMS_INVALID.With("CKA_PRIME is not a safe prime: use a group of RFC 7919 or RFC 3526")
	}
	g.modulus, err = bigmod.NewModulus(g.P.Bytes())
	return g, err
}

// knownPrimes has up to maxKnownPrimes numbers that isPrime has accepted, since testing one takes
// up to a quarter of a second.
var knownPrimes = struct {
	sync.Mutex
	has map[string]bool
}{has: map[string]bool{}}

const maxKnownPrimes = 256

// isPrime reports whether a public number passes the Baillie-PSW test.
func isPrime(n *big.Int) bool {
	name := string(n.Bytes())
	knownPrimes.Lock()
	isKnown := knownPrimes.has[name]
	knownPrimes.Unlock()
	if isKnown || !n.ProbablyPrime(0) {
		return isKnown
	}
	knownPrimes.Lock()
	defer knownPrimes.Unlock()
	if len(knownPrimes.has) == maxKnownPrimes {
		clear(knownPrimes.has)
	}
	knownPrimes.has[name] = true
	return true
}

// hasDSAOrder reports whether Q is a prime of a size that DSA allows, and the order of G.
func (g group) hasDSAOrder() bool {
	return slices.Contains([]int{160, 224, 256}, g.Q.BitLen()) && g.Q.ProbablyPrime(0) && new(big.Int).Exp(g.G, g.Q, g.P).Cmp(big.NewInt(1)) == 0
}

// contains reports whether n is from 2 to P - 2.
func (g group) contains(n *big.Int) bool {
	return n.BitLen() > 1 && new(big.Int).Add(n, big.NewInt(1)).Cmp(g.P) < 0
}

// power returns base to the power of a secret exponent, in constant time and with as many bytes as
// P. The group must contain base.
func (g group) power(base, exponent *big.Int) []byte {
	n, _ := bigmod.NewNat().SetBytes(base.Bytes(), g.modulus) // base is less than the modulus
	return bigmod.NewNat().Exp(n, exponent.FillBytes(make([]byte, len(g.Q.Bytes()))), g.modulus).Bytes(g.modulus)
}

// loadInGroup sets k.value to a *dsa.PublicKey or a *dsa.PrivateKey, also for DH.
func loadInGroup(k *Key) error {
	t, keyType := k.attributes, k.attributes.KeyType()
	g, err := loadGroup(keyType, t)
	if err != nil {
		return err
	}
	var numbers []*big.Int
	for _, a := range groupAttributes(keyType) {
		numbers = append(numbers, number(t, a))
	}
	k.der, k.computed[ck.CKA_PRIME_BITS] = toDER(numbers), ck.Number(g.P.BitLen())
	public := &dsa.PublicKey{Parameters: g.Parameters, Y: number(t, ck.CKA_VALUE)}
	switch k.value = public; {
	case t.Class() == ck.CKO_DOMAIN_PARAMETERS:
		return nil
	case k.isPrivate():
		x := number(t, ck.CKA_VALUE)
		if x.Sign() == 0 || x.Cmp(g.Q) >= 0 {
			return invalidKey("CKA_VALUE is out of range")
		}
		public.Y = new(big.Int).SetBytes(g.power(g.G, x))
		k.value = &dsa.PrivateKey{PublicKey: *public, X: x}
	}
	if !g.contains(public.Y) {
		return invalidKey("the public key is not in the group")
	}
	components := t.Only(groupAttributes(keyType)...).With(ck.Template{ck.CKA_VALUE: public.Y.Bytes()})
	k.setPublic(components, algorithmID{groupOIDs[keyType], asn1.RawValue{FullBytes: k.der}}, toDER(public.Y))
	return nil
}

// generateInGroup returns an Algorithm.generate for private keys. The template has the group as
// numbers, or in CKA_IBM_STRUCT_PARAMS.
func generateInGroup(keyType ck.KeyType) func(ck.Template) (ck.Template, error) {
	return func(asked ck.Template) (ck.Template, error) {
		t := classAndType(ck.CKO_PRIVATE_KEY, keyType).With(asked.Only(groupAttributes(keyType)...))
		if der, ok := asked[ck.CKA_IBM_STRUCT_PARAMS]; ok {
			var numbers []*big.Int
			if _, err := asn1.Unmarshal(der, &numbers); err != nil || len(numbers) != len(groupAttributes(keyType)) { // the rest of a blob may follow
				return nil, ck.CKR_DOMAIN_PARAMS_INVALID.With("CKA_IBM_STRUCT_PARAMS is not the sequence of %v", groupAttributes(keyType))
			}
			for i, a := range groupAttributes(keyType) {
				t[a] = numbers[i].Bytes()
			}
		}
		g, err := loadGroup(keyType, t)
		if err != nil {
			return nil, err
		}
		t[ck.CKA_VALUE] = randomBelow(g.Q).Bytes()
		return t, nil
	}
}

func generateDSAParameters(asked ck.Template) (ck.Template, error) {
	if err := refuseDSA(); err != nil {
		return nil, err
	}
	sizes, ok := map[uint64]dsa.ParameterSizes{1024: dsa.L1024N160, 2048: dsa.L2048N256, 3072: dsa.L3072N256}[asked.Number(ck.CKA_PRIME_BITS)]
	if !ok {
		return nil, ck.CKR_KEY_SIZE_RANGE.With("CKA_PRIME_BITS must be 1024, 2048 or 3072")
	}
	if sizes == dsa.L2048N256 && asked.Number(ck.CKA_SUBPRIME_BITS) == 224 {
		sizes = dsa.L2048N224
	}
	var p dsa.Parameters
	if err := dsa.GenerateParameters(&p, rand.Reader, sizes); err != nil {
		return nil, err
	}
	return classAndType(ck.CKO_DOMAIN_PARAMETERS, ck.CKK_DSA).With(ck.Template{ck.CKA_PRIME: p.P.Bytes(), ck.CKA_SUBPRIME: p.Q.Bytes(), ck.CKA_BASE: p.G.Bytes()}), nil
}

// chooseDHGroup returns a group of RFC 7919, appendix A, since finding a new safe prime takes
// minutes. The prime of b bits is 2^b - 2^(b-64) + (floor(2^(b-130) e) + offset) 2^64 - 1.
func chooseDHGroup(asked ck.Template) (ck.Template, error) {
	b := uint(asked.Number(ck.CKA_PRIME_BITS))
	offset, ok := map[uint]int64{2048: 560316, 3072: 2625351, 4096: 5736041}[b]
	if !ok {
		return nil, ck.CKR_KEY_SIZE_RANGE.With("CKA_PRIME_BITS must be 2048, 3072 or 4096")
	}
	const guardBits = 64 // take up the rounding errors of the series for e
	twoTo := func(n uint) *big.Int { return new(big.Int).Lsh(big.NewInt(1), n) }
	p := new(big.Int)
	for term, n := twoTo(b-130+guardBits), int64(1); term.Sign() > 0; n++ {
		p.Add(p, term)
		term.Div(term, big.NewInt(n))
	}
	p.Rsh(p, guardBits).Add(p, big.NewInt(offset)).Lsh(p, 64).Add(p, twoTo(b)).Sub(p, twoTo(b-64)).Sub(p, twoTo(0))
	return classAndType(ck.CKO_DOMAIN_PARAMETERS, ck.CKK_DH).With(ck.Template{ck.CKA_PRIME: p.Bytes(), ck.CKA_BASE: {2}}), nil
}

func deriveDH(m ck.Mechanism, base *Key, size int) (secret, _ []byte, err error) {
	g, err := loadGroup(ck.CKK_DH, base.attributes)
	if err != nil {
		return nil, nil, err
	}
	other := new(big.Int).SetBytes(m.Value)
	// If G is a square, so are all its powers. Any other number would show the last bit of the
	// private key.
	if !g.contains(other) || big.Jacobi(g.G, g.P) == 1 && big.Jacobi(other, g.P) != 1 {
		return nil, nil, badParameter("the other party's public key is not in the group")
	}
	secret, err = lastBytes(g.power(other, base.value.(*dsa.PrivateKey).X), size)
	return secret, nil, err
}

// dsaWith returns DSA. If h is 0, the data is a digest.
func dsaWith(h crypto.Hash) Algorithm {
	orderSize := func(key ck.Template) int { return number(key, ck.CKA_SUBPRIME).BitLen() / 8 }
	size := func(_ *Operation, key ck.Template, _ int) int { return 2 * orderSize(key) }
	return Algorithm{size: size, run: hashed(h, func(o *Operation, k *Key, digest []byte) ([]byte, error) {
		if err := refuseDSA(); err != nil {
			return nil, err
		}
		if len(digest) == 0 {
			return nil, o.badLength("the digest is empty")
		}
		n := orderSize(k.attributes)
		digest = digest[:min(n, len(digest))] // package dsa leaves this to its caller
		if o.Function == ck.Verify {
			return o.verifiedPair(n, func(r, s *big.Int) bool { return dsa.Verify(k.value.(*dsa.PublicKey), digest, r, s) })
		}
		r, s, err := dsa.Sign(rand.Reader, k.value.(*dsa.PrivateKey), digest)
		if err != nil {
			return nil, ck.CKR_FUNCTION_FAILED.With("%v", err)
		}
		return signatureOf(r, s, n), nil
	})}
}
