package mechanism

import (
	"bytes"
	"crypto"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"testing"

	ck "tumbler/cryptoki"
)

// This file has the comparisons for mechanisms with pairs of keys.
// TestEveryMechanismAgreesWithAnotherImplementation calls them.

func spkiOf(k *Key) []byte { return k.Attributes()[ck.CKA_PUBLIC_KEY_INFO] }

// pkcs8Of returns a private key for OpenSSL. Wrap has no PKCS #8 for DSA and DH.
func pkcs8Of(k *Key) []byte {
	if groupOIDs[k.attributes.KeyType()] == nil {
		return must(wrapPlain(k))
	}
	var info publicKeyInfo
	fromDER(spkiOf(k), &info)
	return toDER(privateKeyInfo{Algorithm: info.Algorithm, Key: toDER(number(k.attributes, ck.CKA_VALUE))})
}

func importPublic(keyType ck.KeyType, components ck.Template) (*Key, error) {
	return Import(classAndType(ck.CKO_PUBLIC_KEY, keyType).With(components))
}

// isValidPair has OpenSSL check a private key and compute its public key.
func (t *trial) isValidPair(p pair, check string) {
	t.Helper()
	block, _ := pem.Decode(openssl(t.T, "pkey -inform DER -pubout", check, "-in", pkcs8Of(p.private)))
	if block == nil {
		t.Fatalf("OpenSSL does not accept the %s", describe(p.private))
	}
	wantBytes(t.T, "the public key", spkiOf(p.public), block.Bytes)
	wantBytes(t.T, "the public key in the private key", spkiOf(p.private), block.Bytes)
}

// unwrapsKeyOfOpenSSL has OpenSSL generate a private key, and unwraps it.
func (t *trial) unwrapsKeyOfOpenSSL(options string) *Key {
	t.Helper()
	text := openssl(t.T, "genpkey -algorithm", options)
	block, _ := pem.Decode(text)
	k := must(unwrapPlain(block.Bytes, asPrivateKey))
	wantBytes(t.T, "the public key of an unwrapped key", spkiOf(k), openssl(t.T, "pkey -pubout -outform DER -in", text))
	return k
}

// signsLikeOpenSSL has each side verify a signature of the other one. DSA and ECDSA have two
// numbers, which OpenSSL wants in DER.
func (t *trial) signsLikeOpenSSL(p pair, data []byte, options string) {
	t.Helper()
	ours := t.output(ck.Sign, t.m, p.private, data)
	theirs := openssl(t.T, "pkeyutl -sign -keyform DER -inkey", pkcs8Of(p.private), options, "-in", data)
	if n := len(ours) / 2; slices.Contains([]ck.KeyType{ck.CKK_EC, ck.CKK_DSA}, t.row.Types[0]) {
		var numbers []*big.Int
		fromDER(theirs, &numbers)
		theirs = slices.Concat(numbers[0].FillBytes(make([]byte, n)), numbers[1].FillBytes(make([]byte, n)))
		ours = toDER([]*big.Int{new(big.Int).SetBytes(ours[:n]), new(big.Int).SetBytes(ours[n:])})
	}
	openssl(t.T, "pkeyutl -verify -pubin -keyform DER -inkey", spkiOf(p.public), options, "-in", data, "-sigfile", ours)
	t.verifies(t.m, p.public, data, theirs)
}

// toSign returns a message and OpenSSL's options to hash it, or a digest if the mechanism does not
// hash.
func (t *trial) toSign() (data []byte, options string) {
	if t.is("SHA") {
		return message, "-rawin -digest " + hashIn(t.row.Name)
	}
	return message[:32], ""
}

// verifiesVectors checks the signatures of a file. With h it hashes the messages for the mechanism.
func (t *trial) verifiesVectors(file string, h crypto.Hash, components func(vector) ck.Template) {
	for _, v := range wycheproof(t.T, file) {
		k, err := importPublic(t.row.Types[0], components(v))
		m := ck.Mechanism{Type: t.row.Number, Value: v.Ctx, Hash: t.m.Hash, MGF: t.m.MGF, Size: v.group.SLen}
		if h != 0 {
			v.Msg = must(single(ck.Digest, named(strings.ReplaceAll(h.String(), "-", "")), nil, v.Msg, nil))
		}
		if err == nil {
			wantBytes(t.T, "the public key of "+v.String(), spkiOf(k), v.group.PublicKeyDer)
			err = t.verify(m, k, v.Msg, v.Sig)
		}
		v.judge(t.T, nil, nil, err)
	}
}

