package cryptoki

import (
	"bytes"
	"slices"
	"testing"
)

func ofClass(class Class, more Template) Template {
	return Template{CKA_CLASS: Number(class)}.With(more)
}

var (
	secretValue = []byte("secret")
	// what the crypto unit reports for a key, and for private data
	boundKey  = ofClass(CKO_SECRET_KEY, Template{CKA_KEY_TYPE: Number(CKK_AES), CKA_VALUE_LEN: Number(16), CKA_SIGN: no, CKA_SENSITIVE: yes, CKA_LOCAL: no})
	boundData = ofClass(CKO_DATA, Template{CKA_PRIVATE: yes})

	certificate = ofClass(CKO_CERTIFICATE, Template{CKA_VALUE: {1}, CKA_CERTIFICATE_TYPE: Number(0)})
)

func TestANewObjectHasDefaultsAndWhatItsBlobSays(t *testing.T) {
	lies := ofClass(CKO_PUBLIC_KEY, Template{CKA_VALUE_LEN: Number(32), CKA_SIGN: yes, CKA_SENSITIVE: no, CKA_LOCAL: yes, CKA_MODULUS: {1}, CKA_WRAP_WITH_TRUSTED: yes})
	described := Template{CKA_LABEL: {1}, CKA_ID: {2}, CKA_TOKEN: yes, CKA_PRIVATE: no, CKA_DESTROYABLE: no, CKA_VENDOR_DEFINED + 7: {3}}
	for name, c := range map[string]struct {
		asked, bound, want Template
		without            []Attribute
	}{
		"a key":        {nil, boundKey, boundKey.With(Template{CKA_PRIVATE: yes, CKA_TOKEN: no, CKA_ID: nil, CKA_LABEL: nil, CKA_COPYABLE: yes}), nil},
		"a public key": {nil, ofClass(CKO_PUBLIC_KEY, Template{CKA_VALUE: {1}}), Template{CKA_PRIVATE: no, CKA_VALUE: {1}}, nil},
		"descriptions": {described, boundKey, described, nil},
		"lies":         {lies, boundKey, boundKey.With(Template{CKA_WRAP_WITH_TRUSTED: no}), []Attribute{CKA_MODULUS}},
		"secrets":      {Template{CKA_VALUE: secretValue, CKA_PRIME_1: secretValue, CKA_SEED: secretValue}, boundKey, boundKey, secrets},
		"private data": {boundData.With(Template{CKA_VALUE: secretValue, CKA_PRIVATE: no}), boundData, boundData, secrets},
		"public data":  {ofClass(CKO_DATA, Template{CKA_VALUE: {1}}), nil, Template{CKA_VALUE: {1}, CKA_PRIVATE: no, CKA_APPLICATION: nil}, nil},
		"certificate":  {certificate, nil, certificate.With(Template{CKA_TRUSTED: no, CKA_SUBJECT: nil, CKA_MODIFIABLE: yes}), nil},
	} {
		got, err := NewObject(c.asked, c.bound)
		if err != nil || !got.Matches(c.want) || slices.ContainsFunc(c.without, got.Has) {
			t.Errorf("%s: got %v, %v", name, got, err)
		}
	}
}

func TestWrongObjectsHaveTheirCodes(t *testing.T) {
	for name, c := range map[string]struct {
		asked, bound Template
		want         Code
	}{
		"no class":                    {Template{CKA_LABEL: nil}, nil, CKR_TEMPLATE_INCOMPLETE},
		"an empty certificate":        {ofClass(CKO_CERTIFICATE, nil), nil, CKR_TEMPLATE_INCOMPLETE},
		"a trusted certificate":       {certificate.With(Template{CKA_TRUSTED: yes}), nil, CKR_ATTRIBUTE_READ_ONLY},
		"a key without a blob":        {boundKey, nil, CKR_TEMPLATE_INCONSISTENT},
		"private data without a blob": {boundData, nil, CKR_TEMPLATE_INCONSISTENT},
		"a certificate with a blob":   {certificate, Template{}, CKR_TEMPLATE_INCONSISTENT},
		"a hardware feature":          {ofClass(5, nil), nil, CKR_ATTRIBUTE_VALUE_INVALID},
		"a malformed value":           {Template{CKA_TOKEN: nil}, boundKey, CKR_ATTRIBUTE_VALUE_INVALID},
	} {
		_, err := NewObject(c.asked, c.bound)
		wantCode(t, name, err, c.want)
	}
}

