package ep11_test

import (
	"bytes"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

// commitKeyParts loads and commits two key parts, for a restricted rotation that destroys the
// replaced master key.
func (f fixture) commitKeyParts(value byte) {
	c := f.cluster
	f.rotateUntil(fsm.StateLoading, func(o *order.Order) {
		o.Policy, o.RetiredKey = order.Restricted, order.Destroy
		o.Generator, o.Parts, o.Commit, o.Activate = 0, 2, order.NeedsApproval, order.NeedsApproval
	})
	view := c.View()
	defer view.Close()
	for _, n := range c.Nodes {
		for i, b := range []byte{0x80, value} {
			part := cryptounittest.SealPart(view.Evidence(), n.Number, uint32(i+1),
				bytes.Repeat([]byte{b}, masterkey.Size), c.Administrators.Keys[0])
			_, _, err := n.Submitter.LoadPart(f.ctx, part)
			f.check(err)
		}
	}
	c.MustPropose(c.Approval(order.StepCommit))
	c.AdvanceTo(fsm.StateRewrapping)
}

func TestKeysMadeBetweenCommitAndRotateAreNotLost(t *testing.T) {
	f := newFixture(t)
	old := f.newPossessions()
	f.commitKeyParts(1)
	made := f.newPossessions()
	f.cluster.MustPropose(f.cluster.CancelOrder())
	f.expectUsable("during a cancel", made, nil)
	f.cluster.AdvanceTo(fsm.StateCancelled)
	f.expectUsable("after a cancel", made, nil)

	f.commitKeyParts(2)
	f.expectUsable("after Commit", old, nil)
	rewrapped, made := f.rewrapped(old), f.newPossessions()
	f.cluster.MustPropose(f.cluster.Approval(order.StepActivate))
	f.expect("a call after Rotate", second(f.encrypt(made.held)), kms.ErrRotationInProgress)
	f.cluster.AdvanceTo(fsm.StateComplete)
	f.expectUsable("without a rewrap", old, ck.CKR_IBM_WKID_MISMATCH)
	f.expectUsable("after a rewrap", rewrapped, nil)
	f.expectUsable("if it was made after Commit", made, nil)
}
