package cryptounit

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
)

var (
	aesECB      = ck.Mechanism{Type: mechanism.Number("CKM_AES_ECB")}
	ecdsaSHA256 = ck.Mechanism{Type: mechanism.Number("CKM_ECDSA_SHA256")}
	yes, no     = ck.Bool(true), ck.Bool(false)
)

// The example of FIPS 197, appendix C.3, whose key is 00..1f.
const aesPlaintext, aesCiphertext = "00112233445566778899aabbccddeeff", "8ea2b7ca516745bfeafc49904b496089"

// testEP11 is a unit with an EP11Source that checks nothing, so that only the unit's own checks
// count.
type testEP11 struct {
	EP11
	*testInstance
	stored       KeyBlob     // what every reference means
	restrictions ck.Template // the attributes of its object
	kept         *KeyBlob    // the EP11 subkey of every master key
}

func (e *testEP11) Stored([]byte) (KeyBlob, ck.Template, error) { return e.stored, e.restrictions, nil }
func (e *testEP11) RecordKeyUse(order.ID)                       {}

func (e *testEP11) StoreSubkeyIfInUse([masterkey.ShortPatternSize]byte) (bool, error) {
	return e.kept == nil, nil
}

func (e *testEP11) RetiredSubkey([masterkey.ShortPatternSize]byte) (KeyBlob, error) {
	return *e.kept, nil
}

var anyReference = ck.Reference([16]byte{}, nil)

func newTestEP11(t *testing.T) *testEP11 {
	e := &testEP11{testInstance: newInitializedInstance(t, 1, 1)}
	e.EP11 = EP11{Unit: e.unit(1), Source: e, Under: e.currentPattern(1).Short()}
	return e
}

func (e *testEP11) check(err error) {
	e.t.Helper()
	if err != nil {
		e.t.Fatal(err)
	}
}

// importAES returns a held blob of the key 00..1f.
func (e *testEP11) importAES(attributes ck.Template) []byte {
	key, err := e.Import(attributes.With(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_VALUE: sequentialBytes()}))
	e.check(err)
	return key.Blob
}

// store returns a blob of the key store.
func (e *testEP11) store(m *HiddenMaterial, err error) KeyBlob {
	e.check(err)
	blobs, err := e.Unit.MakeKeys([]KeySpec{{Header: e.keyHeader(1, m.use, order.EP11), Hidden: m}}, e.currentPattern(1))
	e.check(err)
	return keyBlobFromHeader(blobs[0][0])
}

func (e *testEP11) storeKey(held []byte) KeyBlob {
	m, _, err := e.MaterialToStore(held, nil)
	return e.store(m, err)
}

func (e *testEP11) encrypt(key []byte) error {
	return second(e.Single(ck.Encrypt, aesECB, key, make([]byte, 16), nil))
}

func second[T any](_ T, err error) error { return err }

// errorCases has the error that each attempt has got, and the one that it must get.
type errorCases map[string]struct{ got, want error }

func (cases errorCases) check(t *testing.T) {
	t.Helper()
	for name, c := range cases {
		if !errors.Is(c.got, c.want) {
			t.Errorf("%s: got error %v, want %v", name, c.got, c.want)
		}
	}
}

func TestEveryChangedBitOfAHeldBlobIsRefused(t *testing.T) {
	e := newTestEP11(t)
	secret := e.importAES(nil)
	public, _, err := e.GeneratePair(ck.Mechanism{Type: mechanism.Number("CKM_EC_KEY_PAIR_GEN")}, ck.Template{ck.CKA_EC_PARAMS: unhex(t, "06082a8648ce3d030107")}, nil)
	e.check(err)
	state, _, err := e.Begin(ck.Encrypt, aesECB, secret, nil)
	e.check(err)
	if public.Blob[0] != derSequence {
		t.Fatal("the public key does not begin with its SubjectPublicKeyInfo")
	}
	for name, test := range map[string]struct {
		blob []byte
		use  func([]byte) error
	}{
		"a secret key":        {secret, e.encrypt},
		"a key to rewrap":     {secret, func(b []byte) error { return second(e.Rewrap(b)) }},
		"a public key":        {public.Blob, func(b []byte) error { _, _, err := e.Begin(ck.Verify, ecdsaSHA256, b, nil); return err }},
		"a state and its key": {state, func(b []byte) error { return second(e.Finish(ck.Encrypt, b, nil, nil)) }},
	} {
		e.check(test.use(test.blob)) // now the key is in the cache
		changed := [][]byte{append(bytes.Clone(test.blob), 0), test.blob[:len(test.blob)-1], nil}
		for bit := range 8 * len(test.blob) {
			changed = append(changed, bytes.Clone(test.blob))
			changed[len(changed)-1][bit/8] ^= 1 << (bit % 8)
		}
		for _, blob := range changed {
			if err := test.use(blob); !errors.Is(err, ck.CKR_IBM_BLOB_ERROR) && !errors.Is(err, ErrPatternUnknown) {
				t.Fatalf("%s: got error %v for\n%x, which was\n%x", name, err, blob, test.blob)
			}
		}
	}
}

