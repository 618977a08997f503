package module_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/pkcs11/module"
)

func TestWhoMayCreateWhichObject(t *testing.T) {
	f := newFixture(t)
	user, officer, private := f.user(), f.start().open(0, true), ck.Template{ck.CKA_PRIVATE: yes}
	f.ok(officer.Login(ck.SecurityOfficer, officerPIN))
	const ok, readOnly, logIn = ck.CKR_OK, ck.CKR_SESSION_READ_ONLY, ck.CKR_USER_NOT_LOGGED_IN
	kinds := []ck.Template{public, private, public.With(inToken), private.With(inToken)}
	for name, c := range map[string]struct {
		session
		want []ck.Code // for each of the kinds
	}{
		"the user":             {user, []ck.Code{ok, ok, ok, ok}},
		"a read-only session":  {user.process.open(0, false), []ck.Code{ok, ok, readOnly, readOnly}},
		"the security officer": {officer, []ck.Code{ok, logIn, ok, logIn}},
		"nobody":               {f.start().open(0, true), []ck.Code{ok, logIn, logIn, logIn}},
	} {
		for i, kind := range kinds {
			require.Equal(t, c.want[i], ck.CodeOf(errorOf(c.newData(kind))), "%s, with data of kind %d", name, i)
			require.Equal(t, c.want[i], ck.CodeOf(errorOf(c.newKey(kind))), "%s, with a key of kind %d", name, i)
		}
	}
	f.is(logIn, errorOf(officer.newKey())) // a secret key is private by default

	reader, stored := user.process.open(0, false), must(user.newKey(inToken))
	f.is(readOnly, reader.SetAttributes(stored, label("changed")))
	f.is(readOnly, reader.DestroyObject(stored))
	f.is(readOnly, errorOf(reader.CopyObject(stored, nil)))
}

func TestAnObjectOnlyBecomesStricter(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	for _, where := range []ck.Template{nil, inToken} {
		value := bytes.Repeat(block, 2)
		key := must(s.CreateObject(readable.With(where, ck.Template{
			ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY), ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_VALUE: value,
		})))
		require.Equal(t, value, must(s.read(key, ck.CKA_VALUE)))
		require.Empty(t, s.find(ck.Template{ck.CKA_VALUE: value}), "a search must not test guesses")

		f.ok(s.SetAttributes(key, ck.Template{ck.CKA_SENSITIVE: yes, ck.CKA_ENCRYPT: no, ck.CKA_DESTROYABLE: no}))
		require.Empty(t, must(s.read(key, ck.CKA_VALUE)))
		f.is(ck.CKR_KEY_FUNCTION_NOT_PERMITTED, errorOf(s.encrypt(key)))
		f.is(ck.CKR_ACTION_PROHIBITED, s.DestroyObject(key))
		f.is(ck.CKR_ATTRIBUTE_READ_ONLY, s.SetAttributes(key, ck.Template{ck.CKA_ENCRYPT: yes}))
		f.is(ck.CKR_ATTRIBUTE_READ_ONLY, errorOf(s.CopyObject(key, ck.Template{ck.CKA_SENSITIVE: no})))
	}
}

func TestTheCryptoUnitEnforcesWhatASessionKeyHasLost(t *testing.T) {
	f := newFixture(t)
	s, wrap, kept := f.user(), named("CKM_AES_KEY_WRAP"), ck.Template{ck.CKA_EXTRACTABLE: no}
	kek, key := must(s.newKey(ck.Template{ck.CKA_WRAP: yes})), must(s.newKey(readable))
	f.is(ck.CKR_KEY_UNEXTRACTABLE, s.WrapKey(wrap, kek, must(s.CopyObject(key, kept)), nil))
	f.ok(s.WrapKey(wrap, kek, key, nil), s.SetAttributes(key, kept))
	f.is(ck.CKR_KEY_UNEXTRACTABLE, s.WrapKey(wrap, kek, key, nil))
}

func TestASessionCopyOfATokenKeyEndsWithThatKey(t *testing.T) {
	f := newFixture(t)
	s, inSession := f.user(), ck.Template{ck.CKA_TOKEN: no}
	key := must(s.newKey(inToken))
	want, reference := must(s.encrypt(key)), must(s.CopyObject(key, inSession))
	f.is(ck.CKR_TEMPLATE_INCONSISTENT, s.SetAttributes(reference, ck.Template{ck.CKA_DECRYPT: no}))
	references := []uint64{reference, must(s.CopyObject(reference, nil))}
	stored := []uint64{must(s.CopyObject(key, nil)), must(s.CopyObject(reference, inToken))}
	for _, copied := range references {
		require.Equal(t, want, must(s.encrypt(copied)))
	}

	f.ok(s.DestroyObject(key))
	require.Equal(t, stored, s.find(inToken))
	for i := range 2 {
		f.is(ck.CKR_KEY_HANDLE_INVALID, errorOf(s.encrypt(references[i])))
		require.Equal(t, want, must(s.encrypt(stored[i])))
	}
}