func compareRSAKeys(t *trial) {
	exponents := map[int]int64{1024: 3, 1025: 65537}
	if *everything {
		exponents[2048], exponents[4096] = 1<<31-1, 65537
	}
	for bits, exponent := range exponents {
		p := t.generate(sized(ck.CKA_MODULUS_BITS, bits).With(ck.Template{ck.CKA_PUBLIC_EXPONENT: big.NewInt(exponent).Bytes()}))
		t.isValidPair(p, "-check")
		if got := p.public.Attributes(); number(got, ck.CKA_MODULUS).BitLen() != bits || number(got, ck.CKA_PUBLIC_EXPONENT).Int64() != exponent {
			t.Errorf("asked for %d bits and the exponent %d, and got %x", bits, exponent, got)
		}
	}
	t.isValidPair(sampleFor(t.row), "-check")
	t.unwrapsKeyOfOpenSSL("RSA -pkeyopt rsa_keygen_bits:1024")
}

func compareRSASignature(t *trial) {
	data, options := t.toSign()
	h := hashIn(t.row.Name)
	file := "rsa_signature_2048_" + h
	if t.is("PSS") {
		options += fmt.Sprintf(" -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:%d", t.m.Size)
		if !t.is("SHA") {
			options = "-pkeyopt digest:" + h + " " + options
		}
		file = map[string]string{"sha1": "rsa_pss_2048_sha1_mgf1_20", "sha256": "rsa_pss_2048_sha256_mgf1_32", "sha384": "rsa_pss_2048_sha384_mgf1_48",
			"sha512": "rsa_pss_4096_sha512_mgf1_32"}[h]
	}
	t.signsLikeOpenSSL(sampleFor(t.row), data, options)
	if t.is("SHA") && file != "" && file != "rsa_signature_2048_sha1" {
		t.verifiesVectors(file, 0, func(v vector) ck.Template {
			return ck.Template{ck.CKA_MODULUS: v.publicKey("modulus"), ck.CKA_PUBLIC_EXPONENT: v.publicKey("publicExponent")}
		})
	}
}

func compareRSAEncryption(t *trial) {
	p, data, options := sampleFor(t.row), message[:40], ""
	files := map[string][2]string{"rsa_pkcs1_2048": {}}
	if t.is("OAEP") {
		options = fmt.Sprintf("-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256 -pkeyopt rsa_mgf1_md:sha1 -pkeyopt rsa_oaep_label:%x", t.m.Data)
		files = map[string][2]string{"rsa_oaep_4096_sha512_mgf1sha1": {"sha512", "sha1"}}
		for h := range hashParameters {
			files["rsa_oaep_2048_"+h+"_mgf1"+h] = [2]string{h, h}
		}
	}
	for _, f := range []ck.Function{ck.Encrypt, ck.Wrap} {
		wantBytes(t.T, f.String(), openssl(t.T, "pkeyutl -decrypt -keyform DER -inkey", pkcs8Of(p.private), options, "-in", t.output(f, t.m, p.public, data)), data)
	}
	theirs := openssl(t.T, "pkeyutl -encrypt -pubin -keyform DER -inkey", spkiOf(p.public), options, "-in", data)
	for _, f := range []ck.Function{ck.Decrypt, ck.Unwrap} {
		wantBytes(t.T, f.String(), t.output(f, t.m, p.private, theirs), data)
	}
	for file, h := range files {
		keys := map[*vectorGroup]*Key{}
		for _, v := range wycheproof(t.T, file) {
			if keys[v.group] == nil {
				keys[v.group] = must(unwrapPlain(v.group.PrivateKeyPkcs8, asPrivateKey))
			}
			got, err := t.run(ck.Decrypt, ck.Mechanism{Type: t.row.Number, Hash: hashParameters[h[0]][0], MGF: hashParameters[h[1]][1], Data: v.Label}, keys[v.group], v.Ct)
			v.judge(t.T, v.Msg, got, err)
		}
	}
}