// These blobs are sealed under the master key 00..1f. Programs keep such blobs, so their format
// never changes.
const (
	goldenHeldKey = "4b01491176b0f443c65a7c7d72df47d6cbc0000000000000000000000000000000070000" +
		"699c667c1e2aefb2bee7512e8dfce9a25c443b0b00000000749076ac13ed8c616ed62c388d9ffa19f0aaf70a039f9d8b13e8dd6e901bbb3d30fb8c0bedde72b207e89c447ec94d60" +
		"96e287a55f92cfe112b9478ddb331c1b567f2a40894a077311dfdeb6e18df737ded4110aca72b972fab4f796424d6fc6ce894a3da1bd170216bfddf7d1f3c4aac79f2e821ce3eb33" +
		"f0ac7b54264d9cae0126bda862a1dea02427e7b3e3c3a04441680f8d3a4393e4ff76c4eac50c07d1320f09c166fc62a64347c0a2a44c069b00b18183b9b4401cce5b59e312026cee" +
		"844cc7550497c75c6b44e0191f2c5998703c41674ed3b4037ba8d9e71c8bc456517fdc169f9a597ba4bcb0deb4ded258f7a5e89d0c08d38b392a840925dbc2442b11c3b3a0927182" +
		"9ce77c3f3987715a9538c89d6b48ba340d760317eb97d35611be890b347561c67eae8002b6604f32e8fd9a503d87a435b93449a9f54626418e5308cd0a8f9c"
	// goldenHeldState is an encryption with CKM_AES_ECB that has got the first 3 bytes. Its key is
	// a reference.
	goldenHeldState = "5301491176b0f443c65a7c7d72df47d6cbc0000000000000000000000000000000000011" +
		"5200000000000000000000000000000000c3402cadc3fc062f3ce0d4b752869ec97173280000000000c14f98226159131a5cebe1faa1993f3f2ffaffaf1e0a13f94538aefe7dd801" +
		"95d50dbc691fbfce46c9568657717a95054fb1dcb88cd22031e0d579d174b2cd4955eb74dafaa78f3599874933621543517637c56dc66fd197731b33d40f8fcc59ecca5fc6c506a4" +
		"59a2bf90461669249ef691bb9e45d4d85d2e9dfef66c73f7591ddee0301f32126d057f469392fee009d40a914ac94d086b75fd7425602c2cbe73b9d4119a461a"
)

func TestHeldBlobGolden(t *testing.T) {
	e := newTestEP11(t)
	subkey, err := deriveSubkey(sequentialBytes(), purposeEP11)
	kept := e.store(hide(UseSubkey, subkey), err)
	e.kept = &kept
	key, plaintext := unhex(t, goldenHeldKey), unhex(t, aesPlaintext)
	if got, err := e.Single(ck.Encrypt, aesECB, key, plaintext, nil); err != nil || hex.EncodeToString(got) != aesCiphertext {
		t.Errorf("the key encrypts to %x (%v)", got, err)
	}
	if err := second(e.Single(ck.Decrypt, aesECB, key, plaintext, nil)); !errors.Is(err, ck.CKR_KEY_FUNCTION_NOT_PERMITTED) {
		t.Errorf("the key may only encrypt, and a decryption gives the error %v", err)
	}
	e.stored = e.storeKey(key)
	if got, err := e.Finish(ck.Encrypt, unhex(t, goldenHeldState), plaintext[3:], nil); err != nil || hex.EncodeToString(got) != aesCiphertext {
		t.Errorf("the operation ends with %x (%v)", got, err)
	}
}

func FuzzHeldBlob(f *testing.F) {
	for _, seed := range []string{"", goldenHeldKey, goldenHeldState, "3003020101" + goldenHeldKey, "30810100" + goldenHeldKey} {
		blob, _ := hex.DecodeString(seed)
		f.Add(blob)
	}
	f.Fuzz(func(t *testing.T, blob []byte) {
		if h, err := parseHeldBlob(blob); err == nil && (!bytes.Equal(append(h.header(), h.sealed...), blob) || ck.IsReference(blob)) {
			t.Errorf("%x is parsed as %+v", blob, h)
		}
	})
}

