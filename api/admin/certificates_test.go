package admin

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/overload"
)

// signedRevocation returns a revocation that two administrators have signed, DER.
func (w *testCluster) signedRevocation(key byte, change func(*order.Revocation)) []byte {
	o := w.Draft(order.Rotate, nil)
	r := order.Revocation{Cluster: o.Cluster, Instance: o.Instance, Incarnation: o.Incarnation, Key: order.Digest{key},
		Authority: order.ByAdministrators, Administrators: o.Administrators, NotAfter: testTime.Add(time.Hour)}
	if change != nil {
		change(&r)
	}
	signed := &order.SignedRevocation{Revocation: cryptounittest.Encode(&r)}
	if err := errors.Join(signed.Sign(w.signers[0]), signed.Sign(w.signers[1])); err != nil {
		w.t.Fatal(err)
	}
	return cryptounittest.Encode(signed)
}

func TestARevocationThatMustFailIsNotProposed(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	for name, change := range map[string]func(*order.Revocation){
		"expired":     func(r *order.Revocation) { r.NotAfter = testTime.Add(-time.Second) },
		"incarnation": func(r *order.Revocation) { r.Incarnation++ },
		"cluster":     func(r *order.Revocation) { r.Cluster[0]++ },
		"instance":    func(r *order.Revocation) { r.Instance[0]++ },
	} {
		if _, err := w.client.Revoke(t.Context(), w.signedRevocation(1, change)); err == nil || len(w.proposed) > 0 {
			t.Fatalf("%s: %v, and %d commands were proposed", name, err, len(w.proposed))
		}
	}
	if _, err := w.client.Revoke(t.Context(), w.signedRevocation(1, nil)); err != nil {
		t.Fatal(err)
	}
}

func TestOthersNeitherDelayNorHideARevocation(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	b := w.backend()
	b.State, b.Proposer = w, w
	b.EnforceRevocations = func(context.Context, uint64) []uint32 { return []uint32{2, 3} }
	s := New(b)
	for s.revocationBudgets[order.ByOwner].TryAcquire(hexText(fsm.Digest{}), 1) {
		t.Log("a revocation of an owner runs")
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := s.proposeRevocation(ended, callerContext{}, order.ByOwner, nil); !errors.Is(err, overload.ErrBusy) {
		t.Errorf("one more revocation of an owner gets %v", err)
	}
	for known, number := range []byte{2, 3} {
		w.memberList[number-1].Certificate = &client.Certificate{Fingerprint: hexText(fsm.Digest{number})}
		command := &fsm.RevokeCertificate{Revocation: w.signedRevocation(number, nil), Known: uint64(known), At: fsm.TimeOf(testTime)}
		if _, err := s.proposeRevocation(t.Context(), callerContext{}, order.ByAdministrators, command); err != nil {
			t.Fatal(err)
		}
	}
	if out, err := s.enforce(t.Context(), client.RevokeResult{}, fsm.Digest{3}, 0); err != nil || !slices.Equal(out.Unconfirmed, []uint32{2}) {
		t.Errorf("node 2 was revoked before and still accepts the key of node 3, but the answer names %v: %v", out.Unconfirmed, err)
	}
}
