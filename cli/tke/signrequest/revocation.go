package signrequest

import (
	"cmp"
	"encoding/asn1"
	"errors"
	"fmt"
	"io"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

const (
	revocationMagic  = "tumbler/v1/revocation-file"
	revocationFormat = 1
)

type wireRevocationFile struct {
	Magic          string `asn1:"utf8"`
	Format         int
	Administrators []byte
	Revocation     []byte // SignedRevocation
}

// ForRevocation returns the request to sign the revocation of a certificate.
func ForRevocation(r order.Revocation, list *order.Administrators) (_ *SigningRequest, err error) {
	r.Authority = order.ByAdministrators
	if r.Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	der, err := r.Encode()
	if err != nil {
		return nil, err
	}
	return &SigningRequest{Administrators: list, Instance: r.Instance, Revocation: &r, SignedRevocation: &order.SignedRevocation{Revocation: der}}, nil
}

func (r *SigningRequest) encodeRevocation(list []byte) ([]byte, error) {
	der, err := r.SignedRevocation.Encode()
	if err != nil {
		return nil, err
	}
	return asn1.Marshal(wireRevocationFile{revocationMagic, revocationFormat, list, der})
}

func decodeRevocation(der []byte, w wireRevocationFile) (_ *SigningRequest, err error) {
	r := &SigningRequest{}
	if err := r.decodeAdministrators(w.Administrators); err != nil {
		return nil, err
	}
	if r.SignedRevocation, err = order.DecodeSignedRevocation(w.Revocation); err != nil {
		return nil, err
	}
	if r.Revocation, err = r.SignedRevocation.Decode(); err != nil {
		return nil, err
	}
	r.Instance = r.Revocation.Instance
	if digest, err := r.Administrators.Digest(); err != nil || digest != r.Revocation.Administrators {
		return nil, order.ErrAdministratorsMismatch
	}
	if again, err := r.Encode(); err != nil || string(again) != string(der) {
		return nil, fmt.Errorf("the file is not encoded as this release encodes it (%w)", errors.Join(order.ErrMalformed, err))
	}
	return r, nil
}

// showRevocation prints every field of a revocation.
func showRevocation(w io.Writer, r *order.Revocation) {
	command.PrintLine(w, "REVOCATION: reject all certificates with this key, for ever")
	command.PrintFields(w,
		"Fingerprint", r.Key,
		"Owner", cmp.Or(r.Owner, "not named")+" (only the fingerprint counts: compare it)",
		"Cluster", fmt.Sprintf("%v, incarnation %d", r.Cluster, r.Incarnation),
		"Instance", r.Instance,
		"Submit until", command.FormatTime(r.NotAfter),
		"Signed by", fmt.Sprintf("%v of the list %v", r.Authority, r.Administrators))
}
