package reconcile_test

import (
	"testing"
	"time"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// TestTheLeaderVerifiesARevocation proposes as a node that has skipped its own checks.
func TestTheLeaderVerifiesARevocation(t *testing.T) {
	r := newTestCluster(t, testcluster.Options{Administrators: 3, SignatureThreshold: 2})
	r.Submit(order.Rotate, nil)
	r.AdvanceTo(fsm.StateCommitting)
	o, key := r.Draft(order.Rotate, nil), order.Digest{7}
	revoking := func(authority order.Authority, list order.Digest, by ...order.KeySigner) *fsm.RevokeCertificate {
		signed := &order.SignedRevocation{Revocation: cryptounittest.Encode(&order.Revocation{
			Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, Key: key, Authority: authority, Administrators: list, NotAfter: o.NotAfter,
		})}
		for _, signer := range by {
			if err := signed.Sign(signer); err != nil {
				t.Fatal(err)
			}
		}
		return &fsm.RevokeCertificate{Revocation: cryptounittest.Encode(signed), At: fsm.TimeOf(time.Now())}
	}
	r.wantRejected("an owner without a signature", revoking(order.ByOwner, order.Digest{}), fsm.ErrSignature)
	r.wantRejected("a CA without a signature", revoking(order.ByCA, order.Digest{}), fsm.ErrSignature)
	r.wantRejected("one administrator", revoking(order.ByAdministrators, o.Administrators, r.Administrators.Keys[0]), fsm.ErrSignature)

	r.MustPropose(revoking(order.ByAdministrators, o.Administrators, r.Administrators.Keys[:2]...))
	r.AdvanceTo(fsm.StateComplete)
	if !r.Nodes[0].Store.IsRevoked(key) || r.Draft(order.Rotate, nil).Number != o.Number {
		t.Error("the revocation should be accepted during a rotation, and use no number of an order")
	}
}
