package ep11_test

import (
	"bytes"
	"fmt"
	"testing"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

var (
	kwp        = named("CKM_AES_KEY_WRAP_KWP")
	trusted    = ck.Template{ck.CKA_TRUSTED: yes, ck.CKA_PRIVATE: no}
	trustedKEK = trusted.With(ck.Template{ck.CKA_WRAP: yes})
	movable    = ck.Template{ck.CKA_SENSITIVE: yes, ck.CKA_EXTRACTABLE: yes, ck.CKA_WRAP_WITH_TRUSTED: yes}
)

// keyMaker makes a key from a template.
type keyMaker func(cryptounit.EP11, ck.Template) (cryptounit.HeldKey, error)

func generatingAES(u cryptounit.EP11, asked ck.Template) (cryptounit.HeldKey, error) {
	return u.Generate(named("CKM_AES_KEY_GEN"), asked.With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}))
}

func (f fixture) makeStored(how keyMaker, asked ck.Template) (ep11.Object, error) {
	created, err := f.CreateKeys(f.ctx, f.caller, f.login, ep11.NewKeys{
		Action: kms.ActionGenerate, Objects: []ep11.NewObject{{ID: kms.NewID(), Attributes: asked}},
		Make: func(u cryptounit.EP11) ([]cryptounit.HeldKey, []byte, error) {
			key, err := how(u, asked.With(ck.Template{ck.CKA_TRUSTED: no}))
			return []cryptounit.HeldKey{key}, nil, err
		},
	})
	if err != nil {
		return ep11.Object{}, err
	}
	return created.Objects[0], nil
}

func (f fixture) makeHeld(how keyMaker, asked ck.Template) (key cryptounit.HeldKey, err error) {
	err = f.use(func(u cryptounit.EP11) (err error) { key, err = how(u, asked); return err })
	return key, err
}

// storedAES returns the id of a new key, and a reference to it.
func (f fixture) storedAES(asked ...ck.Template) (fsm.ID, []byte) {
	f.t.Helper()
	o, err := f.makeStored(generatingAES, ck.Template{}.With(asked...))
	f.check(err)
	return o.ID, f.reference(o.ID)
}

func (f fixture) wrapped(m ck.Mechanism, key, kek []byte) (out []byte, err error) {
	err = f.use(func(u cryptounit.EP11) (err error) { out, err = u.Wrap(m, key, kek, nil); return err })
	return out, err
}

func (f fixture) officer() fixture { return f.loggedIn(ck.SecurityOfficer, officerPIN) }

func (f fixture) change(id fsm.ID, t ck.Template) error {
	return second(f.UpdateObject(f.ctx, f.caller, f.login, id, t))
}

func TestOnlyTheOfficerTrustsAndOnlyKeysThatRevealNothing(t *testing.T) {
	f := newFixture(t)
	officer, untrusted := f.officer(), ck.Template{ck.CKA_TRUSTED: no}
	root := f.store(nil, certificate)
	f.expect("a user's certificate", second(f.create(ep11.NewObject{Attributes: certificate.With(trusted)})), ck.CKR_ATTRIBUTE_READ_ONLY)
	f.expect("a user's key", second(f.makeStored(generatingAES, trustedKEK)), ck.CKR_ATTRIBUTE_READ_ONLY)
	f.expect("a user's change", f.change(root, trusted), ck.CKR_ATTRIBUTE_READ_ONLY)
	f.expect("a user's copy", second(f.create(ep11.NewObject{CopyOf: root, Attributes: trusted})), ck.CKR_ATTRIBUTE_READ_ONLY)
	f.check(officer.change(root, trusted))
	f.expect("a user's change afterwards", f.change(root, untrusted), ck.CKR_ACTION_PROHIBITED)
	f.check(officer.change(root, untrusted))

	ofUser, _ := f.storedAES(trustedKEK, untrusted)
	ofOfficer, _ := officer.storedAES(trustedKEK)
	f.expect("to trust a user's secret key", officer.change(ofUser, trusted), ck.CKR_ATTRIBUTE_READ_ONLY)
	f.expect("to make a trusted key an ordinary one", officer.change(ofOfficer, untrusted), ck.CKR_ATTRIBUTE_READ_ONLY)
	public, _ := f.heldPair("CKM_EC_KEY_PAIR_GEN", curveTemplate("P-256"))
	f.expect("to trust a user's public key", officer.change(f.store(public.Blob, nil), trusted), ck.CKR_ATTRIBUTE_READ_ONLY)
	pair := ep11.NewKeys{Action: kms.ActionGenerate, Objects: []ep11.NewObject{{ID: kms.NewID(), Attributes: trustedKEK}, {ID: kms.NewID()}}}
	f.expect("a pair", second(f.CreateKeys(f.ctx, f.caller, officer.login, pair)), ck.CKR_TEMPLATE_INCONSISTENT)
	for _, more := range []ck.Template{
		{ck.CKA_DECRYPT: yes}, {ck.CKA_ENCRYPT: yes}, {ck.CKA_EXTRACTABLE: yes}, {ck.CKA_SENSITIVE: no}, {ck.CKA_UNWRAP: yes},
		{ck.CKA_UNWRAP: yes, ck.CKA_UNWRAP_TEMPLATE: ck.Template{ck.CKA_SENSITIVE: yes}.Encode()},
	} {
		f.expect(fmt.Sprint(more), second(officer.makeStored(generatingAES, trustedKEK.With(more))), ck.CKR_TEMPLATE_INCONSISTENT)
	}
}