func TestEachKindOfBlobServesOnlyItsPurpose(t *testing.T) {
	e := newTestEP11(t)
	held := e.importAES(nil)
	stored, sealing := e.storeKey(held), e.store(e.Unit.EP11Subkey(e.Under))
	root := keyBlobFromHeader(e.generateBlob(1, e.keyHeader(1, UseRoot, order.KMS)))
	asStored := func(blob KeyBlob) error { e.stored = blob; return e.encrypt(anyReference) }
	asSubkey := func(blob KeyBlob) error {
		defer func() { e.kept = nil }()
		e.kept = &blob
		return second(e.Rewrap(held))
	}
	e.check(errors.Join(e.encrypt(held), asStored(stored), asSubkey(sealing))) // now the keys are in the cache
	state, _, err := e.Begin(ck.Encrypt, aesECB, held, nil)
	e.check(err)
	errorCases{
		"a stored key as a held one":          {e.encrypt(stored.Blob), ck.CKR_IBM_BLOB_ERROR},
		"a stored key is rewrapped":           {second(e.Rewrap(stored.Blob)), ck.CKR_IBM_BLOB_ERROR},
		"a reference is rewrapped":            {second(e.Rewrap(anyReference)), ck.CKR_IBM_BLOB_ERROR},
		"a reference is changed":              {second(e.Change(anyReference, ck.Template{ck.CKA_DECRYPT: no})), ck.CKR_IBM_BLOB_ERROR},
		"a held key as a stored one":          {asStored(KeyBlob{Blob: held}), ErrInvalidBlob},
		"a stored key for another object":     {asStored(KeyBlob{stored.Blob, order.ID{9}, stored.Version, stored.Attributes}), ErrBlobMismatch},
		"a root key as a stored key":          {asStored(root), ErrWrongUse},
		"an EP11 subkey as a stored key":      {asStored(sealing), ErrWrongUse},
		"a root key as an EP11 subkey":        {asSubkey(root), ErrWrongUse},
		"a stored key is exported":            {second(e.Unit.Export(stored)), ErrWrongUse},
		"an EP11 subkey is exported":          {second(e.Unit.Export(sealing)), ErrWrongUse},
		"a state as a key":                    {e.encrypt(state), ck.CKR_IBM_BLOB_ERROR},
		"a key as a state":                    {second(e.Finish(ck.Encrypt, held, nil, nil)), ck.CKR_IBM_BLOB_ERROR},
		"the state of an encryption decrypts": {second(e.Finish(ck.Decrypt, state, nil, nil)), ck.CKR_OPERATION_NOT_INITIALIZED},
	}.check(t)
}

func TestTheStateOfADigestCarriesNoBytesOfTheCaller(t *testing.T) {
	e := newTestEP11(t)
	state, _, err := e.Begin(ck.Digest, ck.Mechanism{Type: mechanism.Number("CKM_SHA256")}, make([]byte, 1<<16), nil)
	e.check(err)
	e.check(second(e.Finish(ck.Digest, state, nil, nil)))
}

func TestTheAttributesOfAKeyNeverWiden(t *testing.T) {
	e := newTestEP11(t)
	wide := e.importAES(ck.Template{ck.CKA_SENSITIVE: no, ck.CKA_EXTRACTABLE: yes})
	narrow, err := e.Change(wide, ck.Template{ck.CKA_ENCRYPT: no, ck.CKA_SENSITIVE: yes, ck.CKA_EXTRACTABLE: no})
	e.check(err)
	rewrapped, err := e.Rewrap(narrow.Blob)
	e.check(err)
	widening := ck.Template{ck.CKA_ENCRYPT: yes, ck.CKA_SENSITIVE: no, ck.CKA_EXTRACTABLE: yes}
	isNarrow := func(name string, key []byte) {
		errorCases{
			name + " encrypts":   {e.encrypt(key), ck.CKR_KEY_FUNCTION_NOT_PERMITTED},
			name + " is read":    {second(e.Attributes(key, true)), ck.CKR_ATTRIBUTE_SENSITIVE},
			name + " is wrapped": {second(e.Wrap(ck.Mechanism{Type: mechanism.Number("CKM_AES_KEY_WRAP")}, key, wide, nil)), ck.CKR_KEY_UNEXTRACTABLE},
			name + " decrypts":   {second(e.Single(ck.Decrypt, aesECB, key, make([]byte, 16), nil)), nil},
		}.check(t)
	}
	isNarrow("a changed key", narrow.Blob)
	isNarrow("a rewrapped key", rewrapped)
	for a := range widening {
		errorCases{a.String(): {second(e.Change(narrow.Blob, widening.Only(a))), ck.CKR_ATTRIBUTE_READ_ONLY}}.check(t)
	}

	m, _, err := e.MaterialToStore(narrow.Blob, widening)
	e.stored, e.restrictions = e.store(m, err), widening
	isNarrow("a narrow key in a wide object", anyReference)
	e.stored, e.restrictions = e.storeKey(wide), narrow.Attributes
	isNarrow("a wide key in a narrow object", anyReference)
	e.stored, e.restrictions = e.storeKey(anyReference), nil
	isNarrow("a copy of that object", anyReference)
	e.check(errors.Join(e.encrypt(wide), second(e.Attributes(wide, true)))) // no restriction has changed the key in the cache
}

