package reconcile

import (
	"context"
	"crypto/x509"
	"errors"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/revocation"
)

// checkRevocationSignature returns an error unless the owner of the certificate, a CA of this node,
// or a quorum of administrators has signed a revocation.
func (v *ProposalVerifier) checkRevocationSignature(view *fsm.View, c *fsm.RevokeCertificate) error {
	signed, _, err := c.Decode()
	if err != nil {
		return err
	}
	var roots *x509.CertPool
	if v.Authorities != nil {
		roots = v.Authorities()
	}
	now := time.Now()
	if v.Now != nil {
		if now = v.Now(); now.IsZero() {
			return errTimeUnknown
		}
	}
	switch _, err := revocation.Verify(signed, view.Cluster().Administrators, roots, now); {
	case errors.Is(err, order.ErrAdministratorsMismatch):
		return commandError(fsm.ErrAdministratorsMismatch, "%v", err)
	case err != nil:
		return commandError(fsm.ErrSignature, "%v", err)
	}
	return nil
}

// checkMajorityRemains returns fsm.ErrNoMajorityLeft if a revocation would leave the cluster
// without a leader. Nothing could be changed afterwards, and a revocation cannot be undone.
func (v *ProposalVerifier) checkMajorityRemains(ctx context.Context, c *fsm.RevokeCertificate, request fsm.RequestID) error {
	_, r, err := c.Decode()
	if err != nil || v.VotersWithout == nil {
		return err
	}
	if err := v.Store.WaitApplied(ctx, request.AppliedIndex()); err != nil {
		return err
	}
	view, err := v.Store.View()
	if err != nil {
		return err
	}
	known, isDone := view.RevokedCount(), view.IsRevoked(r.Key)
	view.Close()
	if isDone {
		return nil
	}
	if known < c.Known { // this node would count a voter that is revoked by the time of the command
		return fsm.ErrRevocationsChanged
	}
	if remaining, voters := v.VotersWithout(ctx, r.Key); remaining <= voters/2 {
		return commandError(fsm.ErrNoMajorityLeft, "without this certificate, %d of %d members with a vote answer, and more than half must", remaining, voters)
	}
	return nil
}