// ownCurves returns the curves that the mechanism works on.
func (t *trial) ownCurves() []curve {
	return slices.DeleteFunc(slices.Clone(curves), func(c curve) bool { return !slices.Contains(t.row.Types, c.keyType) })
}

func (c curve) newPair() pair {
	return must(newPair("EC_KEY_PAIR_GEN", onCurve(c.name).With(readable)))
}

// inWycheproof returns the name that the files have for the curve.
func (c curve) inWycheproof() string {
	if bits, ok := strings.CutPrefix(c.name, "P-"); ok {
		return "secp" + bits + "r1"
	}
	return c.name
}

// compareCurveKeys names each curve as OpenSSL does, by its object identifier.
func compareCurveKeys(t *trial) {
	for _, c := range t.ownCurves() {
		options := map[string]string{"edwards25519": "ED25519", "curve25519": "X25519"}[c.name]
		if options == "" {
			options = "EC -pkeyopt ec_paramgen_curve:" + c.name
		}
		parameters := t.unwrapsKeyOfOpenSSL(options).Attributes().Only(ck.CKA_EC_PARAMS)
		if name := CurveName(parameters[ck.CKA_EC_PARAMS]); name != c.name {
			t.Errorf("OpenSSL's %s is our %s", c.name, name)
		}
		p := t.generate(parameters)
		t.isValidPair(p, "-check")
		if bytes.Equal(valueOf(p.private), valueOf(t.generate(parameters).private)) {
			t.Errorf("two keys on %s are the same", c.name)
		}
	}
}

// compareECDSA uses every curve with CKM_ECDSA, and P-256 with the other mechanisms.
func compareECDSA(t *trial) {
	data, options := t.toSign()
	if t.is("SHA") {
		t.signsLikeOpenSSL(sampleFor(t.row), data, options)
		return
	}
	for _, c := range t.ownCurves() {
		t.signsLikeOpenSSL(c.newPair(), message[:64], "")
		h := map[int]crypto.Hash{28: crypto.SHA224, 32: crypto.SHA256, 48: crypto.SHA384, 64: crypto.SHA512, 66: crypto.SHA512}[c.size]
		t.verifiesVectors(fmt.Sprintf("ecdsa_%s_sha%d_p1363", c.inWycheproof(), 8*h.Size()), h, func(v vector) ck.Template {
			return onCurve(c.name).With(ck.Template{ck.CKA_EC_POINT: v.publicKey("uncompressed")})
		})
	}
}

func TestSignaturesOnSecp256k1HaveTheSmallerS(t *testing.T) {
	k := must(newPair("EC_KEY_PAIR_GEN", onCurve("secp256k1"))).private
	for range 20 {
		if signature := must(single(ck.Sign, named("ECDSA"), k, message[:32], nil)); signature[32] >= 0x80 {
			t.Fatalf("s is %x", signature[32:])
		}
	}
}

func compareEdDSA(t *trial) {
	t.signsLikeOpenSSL(sampleFor(t.row), message, "-rawin")
	t.verifiesVectors("ed25519", 0, func(v vector) ck.Template {
		return onCurve("edwards25519").With(ck.Template{ck.CKA_EC_POINT: v.publicKey("pk")})
	})
}

// derivesLikeOpenSSL returns the secret that a private key shares with another party, whose public
// key is the parameter.
func (t *trial) derivesLikeOpenSSL(own, other pair, parameter []byte, options string) []byte {
	t.Helper()
	want := openssl(t.T, "pkeyutl -derive -keyform DER -peerform DER -inkey", pkcs8Of(other.private), "-peerkey", spkiOf(own.public), options)
	for _, size := range []int{0, 16} { // a shorter key is the end of the secret
		got, _, err := t.derive(withValue(t.m, parameter), own.private, size)
		wantCode(t.T, "derive", err, ck.CKR_OK)
		wantBytes(t.T, "the shared secret", got, want[(len(want)-size)%len(want):])
	}
	return want
}

