package order_test

import (
	"errors"
	"testing"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// newMove returns an order by which recovery unit 4 also sends two retired keys.
func newMove(t testing.TB) *order.Order {
	o := newOrder(t, order.Recover)
	o.Retired = []masterkey.Pattern{keyB, masterkey.PatternOf([]byte("retired"))}
	return o
}

func newEnvelopeWithRetired(t testing.TB) *order.Envelope {
	e := newEnvelope(t)
	e.Retired = importerKey(8)[:1200]
	if err := e.SignAsUnit(must(newEnvelopeContext(t).Info())(t), signAs(4)); err != nil {
		t.Fatal(err)
	}
	return e
}

func TestOrdersThatCannotMoveRetiredKeys(t *testing.T) {
	for name, change := range map[string]func(*order.Order){
		"a rotation":               func(o *order.Order) { o.Kind, o.Subject = order.Rotate, order.Subject{} },
		"an operational source":    func(o *order.Order) { o.Generator = 1 },
		"only operational targets": func(o *order.Order) { o.Subject.Units = units(2) },
		"a key twice":              func(o *order.Order) { o.Retired[1] = o.Retired[0] },
		"an empty pattern":         func(o *order.Order) { o.Retired[1] = masterkey.Pattern{} },
		"too many keys": func(o *order.Order) {
			for i := range order.MaxRetired - 1 {
				o.Retired = append(o.Retired, masterkey.Pattern{1, byte(i), byte(i >> 8)})
			}
		},
	} {
		o := newMove(t)
		change(o)
		if err := o.Check(); !errors.Is(err, order.ErrInvalidOrder) {
			t.Errorf("%s: got %v, want ErrInvalidOrder", name, err)
		}
	}
}

func TestTheSignatureOfAnEnvelopeCoversItsRetiredKeys(t *testing.T) {
	e, info := newEnvelopeWithRetired(t), must(newEnvelopeContext(t).Info())(t)
	if err := e.VerifyUnitSignature(info); err != nil {
		t.Fatal(err)
	}
	if e.Retired = nil; e.VerifyUnitSignature(info) == nil {
		t.Error("the signature is valid without the retired keys")
	}
}
