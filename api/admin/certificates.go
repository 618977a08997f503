package admin

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/revocation"
	"tumbler/overload"
)

var errRevoked = &client.Error{Code: client.CodeUnauthenticated, Message: "the client certificate is revoked",
	Hint: "get one with a new key: `tumbler pki renew NAME --new-key`, or ask your own CA"}

// checkRevoked returns an error if this node knows that the certificate of a client is revoked.
// From the feature level on that allows it, it also notes the fingerprint for the audit log.
func (s *Server) checkRevoked(caller *callerContext, c *x509.Certificate) error {
	v, err := s.backend.State.LocalView()
	if err != nil {
		return nil // the node is stopping. Operators need the answers that say why
	}
	defer v.Close()
	if v.Cluster().FeatureLevel >= fsm.AccessLevel {
		caller.key = certificate.Fingerprint(c)
	}
	if v.IsRevoked(caller.key) {
		return errRevoked
	}
	return nil
}

func (s *Server) certificates(ctx context.Context, _ request) (client.Certificates, error) {
	return s.Certificates(ctx)
}

// Certificates returns the certificates of the nodes, and the revoked ones, as this node knows
// them. It calls no other node, so that it also works without a leader.
func (s *Server) Certificates(context.Context) (client.Certificates, error) {
	out := client.Certificates{Nodes: []client.NodeCertificate{}, Revoked: []client.RevokedCertificate{}}
	err := s.viewLocal(func(v *fsm.View) error {
		out.Nodes = append(out.Nodes, s.nodeCertificates(v)...)
		records, err := v.Revocations()
		for _, r := range records {
			out.Revoked = append(out.Revoked, client.RevokedCertificate{Fingerprint: hexText(r.Key), Owner: r.Owner,
				Authority: r.Authority.String(), RevokedAt: r.Revoked.At.Time().UTC(), RevokedBy: r.Revoked.By})
		}
		return err
	})
	slices.SortStableFunc(out.Revoked, func(a, b client.RevokedCertificate) int { return b.RevokedAt.Compare(a.RevokedAt) })
	return out, s.explain(err)
}

// nodeCertificates returns the certificate that each member has last reported.
func (s *Server) nodeCertificates(v *fsm.View) (list []client.NodeCertificate) {
	for _, m := range s.backend.Cluster.Members() {
		if m.Certificate != nil {
			key, err := parseDigest(m.Certificate.Fingerprint)
			list = append(list, client.NodeCertificate{Node: m.Number, Certificate: *m.Certificate, Revoked: err == nil && v.IsRevoked(key)})
		}
	}
	return list
}

// The connection of a client who revokes the own certificate stays open for the answer.
const (
	ownRevocationTime = 20 * time.Second // at most, while the request runs
	ownAnswerTime     = time.Second      // afterwards
)

// revoke verifies a revocation and proposes it. It returns when the members enforce it.
func (s *Server) revoke(ctx context.Context, r request, in client.RevokeRequest) (out client.RevokeResult, err error) {
	command := &fsm.RevokeCertificate{Revocation: in.Revocation, By: r.ClientName}
	signed, revoked, err := command.Decode()
	if err != nil {
		return out, err
	}
	caller := callerOf(r.Request)
	if revoked.Authority != order.ByOwner {
		if err := caller.identity.requireRole(Operator); err != nil {
			return out, err
		}
	}
	isOwn := revoked.Key == caller.key
	var index uint64
	for try := 1; ; try++ {
		err = s.viewLinearizable(ctx, func(v *fsm.View) error {
			index, command.Known, out.Unchanged = v.Index(), v.RevokedCount(), v.IsRevoked(revoked.Key)
			command.At = fsm.TimeOf(s.now())
			if err := s.checkRevocation(v, signed, isOwn); err != nil {
				return err
			}
			if v.Sites().RefusesChanges() { // also if the certificate is revoked (rule 127)
				return fsm.ErrSecondSite
			}
			return command.Check(v) // a rejected command would cost an entry in the log, and a connection to each voter
		})
		if err != nil || out.Unchanged {
			break
		}
		if isOwn {
			overload.KeepOpen(ctx, ownRevocationTime)
		}
		var result fsm.Result
		result, err = s.proposeRevocation(ctx, caller, revoked.Authority, command)
		if index = result.Index; !errors.Is(err, fsm.ErrRevocationsChanged) || try == maxRevocationTries {
			break
		}
	}
	if err != nil {
		overload.KeepOpen(ctx, 0)
		return out, err
	}
	if isOwn {
		defer overload.KeepOpen(ctx, ownAnswerTime)
	}
	return s.enforce(ctx, out, revoked.Key, index)
}