func compareECDH(t *trial) {
	for _, c := range t.ownCurves() {
		own, other := c.newPair(), c.newPair()
		wrappedPoint := other.public.Attributes()[ck.CKA_EC_POINT]
		var point []byte
		fromDER(wrappedPoint, &point)
		secret := t.derivesLikeOpenSSL(own, other, point, "")
		for form, parameter := range map[string][]byte{"an OCTET STRING": wrappedPoint, "a blob": slices.Concat(other.public.DER(), message)} {
			got, _, _ := t.derive(withValue(t.m, parameter), own.private, 0)
			wantBytes(t.T, "the secret with "+form, got, secret)
		}
		file := "ecdh_" + c.inWycheproof()
		if c.keyType == ck.CKK_EC_MONTGOMERY {
			file = "x25519"
			for kdf, h := range map[uint64]string{2: "sha1", 5: "sha224", 6: "sha256", 7: "sha384", 8: "sha512"} {
				got, _, _ := t.derive(ck.Mechanism{Type: t.row.Number, Value: point, KDF: kdf, Data: []byte("shared")}, own.private, 70)
				wantBytes(t.T, h, got, openssl(t.T, fmt.Sprintf("kdf -binary -keylen 70 -kdfopt digest:%s -kdfopt hexkey:%x -kdfopt info:shared X963KDF", h, secret)))
			}
		}
		for _, v := range wycheproof(t.T, file) {
			if slices.Contains(v.Flags, "ZeroSharedSecret") {
				v.Result = "invalid"
			}
			got, _, err := t.derive(withValue(t.m, v.Public), must(Import(c.privateKey(toDER(c.oid), v.Private))), 0)
			v.judge(t.T, v.Shared, got, err)
		}
	}
}

func compareDSAParameters(t *trial) {
	sizes := [][2]int{{1024, 160}}
	if *everything {
		sizes = append(sizes, [2]int{2048, 224}, [2]int{2048, 256}, [2]int{3072, 256})
	}
	for _, size := range sizes {
		k := t.generate(sized(ck.CKA_PRIME_BITS, size[0]).With(sized(ck.CKA_SUBPRIME_BITS, size[1]))).public
		openssl(t.T, "pkeyparam -check -in", pem.EncodeToMemory(&pem.Block{Type: "DSA PARAMETERS", Bytes: k.DER()}))
		if got := [2]int{number(k.Attributes(), ck.CKA_PRIME).BitLen(), number(k.Attributes(), ck.CKA_SUBPRIME).BitLen()}; got != size {
			t.Errorf("the primes have %d bits, not %d", got, size)
		}
	}
}

func compareDHGroups(t *trial) {
	for _, bits := range []int{2048, 3072, 4096} {
		block, _ := pem.Decode(openssl(t.T, fmt.Sprintf("genpkey -genparam -algorithm DH -pkeyopt group:ffdhe%d", bits)))
		var ours, theirs struct{ P, G *big.Int }
		must(asn1.Unmarshal(block.Bytes, &theirs))
		if !fromDER(t.generate(sized(ck.CKA_PRIME_BITS, bits)).public.DER(), &ours) || ours.P.Cmp(theirs.P) != 0 || ours.G.Cmp(theirs.G) != 0 {
			t.Errorf("the group of %d bits is not that of RFC 7919: %x", bits, ours)
		}
	}
}

// compareKeysInGroup gives the group as numbers. The samples have it from CKA_IBM_STRUCT_PARAMS.
func compareKeysInGroup(t *trial) {
	sample, check := sampleFor(t.row), "-check"
	if t.is("DH") {
		check = "-pubcheck" // for a group that it knows, OpenSSL wants a smaller private key than PKCS #3 does
	}
	p := t.generate(sample.public.Attributes().Only(ck.CKA_PRIME, ck.CKA_SUBPRIME, ck.CKA_BASE))
	t.isValidPair(p, check)
	if bytes.Equal(valueOf(p.private), valueOf(sample.private)) {
		t.Error("two keys are the same")
	}
}

func compareDSA(t *trial) {
	data, options := t.toSign()
	t.signsLikeOpenSSL(sampleFor(t.row), data, options)
	if t.is("SHA256") {
		for _, sizes := range []string{"2048_224", "3072_256"} {
			t.verifiesVectors("dsa_"+sizes+"_sha256_p1363", 0, func(v vector) ck.Template {
				return ck.Template{ck.CKA_PRIME: v.publicKey("p"), ck.CKA_SUBPRIME: v.publicKey("q"), ck.CKA_BASE: v.publicKey("g"), ck.CKA_VALUE: v.publicKey("y")}
			})
		}
	}
}

