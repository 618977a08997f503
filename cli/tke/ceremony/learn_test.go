package ceremony

import (
	"maps"
	"testing"
	"time"

	"tumbler/cli/workstation"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
)

func TestAWorkstationLearnsOnlyWhatAQuorumHasSignedSince(t *testing.T) {
	keys := cryptounittest.Keys(4)
	ours, others := cryptounittest.NewAdministrators(2, keys[:2]...), cryptounittest.NewAdministrators(2, keys[2:]...)
	unit := func(n uint32, identity byte) order.UnitRef {
		return order.UnitRef{Number: n, Role: order.Operational, Identity: order.Identity{identity}}
	}
	one, old, fresh := unit(1, 1), unit(2, 2), unit(2, 3)
	sign := func(by *cryptounittest.Administrators, signers int, incarnation, number uint64, kind order.Kind, subject order.UnitRef) []byte {
		o := order.Order{Kind: kind, Cluster: order.ID{1}, Instance: order.ID{1}, Incarnation: incarnation, Number: number, Suite: order.SuiteHPKE,
			Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep, NotAfter: time.Unix(1, 0),
			Units: []order.UnitRef{one, subject}, Subject: order.Subject{Units: []order.UnitRef{subject}}}
		if o.Administrators, _ = by.Digest(); kind == order.ChangeAdministrators {
			o.Subject = order.Subject{Administrators: cryptounittest.Encode(others)}
		}
		return cryptounittest.Encode(new(cryptounittest.SignOrder(&o, by.Keys[:signers]...)))
	}
	removal, change, enroll := sign(ours, 2, 1, 5, order.Unenroll, old), sign(ours, 2, 1, 5, order.ChangeAdministrators, old), sign(ours, 2, 1, 6, order.Enroll, fresh)
	for name, c := range map[string]struct {
		next   uint64
		orders [][]byte
		want   order.UnitRef
	}{
		"a replacement":            {5, [][]byte{removal, enroll}, fresh},
		"at the first contact":     {0, [][]byte{removal, enroll}, fresh},
		"by new administrators":    {5, [][]byte{change, sign(others, 2, 1, 6, order.Unenroll, old), sign(others, 2, 1, 7, order.Enroll, fresh)}, fresh},
		"by former administrators": {5, [][]byte{change, enroll}, old},
		"by strangers":             {5, [][]byte{sign(others, 2, 1, 6, order.Enroll, fresh)}, old},
		"without a quorum":         {5, [][]byte{sign(ours, 1, 1, 6, order.Enroll, fresh)}, old},
		"in a practice":            {5, [][]byte{sign(ours, 2, 2, 6, order.Enroll, fresh)}, old},
		"an old order":             {7, [][]byte{enroll}, old},
		"an order of unknown age":  {0, [][]byte{enroll}, old},
	} {
		k := knowledge{Quorum: workstation.Quorum{Administrators: cryptounittest.Encode(ours), NextOrder: c.next}, units: Identities([]order.UnitRef{one, old})}
		if got := k.after(workstation.Incarnation{Instance: order.ID{1}, Number: 1}, c.orders).units; !maps.Equal(got, Identities([]order.UnitRef{one, c.want})) {
			t.Errorf("%s: the workstation knows %v", name, got)
		}
	}
	k := knowledge{Quorum: workstation.Quorum{Administrators: cryptounittest.Encode(ours), NextOrder: 1}, units: Identities([]order.UnitRef{old})}
	if got := k.after(workstation.Incarnation{Instance: order.ID{1}, Number: 1}, [][]byte{removal}).units; len(got) > 0 {
		t.Errorf("a removal has taught the workstation a unit whose fingerprint nobody has compared: %v", got)
	}
	if got := k.after(workstation.Incarnation{Instance: order.ID{1}, Number: 1}, [][]byte{enroll}).units; len(got) > 0 {
		t.Errorf("a unit has taken the place of one that no order has removed: %v", got)
	}
}
