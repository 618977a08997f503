package order_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/asn1"
	"errors"
	"math/big"
	"slices"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

// TestQuorum checks that only valid signatures of different administrators on the list count.
func TestQuorum(t *testing.T) {
	admins := people(t)
	outsider := newPerson(t, "Mallory")
	for _, c := range []struct {
		name   string
		change func(*testing.T, *order.SignedOrder)
		want   error
	}{
		{"two signatures", func(*testing.T, *order.SignedOrder) {}, nil},
		{"three signatures", func(t *testing.T, s *order.SignedOrder) { sign(t, s, admins[2]) }, nil},
		{"no signature", func(_ *testing.T, s *order.SignedOrder) { s.Signatures = nil }, order.ErrTooFewSignatures},
		{"one signature", func(_ *testing.T, s *order.SignedOrder) { s.Signatures = s.Signatures[:1] }, order.ErrTooFewSignatures},
		{"one signature, twice", func(_ *testing.T, s *order.SignedOrder) {
			s.Signatures = []order.Signature{s.Signatures[0], s.Signatures[0]}
		}, order.ErrTooFewSignatures},
		{"a quorum and a stranger", func(t *testing.T, s *order.SignedOrder) { sign(t, s, outsider) }, order.ErrNotAdministrator},
		{"a stranger under an administrator's name", func(t *testing.T, s *order.SignedOrder) {
			forged := *s
			forged.Signatures = nil
			sign(t, &forged, outsider)
			s.Signatures[1].Bytes = forged.Signatures[0].Bytes
		}, order.ErrInvalidSignature},
		{"one administrator's signature under another's name", func(_ *testing.T, s *order.SignedOrder) {
			s.Signatures[1].Bytes = s.Signatures[0].Bytes
		}, order.ErrInvalidSignature},
		{"an unknown algorithm", func(_ *testing.T, s *order.SignedOrder) { s.Signatures[1].Algorithm = 2 }, order.ErrInvalidSignature},
		{"a high s", func(t *testing.T, s *order.SignedOrder) { s.Signatures[1].Bytes = highS(t, s.Signatures[1].Bytes) }, order.ErrInvalidSignature},
		{"r of zero", func(t *testing.T, s *order.SignedOrder) {
			s.Signatures[1].Bytes = must(asn1.Marshal(rs{big.NewInt(0), big.NewInt(1)}))(t)
		}, order.ErrInvalidSignature},
		{"a signature with one more byte", func(_ *testing.T, s *order.SignedOrder) {
			s.Signatures[1].Bytes = append(slices.Clone(s.Signatures[1].Bytes), 0)
		}, order.ErrInvalidSignature},
		{"a signature without bytes", func(_ *testing.T, s *order.SignedOrder) { s.Signatures[1].Bytes = nil }, order.ErrInvalidSignature},
		{"more than MaxSignatures", func(_ *testing.T, s *order.SignedOrder) {
			s.Signatures = slices.Repeat(s.Signatures, 9)
		}, order.ErrInvalidSignature},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSignedOrder(t, newOrder(t, order.Rotate), admins[0], admins[1])
			c.change(t, s)
			if _, err := s.Verify(newAdministrators(t, 3, 2, 2)); !errors.Is(err, c.want) {
				t.Errorf("got error %v, want %v", err, c.want)
			}
		})
	}
}

