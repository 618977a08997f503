package signservice

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/asn1"
	"encoding/base64"
	"encoding/json"
	"math/big"
	"reflect"
	"testing"
)

// FuzzPublicKey checks that a public key that is accepted is a point of P-521 with these
// coordinates.
func FuzzPublicKey(f *testing.F) {
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		f.Fatal(err)
	}
	point66, err := key.PublicKey.Bytes()
	if err != nil {
		f.Fatal(err)
	}
	der, err := asn1.Marshal(publicPoint{new(big.Int).SetBytes(point66[1:67]), new(big.Int).SetBytes(point66[67:])})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(base64.StdEncoding.EncodeToString(der))
	f.Add(base64.StdEncoding.EncodeToString(append(der, 0)))
	f.Add("MAYCAQUCAQc=")
	f.Fuzz(func(t *testing.T, text string) {
		public, err := parsePublicKey(text)
		if err != nil {
			return
		}
		point, err := public.Bytes()
		if err != nil || public.Curve != elliptic.P521() {
			t.Fatal(err)
		}
		der, err := base64.StdEncoding.DecodeString(text)
		if err != nil {
			t.Fatal(err)
		}
		if again, err := asn1.Marshal(publicPoint{new(big.Int).SetBytes(point[1:67]), new(big.Int).SetBytes(point[67:])}); err != nil || string(again) != string(der) {
			t.Errorf("%x is written as %x, %v", der, again, err)
		}
	})
}

// FuzzList checks that a list that is accepted has the same meaning after it was encoded again.
func FuzzList(f *testing.F) {
	f.Add([]byte(`[{"key":"a"},{"key":"b","token":"t","name":"Bob"}]`))
	f.Add([]byte(`[{"key":"a"}] `))
	f.Add([]byte(`[null]`))
	f.Fuzz(func(t *testing.T, text []byte) {
		list, err := parseKeys(text)
		if err != nil {
			return
		}
		written, err := json.Marshal(list)
		if err != nil {
			t.Fatal(err)
		}
		if again, err := parseKeys(written); err != nil || !reflect.DeepEqual(again, list) {
			t.Errorf("%q is written as %q: %v", text, written, err)
		}
	})
}
