package ep11_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func (f fixture) report(policy string) ep11.PolicyReport {
	f.t.Helper()
	r, err := f.CheckPolicy(f.ctx, f.caller, choice(policy))
	f.check(err)
	return r
}

func TestACheckFindsKeysAndTheCallsOfAllNodes(t *testing.T) {
	f := newFixture(t)
	other := f.restarted()
	f.AskNodesWith(func(_ context.Context, m kms.MechanismChoice) (all []ep11.NodeCalls) {
		for _, node := range []fixture{f, other} {
			calls, err := node.OwnCalls(m, time.Now())
			f.check(err)
			all = append(all, calls)
		}
		return all
	})
	des, aes := f.heldImport(secretTemplate(ck.CKK_DES3, 24)), secretTemplate(ck.CKK_AES, 32)
	onlyCBC := ck.Template{ck.CKA_WRAP: yes, ck.CKA_ALLOWED_MECHANISMS: ck.Number(named("CKM_AES_CBC").Type)}
	stopped := []fsm.ID{f.store(des.Blob, nil), f.store(f.heldImport(aes.With(onlyCBC)).Blob, nil)}
	f.store(nil, certificate)
	encrypt := singleCall(ck.Encrypt, named("CKM_DES3_ECB"), des, block)
	f.check(f.useKey(f.store(f.heldKey(), nil)), f.use(encrypt), other.use(encrypt))

	r := f.report("modern")
	if len(r.Keys) != 2 || !slices.Contains(stopped, r.Keys[0].ID) || !slices.Contains(stopped, r.Keys[1].ID) {
		t.Errorf("stopped keys: %v", r.Keys)
	}
	var got []string
	for _, c := range r.Calls {
		got = append(got, fmt.Sprint(c.Name, ": ", c.Call, " ", c.Count, c.Stopped))
	}
	slices.Sort(got)
	if want := []string{
		"first: encrypt with CKM_DES3_ECB (DES3 192) 2 true",
		"first: generate a key with CKM_AES_KEY_GEN (AES 256) 1 false",
		"first: import, unwrap or derive a key (DES3 192) 1 true",
		"first: store a held key in a token (AES 256) 2 true",
		"first: store a held key in a token (DES3 192) 1 true",
	}; !slices.Equal(got, want) || r.Calls[4].Stopped {
		t.Errorf("calls:\n%s", strings.Join(got, "\n"))
	}
	if r := f.report("compatible"); r.TotalKeys+r.TotalCalls > 0 {
		t.Errorf("compatible stops %+v", r)
	}
	for _, test := range []struct {
		present, next string
		keys, calls   int
	}{{"compatible", "modern", 2, 5}, {"modern", "modern +CKM_DES3_CBC", 0, 0}, {"modern +CKM_DES3_CBC", "modern", 1, 1}} {
		f.choose(test.present)
		r := f.report(test.next)
		if r.NewKeys != test.keys || r.NewCalls != test.calls || r.Keys[0].New != (test.keys > 0) || r.Calls[0].New != (test.calls > 0) {
			t.Errorf("%v: %d new keys, and the calls %v", test, r.NewKeys, r.Calls)
		}
	}
}

func TestAKeyPairCountsAsOneCall(t *testing.T) {
	f := newFixture(t)
	generate := func(u cryptounit.EP11) error {
		_, _, err := u.GeneratePair(named(curveGenerator), curveTemplate("P-256"), nil)
		return err
	}
	f.check(f.use(generate))
	f.choose("modern -P-256")
	f.expect("a refused pair", f.use(generate), ck.CKR_CURVE_NOT_SUPPORTED)
	if calls := f.report("modern -P-256").Calls; len(calls) != 1 || calls[0].Count != 2 {
		t.Errorf("two calls give %v", calls)
	}
}