func TestAKeyLeavesOnlyUnderATrustedKeyOfItsToken(t *testing.T) {
	f := newFixture(t)
	_, kek := f.officer().storedAES(trustedKEK, movable)
	_, forSigningKeys := f.officer().storedAES(trustedKEK, ck.Template{ck.CKA_WRAP_TEMPLATE: ck.Template{ck.CKA_DECRYPT: no, ck.CKA_TOKEN: yes}.Encode()})
	_, foreign := f.inNewToken("second").officer().storedAES(trustedKEK)
	_, ordinary := f.storedAES()
	_, fromTheStart := f.storedAES(movable)
	id, later := f.storedAES(ck.Template{ck.CKA_EXTRACTABLE: yes})
	f.check(second(f.wrapped(kwp, later, ordinary)), f.change(id, movable))
	f.expect("to take the restriction back", f.change(id, ck.Template{ck.CKA_WRAP_WITH_TRUSTED: no}), ck.CKR_ATTRIBUTE_READ_ONLY)
	copied, err := f.create(ep11.NewObject{CopyOf: id})
	f.check(err)
	for _, key := range [][]byte{fromTheStart, later, f.reference(copied)} {
		f.check(second(f.wrapped(kwp, key, kek)))
		for what, other := range map[string][]byte{"held": f.heldKey(), "ordinary": ordinary, "of another token": foreign, "for other keys": forSigningKeys} {
			f.expect("a wrapping key: "+what, second(f.wrapped(kwp, key, other)), ck.CKR_KEY_NOT_WRAPPABLE)
		}
		gcm := ck.Mechanism{Type: named("CKM_AES_GCM").Type, Value: block[:12]}
		f.expect("an iv of the caller's choice", second(f.wrapped(gcm, key, kek)), ck.CKR_MECHANISM_INVALID)
		withIV := ck.Mechanism{Type: named("CKM_AES_KEY_WRAP").Type, Value: block[:8]}
		f.expect("key wrap with another iv", second(f.wrapped(withIV, key, kek)), ck.CKR_MECHANISM_PARAM_INVALID)
	}
	f.check(f.change(id, ck.Template{ck.CKA_DECRYPT: no}), second(f.wrapped(kwp, later, forSigningKeys)))
	f.expect("the trusted key under itself", second(f.wrapped(kwp, kek, kek)), ck.CKR_KEY_NOT_WRAPPABLE)

	held, err := f.makeHeld(generatingAES, movable)
	f.check(err)
	f.expect("a held key", second(f.wrapped(kwp, held.Blob, kek)), ck.CKR_KEY_NOT_WRAPPABLE)
	f.expect("to store a held key", second(f.create(ep11.NewObject{Blob: held.Blob})), ck.CKR_TEMPLATE_INCONSISTENT)
}

