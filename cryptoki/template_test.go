package cryptoki

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"testing"
)

// The tests of package cryptounit/mechanism compare the numbers of this package with other lists.

var yes, no = Bool(true), Bool(false)

func wantCode(t *testing.T, what any, err error, want Code) {
	t.Helper()
	if CodeOf(err) != want {
		t.Errorf("%v: got %v, want %v", what, err, want)
	}
}

func TestAnErrorKeepsItsCodeWhenItIsWrapped(t *testing.T) {
	err := fmt.Errorf("login: %w", CKR_PIN_LOCKED.With("after %d attempts", 10))
	if !errors.Is(err, CKR_PIN_LOCKED) || errors.Is(err, CKR_PIN_INCORRECT) || err.Error() != "login: CKR_PIN_LOCKED: after 10 attempts" {
		t.Errorf("got %v", err)
	}
	wantCode(t, "wrapped", err, CKR_PIN_LOCKED)
	wantCode(t, "nil", nil, CKR_OK)
	wantCode(t, "without a code", errors.New("other"), CKR_GENERAL_ERROR)
}

func TestCheckRefusesValuesThatDoNotFitTheirAttributes(t *testing.T) {
	for want, templates := range map[Code][]Template{
		CKR_OK:                      {nil, {CKA_SIGN: no, CKA_CLASS: Number(4), CKA_LABEL: nil, CKA_ALLOWED_MECHANISMS: make([]byte, 16)}, {CKA_VENDOR_DEFINED + 7: {9}}},
		CKR_ATTRIBUTE_TYPE_INVALID:  {{0x40000213: nil}},
		CKR_ATTRIBUTE_VALUE_INVALID: {{CKA_SIGN: nil}, {CKA_SIGN: {2}}, {CKA_IBM_ATTRBOUND: {0, 1}}, {CKA_CLASS: {0, 0, 0, 4}}, {CKA_ALLOWED_MECHANISMS: make([]byte, 9)}},
	} {
		for _, template := range templates {
			wantCode(t, template, template.Check(), want)
		}
	}
}

func TestATemplateMatchesOnlyAttributesThatItHas(t *testing.T) {
	object := Template{CKA_LABEL: []byte("a"), CKA_ID: nil}
	for want, templates := range map[bool][]Template{
		true:  {nil, object, {CKA_ID: {}}},
		false: {{CKA_LABEL: nil}, {CKA_LABEL: []byte("ab")}, {CKA_SUBJECT: nil}, object.With(Template{CKA_SIGN: no})},
	} {
		for _, wanted := range templates {
			if object.Matches(wanted) != want {
				t.Errorf("%v: want %v", wanted, want)
			}
		}
	}
}

// Blobs contain this encoding, so it must never change.
func TestTheEncodingOfATemplateStaysTheSame(t *testing.T) {
	const want = "0000000000000000" + "00000008" + "0000000000000004" + "0000000000000003" + "00000000" + "0000000080010004" + "00000001" + "01"
	if got := hex.EncodeToString(Template{CKA_IBM_ATTRBOUND: yes, CKA_LABEL: nil, CKA_CLASS: Number(CKO_SECRET_KEY)}.Encode()); got != want {
		t.Errorf("got %s", got)
	}
}

func FuzzTemplate(f *testing.F) {
	class, label := Template{CKA_CLASS: Number(4)}.Encode(), Template{CKA_LABEL: []byte("a")}.Encode()
	for _, parts := range [][][]byte{{}, {class, label}, {label, class}, {class, class}, {class[:19]}, {class, {0}}, {bytes.Repeat([]byte{0xff}, 12)}} {
		f.Add(bytes.Join(parts, nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		template, err := DecodeTemplate(b)
		if err != nil {
			wantCode(t, "malformed bytes", err, CKR_IBM_BLOB_ERROR)
			return
		}
		for _, value := range template {
			_ = append(value, 0xee) // must not write into the next attribute
			if len(value) == NumberSize && !bytes.Equal(Number(NumberOf(value)), value) || len(value) != NumberSize && NumberOf(value) != 0 {
				t.Errorf("%x is the number %d", value, NumberOf(value))
			}
		}
		if again := template.Encode(); !bytes.Equal(again, b) {
			t.Errorf("encodes to %x", again)
		}
	})
}

func FuzzReference(f *testing.F) {
	for _, b := range [][]byte{nil, Reference([16]byte{1}, nil), Reference([16]byte{1}, nil)[:16], Reference([16]byte{15: 1}, []byte("ticket")), make([]byte, 40)} {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		object, ticket, ok := ParseReference(b)
		if ok != (len(b) >= 17 && b[0] == 'R') || ok != IsReference(b) || ok && !bytes.Equal(Reference(object, ticket), b) {
			t.Errorf("got %x, %x, %v", object, ticket, ok)
		}
	})
}
