package signrequest

import (
	"encoding/asn1"
	"errors"
	"fmt"
	"io"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/operation/intake"
)

const (
	intakeMagic  = "tumbler/v1/intake-file"
	intakeFormat = 1
)

type wireIntakeFile struct {
	Magic          string `asn1:"utf8"`
	Format         int
	Administrators []byte
	Intake         []byte // SignedIntake
	Batches        [][]byte
}

// Intake is the part of a request that takes keys from a backup. It has the encrypted keys
// themselves, so each administrator sees what the signature covers.
type Intake struct {
	Signed  order.SignedIntake
	Batches [][]byte

	decoded order.Intake
	keys    []client.FoundKey
}

// ForIntake returns the request to sign an intake of these batches.
func ForIntake(in order.Intake, batches [][]byte, list *order.Administrators) (_ *SigningRequest, err error) {
	if in.Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	in.Batches = nil
	for _, batch := range batches {
		in.Batches = append(in.Batches, order.BatchDigest(batch))
	}
	der, encodeErr := in.Encode()
	keys, err := intake.Describe(batches)
	if err := errors.Join(encodeErr, err); err != nil {
		return nil, err
	}
	return &SigningRequest{Administrators: list, Instance: in.Instance, Intake: &Intake{order.SignedIntake{Intake: der}, batches, in, keys}}, nil
}

func (in *Intake) encode(list []byte) ([]byte, error) {
	der, err := in.Signed.Encode()
	if err != nil {
		return nil, err
	}
	return asn1.Marshal(wireIntakeFile{intakeMagic, intakeFormat, list, der, in.Batches})
}

func decodeIntake(der []byte, w wireIntakeFile) (*SigningRequest, error) {
	r := &SigningRequest{}
	signed, err := order.DecodeSignedIntake(w.Intake)
	if err := errors.Join(err, r.decodeAdministrators(w.Administrators)); err != nil {
		return nil, err
	}
	in, err := signed.Decode()
	if err == nil {
		r, err = ForIntake(*in, w.Batches, r.Administrators)
	}
	if err != nil {
		return nil, err
	}
	r.Intake.Signed.Signatures = signed.Signatures
	if again, err := r.Encode(); err != nil || string(again) != string(der) {
		return nil, fmt.Errorf("the file has other keys or administrators than its intake names (%w)", errors.Join(order.ErrMalformed, err))
	}
	return r, nil
}

// show prints every field of an intake, and every key.
func (in *Intake) show(w io.Writer) {
	command.PrintLine(w, "INTAKE: take these from a backup into the running cluster")
	for _, k := range in.keys {
		command.PrintLine(w, "  %s", intake.Line(k))
	}
	previous := "none"
	if !in.decoded.Previous.IsZero() {
		previous = in.decoded.Previous.String()
	}
	command.PrintFields(w,
		"Cluster", fmt.Sprintf("%v, incarnation %d", in.decoded.Cluster, in.decoded.Incarnation),
		"Instance", in.decoded.Instance,
		"Last intake", previous,
		"Submit until", command.FormatTime(in.decoded.NotAfter),
		"Signed by", fmt.Sprintf("administrators of the list %v", in.decoded.Administrators))
}
