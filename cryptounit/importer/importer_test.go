package importer

import (
	"bytes"
	"crypto/aes"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/internal/keywrap"
	"tumbler/tests/fixtures/level"
)

var update = flag.Bool("update", false, "write the golden file")

// importerKey is an importer key for key parts from smart cards.
type importerKey struct {
	private, public []byte
	open            func(private, sealed []byte) ([]byte, error) // OpenRSA or OpenECDH
}

// importerKeys returns an importer key for each suite of smart cards. The keys are made only once,
// since an RSA key takes a second or two.
var importerKeys = sync.OnceValue(func() map[order.Suite]importerKey {
	private, public, err := NewRSA()
	if err != nil {
		panic(err)
	}
	scalar, point, err := ECDHFromSeed(bytes.Repeat([]byte{7}, 32))
	if err != nil {
		panic(err)
	}
	return map[order.Suite]importerKey{order.SuiteRSA: {private, public, OpenRSA}, order.SuiteECDH: {scalar, point, OpenECDH}}
})

func TestSealAndOpen(t *testing.T) {
	part := bytes.Repeat([]byte{1, 2, 3, 4}, 8)
	for suite, key := range importerKeys() {
		if len(key.public) != suite.ImporterKeySize() {
			t.Errorf("%v: the importer key has %d bytes, want ImporterKeySize", suite, len(key.public))
		}
		sealed, err := Seal(suite, key.public, []byte("context"), part)
		if err != nil {
			t.Fatal(err)
		}
		e := order.Envelope{Suite: suite, Unit: 1, Part: 1, Sealed: sealed}
		if _, err := e.Encode(); err != nil {
			t.Errorf("%v: an envelope cannot contain the %d encrypted bytes: %v", suite, len(sealed), err)
		}
		if got, err := key.open(key.private, sealed); err != nil || !bytes.Equal(got, part) {
			t.Errorf("%v: the part is decrypted as %x (%v)", suite, got, err)
		}
		again, err := Seal(suite, key.public, []byte("context"), part)
		if err != nil || bytes.Equal(again, sealed) {
			t.Errorf("%v: a second Seal returns the same bytes (%v)", suite, err)
		}
		for at := 0; at < len(sealed); at += 7 {
			changed := bytes.Clone(sealed)
			changed[at] ^= 1
			if got, err := key.open(key.private, changed); !errors.Is(err, ErrSealed) {
				t.Errorf("%v: with byte %d changed: decrypted as %x, %v; want ErrSealed", suite, at, got, err)
			}
		}
		for _, n := range []int{0, 1, len(sealed) - 8, len(sealed) - 1} {
			if got, err := key.open(key.private, sealed[:n]); !errors.Is(err, ErrSealed) {
				t.Errorf("%v: cut to %d bytes: decrypted as %x, %v; want ErrSealed", suite, n, got, err)
			}
		}
	}
}

// TestUnwrapKeyAcceptsBothKeyWraps checks that a key of 32 bytes may be wrapped with RFC 3394 or
// RFC 5649.
func TestUnwrapKeyAcceptsBothKeyWraps(t *testing.T) {
	key, part := bytes.Repeat([]byte{1}, 32), bytes.Repeat([]byte{2}, 32)
	kek, err := aes.NewCipher(key)
	if err != nil {
		t.Fatal(err)
	}
	iv := keywrap.DefaultIV()
	for _, wrapped := range [][]byte{keywrap.Wrap(kek, iv, part), keywrap.WrapPadded(kek, part)} {
		if got, err := unwrapKey(key, wrapped); err != nil || !bytes.Equal(got, part) {
			t.Errorf("%x: unwrapped as %x (%v)", wrapped, got, err)
		}
	}
	for name, wrapped := range map[string][]byte{
		"another initial value": keywrap.Wrap(kek, keywrap.IV{}, part),
		"a length of 31":        keywrap.WrapPadded(kek, part[:31]),
		"24 bytes":              keywrap.Wrap(kek, iv, part[:24]),
		"40 bytes":              keywrap.Wrap(kek, iv, make([]byte, 40)),
	} {
		if got, err := unwrapKey(key, wrapped); !errors.Is(err, ErrSealed) {
			t.Errorf("%s: unwrapped as %x, %v; want ErrSealed", name, got, err)
		}
	}
}