// maxRevocationTries is how often a revocation is proposed if others come in between.
const maxRevocationTries = 5

// Limits of the revocations that a node proposes at the same time.
const (
	revocationBudget = 8 // for each authority. One client gets half of it
	revocationWait   = 5 * time.Second
)

// proposeRevocation proposes a revocation whose signature is verified. It does not share the limit
// of limitConcurrency, which any client can use up. Each authority has its own, so that a thief
// delays only revocations of the kind that the stolen key can sign.
func (s *Server) proposeRevocation(ctx context.Context, caller callerContext, by order.Authority, c *fsm.RevokeCertificate) (fsm.Result, error) {
	budget, who := s.revocationBudgets[by], hexText(caller.key)
	if !budget.Acquire(ctx, revocationWait, who, 1) {
		return fsm.Result{}, overload.ErrBusy
	}
	defer budget.Release(who, 1)
	return s.backend.Proposer.Propose(ctx, c)
}

// checkRevocation returns an error if this node must not propose a revocation. isOwn says that it
// names the certificate of the request.
func (s *Server) checkRevocation(v *fsm.View, signed *order.SignedRevocation, isOwn bool) error {
	c := v.Cluster()
	if c.FeatureLevel < fsm.AccessLevel {
		return &client.Error{Code: "feature_level", Message: "the cluster cannot revoke certificates before its upgrade is final",
			Hint: "run `tumbler cluster upgrade finalize`, or replace the CA"}
	}
	var roots *x509.CertPool
	if s.backend.Authorities != nil {
		roots = s.backend.Authorities()
	}
	r, err := revocation.Verify(signed, c.Administrators, roots, s.now())
	if err != nil {
		return err
	}
	if r.Authority == order.ByOwner && !isOwn {
		return fmt.Errorf("%w: its owner must connect with it", revocation.ErrNoAuthority)
	}
	nodes, self := s.nodeCertificates(v), s.backend.Node.Status().Number
	if len(nodes) > 1 && slices.ContainsFunc(nodes, func(n client.NodeCertificate) bool { return n.Node == self && n.Fingerprint == hexText(r.Key) }) {
		return &client.Error{Code: client.CodeNotReady, Hint: "give the address of another node: nothing was changed",
			Message: fmt.Sprintf("this is the certificate of node %d, which would be cut off before it could answer", self)}
	}
	return nil
}

// enforce waits until the members have applied the log up to index, and completes the answer about
// a revoked key.
func (s *Server) enforce(ctx context.Context, out client.RevokeResult, key fsm.Digest, index uint64) (client.RevokeResult, error) {
	if s.backend.EnforceRevocations != nil {
		out.Unconfirmed = s.backend.EnforceRevocations(ctx, index)
	}
	all, err := s.Certificates(ctx)
	for _, n := range all.Nodes {
		if n.Fingerprint == hexText(key) { // it cannot answer. Nor can a node that was revoked before, but that one still accepts the key
			out.Unconfirmed = slices.DeleteFunc(out.Unconfirmed, func(number uint32) bool { return number == n.Node })
		}
	}
	for _, r := range all.Revoked {
		if r.Fingerprint == hexText(key) {
			out.RevokedCertificate = r
		}
	}
	return out, err
}
