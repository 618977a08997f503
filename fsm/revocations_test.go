package fsm

import (
	"errors"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

// revoking returns a command for a testStore that has known revocations. It has no signature, since
// the state checks none.
func revoking(key byte, known uint64, change func(*order.Revocation)) *RevokeCertificate {
	now := time.Unix(1_900_000_000, 0)
	r := order.Revocation{Cluster: ID{1}, Instance: ID{2}, Incarnation: 1, Key: Digest{key}, Authority: order.ByCA, NotAfter: now}
	if change != nil {
		change(&r)
	}
	signed := order.SignedRevocation{Revocation: must(r.Encode())}
	return &RevokeCertificate{Revocation: must(signed.Encode()), Known: known, By: "alice", At: TimeOf(now)}
}

func TestARevocationIsOnlyForOneClusterAndState(t *testing.T) {
	s := newTestStore(t)
	s.expect(ErrFeatureLevel, revoking(1, 0, nil))
	s.expect(nil, &RaiseFeatureLevel{Level: AccessLevel})
	s.expect(ErrOrderMalformed, &RevokeCertificate{Revocation: []byte{1}})
	s.expect(ErrOrderCluster, revoking(1, 0, func(r *order.Revocation) { r.Cluster = ID{9} }))
	s.expect(ErrOrderCluster, revoking(1, 0, func(r *order.Revocation) { r.Instance = ID{9} }))
	s.expect(ErrOrderCluster, revoking(1, 0, func(r *order.Revocation) { r.Incarnation = 2 }))
	s.expect(ErrOrderExpired, revoking(1, 0, func(r *order.Revocation) { r.NotAfter = r.NotAfter.Add(-time.Second) }))
	s.expect(ErrAdministratorsMismatch, revoking(1, 0, func(r *order.Revocation) { r.Authority, r.Administrators = order.ByAdministrators, Digest{1} }))
	before := must(s.store.View())
	defer before.Close()

	s.expect(nil, revoking(1, 0, nil))
	s.expect(nil, revoking(1, 0, nil))
	s.expect(ErrRevocationsChanged, revoking(2, 0, nil))
	s.expect(nil, revoking(3, 1, nil))
	if !s.store.IsRevoked(Digest{1}) || s.store.IsRevoked(Digest{2}) || before.IsRevoked(Digest{1}) {
		t.Error("key 1 should be revoked, but not key 2, and not in an earlier view")
	}
	if loaded := must(s.store.loadControl(s.store.db)).revoked; len(loaded) != 2 || loaded[Digest{3}] != order.ByCA {
		t.Errorf("a restart finds %v", loaded)
	}
}

func TestOnlyAdministratorsCanFillTheListOfRevocations(t *testing.T) {
	keys := revokedKeys{}
	fill := func(by order.Authority) {
		for n := 0; keys.checkRoom(by) == nil && n < 2*maxRevocations; n++ {
			keys[Digest{byte(by), byte(n), byte(n >> 8)}] = by
		}
	}
	if fill(order.ByOwner); len(keys) != maxOwnerRevocations || keys.checkRoom(order.ByAdministrators) != nil {
		t.Errorf("owners have revoked %d keys, and administrators get %v", len(keys), keys.checkRoom(order.ByAdministrators))
	}
	if fill(order.ByCA); len(keys) != maxOtherRevocations {
		t.Errorf("owners and the CA have revoked %d keys", len(keys))
	}
	if fill(order.ByAdministrators); len(keys) != maxRevocations || !errors.Is(keys.checkRoom(order.ByAdministrators), ErrTooManyRevocations) {
		t.Errorf("the list has %d keys", len(keys))
	}
}
