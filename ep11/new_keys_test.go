package ep11_test

import (
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

// generate makes an AES key in the token.
func (f fixture) generate(id fsm.ID, ciphertext ...byte) error {
	return second(f.CreateKeys(f.ctx, f.caller, f.login, ep11.NewKeys{
		Action: kms.ActionGenerate, Objects: []ep11.NewObject{{ID: id}},
		Make: func(u cryptounit.EP11) ([]cryptounit.HeldKey, []byte, error) {
			key, err := u.Generate(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
			return []cryptounit.HeldKey{key}, ciphertext, err
		},
	}))
}

func TestANewKeySurvivesACutover(t *testing.T) {
	f, id := newFixture(t), kms.NewID()
	f.heldKey() // so the next command is not that of the EP11 subkey
	f.beforeNextCommand(func() { f.rotateUntil(fsm.StateComplete, func(*order.Order) {}) })
	f.check(f.generate(id), f.useKey(id))
	f.expectObjects("after the cutover", 1)
}

func TestATokenLimitsItsObjects(t *testing.T) {
	f, id := newFixture(t).inNewToken(ep11.SmallToken), kms.NewID()
	f.check(f.generate(id))
	for range 4 {
		f.store(nil, certificate)
	}
	f.expect("a sixth key", f.generate(kms.NewID()), ck.CKR_DEVICE_MEMORY)
	f.expect("a copy", second(f.create(ep11.NewObject{CopyOf: id})), ck.CKR_DEVICE_MEMORY)
	f.check(f.inNewToken("second").generate(kms.NewID()))

	f.check(f.generate(id), f.useKey(id), second(f.UpdateObject(f.ctx, f.caller, f.login, id, ck.Template{ck.CKA_LABEL: block})))
	f.check(f.DestroyObject(f.ctx, f.caller, f.login, id), f.generate(kms.NewID()))
}

func TestAStrictPolicyStoresNoHeldKey(t *testing.T) {
	f := newFixture(t)
	earlier := f.store(f.heldKey(), nil)
	f.check(f.kms.SetMechanisms(f.ctx, f.caller, kms.MechanismChoice{Profile: "modern"}))
	f.expect("a held key", second(f.create(ep11.NewObject{Blob: f.heldKey()})), ck.CKR_FUNCTION_REJECTED)
	f.check(f.generate(kms.NewID()), second(f.create(ep11.NewObject{CopyOf: earlier})))
}

func TestAnObjectKeepsNoAnswerBeforeTheUpgrade(t *testing.T) {
	f := newFixtureAtLevel(t, fsm.MechanismLevel-1)
	f.check(f.generate(kms.NewID()))
	f.expect("with a ciphertext", f.generate(kms.NewID(), block...), ck.CKR_FUNCTION_NOT_SUPPORTED)
	f.expectObjects("afterwards", 1)
}