func TestThresholds(t *testing.T) {
	admins := people(t)
	from := newAdministrators(t, 4, 3, 2)
	becomes := func(change func(*order.Administrators)) *order.Order {
		next := newAdministrators(t, 4, 3, 2)
		change(next)
		o := newOrder(t, order.ChangeAdministrators)
		o.Subject.Administrators = must(next.Encode())(t)
		return o
	}
	type want struct {
		name  string
		order *order.Order
		need  int
	}
	cases := []want{
		{"cancel", newOrder(t, order.Cancel), 1},
		{"one administrator removed", becomes(func(a *order.Administrators) { a.List = a.List[:3] }), 2},
		{"two administrators removed, and thresholds lowered", becomes(func(a *order.Administrators) { a.List, a.SignatureThreshold = a.List[:2], 2 }), 3},
		{"one administrator added", becomes(func(a *order.Administrators) { a.List = append(a.List, newPerson(t, "Emmy").administrator(t)) }), 3},
		{"one administrator replaced", becomes(func(a *order.Administrators) { a.List[3] = newPerson(t, "Emmy").administrator(t) }), 3},
		{"one administrator renamed", becomes(func(a *order.Administrators) { a.List[3].Name = "Emmy" }), 3},
		{"one threshold lowered", becomes(func(a *order.Administrators) { a.RevocationThreshold = 1 }), 3},
		{"imprint mode", becomes(func(a *order.Administrators) { *a = order.Administrators{} }), 3},
	}
	for _, kind := range kinds() {
		if kind != order.Cancel && kind != order.ChangeAdministrators {
			cases = append(cases, want{kind.String(), newOrder(t, kind), 3})
		}
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			c.order.Administrators = must(from.Digest())(t)
			s := newSignedOrder(t, c.order, admins[:c.need]...)
			if _, err := s.Verify(from); err != nil {
				t.Errorf("with %d signatures the order is rejected: %v", c.need, err)
			}
			s.Signatures = s.Signatures[1:]
			var few *order.TooFewSignaturesError
			if _, err := s.Verify(from); !errors.As(err, &few) || few.Need != c.need || few.Have != c.need-1 {
				t.Errorf("with %d signatures: got error %v, want TooFewSignaturesError", c.need-1, err)
			}
		})
	}
}

func TestApprovalThresholds(t *testing.T) {
	admins := people(t)
	for step, need := range map[order.Step]int{
		order.StepCommit: 2, order.StepActivate: 1, order.StepSetImmediate: 1, order.StepClearCurrent: 2, order.StepZeroize: 2,
	} {
		s := newSignedApproval(t, newApproval(t, step), admins[:need]...)
		if _, err := s.Verify(newAdministrators(t, 3, 2, 2)); err != nil {
			t.Errorf("the approval of %v with %d signatures is rejected: %v", step, need, err)
		}
		s.Signatures = s.Signatures[1:]
		if _, err := s.Verify(newAdministrators(t, 3, 2, 2)); !errors.Is(err, order.ErrTooFewSignatures) {
			t.Errorf("the approval of %v with %d signatures: got error %v, want ErrTooFewSignatures", step, need-1, err)
		}
	}
}

func TestAdministratorsInImprintModeCannotSign(t *testing.T) {
	imprint := newAdministrators(t, 3, 0, 0)
	o := newOrder(t, order.Cancel)
	o.Administrators = must(imprint.Digest())(t)
	if _, err := newSignedOrder(t, o, people(t)[0]).Verify(imprint); !errors.Is(err, order.ErrTooFewSignatures) {
		t.Errorf("a cancel: got error %v, want ErrTooFewSignatures", err)
	}
	if _, err := newSignedApproval(t, newApproval(t, order.StepActivate), people(t)[0]).Verify(imprint); !errors.Is(err, order.ErrTooFewSignatures) {
		t.Errorf("an approval: got error %v, want ErrTooFewSignatures", err)
	}
	first := &order.SignedAdministrators{Administrators: must(imprint.Encode())(t)}
	if err := first.SignFor(unitIdentity(1), people(t)[0]); err != nil {
		t.Fatal(err)
	}
	if _, err := first.VerifyFor(unitIdentity(1)); !errors.Is(err, order.ErrTooFewSignatures) {
		t.Errorf("a first list: got error %v, want ErrTooFewSignatures", err)
	}
}

func TestMisleadingNamesAreRejected(t *testing.T) {
	for _, name := range []string{"", strings.Repeat("a", order.MaxAdministratorName+1), "Bob\x1b[1A\x1b[2K", "B\u043eb"} {
		list := newAdministrators(t, 2, 2, 2)
		list.List[1].Name = name
		if _, err := list.Encode(); !errors.Is(err, order.ErrInvalidAdministrator) {
			t.Errorf("the name %q: got error %v, want ErrInvalidAdministrator", name, err)
		}
	}
}

