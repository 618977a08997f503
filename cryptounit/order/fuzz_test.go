package order_test

import (
	"bytes"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

// Each fuzz test below checks that every message that a decoder accepts is encoded to the same
// bytes. It starts from the golden files and the rejected encodings.

func FuzzOrder(f *testing.F)           { fuzz(f, "order") }
func FuzzSignedOrder(f *testing.F)     { fuzz(f, "signed-order") }
func FuzzAdministrators(f *testing.F)  { fuzz(f, "administrators") }
func FuzzApproval(f *testing.F)        { fuzz(f, "approval") }
func FuzzSignedApproval(f *testing.F)  { fuzz(f, "signed-approval") }
func FuzzStatement(f *testing.F)       { fuzz(f, "statement") }
func FuzzSignedStatement(f *testing.F) { fuzz(f, "signed-statement") }
func FuzzEnvelope(f *testing.F)        { fuzz(f, "envelope") }
func FuzzEvidence(f *testing.F)        { fuzz(f, "evidence") }
func FuzzAPIKey(f *testing.F)          { fuzz(f, "api-key") }
func FuzzSignature(f *testing.F)       { fuzz(f, "signature") }
func FuzzPartReply(f *testing.F)       { fuzz(f, "part-reply") }
func FuzzSignedPartReply(f *testing.F) { fuzz(f, "signed-part-reply") }

func fuzz(f *testing.F, format string) {
	decode := decoders()[format]
	for _, path := range must(filepath.Glob("testdata/" + format + "*.golden"))(f) {
		f.Add(readGolden(f, strings.TrimSuffix(filepath.Base(path), ".golden")))
	}
	for _, r := range rejectedEncodings(f) {
		if formatOf(f, r.vector) == format && r.edit[0] != "swell" { // swell adds a mebibyte, which is too much for a seed
			f.Add(applyEdit(f, readGolden(f, r.vector), r.edit))
		}
	}
	f.Fuzz(func(t *testing.T, der []byte) {
		v, err := decode(der)
		if err != nil {
			return
		}
		again, err := v.Encode()
		if err != nil || !bytes.Equal(again, der) {
			t.Fatalf("%x is decoded as %+v, which is encoded as %x (%v)", der, v, again, err)
		}
		// Methods must not panic, whatever was decoded.
		list := newAdministrators(t, 3, 2, 2)
		switch x := v.(type) {
		case *order.SignedOrder:
			_, _ = x.Verify(list)
		case *order.SignedApproval:
			_, _ = x.Verify(list)
		case *order.SignedStatement:
			_, _ = x.Verify(x.Identity)
		case *order.SignedPartReply:
			_, _ = x.Verify(x.Identity)
		case *order.Envelope:
			_ = x.VerifyUnitSignature(nil)
			_ = x.VerifyAdministratorSignature(nil, list)
		case *order.Evidence:
			_, _ = x.Verify(list)
			if r, err := x.Decode(); err == nil {
				for _, step := range steps() {
					_ = order.Needs(step, 0, r)
				}
			}
		}
	})
}

// FuzzSecret checks that the secret of an API key has only one valid form.
func FuzzSecret(f *testing.F) {
	f.Add("tumbler_" + strings.Repeat("A", 64))
	f.Add("tumbler_")
	form := regexp.MustCompile(`^tumbler_[-_0-9A-Za-z]{64}$`)
	f.Fuzz(func(t *testing.T, secret string) {
		if _, _, ok := order.ParseAPIKeySecret(secret); ok && !form.MatchString(secret) {
			t.Errorf("ParseAPIKeySecret accepts %q", secret)
		}
	})
}

// FuzzText checks that an identifier which was parsed is printed as the same text, except for upper
// case.
func FuzzText(f *testing.F) {
	f.Add("c1000000-0000-0000-0000-000000000001")
	f.Add("C1000000-0000-0000-0000-00000000000A")
	f.Add(strings.Repeat("0f", 32))
	f.Add(strings.Repeat("0F", 32))
	f.Add("c10000000000-0000-0000-0000-00000001")
	f.Fuzz(func(t *testing.T, text string) {
		if id, err := order.ParseID(text); err == nil && id.String() != strings.ToLower(text) {
			t.Errorf("%q is parsed as the ID %v", text, id)
		}
		var d order.Digest
		var i order.Identity
		var s order.SKI
		for _, v := range []interface {
			UnmarshalText([]byte) error
			String() string
		}{&d, &i, &s} {
			if err := v.UnmarshalText([]byte(text)); err == nil && v.String() != strings.ToLower(text) {
				t.Errorf("%q is parsed as %T %v", text, v, v)
			}
		}
	})
}
