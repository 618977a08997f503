package signrequest

import (
	"encoding/asn1"
	"errors"
	"fmt"
	"io"
	"slices"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

const (
	setupMagic  = "tumbler/v1/setup-file"
	setupFormat = 1
)

type wireSetupFile struct {
	Magic          string `asn1:"utf8"`
	Format         int
	Administrators []byte
	Order          []byte     // SignedOrder
	Imprints       [][][]byte // the signatures for each crypto unit of the order
}

// ForSetup returns the request that gives the crypto units of an init order their first
// administrators, and then creates the master key. All administrators must sign it: that proves
// that each has the key which the list names.
func ForSetup(o order.Order, list *order.Administrators) (_ *SigningRequest, err error) {
	if o.Kind != order.Init || o.Parts != 0 {
		return nil, errors.New("the order of a set-up must generate the first master key")
	}
	if o.Administrators, err = list.Digest(); err != nil {
		return nil, err
	}
	der, encodeErr := list.Encode()
	r, err := ForOrder(o, list)
	if err := errors.Join(encodeErr, err); err != nil {
		return nil, err
	}
	r.Imprints = slices.Repeat([]order.SignedAdministrators{{Administrators: der}}, len(o.Units))
	return r, nil
}

// IsSetup reports whether ForSetup has made the request.
func (r *SigningRequest) IsSetup() bool { return len(r.Imprints) > 0 }

func (r *SigningRequest) signSetup(by order.Signer) error {
	for n, u := range r.Order.Units {
		if err := r.Imprints[n].SignFor(u.Identity, by); err != nil {
			return err
		}
	}
	return r.SignedOrder.Sign(by)
}

func (r *SigningRequest) encodeSetup(list []byte) (_ []byte, err error) {
	w := wireSetupFile{Magic: setupMagic, Format: setupFormat, Administrators: list, Imprints: make([][][]byte, len(r.Imprints))}
	if w.Order, err = r.SignedOrder.Encode(); err != nil {
		return nil, err
	}
	for n, imprint := range r.Imprints {
		for _, signature := range imprint.Signatures {
			der, err := signature.Encode()
			if err != nil {
				return nil, err
			}
			w.Imprints[n] = append(w.Imprints[n], der)
		}
	}
	return asn1.Marshal(w)
}

func decodeSetup(der []byte, w wireSetupFile) (*SigningRequest, error) {
	r := &SigningRequest{}
	signed, err := order.DecodeSignedOrder(w.Order)
	if err := errors.Join(err, r.decodeAdministrators(w.Administrators)); err != nil {
		return nil, err
	}
	o, err := signed.Decode()
	if err == nil {
		r, err = ForSetup(*o, r.Administrators)
	}
	if err != nil {
		return nil, err
	}
	r.SignedOrder.Signatures = signed.Signatures
	for n := range min(len(w.Imprints), len(r.Imprints)) {
		if err := r.decodeImprint(n, w.Imprints[n]); err != nil {
			return nil, err
		}
	}
	if again, err := r.Encode(); err != nil || string(again) != string(der) {
		return nil, fmt.Errorf("the file has other crypto units or administrators than its order names (%w)", errors.Join(order.ErrMalformed, err))
	}
	return r, nil
}

// decodeImprint reads the signatures for the n-th crypto unit. They must be valid, and from those
// who have signed the order.
func (r *SigningRequest) decodeImprint(n int, signatures [][]byte) error {
	imprint, unit := &r.Imprints[n], r.Order.Units[n]
	for _, der := range signatures {
		signature, err := order.DecodeSignature(der)
		if err != nil {
			return err
		}
		imprint.Signatures = append(imprint.Signatures, *signature)
	}
	if !slices.EqualFunc(imprint.Signatures, r.SignedOrder.Signatures, func(a, b order.Signature) bool { return a.Signer == b.Signer }) {
		return fmt.Errorf("other administrators have signed for crypto unit %d than for the order", unit.Number)
	}
	if _, err := imprint.VerifyFor(unit.Identity); !errors.Is(err, order.ErrTooFewSignatures) {
		return err
	}
	return nil
}

// showSetup says what a set-up does besides its order. It follows the list of administrators.
func (r *SigningRequest) showSetup(w io.Writer) {
	if !r.IsSetup() {
		return
	}
	command.PrintWrapped(w, "", "Your signature also installs these administrators and thresholds in the crypto units. "+
		"Compare each identifier with the one that its owner tells you: one person with two keys could sign twice.")
	if AllMustSign(len(r.Administrators.List), r.Administrators.SignatureThreshold) {
		WarnAllMustSign(w)
	}
}