func TestASessionObjectCanBeCopiedIntoTheToken(t *testing.T) {
	f := newFixture(t)
	s, other := f.user(), f.user()
	key := must(s.newKey(label("key")))
	must(s.CopyObject(key, inToken))
	must(s.CopyObject(must(s.newData(label("data"))), inToken))
	require.Equal(t, must(s.encrypt(key)), must(other.encrypt(other.find(label("key"))[0])))
	require.Equal(t, block, must(other.read(other.find(label("data"))[0], ck.CKA_VALUE)))
}

func TestAProcessSeesWhatAnotherHasDone(t *testing.T) {
	f := newFixture(t)
	s, other := f.user(), f.user()
	keys := []uint64{must(s.newKey(inToken, readable)), must(s.newKey(inToken, readable))}
	for _, theirs := range other.find(nil) {
		f.ok(other.SetAttributes(theirs, label("new").With(ck.Template{ck.CKA_SENSITIVE: yes})))
	}
	require.Empty(t, must(s.Attributes(keys[0], true))[ck.CKA_VALUE], "also before a refresh")
	require.Equal(t, "new", string(must(s.read(keys[0], ck.CKA_LABEL))))

	for _, theirs := range other.find(nil) {
		f.ok(other.DestroyObject(theirs))
	}
	f.is(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(s.read(keys[0], ck.CKA_LABEL)))
	f.is(ck.CKR_OBJECT_HANDLE_INVALID, s.DestroyObject(keys[0]))
	f.ok(s.DestroyObject(keys[1])) // this looks like a second attempt after a lost answer
}

func TestASearchReturnsEachObjectOnce(t *testing.T) {
	f := newFixture(t)
	s, large := f.user(), ck.Template{ck.CKA_VALUE: make([]byte, 60<<10)} // ten of them fill a page
	var all []uint64
	for range 12 {
		all = append(all, must(s.newData(inToken, large)))
	}
	all = append(all, must(s.newData()))
	f.is(ck.CKR_OPERATION_NOT_INITIALIZED, errorOf(s.Find(1)))
	f.ok(s.FindInit(nil))
	f.is(ck.CKR_OPERATION_ACTIVE, s.FindInit(nil))
	require.Equal(t, [][]uint64{all[:5], all[5:], {}}, [][]uint64{must(s.Find(5)), must(s.Find(99)), must(s.Find(99))})
	f.ok(s.FindFinal())
	f.is(ck.CKR_OPERATION_NOT_INITIALIZED, s.FindFinal())

	for _, object := range all[11:] {
		require.Equal(t, []uint64{object}, s.find(ck.Template{ck.CKA_UNIQUE_ID: must(s.read(object, ck.CKA_UNIQUE_ID))}))
	}
}

func TestWhatARotationMeansForObjects(t *testing.T) {
	f := newFixture(t)
	s, ecdsa := f.user(), named("CKM_ECDSA_SHA256")
	held, stored := must(s.newKey()), must(s.newKey(inToken, label("stored")))
	verifier, signer := s.newPair(inToken)
	fromHeld, fromStored := must(s.encrypt(held)), must(s.encrypt(stored))
	f.rotate(order.Online, fsm.StateComplete)
	require.Equal(t, fromHeld, must(s.encrypt(held)))

	f.rotate(order.Restricted, fsm.StateRewrapping)
	f.is(ck.CKR_IBM_READONLY, errorOf(s.newKey(inToken)))
	require.Equal(t, "stored", string(must(s.read(stored, ck.CKA_LABEL))))

	f.AdvanceTo(fsm.StateComplete)
	require.Equal(t, fromStored, must(s.encrypt(stored)))
	f.ok(s.Init(ck.Verify, ecdsa, verifier))
	f.ok(errorOf(s.part(ck.Verify, module.Part{Data: block, Signature: must(s.whole(ck.Sign, ecdsa, signer, block))})))
	_, err := s.encrypt(held)
	f.is(ck.CKR_IBM_WKID_MISMATCH, err)
	require.ErrorContains(t, err, "make the key again")
}