func TestOpenedKeysAreGoneWithTheirMasterKey(t *testing.T) {
	e := newTestEP11(t)
	held := e.importAES(nil)
	e.stored = e.storeKey(held)
	e.check(e.encrypt(anyReference))
	var cache *keyCache
	e.check(e.Unit.withRegister(e.Under, func(register *secret) error { cache = &register.subkeys.opened; return nil }))
	if cache.size() != 2 {
		t.Fatalf("the cache has %d keys, want 2", cache.size())
	}
	e.check(e.Unit.Close())
	if cache.add(held, openedKey{}); cache.size() != 0 {
		t.Errorf("the cache still has %d keys", cache.size())
	}
	errorCases{"a held key": {e.encrypt(held), ErrClosed}, "a stored key": {e.encrypt(anyReference), ErrClosed}}.check(t)
}

func (c *keyCache) size() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.newer) + len(c.older)
}

func TestTheKeyCacheIsBoundedAndForgetsUnusedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c keyCache
		used := []byte("used")
		c.add(used, openedKey{})
		for i := range 5 * keysPerGeneration {
			c.add(fmt.Append(nil, i), openedKey{})
			if _, ok := c.get(used); !ok || c.size() > 2*keysPerGeneration {
				t.Fatalf("after %d keys the cache has %d, and the one in use: %v", i, c.size(), ok)
			}
		}
		for range 7 {
			time.Sleep(generationTime - time.Second)
			if _, ok := c.get(used); !ok {
				t.Fatal("the cache has dropped a key that is in use")
			}
		}
		if c.size() > 2 {
			t.Errorf("one key is in use, and the cache has %d entries", c.size())
		}
		time.Sleep(time.Minute)
		if synctest.Wait(); c.size() != 0 || c.timer != nil {
			t.Errorf("a minute after the last use the cache has %d keys, and the timer %v", c.size(), c.timer)
		}
	})
}

func TestTheNextAttemptOfACallDoesNotGenerateItsKeysAgain(t *testing.T) {
	e := newTestEP11(t)
	for name, generate := range map[string]func(EP11) (HeldKey, error){
		"a key": func(u EP11) (HeldKey, error) {
			return u.Generate(ck.Mechanism{Type: mechanism.Number("CKM_AES_KEY_GEN")}, ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
		},
		"a pair": func(u EP11) (HeldKey, error) {
			public, _, err := u.GeneratePair(ck.Mechanism{Type: mechanism.Number("CKM_EC_KEY_PAIR_GEN")}, ck.Template{ck.CKA_EC_PARAMS: unhex(t, "06082a8648ce3d030107")}, nil)
			return public, err
		},
	} {
		call := EP11{Unit: e.Unit, Source: e, Under: masterkey.Pattern{1}.Short(), Generated: new(Generated)}
		if _, err := generate(call); !errors.Is(err, ErrPatternUnknown) || !call.Generated.HasKey() {
			t.Fatalf("%s under a replaced master key: got error %v, or the key is lost", name, err)
		}
		first := *call.Generated
		call.Under = e.Under
		if key, err := generate(call); err != nil || *call.Generated != first || len(key.Blob) == 0 {
			t.Errorf("%s: got error %v, or another key", name, err)
		}
	}
}

func TestTheKeyCacheFreesTheKeysThatItDrops(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	for when, drop := range map[string]func(*keyCache){"after two generations": func(c *keyCache) { c.age(); c.age() }, "with its master key": (*keyCache).close} {
		c, key, freed := new(keyCache), new(mechanism.Key), make(chan struct{})
		runtime.AddCleanup(key, func(freed chan struct{}) { close(freed) }, freed)
		c.add([]byte("blob"), openedKey{Key: key})
		drop(c)
		select {
		case <-freed:
		case <-time.After(generationTime / 2):
			t.Errorf("a key is not freed %s", when)
		}
		runtime.KeepAlive(c)
	}
}