func TestANodeSaysWhenItHasForgottenCalls(t *testing.T) {
	f := newFixture(t)
	f.choose("modern")
	f.heldKey()
	before := f.report("modern")
	f.check(f.use(func(u cryptounit.EP11) error {
		for bits := range 5000 {
			_, _ = u.Generate(named("CKM_DSA_PARAMETER_GEN"), ck.Template{ck.CKA_PRIME_BITS: ck.Number(10000 + bits)})
		}
		return nil
	}))
	if r := f.report("modern"); len(r.Calls) != 200 || r.TotalCalls != 4096 || !r.Nodes[0].Since.After(before.Calls[0].Last) {
		t.Errorf("%d of %d kinds of calls since %v", len(r.Calls), r.TotalCalls, r.Nodes[0].Since)
	}
}

func TestAStoppedKeyIsKept(t *testing.T) {
	f := newFixture(t)
	key := f.heldImport(secretTemplate(ck.CKK_DES3, 24))
	kept, destroyed := f.store(key.Blob, nil), f.store(key.Blob, nil)
	encrypt := func(blob []byte) error {
		return f.use(singleCall(ck.Encrypt, named("CKM_DES3_ECB"), cryptounit.HeldKey{Blob: blob}, block))
	}
	f.choose("modern")
	f.rotateUntil(fsm.StateComplete, func(o *order.Order) { o.Policy = order.Online })
	f = f.restarted()
	f.expect("a stopped key", encrypt(f.reference(kept)), ck.CKR_MECHANISM_INVALID)
	f.expectObjects("stopped keys", 2)
	rewrapped, err := f.Rewrap(f.ctx, f.caller, key.Blob)
	f.check(err, f.DestroyObject(f.ctx, f.caller, f.login, destroyed))
	f.choose("compatible")
	f.check(encrypt(rewrapped), encrypt(f.reference(kept)))
}

func TestOnlyAManagerChoosesValidMechanisms(t *testing.T) {
	f := newFixture(t)
	for _, policy := range []string{"Modern", "modern +CKM_MD5", "modern +", "fips +CKM_IBM_CMAC -CKM_AES_CMAC", "fips" + strings.Repeat(" -P-224", 129)} {
		f.expect(policy, f.kms.SetMechanisms(f.ctx, f.caller, choice(policy)), kms.ErrInvalidField)
	}
	f = f.as(fsm.Grant{Role: string(kms.RoleKeyOperator)}, fsm.Grant{Role: string(kms.RoleManager), KeyRing: fsm.DefaultKeyRing})
	f.expect("set", f.kms.SetMechanisms(f.ctx, f.caller, choice("compatible")), kms.ErrForbidden)
	f.expect("check", second(f.CheckPolicy(f.ctx, f.caller, choice("modern"))), kms.ErrForbidden)
}

func TestMechanismsAreChosenOnlyAfterTheUpgrade(t *testing.T) {
	cluster := testcluster.New(t, testcluster.Options{FeatureLevel: fsm.MechanismLevel - 1})
	f := fixture{t: t, ctx: t.Context(), cluster: cluster, node: cluster.Nodes[0]}.restarted().withSecret(cluster.APIKey)
	f.expect("the call", f.kms.SetMechanisms(f.ctx, f.caller, choice("modern")), kms.ErrTooEarly)
	update := new(fsm.UpdateInstance)
	f.check(f.node.Store.CheckFeatureLevel(update))
	update.Settings.Policies.Mechanisms.Profile = "modern"
	f.expect("the command", f.node.Store.CheckFeatureLevel(update), fsm.ErrFeatureLevel)
}

func TestThePolicyAllocatesNothingForACall(t *testing.T) {
	cluster := testcluster.New(t, testcluster.Options{}) // newFixture would run beside other tests
	f := fixture{t: t, ctx: t.Context(), cluster: cluster, node: cluster.Nodes[0]}.restarted().withSecret(cluster.APIKey)
	f.choose("modern")
	_, key, err := mechanism.GeneratePair(named(curveGenerator), curveTemplate("P-256"), nil)
	o := mechanism.Operation{Function: ck.Sign, Mechanism: ecdsa}
	f.check(err, f.use(func(u cryptounit.EP11) (err error) {
		if n := testing.AllocsPerRun(1000, func() {
			use := o.LastUse(key, block)
			u.Recorder.RecordUse(use)
			err = u.Policy.Check(use)
		}); n > 0 {
			t.Errorf("%v allocations", n)
		}
		return err
	}))
}