func TestSealRejectsInvalidPublicKeys(t *testing.T) {
	small := bytes.Clone(importerKeys()[order.SuiteRSA].public)
	small[0] = 0x7f
	even := bytes.Clone(importerKeys()[order.SuiteRSA].public)
	even[511] &^= 1
	off := bytes.Clone(importerKeys()[order.SuiteECDH].public)
	off[132] ^= 1
	for name, v := range map[string]struct {
		suite  order.Suite
		public []byte
	}{
		"a small modulus":      {order.SuiteRSA, small},
		"an even modulus":      {order.SuiteRSA, even},
		"a modulus cut off":    {order.SuiteRSA, small[1:]},
		"a point off P-521":    {order.SuiteECDH, off},
		"a compressed point":   {order.SuiteECDH, append([]byte{2}, off[1:67]...)},
		"an unknown suite":     {4, nil},
		"a short HPKE key":     {order.SuiteHPKE, make([]byte, 1215)},
		"a key of other suite": {order.SuiteECDH, importerKeys()[order.SuiteRSA].public},
	} {
		if sealed, err := Seal(v.suite, v.public, nil, make([]byte, 32)); !errors.Is(err, ErrPublicKey) {
			t.Errorf("%s: Seal returns %x, %v; want ErrPublicKey", name, sealed, err)
		}
	}
}

// TestGoldenImporterKeys decrypts key parts that an earlier build encrypted.
func TestGoldenImporterKeys(t *testing.T) {
	const golden = "testdata/importer-keys.golden"
	if *update {
		var b strings.Builder
		for _, suite := range []order.Suite{order.SuiteRSA, order.SuiteECDH} {
			key := importerKeys()[suite]
			sealed, err := Seal(suite, key.public, nil, bytes.Repeat([]byte{0x5a}, 32))
			if err != nil {
				t.Fatal(err)
			}
			fmt.Fprintf(&b, "%d %x %x %x\n", suite, key.private, key.public, sealed)
		}
		if err := os.MkdirAll("testdata", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(golden, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(golden)
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	if len(lines) != 2 {
		t.Fatalf("%s has %d lines, want 2", golden, len(lines))
	}
	for _, line := range lines {
		var suite order.Suite
		var private, public, sealed []byte
		if _, err := fmt.Sscanf(line, "%d %x %x %x", &suite, &private, &public, &sealed); err != nil {
			t.Fatal(err)
		}
		got, err := importerKeys()[suite].open(private, sealed)
		if err != nil || !bytes.Equal(got, bytes.Repeat([]byte{0x5a}, 32)) {
			t.Errorf("%v: the part of an earlier build is decrypted as %x (%v)", suite, got, err)
		}
		if same := bytes.Equal(public, importerKeys()[suite].public); suite == order.SuiteECDH && !same {
			t.Errorf("the seed gives another public key than in the golden file, %x", public)
		}
	}
}

// FuzzOpen checks that any input is either decrypted to a key part or rejected with ErrSealed.
func FuzzOpen(f *testing.F) {
	for suite, key := range importerKeys() {
		sealed, err := Seal(suite, key.public, nil, make([]byte, 32))
		if err != nil {
			f.Fatal(err)
		}
		f.Add(sealed)
		f.Add(sealed[1:])
	}
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, sealed []byte) {
		for suite, key := range importerKeys() {
			value, err := key.open(key.private, sealed)
			if err != nil && !errors.Is(err, ErrSealed) || err == nil && suite == order.SuiteECDH && len(value) != 32 {
				t.Fatalf("%v: decrypted as %x, %v", suite, value, err)
			}
		}
	})
}

func TestStrictModeSealsAndOpens(t *testing.T) {
	level.FIPS(t)
	t.Run("SealAndOpen", TestSealAndOpen)
}
