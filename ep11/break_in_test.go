package ep11_test

import (
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// noCluster lets a crypto unit make blobs without a cluster.
type noCluster struct{ cryptounit.EP11Source }

func (noCluster) StoreSubkeyIfInUse([16]byte) (bool, error) { return true, nil }
func (noCluster) RecordKeyUse(order.ID)                     {}

func TestAfterABreakInNoOldMasterKeyMakesAValidBlob(t *testing.T) {
	f := newFixture(t)
	var forged [][]byte
	var last fsm.Pattern
	for _, policy := range []order.RetiredKeyPolicy{order.Keep, order.AfterBreakIn} {
		f.heldKey() // stores the subkey
		last = f.state().Pattern
		unit := cryptounit.EP11{Unit: f.node.Unit, Source: noCluster{}, Under: last.Short()}
		key, err := unit.Generate(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
		forged = append(forged, key.Blob)
		f.check(err, second(f.encrypt(forged[0])), second(f.encrypt(key.Blob)))
		f.rotateUntil(fsm.StateComplete, func(o *order.Order) { o.RetiredKey = policy })
	}
	f = f.withSecret(f.cluster.APIKey)
	for _, blob := range forged {
		f.expect("a use", second(f.encrypt(blob)), ck.CKR_IBM_WKID_MISMATCH)
		f.expect("a rewrap", second(f.Rewrap(f.ctx, f.caller, blob)), ck.CKR_IBM_WKID_MISMATCH)
	}
	for _, n := range f.cluster.Nodes {
		for _, kept := range n.Unit.Status().Retired {
			if kept == last {
				t.Error("a crypto unit keeps the stolen master key")
			}
		}
	}
}