// TestSignedAdministratorsAreForOneUnit checks that a quorum of a first list must sign the list,
// and that the signatures are valid for one unit only.
func TestSignedAdministratorsAreForOneUnit(t *testing.T) {
	first := &order.SignedAdministrators{Administrators: must(newAdministrators(t, 3, 2, 1).Encode())(t)}
	for i, want := range []error{order.ErrTooFewSignatures, nil} {
		if err := first.SignFor(unitIdentity(1), people(t)[i]); err != nil {
			t.Fatal(err)
		}
		if _, err := first.VerifyFor(unitIdentity(1)); !errors.Is(err, want) {
			t.Errorf("with %d signatures: got error %v, want %v", i+1, err, want)
		}
	}
	if _, err := first.VerifyFor(unitIdentity(2)); !errors.Is(err, order.ErrInvalidSignature) {
		t.Errorf("for another unit: got error %v, want ErrInvalidSignature", err)
	}
}

// TestSignaturesAreBoundToTheirDomain uses the signature of an order for an approval with the same
// bytes.
func TestSignaturesAreBoundToTheirDomain(t *testing.T) {
	list := newAdministrators(t, 3, 2, 2)
	approval := must(newApproval(t, order.StepActivate).Encode())(t)
	s := &order.SignedOrder{Order: approval}
	sign(t, s, people(t)[0])
	moved := &order.SignedApproval{Approval: approval, Signatures: s.Signatures}
	if _, err := moved.Verify(list); !errors.Is(err, order.ErrInvalidSignature) {
		t.Errorf("an approval with the signature of an order: got error %v, want ErrInvalidSignature", err)
	}
}

func TestUnitsSealKeysAndAdministratorsSealParts(t *testing.T) {
	list := newAdministrators(t, 3, 2, 2)
	whole := newEnvelope(t)
	whole.Part = 1
	if err := whole.VerifyUnitSignature(must(newEnvelopeContext(t).Info())(t)); !errors.Is(err, order.ErrStatementSignature) {
		t.Errorf("a key part from a unit: got error %v, want ErrStatementSignature", err)
	}
	info := must(newPartContext(t).Info())(t)
	part := newPart(t)
	part.Part = 0
	if err := part.VerifyAdministratorSignature(info, list); !errors.Is(err, order.ErrInvalidSignature) {
		t.Errorf("a master key from an administrator: got error %v, want ErrInvalidSignature", err)
	}
	if err := part.VerifyUnitSignature(info); !errors.Is(err, order.ErrStatementSignature) {
		t.Errorf("an administrator's signature as that of a unit: got error %v, want ErrStatementSignature", err)
	}
	part = newPart(t)
	part.Source = people(t)[1].ski(t)
	if err := part.VerifyAdministratorSignature(info, list); !errors.Is(err, order.ErrInvalidSignature) {
		t.Errorf("a key part with the signature of another administrator: got error %v, want ErrInvalidSignature", err)
	}
}

// TestEnvelopesAreBoundToTheirContext changes one field of the context, or of the envelope, at a
// time.
func TestEnvelopesAreBoundToTheirContext(t *testing.T) {
	for name, change := range map[string]func(*order.EnvelopeContext){
		"cluster":  func(c *order.EnvelopeContext) { c.Cluster[0] ^= 1 },
		"order":    func(c *order.EnvelopeContext) { c.Order[0] ^= 1 },
		"source":   func(c *order.EnvelopeContext) { c.Source[0] ^= 1 },
		"target":   func(c *order.EnvelopeContext) { c.Target[0] ^= 1 },
		"importer": func(c *order.EnvelopeContext) { c.ImporterKey[0] ^= 1 },
		"pattern":  func(c *order.EnvelopeContext) { c.Pattern[0] ^= 1 },
		"part":     func(c *order.EnvelopeContext) { c.Part = 2 },
	} {
		for kind, context := range map[string]*order.EnvelopeContext{"master key": newEnvelopeContext(t), "part": newPartContext(t)} {
			before := must(context.Info())(t)
			change(context)
			info := must(context.Info())(t)
			if bytes.Equal(info, before) {
				t.Errorf("%s: Info does not depend on the %s", kind, name)
			}
			err := newEnvelope(t).VerifyUnitSignature(info)
			if kind == "part" {
				err = newPart(t).VerifyAdministratorSignature(info, newAdministrators(t, 3, 2, 2))
			}
			if err == nil {
				t.Errorf("%s: the signature is valid with another %s", kind, name)
			}
		}
	}
	for name, change := range map[string]func(*order.Envelope){
		"unit":   func(e *order.Envelope) { e.Unit = 3 },
		"sealed": func(e *order.Envelope) { e.Sealed[0] ^= 1 },
		"suite":  func(e *order.Envelope) { e.Suite = 2 },
		"source": func(e *order.Envelope) { e.Source = unitIdentity(5) },
	} {
		e := newEnvelope(t)
		change(e)
		if err := e.VerifyUnitSignature(must(newEnvelopeContext(t).Info())(t)); !errors.Is(err, order.ErrStatementSignature) {
			t.Errorf("with another %s: got error %v, want ErrStatementSignature", name, err)
		}
	}
}

