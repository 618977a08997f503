package format0

import (
	"bytes"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"

	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
)

// Of the signed messages only the order differs from format 1, where its subject has one more field
// at its end. Signatures and digests cover the old bytes. So the functions here decode an order
// with that field added, and keep the old bytes in each order.SignedOrder.

// The position of the subject among the fields of an order, and the number of its own fields.
const (
	subjectField  = 11
	subjectFields = 8
)

// unmarshalDER decodes a value, and accepts only the bytes to which it encodes.
func unmarshalDER[T any](der []byte) (value T, err error) {
	if len(der) > order.MaxEncoded {
		return value, fmt.Errorf("%w: it has more than %d bytes", order.ErrMalformed, order.MaxEncoded)
	}
	if _, err := asn1.Unmarshal(der, &value); err != nil {
		return value, fmt.Errorf("%w: %w", order.ErrMalformed, err)
	}
	if again, err := asn1.Marshal(value); err != nil || !bytes.Equal(again, der) {
		return value, fmt.Errorf("%w: it is not in its canonical form", order.ErrMalformed)
	}
	return value, nil
}

func decodeOrder(der []byte) (*order.Order, error) {
	fields, err := unmarshalDER[[]asn1.RawValue](der)
	if err != nil || len(fields) <= subjectField {
		return nil, errors.Join(order.ErrMalformed, err)
	}
	subject, err := unmarshalDER[[]asn1.RawValue](fields[subjectField].FullBytes)
	if err != nil || len(subject) != subjectFields {
		return nil, errors.Join(errNotFormat0, err)
	}
	if fields[subjectField].FullBytes, err = asn1.Marshal(append(subject, asn1.RawValue{Tag: asn1.TagOctetString})); err != nil {
		return nil, err
	}
	if der, err = asn1.Marshal(fields); err != nil {
		return nil, err
	}
	return order.DecodeOrder(der)
}

type wireSignedOrder struct {
	Format     int
	Order      []byte
	Signatures []asn1.RawValue
}

// decodeSignedOrder verifies no signature.
func decodeSignedOrder(der []byte) (signed order.SignedOrder, o *order.Order, err error) {
	w, err := unmarshalDER[wireSignedOrder](der)
	if err != nil || w.Format != 1 {
		return signed, nil, errors.Join(errNotFormat0, err)
	}
	signed.Order = w.Order
	for _, raw := range w.Signatures {
		signature, err := order.DecodeSignature(raw.FullBytes)
		if err != nil {
			return signed, nil, err
		}
		signed.Signatures = append(signed.Signatures, *signature)
	}
	o, err = decodeOrder(w.Order)
	return signed, o, err
}

// verifyOrder is order.SignedOrder.Verify for format 0.
func verifyOrder(signed *order.SignedOrder, admins *order.Administrators) (*order.Order, error) {
	o, err := decodeOrder(signed.Order)
	if err != nil {
		return nil, err
	}
	if digest, err := admins.Digest(); err != nil || digest != o.Administrators {
		return nil, errors.Join(order.ErrAdministratorsMismatch, err)
	}
	need, err := o.Threshold(admins)
	if err != nil {
		return nil, err
	}
	signers, err := signed.Signers(admins)
	if err == nil && (admins.InImprintMode() || len(signers) < int(need)) {
		err = &order.TooFewSignaturesError{Have: len(signers), Need: int(need)}
	}
	if err != nil {
		return nil, fmt.Errorf("verifying order %d (%v): %w", o.Number, o.Kind, err)
	}
	return o, nil
}

type wireEvidence struct {
	Format         int
	Order          []byte
	Administrators []byte
	Statements     [][]byte
	Approvals      [][]byte
	Cancel         []byte
	Quarantines    [][]byte
	LastBlob       int64
	KeyCounts      []int64
}

// decodeEvidence decodes a receipt, as DER or PEM, or an order that waits for signatures. It
// verifies no signature.
func decodeEvidence(data []byte) (*order.Evidence, *order.Order, error) {
	text, _ := textfile.PEM(data) // nil for DER
	if block, _ := pem.Decode(text); block != nil && block.Type == "TUMBLER RECEIPT" {
		data = block.Bytes
	}
	w, err := unmarshalDER[wireEvidence](data)
	if err != nil || w.Format != 1 || len(w.KeyCounts) != 3 || min(w.LastBlob, w.KeyCounts[0], w.KeyCounts[1], w.KeyCounts[2]) < 0 {
		return nil, nil, errors.Join(errNotFormat0, err)
	}
	e := &order.Evidence{Administrators: w.Administrators, LastBlob: uint64(w.LastBlob)}
	for i, n := range w.KeyCounts {
		e.KeyCounts[i] = uint64(n)
	}
	var o *order.Order
	if e.Order, o, err = decodeSignedOrder(w.Order); err != nil {
		return nil, nil, err
	}
	for _, der := range w.Statements {
		s, err := order.DecodeSignedStatement(der)
		if err != nil {
			return nil, o, err
		}
		e.Statements = append(e.Statements, *s)
	}
	for _, der := range w.Approvals {
		a, err := order.DecodeSignedApproval(der)
		if err != nil {
			return nil, o, err
		}
		e.Approvals = append(e.Approvals, *a)
	}
	for _, der := range w.Quarantines {
		q, _, err := decodeSignedOrder(der)
		if err != nil {
			return nil, o, err
		}
		e.Quarantines = append(e.Quarantines, q)
	}
	if len(w.Cancel) > 0 {
		cancel, _, err := decodeSignedOrder(w.Cancel)
		if err != nil {
			return nil, o, err
		}
		e.Cancel = &cancel
	}
	return e, o, nil
}

// isSigningRequest reports whether data is an order of format 0, or approvals of a step of one.
func isSigningRequest(data []byte) bool {
	if _, _, err := decodeEvidence(data); err == nil {
		return true
	}
	w, err := unmarshalDER[struct {
		Magic                           string `asn1:"utf8"`
		Format                          int
		Instance, Administrators, Order []byte
		Approvals                       asn1.RawValue
	}](data)
	if err == nil {
		_, _, err = decodeSignedOrder(w.Order)
	}
	return err == nil
}

// verifyEvidence is order.Evidence.Verify for format 0.
func verifyEvidence(e *order.Evidence, admins *order.Administrators) (*order.DecodedEvidence, error) {
	o, err := verifyOrder(&e.Order, admins)
	if err != nil {
		return nil, err
	}
	r := &order.DecodedEvidence{Order: o, Digest: e.Order.Digest(), LastBlob: e.LastBlob, KeyCounts: e.KeyCounts}
	for _, signed := range e.Statements {
		s, err := signed.Decode()
		if err == nil {
			err = r.AddStatement(s) // it rejects a unit that the order does not name
		}
		if err == nil {
			unit, _ := o.Unit(s.Unit)
			_, err = signed.Verify(unit.Identity)
		}
		if err != nil {
			return nil, err
		}
	}
	for _, signed := range e.Approvals {
		a, err := signed.Verify(admins)
		if err == nil {
			err = r.AddApproval(a)
		}
		if err != nil {
			return nil, err
		}
	}
	for _, signed := range e.Quarantines {
		q, err := verifyOrder(&signed, admins)
		if err == nil {
			err = r.AddQuarantine(q)
		}
		if err != nil {
			return nil, err
		}
	}
	if e.Cancel == nil {
		return r, nil
	}
	cancel, err := verifyOrder(e.Cancel, admins)
	if err != nil {
		return nil, err
	}
	return r, r.SetCancel(cancel)
}