func TestAnUnwrappedKeyGetsTheTemplateOfTheUnwrappingKey(t *testing.T) {
	f := newFixture(t)
	forced := movable.With(ck.Template{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_LABEL: []byte("restored"), ck.CKA_COPYABLE: no, ck.CKA_CHECK_VALUE: nil})
	_, kek := f.officer().storedAES(trustedKEK, ck.Template{ck.CKA_UNWRAP: yes, ck.CKA_UNWRAP_TEMPLATE: forced.Encode()})
	_, key := f.storedAES(movable)
	wrapped, err := f.wrapped(kwp, key, kek)
	unwrapping := func(m ck.Mechanism) keyMaker {
		return func(u cryptounit.EP11, asked ck.Template) (cryptounit.HeldKey, error) {
			return u.Unwrap(m, wrapped, kek, nil, asked)
		}
	}
	restored, failed := f.makeStored(unwrapping(kwp), nil)
	f.check(err, failed)
	if again, err := f.wrapped(kwp, f.reference(restored.ID), kek); !bytes.Equal(again, wrapped) || !restored.Attributes.Matches(forced) {
		t.Errorf("the restored key is another one, or lacks attributes: %v, %v", restored.Attributes, err)
	}
	for _, wider := range []ck.Attribute{ck.CKA_SENSITIVE, ck.CKA_WRAP_WITH_TRUSTED} {
		f.expect(wider.String(), second(f.makeStored(unwrapping(kwp), ck.Template{wider: no})), ck.CKR_TEMPLATE_INCONSISTENT)
	}
	cbc := ck.Mechanism{Type: named("CKM_AES_CBC_PAD").Type, Value: block}
	f.expect("with a padding oracle", second(f.makeStored(unwrapping(cbc), nil)), ck.CKR_MECHANISM_INVALID)

	other := f.inNewToken("second")
	unwrapsTo := func(t ck.Template) ck.Template {
		return ck.Template{ck.CKA_PRIVATE: no, ck.CKA_UNWRAP: yes, ck.CKA_UNWRAP_TEMPLATE: t.Encode()}
	}
	for _, guard := range []ck.Template{
		unwrapsTo(movable), unwrapsTo(ck.Template{ck.CKA_TOKEN: yes}), unwrapsTo(ck.Template{ck.CKA_ALWAYS_AUTHENTICATE: yes}), unwrapsTo(unwrapsTo(movable)),
		unwrapsTo(ck.Template{ck.CKA_SENSITIVE: yes, ck.CKA_EXTRACTABLE: no}).With(trusted),
	} {
		_, kek = f.officer().storedAES(guard)
		f.expect("as a held key", second(f.makeHeld(unwrapping(kwp), nil)), ck.CKR_TEMPLATE_INCONSISTENT)
		f.expect("into another token", second(other.makeStored(unwrapping(kwp), nil)), ck.CKR_TEMPLATE_INCONSISTENT)
	}
}

func TestUnderModernABoundWrapGivesNoBlobOfAStoredKey(t *testing.T) {
	f, bound := newFixture(t), ck.Template{ck.CKA_IBM_ATTRBOUND: yes, ck.CKA_EXTRACTABLE: yes}
	_, stored := f.storedAES(bound)
	own, err := f.makeHeld(generatingAES, bound)
	wrap := func(key []byte) error {
		return f.use(func(u cryptounit.EP11) error {
			return second(u.Wrap(named("CKM_IBM_ATTRIBUTEBOUND_WRAP"), key, own.Blob, own.Blob))
		})
	}
	f.check(err, wrap(stored))
	f.choose("modern")
	f.check(wrap(own.Blob))
	f.expect("a key of the token", wrap(stored), ck.CKR_KEY_NOT_WRAPPABLE)
}

func TestUnderModernDescriptionsFollowTheStandard(t *testing.T) {
	f, data := newFixture(t), ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA)}
	wrong := map[ck.Code]ck.Template{
		ck.CKR_TEMPLATE_INCOMPLETE:     certificate,
		ck.CKR_ATTRIBUTE_VALUE_INVALID: certificate.With(ck.Template{ck.CKA_SUBJECT: block, ck.CKA_END_DATE: block[:3]}),
		ck.CKR_ATTRIBUTE_TYPE_INVALID:  data.With(ck.Template{ck.CKA_SUBJECT: block}),
	}
	for code, attributes := range wrong {
		f.choose("compatible")
		older := f.store(nil, attributes)
		f.choose("modern")
		f.expect("a new object", second(f.create(ep11.NewObject{Attributes: attributes})), code)
		f.check(f.change(older, ck.Template{ck.CKA_LABEL: block}))
	}
}

func TestNoKeyGetsARestrictionThatAnOlderNodeWouldIgnore(t *testing.T) {
	cluster := testcluster.New(t, testcluster.Options{FeatureLevel: fsm.MechanismLevel - 1})
	f := fixture{t: t, ctx: t.Context(), cluster: cluster, node: cluster.Nodes[0]}.restarted().withSecret(cluster.APIKey).inNewToken("first")
	for _, asked := range []ck.Template{movable, {ck.CKA_WRAP_TEMPLATE: movable.Encode()}, {ck.CKA_UNWRAP_TEMPLATE: movable.Encode()}} {
		f.expect("a held key", second(f.makeHeld(generatingAES, asked)), ck.CKR_ATTRIBUTE_VALUE_INVALID)
		f.expect("a stored key", second(f.makeStored(generatingAES, asked)), ck.CKR_ATTRIBUTE_VALUE_INVALID)
	}
	id, _ := f.storedAES(ck.Template{ck.CKA_EXTRACTABLE: yes})
	f.expect("a change", f.change(id, movable), ck.CKR_ATTRIBUTE_VALUE_INVALID)
	f.expect("a trusted key", second(f.officer().makeStored(generatingAES, trustedKEK)), ck.CKR_ATTRIBUTE_VALUE_INVALID)
}
