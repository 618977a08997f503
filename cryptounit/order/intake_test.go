package order_test

import (
	"bytes"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

func FuzzSignedIntake(f *testing.F) {
	in := order.Intake{Previous: order.Digest{1}, Batches: []order.Digest{{2}, {3}}, NotAfter: time.Unix(1_900_000_000, 0)}
	f.Add(must((&order.SignedIntake{Intake: must(in.Encode())(f)}).Encode())(f))
	f.Fuzz(func(t *testing.T, der []byte) {
		signed, err := order.DecodeSignedIntake(der)
		if err != nil {
			return
		}
		signed.Intake = must(must(signed.Decode())(t).Encode())(t)
		if again := must(signed.Encode())(t); !bytes.Equal(again, der) {
			t.Fatalf("%x is encoded again as %x", der, again)
		}
	})
}
