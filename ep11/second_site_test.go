package ep11_test

import (
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

func TestWithoutTheSecondSiteUsersLogInAndUseConfirmedKeys(t *testing.T) {
	f := newFixture(t)
	f.cluster.SetSecondSite(fsm.SecondSiteRequired)
	confirmed, late := f.store(f.heldKey(), nil), fsm.ID{}
	f.cluster.LoseLink(func() { late = f.store(f.heldKey(), nil) })
	f.guess(1)
	f.check(f.tryPIN(userPIN), f.tryPIN(userPIN), f.useKey(confirmed))
	f.expect("an unconfirmed key", f.useKey(late), kms.ErrSecondSite)
	f.expectObjects("without the link", 1)
	f.expect("a new PIN", second(f.setPIN(userPIN, ep11.PINChange{Request: kms.NewID(), New: otherPIN})), kms.ErrSecondSite)
	f.guess(ck.MaxPINAttempts)
	f.expect("the right PIN after too many guesses", f.tryPIN(userPIN), ck.CKR_PIN_LOCKED)
	f.cluster.RegainLink()
	f.check(f.useKey(late))
}

func TestWithoutTheSecondSiteBlobsStayUnderItsMasterKey(t *testing.T) {
	f := newFixture(t)
	f.cluster.SetSecondSite(fsm.SecondSiteRequired)
	f.rotateUntil(fsm.StateRewrapping, nil)
	f.cluster.LoseLink(func() {})
	held := f.heldKey() // the first one stores the subkey
	rewrap := func() error { return second(f.restarted().Rewrap(f.ctx, f.caller, held)) }
	f.expect("a rewrap before the cutover", rewrap(), kms.ErrSecondSite)
	f.cluster.RegainLink()
	f.cluster.LoseLink(func() {
		f.cluster.AdvanceTo(fsm.StateComplete)
		f.check(rewrap())
	})
	f.expect("a rewrap after an unconfirmed cutover", rewrap(), kms.ErrSecondSite)
	f.check(second(f.encrypt(held)))
	f.cluster.RegainLink()
	f.check(rewrap())
}