func TestSigningAgainReplacesTheSignature(t *testing.T) {
	s := newSignedOrder(t, newOrder(t, order.Rotate), people(t)[0], people(t)[1], people(t)[0])
	if len(s.Signatures) != 2 {
		t.Errorf("the order has %d signatures, want 2", len(s.Signatures))
	}
}

// TestSignConvertsHighSToLowS uses a signer that returns the higher of the two valid values of s,
// as smart cards may do.
func TestSignConvertsHighSToLowS(t *testing.T) {
	s := &order.SignedOrder{Order: must(newOrder(t, order.Cancel).Encode())(t)}
	if err := s.Sign(highSSigner{people(t)[0]}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Verify(newAdministrators(t, 3, 2, 2)); err != nil {
		t.Error(err)
	}
}

// TestSignRejectsFaultySigners uses a signer that signs another message, and one that signs with
// another key.
func TestSignRejectsFaultySigners(t *testing.T) {
	s := &order.SignedOrder{Order: must(newOrder(t, order.Cancel).Encode())(t)}
	for name, by := range map[string]order.Signer{
		"another message": wrongMessageSigner{people(t)[0]}, "another key": wrongKeySigner{people(t)[0], people(t)[1]},
	} {
		if err := s.Sign(by); !errors.Is(err, order.ErrInvalidSignature) || len(s.Signatures) != 0 {
			t.Errorf("%s: got error %v and %d signatures, want ErrInvalidSignature and none", name, err, len(s.Signatures))
		}
	}
}

// wrongMessageSigner signs another message than the given one.
type wrongMessageSigner struct{ person }

func (o wrongMessageSigner) SignMessage(message []byte) ([]byte, error) {
	return o.person.SignMessage(append(message, 0))
}

// wrongKeySigner signs with another key than Public returns.
type wrongKeySigner struct{ person, signer person }

func (m wrongKeySigner) Public() *ecdsa.PublicKey { return m.person.Public() }

func (m wrongKeySigner) SignMessage(message []byte) ([]byte, error) {
	return m.signer.SignMessage(message)
}

// highSSigner signs with the higher of the two valid values of s.
type highSSigner struct{ person }

func (c highSSigner) SignMessage(message []byte) ([]byte, error) {
	der, err := c.person.SignMessage(message)
	if err != nil {
		return nil, err
	}
	var sig rs
	if _, err := asn1.Unmarshal(der, &sig); err != nil {
		return nil, err
	}
	return asn1.Marshal(sig.high())
}

// rs is an ECDSA signature.
type rs struct{ R, S *big.Int }

func (sig rs) high() rs {
	n := elliptic.P521().Params().N
	if half := new(big.Int).Rsh(n, 1); sig.S.Cmp(half) <= 0 {
		sig.S = new(big.Int).Sub(n, sig.S)
	}
	return sig
}

// highS returns the same signature with the higher value of s.
func highS(t *testing.T, der []byte) []byte {
	t.Helper()
	var sig rs
	if _, err := asn1.Unmarshal(der, &sig); err != nil {
		t.Fatal(err)
	}
	return must(asn1.Marshal(sig.high()))(t)
}

func sign(t *testing.T, s *order.SignedOrder, by person) {
	t.Helper()
	if err := s.Sign(by); err != nil {
		t.Fatal(err)
	}
}
