package order_test

import (
	"bytes"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

func FuzzSignedRevocation(f *testing.F) {
	r := order.Revocation{Key: order.Digest{1}, Owner: "tumbler://node/1", Authority: order.ByCA, NotAfter: time.Unix(1_900_000_000, 0)}
	signed := order.SignedRevocation{Revocation: must(r.Encode())(f), Chain: [][]byte{{2}}, KeySignature: []byte{3}}
	f.Add(must(signed.Encode())(f))
	f.Fuzz(func(t *testing.T, der []byte) {
		signed, err := order.DecodeSignedRevocation(der)
		if err != nil {
			return
		}
		signed.Revocation = must(must(signed.Decode())(t).Encode())(t)
		if again := must(signed.Encode())(t); !bytes.Equal(again, der) {
			t.Fatalf("%x is encoded again as %x", der, again)
		}
	})
}
