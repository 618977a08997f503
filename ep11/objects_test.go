package ep11_test

import (
	"bytes"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestOnlyTheUserSeesPrivateObjectsAndEveryChangeNeedsALogin(t *testing.T) {
	f := newFixture(t)
	held, label := f.heldKey(), ck.Template{ck.CKA_LABEL: []byte("new")}
	private, public := f.store(held, nil), f.store(held, ck.Template{ck.CKA_PRIVATE: no})
	nobody, officer, neighbour := f.withTicket(nil), f.loggedIn(ck.SecurityOfficer, officerPIN), f.inNewToken("second")
	f.expectObjects("the user", 2)
	neighbour.expectObjects("the user of another token", 0)
	for name, other := range map[string]fixture{"without a login": nobody, "the officer": officer} {
		other.expectObjects(name, 1)
		f.expect(name+", a public key", other.useKey(public), nil)
		f.expect(name+", a private key", other.useKey(private), ck.CKR_KEY_HANDLE_INVALID)
		f.expect(name+", a new private key", second(other.create(ep11.NewObject{Blob: held})), ck.CKR_USER_NOT_LOGGED_IN)
	}
	for _, test := range []struct {
		who    fixture
		object fsm.ID
		want   error
	}{{nobody, public, ck.CKR_USER_NOT_LOGGED_IN}, {officer, private, ck.CKR_OBJECT_HANDLE_INVALID}, {neighbour, public, ck.CKR_OBJECT_HANDLE_INVALID}} {
		f.expect("a copy", second(test.who.create(ep11.NewObject{CopyOf: test.object})), test.want)
		f.expect("a change", second(f.UpdateObject(f.ctx, f.caller, test.who.login, test.object, label)), test.want)
		f.expect("a deletion", f.DestroyObject(f.ctx, f.caller, test.who.login, test.object), test.want)
	}
	f.expect("a reference to a certificate", f.useKey(f.store(nil, certificate)), ck.CKR_KEY_HANDLE_INVALID)
	f.expect("a key of another token as a new object", second(neighbour.create(ep11.NewObject{Blob: f.reference(private)})), ck.CKR_ARGUMENTS_BAD)
	f.expect("the key as a KMS key", second(f.kms.Get(f.ctx, f.caller, kms.FormatID(private))), kms.ErrKeyNotFound)
}

func TestARoleForOneTokenShowsNoOtherToken(t *testing.T) {
	f := newFixture(t)
	public, own := f.store(f.heldKey(), ck.Template{ck.CKA_PRIVATE: no}), f.inNewToken("second").token
	f = f.withTicket(nil)
	f.check(f.useKey(public))
	f = f.as(fsm.Grant{Role: string(kms.RoleKeyOperator), Token: own}, fsm.Grant{Role: string(kms.RoleKeystoreOperator), Token: own})
	if tokens, err := f.Tokens(f.ctx, f.caller); err != nil || len(tokens) != 1 || tokens[0].ID != own {
		t.Errorf("the tokens are %+v (%v)", tokens, err)
	}
	_, _, err := f.ListObjects(f.ctx, f.caller, "first", fsm.ID{}, 1)
	for name, err := range map[string]error{
		"list": err, "find": second(f.find(nil)), "log in": f.tryPIN(userPIN), "unlock": second(f.UnlockToken(f.ctx, f.caller, "first")),
		"reset": f.ResetToken(f.ctx, f.caller, "first", officerPIN, "first", kms.NewID()), "delete": f.DeleteToken(f.ctx, f.caller, "first", true),
	} {
		f.expect(name, err, ep11.ErrTokenNotFound)
	}
	f.expect("use a public key", f.useKey(public), ck.CKR_KEY_HANDLE_INVALID)
}

func TestNeitherAChangeNorACopyWidensAnObject(t *testing.T) {
	f := newFixture(t)
	key := f.store(f.heldKey(), ck.Template{ck.CKA_EXTRACTABLE: yes, ck.CKA_SENSITIVE: no}) // the blob says the opposite
	f.check(second(f.UpdateObject(f.ctx, f.caller, f.login, key, ck.Template{ck.CKA_ENCRYPT: no, ck.CKA_DESTROYABLE: no})))
	for a, value := range (ck.Template{ck.CKA_ENCRYPT: yes, ck.CKA_EXTRACTABLE: yes, ck.CKA_SENSITIVE: no, ck.CKA_PRIVATE: no, ck.CKA_DESTROYABLE: yes}) {
		f.expect("a change of "+a.String(), second(f.UpdateObject(f.ctx, f.caller, f.login, key, ck.Template{a: value})), ck.CKR_ATTRIBUTE_READ_ONLY)
		f.expect("a copy with "+a.String(), second(f.create(ep11.NewObject{CopyOf: key, Attributes: ck.Template{a: value}})), ck.CKR_ATTRIBUTE_READ_ONLY)
	}
	copied, err := f.create(ep11.NewObject{CopyOf: key})
	f.check(err)
	f.expect("the copy encrypts", f.useKey(copied), ck.CKR_KEY_FUNCTION_NOT_PERMITTED)
	f.expect("the copy is destroyed", f.DestroyObject(f.ctx, f.caller, f.login, copied), ck.CKR_ACTION_PROHIBITED)

	f.beforeNextCommand(func() {
		f.check(second(f.UpdateObject(f.ctx, f.caller, f.login, key, ck.Template{ck.CKA_COPYABLE: no})))
	})
	f.expect("a copy that a restriction overtakes", second(f.create(ep11.NewObject{CopyOf: key})), ck.CKR_ACTION_PROHIBITED)
}

func TestSecretValuesAreOnlyInBlobs(t *testing.T) {
	f := newFixture(t)
	value := []byte("a value of 32 bytes in the clear")
	for _, asked := range []ck.Template{
		{ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_VALUE: value},
		{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_PRIVATE: yes, ck.CKA_VALUE: value},
	} {
		f.expect("without a blob", second(f.create(ep11.NewObject{Attributes: asked})), ck.CKR_TEMPLATE_INCONSISTENT)
		var key cryptounit.HeldKey
		f.check(f.use(func(u cryptounit.EP11) (err error) { key, err = u.Import(asked); return err }))
		f.store(key.Blob, asked)
	}
	if slices.ContainsFunc(f.cluster.Commands, func(command []byte) bool {
		return bytes.Contains(command, value) || bytes.Contains(command, officerPIN)
	}) {
		t.Error("the log has a secret value or a PIN")
	}
}

func TestARepeatedRequestIsMadeOnce(t *testing.T) {
	f := newFixture(t)
	token, officer := ep11.NewToken{ID: kms.NewID(), Label: "second", OfficerPIN: officerPIN}, f.loggedIn(ck.SecurityOfficer, officerPIN)
	pair := []ep11.NewObject{{ID: kms.NewID(), Blob: f.heldKey()}, {ID: kms.NewID(), Blob: f.heldKey()}}
	first, next := ep11.PINChange{Request: kms.NewID(), New: otherPIN}, ep11.PINChange{Request: kms.NewID(), New: userPIN}
	for i, request := range []func() error{
		func() error { return second(f.CreateToken(f.ctx, f.caller, token)) },
		func() error { return second(f.CreateObjects(f.ctx, f.caller, f.login, pair)) },
		func() error {
			return second(f.UpdateObject(f.ctx, f.caller, f.login, pair[0].ID, ck.Template{ck.CKA_MODIFIABLE: no}))
		},
		func() error { return second(f.setPIN(userPIN, first)) },
		func() error { return f.InitPIN(f.ctx, f.caller, officer.login, next) },
	} {
		changes := 0
		f.node.BeforePropose.Set(func(command fsm.Command) error {
			changes += min(1, len(command.(*fsm.ChangeVaults).Put))
			return nil
		})
		if f.check(request(), request()); changes != 1 {
			t.Errorf("request %d has made %d changes", i, changes)
		}
	}
	if keys := f.state().KeyCounts.Of(order.EP11); keys != 2 {
		t.Errorf("the cluster has %d EP11 keys, want 2", keys)
	}
}

func TestACallerCannotTakeTheIDOfSomethingElse(t *testing.T) {
	f := newFixture(t)
	f.cluster.CreateKeys(1, 1, 32)
	held, foreign := f.heldKey(), f.inNewToken("second").store(nil, certificate)
	for name, id := range map[string]fsm.ID{"a token": f.token, "an object of another token": foreign, "what the orchestrator derives": {6: 0x80, 8: 0x80}} {
		f.expect(name, second(f.create(ep11.NewObject{ID: id, Attributes: certificate})), ck.CKR_ARGUMENTS_BAD)
		f.expect(name, second(f.CreateToken(f.ctx, f.caller, ep11.NewToken{ID: id, Label: "third", OfficerPIN: officerPIN})), ck.CKR_ARGUMENTS_BAD)
	}
	f.expect("a KMS key, for a key", second(f.create(ep11.NewObject{ID: testcluster.KeyID(1), Blob: held})), kms.ErrKeyExists)
	f.expect("a KMS key, for a certificate", second(f.create(ep11.NewObject{ID: testcluster.KeyID(1), Attributes: certificate})), kms.ErrKeyExists)

	id := testcluster.KeyID(2)
	f.check(second(f.create(ep11.NewObject{ID: id, Attributes: certificate})))
	f.cluster.CreateKeys(2, 2, 32)
	f.check(f.DestroyObject(f.ctx, f.caller, f.login, id))
	if purged := f.state().PurgedKeys; purged != 0 {
		t.Error("a KMS key was purged with a certificate that had its id")
	}
}

func TestTokensHaveUniqueLabelsAndPINsOfASoundSize(t *testing.T) {
	f := newFixture(t)
	create := func(label string, pin []byte) error {
		return second(f.CreateToken(f.ctx, f.caller, ep11.NewToken{ID: kms.NewID(), Label: label, OfficerPIN: pin}))
	}
	for _, label := range []string{"", " a", "a\n", strings.Repeat("x", ep11.MaxLabelSize+1)} {
		f.expect("the label "+label, create(label, officerPIN), kms.ErrInvalidField)
	}
	f.expect("a short PIN", create("second", []byte("123")), ck.CKR_PIN_LEN_RANGE)
	f.beforeNextCommand(func() { f.check(create("second", officerPIN)) })
	f.expect("a label that is taken meanwhile", create("second", officerPIN), ep11.ErrLabelTaken)
	f.expect("a reset to a taken label", f.ResetToken(f.ctx, f.caller, "first", officerPIN, "second", kms.NewID()), ep11.ErrLabelTaken)
	f.expect("a user without a PIN", second(f.Login(f.ctx, f.caller, "second", ck.NormalUser, nil, kms.NewID())), ck.CKR_USER_PIN_NOT_INITIALIZED)
}

func TestNoObjectOutlastsAResetOrItsToken(t *testing.T) {
	f := newFixture(t)
	held, other := f.heldKey(), f.inNewToken("second")
	f.store(held, nil)
	f.beforeNextCommand(func() { f.store(held, nil) })
	f.check(f.ResetToken(f.ctx, f.caller, f.login.Token, officerPIN, "new", kms.NewID()))
	f.expect("the user's PIN", f.tryPIN(userPIN), ck.CKR_USER_PIN_NOT_INITIALIZED)

	other.beforeNextCommand(func() { other.store(held, nil) })
	f.expect("a token that gets an object meanwhile", f.DeleteToken(f.ctx, f.caller, "second", false), ep11.ErrTokenNotEmpty)
	other.beforeNextCommand(func() { f.check(f.ResetToken(f.ctx, f.caller, "second", officerPIN, "second", kms.NewID())) })
	f.expect("an object that a reset overtakes", second(other.create(ep11.NewObject{Blob: held})), ck.CKR_USER_NOT_LOGGED_IN)

	f.check(f.DeleteToken(f.ctx, f.caller, "new", false), f.DeleteToken(f.ctx, f.caller, "second", false))
	if f.sweep(); f.state().KeyCounts.Of(order.EP11) != 0 {
		t.Errorf("the cluster still has keys: %v", f.state().KeyCounts)
	}
}

func TestPagesHaveEachMatchingObjectOnce(t *testing.T) {
	f := newFixture(t)
	f.store(f.heldKey(), nil)
	f.expect("a huge object", second(f.create(ep11.NewObject{Attributes: certificate.With(ck.Template{ck.CKA_VALUE: make([]byte, 64<<10)})})), ck.CKR_DEVICE_MEMORY)
	var want, got []fsm.ID
	for range 12 {
		want = append(want, f.store(nil, certificate.With(ck.Template{ck.CKA_VALUE: make([]byte, 60<<10)})))
	}
	slices.SortFunc(want, func(a, b fsm.ID) int { return bytes.Compare(a[:], b[:]) })
	pages := 0
	for after, more := (fsm.ID{}), true; more; pages++ {
		page, err := f.FindObjects(f.ctx, f.caller, f.login, certificate.Only(ck.CKA_CLASS), after)
		f.check(err)
		for _, o := range page.Objects {
			got, after = append(got, o.ID), o.ID
		}
		more = page.More
	}
	if pages != 2 || !slices.Equal(got, want) {
		t.Errorf("%d pages have %v, want 2 with %v", pages, got, want)
	}
	_, page, err := f.ListObjects(f.ctx, f.caller, "first", fsm.ID{}, 2)
	hasValue := func(o ep11.Object) bool { return o.Attributes.Has(ck.CKA_VALUE) }
	if err != nil || len(page.Objects) != 2 || page.Total != 13 || !page.More || slices.ContainsFunc(page.Objects, hasValue) {
		t.Errorf("the list for people has %d of %d objects, or their values (%v)", len(page.Objects), page.Total, err)
	}
}

func TestRecordsThatWereChangedOnTheDiskAreRefused(t *testing.T) {
	f := newFixture(t)
	held, other := f.heldKey(), f.inNewToken("second")
	moved, replaced, swapped, own := f.store(held, nil), f.store(held, nil), f.store(held, nil), other.store(f.heldKey(), nil)
	oldPattern := f.state().Pattern.Short()
	f.rotateUntil(fsm.StateComplete, restricted)
	f.heldKey()
	third := f.inNewToken("third")

	view := f.cluster.View()
	ownRecord, err := view.VaultRecord(own)
	f.check(err)
	ownKey, err := view.Key(own)
	f.check(err)
	newSubkey, err := view.VaultRecordByName(fsm.KindSubkey, fsm.ID{}, fsm.SubkeyName(view.Cluster().Pattern.Short()))
	f.check(err)
	view.Close()
	nameKey := func(kind fsm.RecordKind, name string) []byte {
		return slices.Concat([]byte{'l', byte(kind)}, make([]byte, 16), []byte(name))
	}
	f.node.EditStore(func(db *pebble.DB) error {
		edit := func(id fsm.ID, change func(*fsm.VaultRecord)) error {
			return testcluster.EditRecord(db, append([]byte{'v'}, id[:]...), change)
		}
		f.check(
			edit(moved, func(r *fsm.VaultRecord) { r.Vault = other.token }),
			edit(replaced, func(r *fsm.VaultRecord) { *r = ownRecord }),
			edit(third.token, func(r *fsm.VaultRecord) { r.Body[len(r.Body)-1] ^= 1 }),
			testcluster.EditRecord(db, append([]byte{'k'}, swapped[:]...), func(k *fsm.Key) { k.Versions = ownKey.Versions }),
			db.Set(nameKey(fsm.KindSubkey, fsm.SubkeyName(oldPattern)), newSubkey[:], pebble.NoSync),
		)
		return db.Set(nameKey(fsm.KindToken, "first"), other.token[:], pebble.NoSync)
	})
	f, other = f.restarted(), other.restarted()
	f.check(other.useKey(own))
	f.expect("an object that was moved to another token", other.useKey(moved), kms.ErrRecordNotAuthentic)
	f.expect("an object with the record of another one", other.useKey(replaced), kms.ErrRecordNotAuthentic)
	f.expect("an object with the key of another one", f.useKey(swapped), kms.ErrRecordNotAuthentic)
	f.expect("a search that finds a changed object", second(f.find(nil)), kms.ErrRecordNotAuthentic)
	f.expect("a token with another count of wrong PINs", third.restarted().tryPIN(userPIN), kms.ErrRecordNotAuthentic)
	f.expect("a stale blob whose pattern leads to a newer record", second(f.encrypt(held)), kms.ErrRecordNotAuthentic)
	f.expect("a label that leads to another token", second(f.Login(f.ctx, f.caller, "first", ck.NormalUser, userPIN, kms.NewID())), ep11.ErrTokenNotFound)
}

func TestPrivateDataHasTheSizeThatTheDocumentSays(t *testing.T) {
	f := newFixture(t)
	data := ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_PRIVATE: yes}
	for size, want := range map[int]error{8147: nil, 8148: ck.CKR_DEVICE_MEMORY} {
		var held cryptounit.HeldKey
		f.check(f.use(func(u cryptounit.EP11) (err error) {
			held, err = u.Import(data.With(ck.Template{ck.CKA_VALUE: make([]byte, size)}))
			return err
		}))
		f.expect("private data", second(f.create(ep11.NewObject{Blob: held.Blob, Attributes: data})), want)
	}
}

func TestAnInterruptedDeletionOfATokenDoesNotSayThatNothingWasDone(t *testing.T) {
	f := newFixture(t)
	f.store(f.heldKey(), nil)
	f.beforeNextCommand(func() { f.node.BeforePropose.Set(func(fsm.Command) error { return kms.ErrUnavailable }) })
	f.expect("the second command fails", f.DeleteToken(f.ctx, f.caller, "first", true), kms.ErrOutcomeUnknown)
	f.node.BeforePropose.Set(nil)
	f.expectObjects("after the first command", 0)
	f.check(f.DeleteToken(f.ctx, f.caller, "first", true))
}
