package testcluster

import (
	"context"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
)

// Units calls the crypto units of a cluster. It implements admin.Units.
type Units struct{ *Cluster }

func (u Units) node(number uint32) (*Node, error) {
	n := u.Nodes[number-1]
	return n, n.Unreachable.Get()
}

// Report returns a new report of a unit.
func (u Units) Report(_ context.Context, number uint32) ([]byte, error) {
	n, err := u.node(number)
	if err != nil {
		return nil, err
	}
	report, err := n.Unit.Report()
	return cryptounittest.Encode(&report), err
}

// SetAdministrators gives a unit in imprint mode its administrators.
func (u Units) SetAdministrators(_ context.Context, number uint32, list []byte, signatures [][]byte) error {
	n, err := u.node(number)
	if err != nil {
		return err
	}
	administrators, err := order.DecodeAdministrators(list)
	if err != nil {
		return err
	}
	var signed []order.Signature
	for _, der := range signatures {
		signature, err := order.DecodeSignature(der)
		if err != nil {
			return err
		}
		signed = append(signed, *signature)
	}
	return n.Unit.SetAdministrators(*administrators, signed)
}

// Zeroize erases a unit, and returns its first report with the new identity.
func (u Units) Zeroize(ctx context.Context, number uint32, der []byte, _ string) ([]byte, error) {
	n, err := u.node(number)
	if err != nil {
		return nil, err
	}
	var approval *order.SignedApproval
	if len(der) > 0 {
		if approval, err = order.DecodeSignedApproval(der); err != nil {
			return nil, err
		}
	}
	if err := n.Unit.Zeroize(approval); err != nil {
		return nil, err
	}
	return u.Report(ctx, number)
}

// LoadPart gives a unit a key part.
func (u Units) LoadPart(ctx context.Context, number uint32, der []byte) (reply []byte, loaded bool, err error) {
	n, err := u.node(number)
	if err != nil {
		return nil, false, err
	}
	envelope, err := order.DecodeEnvelope(der)
	if err != nil {
		return nil, false, err
	}
	signed, loaded, err := n.Submitter.LoadPart(ctx, *envelope)
	if err != nil || signed == nil {
		return nil, loaded, err
	}
	return cryptounittest.Encode(signed), loaded, nil
}

// Refresh lets units submit new reports.
func (u Units) Refresh(ctx context.Context, units []uint32) (lowDisk []uint32, err error) {
	for _, number := range units {
		n, failed := u.node(number)
		if failed == nil {
			failed = n.Submitter.Register(ctx)
		}
		if failed != nil {
			err = failed
		}
	}
	return nil, err
}