func TestAChangeOrACopyCanDescribeAndRestrictButNotWiden(t *testing.T) {
	const ok, readOnly, prohibited = CKR_OK, CKR_ATTRIBUTE_READ_ONLY, CKR_ACTION_PROHIBITED
	key := boundKey.With(Template{CKA_TOKEN: no, CKA_PRIVATE: no})
	type test struct {
		object, change  Template
		changed, copied Code
	}
	tests := []test{
		{key, Template{CKA_LABEL: {1}, CKA_ID: {2}, CKA_VENDOR_DEFINED + 7: {3}}, ok, ok},
		{key, key, ok, ok},
		{key, Template{CKA_TOKEN: yes}, readOnly, ok},
		{key, Template{CKA_PRIVATE: yes}, readOnly, ok},
		{key.With(Template{CKA_PRIVATE: yes}), Template{CKA_PRIVATE: no}, readOnly, readOnly},
		{key.With(Template{CKA_TOKEN: yes}), Template{CKA_TOKEN: no}, readOnly, readOnly},
		{key.With(Template{CKA_MODIFIABLE: no}), Template{CKA_LABEL: {1}}, prohibited, ok},
		{key.With(Template{CKA_MODIFIABLE: no}), Template{CKA_MODIFIABLE: yes}, prohibited, readOnly},
		{key.With(Template{CKA_COPYABLE: no}), Template{CKA_COPYABLE: yes}, readOnly, prohibited},
		{key, Template{CKA_SIGN: {2}}, CKR_ATTRIBUTE_VALUE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID},
		{ofClass(CKO_DATA, Template{CKA_VALUE: {1}}), Template{CKA_VALUE: {2}}, ok, ok},
		{boundData, Template{CKA_VALUE: {2}}, readOnly, readOnly},
		{certificate, Template{CKA_VALUE: {2}}, readOnly, readOnly},
	}
	for a, value := range (Template{CKA_CLASS: Number(0), CKA_VALUE: {1}, CKA_LOCAL: yes, CKA_TRUSTED: yes, CKA_IBM_ATTRBOUND: no, CKA_ALLOWED_MECHANISMS: nil}) {
		tests = append(tests, test{key, Template{a: value}, readOnly, readOnly})
	}
	for _, a := range []Attribute{
		CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE, CKA_IBM_USE_AS_DATA, CKA_EXTRACTABLE, CKA_DESTROYABLE, CKA_SENSITIVE,
	} {
		wide, strict := Template{a: Bool(a != CKA_SENSITIVE)}, Template{a: Bool(a == CKA_SENSITIVE)}
		tests = append(tests, test{key.With(wide), strict, ok, ok}, test{key.With(strict), wide, readOnly, readOnly}, test{certificate, wide, readOnly, readOnly})
	}
	for _, c := range tests {
		before := c.object.Encode()
		for i, apply := range []func(Template) (Template, error){c.object.Changed, c.object.Copied} {
			got, err := apply(c.change)
			if wantCode(t, c, err, []Code{c.changed, c.copied}[i]); err == nil && !bytes.Equal(got.Encode(), c.object.With(c.change).Encode()) {
				t.Errorf("%v: got %v", c, got)
			}
		}
		if !bytes.Equal(c.object.Encode(), before) {
			t.Errorf("%v: the original was changed", c)
		}
	}
}
