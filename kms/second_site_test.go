package kms_test

import (
	"errors"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

func TestWithoutTheSecondSiteNoRetryIsAcknowledged(t *testing.T) {
	c := newTestService(t)
	c.cluster.SetSecondSite(fsm.SecondSiteRequired)
	key := c.mustCreate(kms.NewKey{Name: "old"}).ID
	rotate := func() error { return c.service.Rotate(t.Context(), as(c.manager, "once"), key, nil, nil) }
	c.beforeNextCommand(func() { c.cluster.LoseLink(func() { c.must(rotate()) }) })
	wantError(t, rotate(), kms.ErrOutcomeUnknown) // the first attempt overtakes it
	wantError(t, rotate(), kms.ErrSecondSite)
	if err := rotate(); !errors.Is(err, kms.ErrUnavailable) {
		t.Errorf("%v is no ErrUnavailable", err)
	}
	c.cluster.RegainLink()
	entries := len(c.cluster.Commands)
	if c.must(rotate()); len(c.cluster.Commands) != entries {
		t.Error("the retry has rotated the key again")
	}
}

func TestWithoutTheSecondSiteNoRevocationLooksDone(t *testing.T) {
	c := newTestService(t)
	c.cluster.SetSecondSite(fsm.SecondSiteRequired)
	caller := c.signInWithSecret(c.cluster.APIKey)
	c.cluster.LoseLink(func() { c.must(c.service.RevokeOwnToken(t.Context(), caller)) })
	wantError(t, c.service.RevokeOwnToken(t.Context(), caller), kms.ErrSecondSite)
}

func TestWithoutTheSecondSiteOnlyConfirmedVersionsEncrypt(t *testing.T) {
	c := newTestService(t)
	c.cluster.SetSecondSite(fsm.SecondSiteRequired)
	kept, rotated := c.mustCreate(kms.NewKey{Name: "kept"}).ID, c.mustCreate(kms.NewKey{Name: "rotated"}).ID
	old := c.mustWrap(rotated, bytesOf("a")).Ciphertext
	c.cluster.LoseLink(func() { c.must(c.service.Rotate(t.Context(), c.manager, rotated, nil, nil)) })
	c.mustUnwrap(kept, c.mustWrap(kept, nil).Ciphertext)
	wantError(t, errorOf(c.service.Wrap(t.Context(), c.manager, rotated, nil, nil)), kms.ErrSecondSite)
	wantError(t, errorOf(c.service.Rewrap(t.Context(), c.manager, rotated, old, nil)), kms.ErrSecondSite)
	if got := c.mustUnwrap(rotated, old); string(got.Plaintext) != string(bytesOf("a")) || got.Ciphertext != "" {
		t.Errorf("the older version unwraps to %+v", got)
	}
	c.cluster.SetSecondSite(fsm.SecondSitePreferred)
	c.cluster.SetSecondSite(fsm.SecondSiteRequired)
	c.mustWrap(rotated, nil)
}

func TestWithoutTheSecondSiteProgramsSignInAfterACutover(t *testing.T) {
	c := newTestService(t)
	c.cluster.SetSecondSite(fsm.SecondSiteRequired)
	c.cluster.LoseLink(func() { c.rotateUntil(fsm.StateComplete, order.Keep) })
	caller := c.signInWithSecret(c.cluster.APIKey)
	c.must(c.identify(caller))
	wantError(t, c.service.RevokeOwnToken(t.Context(), caller), kms.ErrSecondSite)
	for _, isDown := range []bool{true, false} {
		if c.must(c.service.ReplaceOwnKeys(t.Context())); c.retirement().Replacing() != isDown {
			t.Errorf("link down: %t, and the retirement is %+v", isDown, c.retirement())
		}
		c.cluster.RegainLink()
	}
}
