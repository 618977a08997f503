package ep11_test

import (
	"bytes"
	"errors"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

func restricted(o *order.Order) { o.Policy = order.Restricted }
func destroying(o *order.Order) { o.RetiredKey = order.Destroy }

// possessions is one AES key in each form in which a program can have it.
type possessions struct {
	held, state []byte
	object      fsm.ID
	ciphertext  []byte
}

func (f fixture) newPossessions() possessions {
	f.t.Helper()
	held := f.heldKey()
	ciphertext, err := f.encrypt(held)
	f.check(err)
	return possessions{held, f.begin(held), f.store(held, nil), ciphertext}
}

// expectUsable checks that the object still has the key, and that the blobs have it too or give the
// error ofBlobs.
func (f fixture) expectUsable(when string, p possessions, ofBlobs error) {
	f.t.Helper()
	for form, use := range map[string]func() ([]byte, error){
		"object":    func() ([]byte, error) { return f.encrypt(f.reference(p.object)) },
		"held blob": func() ([]byte, error) { return f.encrypt(p.held) },
		"state":     func() ([]byte, error) { return f.finish(p.state) },
	} {
		want := ofBlobs
		if form == "object" {
			want = nil
		}
		if got, err := use(); !errors.Is(err, want) || err == nil && !bytes.Equal(got, p.ciphertext) {
			f.t.Errorf("%s, the %s gives %x and the error %v, want %x or the error %v", when, form, got, err, p.ciphertext, want)
		}
	}
}

func (f fixture) rewrapped(p possessions) possessions {
	f.t.Helper()
	var err, failed error
	p.held, err = f.Rewrap(f.ctx, f.caller, p.held)
	p.state, failed = f.Rewrap(f.ctx, f.caller, p.state)
	f.check(err, failed)
	return p
}

func TestOnlineRotationsInterruptNothing(t *testing.T) {
	f := newFixture(t)
	var public, private cryptounit.HeldKey
	f.check(f.use(func(u cryptounit.EP11) (err error) {
		public, private, err = u.GeneratePair(named("CKM_EC_KEY_PAIR_GEN"), ck.Template{ck.CKA_EC_PARAMS: []byte("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07")}, nil)
		return err
	}))
	all := []possessions{f.newPossessions()}
	for range 3 {
		f.cluster.Submit(order.Rotate, nil)
		before := 0
		for _, state := range []fsm.RotationState{fsm.StateLoading, fsm.StateRewrapping, fsm.StateVerifying, fsm.StateActivating, fsm.StateComplete} {
			f.cluster.AdvanceTo(state)
			if state == fsm.StateRewrapping {
				before = len(all)
			}
			all = append(all, f.newPossessions())
			for _, p := range all {
				f.expectUsable("in the state "+state.String(), p, nil)
			}
		}
		if rewrapped, now := f.cluster.Rotation().Rewrap.KeyCounts.Of(order.EP11), f.state().KeyCounts.Of(order.EP11); rewrapped != uint64(before) || now != uint64(len(all)) {
			t.Errorf("the rotation has rewrapped %d EP11 keys of now %d, want %d of %d", rewrapped, now, before, len(all))
		}
	}
	f.node.Restart()
	f = f.restarted()
	f.expectUsable("after a restart", all[0], nil)
	f.check(f.use(func(u cryptounit.EP11) error {
		signature, err := u.Single(ck.Sign, ecdsa, private.Blob, block, nil)
		return errors.Join(err, second(u.Single(ck.Verify, ecdsa, public.Blob, block, signature)))
	}))
}

// TestACallThatARotationOvertakesSucceeds lets a whole rotation happen after the call has read the
// state.
func TestACallThatARotationOvertakesSucceeds(t *testing.T) {
	f := newFixture(t)
	overtakeNextCall := func() {
		f.node.AfterRead.Set(func() {
			f.node.AfterRead.Set(nil)
			f.rotateUntil(fsm.StateComplete, nil)
		})
	}
	overtakeNextCall() // it stores the first EP11 subkey
	p := f.newPossessions()
	overtakeNextCall()
	f.check(f.useKey(p.object))
	f.expectUsable("after both rotations", p, nil)
}

func TestAfterARestrictedRotationHeldBlobsMustBeRewrapped(t *testing.T) {
	f := newFixture(t)
	old := f.newPossessions()
	f.expect("a rewrap outside a rotation", second(f.Rewrap(f.ctx, f.caller, old.held)), ck.CKR_IBM_WK_NOT_INITIALIZED)
	f.rotateUntil(fsm.StateCommitting, restricted)
	f.expectUsable("before the rewrap", old, nil)
	f.expect("a rewrap before the commit", second(f.Rewrap(f.ctx, f.caller, old.held)), ck.CKR_IBM_WK_NOT_INITIALIZED)

	all := map[string]possessions{}
	for _, state := range []fsm.RotationState{fsm.StateRewrapping, fsm.StateVerifying, fsm.StateActivating} {
		f.cluster.AdvanceTo(state)
		f.expect("a held key in the state "+state.String(), second(f.encrypt(old.held)), kms.ErrRotationInProgress)
		f.expect("an object in the state "+state.String(), f.useKey(old.object), kms.ErrRotationInProgress)
		f.check(second(f.Tokens(f.ctx, f.caller)))
		_, _, err := f.ListObjects(f.ctx, f.caller, "first", fsm.ID{}, 1)
		f.check(err)
		all[state.String()] = f.rewrapped(old)
	}
	f.cluster.AdvanceTo(fsm.StateComplete)
	f.expectUsable("without a rewrap", old, ck.CKR_IBM_WKID_MISMATCH)
	all["complete"] = f.rewrapped(old)

	f.rotateUntil(fsm.StateComplete, nil)
	f.expectUsable("after a further online rotation", old, ck.CKR_IBM_WKID_MISMATCH)
	for state, p := range all {
		f.expectUsable("after a rewrap in the state "+state, p, nil)
	}
}

func TestACancelledRotationLosesNoBlob(t *testing.T) {
	f := newFixture(t)
	old := f.newPossessions()
	f.rotateUntil(fsm.StateRewrapping, func(o *order.Order) { restricted(o); destroying(o) })
	rewrapped := f.rewrapped(old)
	f.cluster.MustPropose(f.cluster.CancelOrder())
	f.cluster.AdvanceTo(fsm.StateCancelled)
	f.expectUsable("without a rewrap", old, nil)
	f.expectUsable("after a rewrap", rewrapped, nil)

	f.rotateUntil(fsm.StateComplete, restricted)
	f.expectUsable("after the next rotation", rewrapped, ck.CKR_IBM_WKID_MISMATCH)
	f.expectUsable("after another rewrap", f.rewrapped(rewrapped), nil)
}

func TestARotationThatDestroysTheMasterKeyDestroysAllEarlierSubkeys(t *testing.T) {
	f := newFixture(t)
	systemKeys := f.state().KeyCounts.Of(order.SystemInternal)
	first := f.newPossessions()
	f.rotateUntil(fsm.StateComplete, nil)
	latest := f.newPossessions()
	f.rotateUntil(fsm.StateRewrapping, destroying)
	rewrapped := f.rewrapped(first)
	f.check(f.use(func(u cryptounit.EP11) error { // a change must not move the key back
		changed, err := u.Change(rewrapped.held, ck.Template{ck.CKA_SIGN: no})
		rewrapped.held = changed.Blob
		return err
	}))
	f.cluster.AdvanceTo(fsm.StateComplete)
	for _, p := range []possessions{first, latest} {
		f.expectUsable("without a rewrap", p, ck.CKR_IBM_WKID_MISMATCH)
		f.expect("a late rewrap", second(f.Rewrap(f.ctx, f.caller, p.held)), ck.CKR_IBM_WKID_MISMATCH)
	}
	f.sweep()
	view, subkeys := f.cluster.View(), 0
	defer view.Close()
	f.check(view.Blobs(view.CurrentEpoch(), 1, view.Cluster().NextBlob, func(_ uint64, blob []byte) (bool, error) {
		h, err := cryptounit.ParseHeader(blob)
		if h.Use == cryptounit.UseSubkey {
			subkeys++
		}
		return true, err
	}))
	if counted := view.Cluster().KeyCounts.Of(order.SystemInternal) - systemKeys; subkeys != 1 || counted != 1 {
		t.Errorf("the store has the blobs of %d EP11 subkeys and counts %d, want only that of the new master key", subkeys, counted)
	}
	f.rotateUntil(fsm.StateComplete, nil)
	f.expectUsable("after a rewrap in time", rewrapped, nil)
}

func TestTheStateCreatesNoKeyOfATokenInARestrictedRotation(t *testing.T) {
	f := newFixture(t)
	key := f.heldKey()
	f.beforeNextCommand(func() { f.rotateUntil(fsm.StateRewrapping, restricted) })
	f.expect("a key that was on its way", second(f.create(ep11.NewObject{Blob: key})), kms.ErrRotationInProgress)
}

func TestNoBlobIsGivenOutBeforeItsSubkeyIsStored(t *testing.T) {
	f := newFixture(t)
	f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable })
	for range 2 {
		f.expect("the first blob", f.use(func(u cryptounit.EP11) error {
			_, _, err := u.Begin(ck.Digest, named("CKM_SHA256"), nil, nil)
			return err
		}), kms.ErrUnavailable)
	}
}