func compareDH(t *trial) {
	own := sampleFor(t.row)
	other := must(newPair("DH_PKCS_KEY_PAIR_GEN", own.public.Attributes().Only(ck.CKA_PRIME, ck.CKA_BASE)))
	t.derivesLikeOpenSSL(own, other, must(other.public.Value()), "-pkeyopt dh_pad:1")
	p := number(own.public.attributes, ck.CKA_PRIME)
	noSquare := new(big.Int).Sub(p, big.NewInt(4))
	for _, weak := range []*big.Int{big.NewInt(0), big.NewInt(1), new(big.Int).Sub(p, big.NewInt(1)), p, new(big.Int).Add(p, big.NewInt(2)), noSquare} {
		wantCode(t.T, "a public key outside of the group", use(ck.Derive, withValue(t.m, weak.Bytes()), own.private, nil), ck.CKR_MECHANISM_PARAM_INVALID)
	}
}

// parameterSets has the values of CKA_PARAMETER_SET, by the beginning of Wycheproof's files.
var parameterSets = map[ck.KeyType]map[string]int{
	ck.CKK_ML_DSA: {"mldsa_44": 1, "mldsa_65": 2, "mldsa_87": 3},
	ck.CKK_ML_KEM: {"mlkem_768": 2, "mlkem_1024": 3},
}

func importSeed(keyType ck.KeyType, set int, seed []byte) (*Key, error) {
	return Import(classAndType(ck.CKO_PRIVATE_KEY, keyType).With(sized(ck.CKA_PARAMETER_SET, set), ck.Template{ck.CKA_SEED: seed}))
}

// comparePostQuantumKeys checks that the seeds of the vectors give their public keys, and that a
// generated pair is what its seed gives.
func comparePostQuantumKeys(t *trial) {
	keyType := t.row.Types[0]
	for name, set := range parameterSets[keyType] {
		for _, v := range wycheproof(t.T, name+map[ck.KeyType]string{ck.CKK_ML_DSA: "_sign_seed", ck.CKK_ML_KEM: "_keygen_seed"}[keyType]) {
			if v.Result != "valid" {
				continue
			}
			if keyType == ck.CKK_ML_DSA {
				v.Seed, v.Ek = v.group.PrivateSeed, v.publicKey("")
			}
			wantBytes(t.T, v.String(), must(importSeed(keyType, set, v.Seed)).public[ck.CKA_VALUE], v.Ek)
		}
		p := t.generate(sized(ck.CKA_PARAMETER_SET, set))
		wantBytes(t.T, "the public key", spkiOf(p.public), spkiOf(must(importSeed(keyType, set, p.private.attributes[ck.CKA_SEED]))))
		if size := uint64(len(valueOf(p.public))); size < t.row.Min || size > t.row.Max || bytes.Equal(spkiOf(p.public), spkiOf(sampleFor(t.row).public)) {
			t.Errorf("the public key is not new, or its %d bytes are out of the row's range", size)
		}
	}
}

// compareMLDSA checks the verification with vectors, and then the signatures with the verification,
// since they are random.
func compareMLDSA(t *trial) {
	for name, set := range parameterSets[ck.CKK_ML_DSA] {
		t.verifiesVectors(name+"_verify", 0, func(v vector) ck.Template {
			return sized(ck.CKA_PARAMETER_SET, set).With(ck.Template{ck.CKA_VALUE: v.publicKey("")})
		})
		p := must(newPair("ML_DSA_KEY_PAIR_GEN", sized(ck.CKA_PARAMETER_SET, set)))
		signature := t.output(ck.Sign, t.m, p.private, message)
		t.verifies(t.m, p.public, message, signature)
		wantCode(t.T, "another context", t.verify(withValue(t.m, nil), p.public, message, signature), ck.CKR_SIGNATURE_INVALID)
	}
}

