package node

import (
	"context"
	"crypto/x509"
	"time"

	"tumbler/certificate"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/overload"
	"tumbler/reconcile"
)

// newProposalVerifier returns what checks commands while this node is the leader. Raft can
// call it before n.cluster is set: opened returns the cluster, or nil until then.
func (n *Node) newProposalVerifier(store *fsm.Store, opened func() *cluster.Cluster) *reconcile.ProposalVerifier {
	return &reconcile.ProposalVerifier{
		Number: n.config.Number, Store: store, Logger: n.log.Named("verifier"), Now: n.clock.Now, Authorities: n.authorities,
		VotersWithout: func(ctx context.Context, key [32]byte) (remaining, voters int) {
			if c := opened(); c != nil {
				return c.VotersWithout(ctx, key)
			}
			return 0, 0 // that rejects the revocation
		},
	}
}

// authorities returns the CAs in tls.ca.
func (n *Node) authorities() *x509.CertPool { return n.credentials.Config().ClientCAs }

// closeRejected closes the connections whose certificate is revoked, or has a CA that was removed.
// That also ends the requests on them, such as long polls and downloads.
func (n *Node) closeRejected() {
	roots, now := n.authorities(), n.clock.NowOrMachineTime()
	reasons := n.cluster.CloseRejected()
	for _, port := range overload.RegisteredPorts() {
		if port.Port == "api" || port.Port == "grep11" {
			reasons = append(reasons, port.CloseRejected(func(client *certificate.Accepted) error {
				return client.Recheck(roots, n.store.IsRevoked, now)
			})...)
		}
	}
	if len(reasons) > 0 {
		n.log.Warn("closed connections whose certificate is no longer accepted", "connections", len(reasons), "first_reason", reasons[0])
	}
}

// watchRevocations calls closeRejected whenever the state has another revocation, until ctx ends.
func (n *Node) watchRevocations(ctx context.Context) {
	for seen := uint64(0); ; {
		_, changed := n.store.Watch()
		view, err := n.store.View()
		if err != nil {
			return // if the store fails, it stops the node itself
		}
		count := view.RevokedCount()
		view.Close()
		if count != seen {
			seen = count
			n.closeRejected()
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// enforceTimeout is how long a revocation waits for a member. If the leader was revoked, the
// members must first elect another one.
const enforceTimeout = 5 * time.Second

// enforceRevocations lets every member apply the log up to an index, and close the connections that
// it then rejects. It returns the members that have not confirmed that.
func (n *Node) enforceRevocations(ctx context.Context, index uint64) (unconfirmed []uint32) {
	ctx, cancel := context.WithTimeout(ctx, enforceTimeout)
	defer cancel()
	for _, a := range callAll(ctx, n.cluster, memberNumbers(n.cluster.Members()), callEnforce, encodeNumber(index)) {
		if a.err != nil {
			unconfirmed = append(unconfirmed, a.node)
		}
	}
	return unconfirmed
}

// handleEnforce answers callEnforce.
func (n *Node) handleEnforce(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	index, err := decodeNumber(body, nil)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, enforceTimeout)
	defer cancel()
	if err := n.store.WaitApplied(ctx, index); err != nil {
		return nil, err
	}
	n.closeRejected()
	return nil, nil
}

// revokedReason returns why other nodes reject this node's certificate, or "" if this node knows of
// no revocation.
func (n *Node) revokedReason() string {
	if !n.store.IsRevoked(n.credentials.Fingerprint()) {
		return ""
	}
	return certificate.DescribeRevoked(n.config.Number)
}
