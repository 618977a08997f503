package order_test

import (
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

// TestPartReplyRejectsOtherSigners checks that a custodian accepts neither a reply of another unit
// nor another message of the same unit.
func TestPartReplyRejectsOtherSigners(t *testing.T) {
	reply := newPartReply(t)
	signed := newSignedPartReply(t, reply)
	got, err := signed.Verify(unitIdentity(3))
	if err != nil || emptyAsNil(got) != emptyAsNil(reply) {
		t.Fatalf("a valid reply is returned as %+v (%v)", got, err)
	}
	other := *reply
	other.Pattern = keyA
	statement := newSignedStatement(t, newStatement(t, order.Loaded, 3))
	for name, forged := range map[string]*order.SignedPartReply{
		"signed by another unit": must(order.SignPartReply(reply, unitIdentity(3), signAs(2)))(t),
		"with another identity":  must(order.SignPartReply(reply, unitIdentity(2), signAs(2)))(t),
		"another pattern":        {Reply: must(other.Encode())(t), UnitSignature: signed.UnitSignature},
		"another document":       {Reply: signed.Reply, UnitSignature: statement.UnitSignature},
	} {
		if _, err := forged.Verify(unitIdentity(3)); !errors.Is(err, order.ErrStatementSignature) {
			t.Errorf("%s: got error %v, want ErrStatementSignature", name, err)
		}
	}
	if _, err := signed.Verify(unitIdentity(2)); !errors.Is(err, order.ErrStatementSignature) {
		t.Errorf("verified as the reply of another unit: got error %v, want ErrStatementSignature", err)
	}
	bare := order.SignedStatement{Statement: statement.Statement, UnitSignature: signed.UnitSignature}
	if _, err := bare.Verify(unitIdentity(3)); !errors.Is(err, order.ErrStatementSignature) {
		t.Errorf("a statement with the signature of a reply: got error %v, want ErrStatementSignature", err)
	}
}

func TestVerifyReport(t *testing.T) {
	encoded := func(s *order.Statement) []byte { return must(newSignedStatement(t, s).Encode())(t) }
	report := encoded(newStatement(t, order.ReportOnly, 3))
	if s, err := order.VerifyReport(report, 3, unitIdentity(3)); err != nil || s.Report == nil {
		t.Fatalf("a valid report is returned as %+v (%v)", s, err)
	}
	for name, c := range map[string]struct {
		der  []byte
		unit uint32
		want error
	}{
		"nothing":           {nil, 3, order.ErrMalformed},
		"another statement": {encoded(newStatement(t, order.Ready, 3)), 3, order.ErrMalformed},
		"another number":    {report, 2, order.ErrMalformed},
		"another unit":      {encoded(newStatement(t, order.ReportOnly, 2)), 2, order.ErrStatementSignature},
	} {
		if _, err := order.VerifyReport(c.der, c.unit, unitIdentity(3)); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}