// compareMLKEM checks the decapsulation with vectors, and then the encapsulation with the
// decapsulation, since it is random.
func compareMLKEM(t *trial) {
	for name, set := range parameterSets[ck.CKK_ML_KEM] {
		for _, v := range wycheproof(t.T, name) {
			var got []byte
			k, err := importSeed(ck.CKK_ML_KEM, set, v.Seed)
			if err == nil {
				got, _, err = t.derive(withValue(t.m, v.C), k, 0)
			}
			v.judge(t.T, v.K, got, err)
		}
		for _, v := range wycheproof(t.T, name+"_encaps") {
			v.judge(t.T, nil, nil, errorOf(importPublic(ck.CKK_ML_KEM, sized(ck.CKA_PARAMETER_SET, set).With(ck.Template{ck.CKA_VALUE: v.Ek}))))
		}
		p := must(newPair("ML_KEM_KEY_PAIR_GEN", sized(ck.CKA_PARAMETER_SET, set)))
		sent, ciphertext, _ := t.derive(withValue(t.m, nil), p.public, 0)
		received, _, _ := t.derive(withValue(t.m, ciphertext), p.private, 0)
		if len(sent) != 32 || !bytes.Equal(sent, received) || len(ciphertext) != KEMCiphertextSize(p.public.Attributes()) {
			t.Errorf("%s: sent %x in %d bytes, and received %x", name, sent, len(ciphertext), received)
		}
	}
}

func TestNoKeyIsInAGroupThatRevealsIt(t *testing.T) {
	dsa := samples()[ck.CKK_DSA].public.attributes
	p, q, g := number(dsa, ck.CKA_PRIME), number(dsa, ck.CKA_SUBPRIME), number(dsa, ck.CKA_BASE)
	square, twicePlusOne := new(big.Int).Mul(p, p), new(big.Int).SetBit(new(big.Int).Lsh(p, 1), 0, 1)
	type group struct {
		generator string
		keyType   ck.KeyType
		p, g      *big.Int
	}
	groups := map[string]group{
		"DH with small subgroups": {"DH_PKCS_KEY_PAIR_GEN", ck.CKK_DH, p, g},
		"DSA without a prime":     {"DSA_KEY_PAIR_GEN", ck.CKK_DSA, square, new(big.Int).Exp(g, p, square)}, // this base has the order q too
	}
	if !twicePlusOne.ProbablyPrime(0) {
		groups["DH without a prime"] = group{"DH_PKCS_KEY_PAIR_GEN", ck.CKK_DH, twicePlusOne, g}
	}
	for name, weak := range groups {
		asked := ck.Template{ck.CKA_PRIME: weak.p.Bytes(), ck.CKA_SUBPRIME: q.Bytes(), ck.CKA_BASE: weak.g.Bytes()}
		wantCode(t, name, errorOf(newPair(weak.generator, asked)), ck.CKR_DOMAIN_PARAMS_INVALID)
		wantCode(t, name, errorOf(Import(asked.With(classAndType(ck.CKO_PRIVATE_KEY, weak.keyType), ck.Template{ck.CKA_VALUE: {7}}))), ck.CKR_DOMAIN_PARAMS_INVALID)
	}
}

func TestNoCurveTakesAPointThatRevealsTheKey(t *testing.T) {
	for _, c := range curves {
		own := must(Import(c.privateKey(toDER(c.oid), slices.Concat([]byte{0}, someBytes(c.size-1)))))
		zero := make([]byte, c.size)
		one := slices.Concat([]byte{1}, zero[1:])
		weak := [][]byte{zero, one} // they have the orders 2 and 4 on curve25519
		if c.keyType == ck.CKK_EC_EDWARDS {
			continue
		} else if c.keyType == ck.CKK_EC {
			offTheCurve := c.point(own.Attributes()[ck.CKA_EC_POINT])
			offTheCurve[len(offTheCurve)-1] ^= 1
			weak = [][]byte{{0}, slices.Concat([]byte{4}, zero, zero), slices.Concat([]byte{4}, one, zero), offTheCurve}
		}
		for _, point := range weak {
			wantCode(t, c.name, use(ck.Derive, withValue(named("ECDH1_DERIVE"), point), own, nil), ck.CKR_MECHANISM_PARAM_INVALID)
		}
	}
}
