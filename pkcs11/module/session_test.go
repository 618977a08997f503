package module_test

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/pkcs11/module"
	"tumbler/tests/fixtures/testtoken"
)

func TestTheSessionsOfATokenShareOneLoginUntilTheLastIsClosed(t *testing.T) {
	f := newFixture(t)
	p := f.start()
	writer, reader := p.open(0, true), p.open(0, false)
	f.is(ck.CKR_USER_NOT_LOGGED_IN, writer.Logout())
	f.is(ck.CKR_USER_TYPE_INVALID, writer.Login(9, userPIN))
	f.is(ck.CKR_PIN_INCORRECT, writer.Login(ck.NormalUser, officerPIN))
	f.is(ck.CKR_SESSION_READ_ONLY_EXISTS, writer.Login(ck.SecurityOfficer, officerPIN))
	f.ok(writer.Login(ck.NormalUser, userPIN))
	f.is(ck.CKR_USER_ALREADY_LOGGED_IN, reader.Login(ck.NormalUser, userPIN))
	f.is(ck.CKR_USER_ANOTHER_ALREADY_LOGGED_IN, reader.Login(ck.SecurityOfficer, officerPIN))
	info := must(p.TokenInfo(writer.Slot()))
	require.Equal(t, []int{2, 1}, []int{info.Sessions, info.ReadWriteSessions})

	f.ok(writer.Close())
	f.is(ck.CKR_SESSION_HANDLE_INVALID, writer.call(writer.Logout))
	require.True(t, reader.IsLoggedIn(ck.NormalUser))
	f.ok(reader.Close())
	next := p.open(0, true)
	require.NotContains(t, []uint64{writer.handle, reader.handle}, next.handle)
	f.ok(next.Login(ck.SecurityOfficer, officerPIN))
	f.is(ck.CKR_SESSION_READ_WRITE_SO_EXISTS, errorOf(p.OpenSession(next.Slot(), false)))
}

func TestTwoTokensOfAProcessShareNothing(t *testing.T) {
	f := newFixture(t)
	testtoken.New(t, f.Cluster, "second")
	p := f.start()
	first, second := p.open(0, true), p.open(1, true)
	f.ok(first.Login(ck.NormalUser, userPIN), second.Login(ck.NormalUser, userPIN))
	keys := []uint64{must(first.newKey()), must(first.newKey(public)), must(first.newKey(inToken)), must(first.newKey(inToken, public))}
	require.Empty(t, second.find(nil))
	for _, key := range keys {
		f.is(ck.CKR_KEY_HANDLE_INVALID, errorOf(second.encrypt(key)))
		f.is(ck.CKR_OBJECT_HANDLE_INVALID, errorOf(second.CopyObject(key, nil)))
		f.is(ck.CKR_OBJECT_HANDLE_INVALID, second.DestroyObject(key))
	}

	f.ok(second.Logout(), p.CloseAllSessions(second.Slot()), p.InitToken(second.Slot(), officerPIN, "second"))
	require.Equal(t, 1, p.OpenSessions())
	for _, key := range keys {
		f.ok(errorOf(first.encrypt(key)))
	}
}

func TestASessionObjectStaysInItsProcessAndEndsWithItsSession(t *testing.T) {
	f := newFixture(t)
	maker := f.user()
	sibling := maker.process.open(0, false)
	held, stored, own := must(maker.newKey()), must(maker.newKey(inToken)), must(sibling.newKey())
	require.Equal(t, []uint64{held, stored, own}, sibling.find(nil))
	require.Len(t, f.user().find(nil), 1)
	f.ok(errorOf(sibling.encrypt(held)), maker.Close())
	require.Equal(t, []uint64{stored, own}, sibling.find(nil))
}

func TestLogoutEndsThePrivateHandlesForGood(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	held, stored := must(s.newKey()), must(s.newKey(inToken))
	stay := []uint64{must(s.newKey(public)), must(s.newKey(inToken, public))}
	ciphertext := must(s.encrypt(stored))
	f.ok(s.Logout())
	require.Equal(t, stay, s.find(nil))

	f.ok(s.Login(ck.NormalUser, userPIN))
	again := s.find(ck.Template{ck.CKA_PRIVATE: yes})
	require.Len(t, again, 1)
	require.Equal(t, ciphertext, must(s.encrypt(again[0])))
	f.is(ck.CKR_KEY_HANDLE_INVALID, errorOf(s.encrypt(held)))
	f.is(ck.CKR_KEY_HANDLE_INVALID, errorOf(s.encrypt(stored)))
}

func TestANewPINEndsTheLoginsOfOtherProcesses(t *testing.T) {
	f := newFixture(t)
	s, other, newPIN := f.user(), f.user(), []byte("another PIN")
	key, held := must(s.newKey(inToken)), must(other.newKey())
	theirs := other.find(inToken)[0]
	f.is(ck.CKR_SESSION_READ_ONLY, s.process.open(0, false).SetPIN(userPIN, newPIN))
	f.is(ck.CKR_PIN_INCORRECT, s.SetPIN(officerPIN, newPIN))
	f.ok(errorOf(other.encrypt(theirs)), s.SetPIN(userPIN, newPIN), errorOf(s.encrypt(key)))

	f.is(ck.CKR_USER_NOT_LOGGED_IN, errorOf(other.encrypt(theirs)))
	f.is(ck.CKR_KEY_HANDLE_INVALID, errorOf(other.encrypt(held)))
	f.ok(other.Login(ck.NormalUser, newPIN), errorOf(other.encrypt(theirs)))
}

func TestThreadsRenewALoginWithTheNewestPIN(t *testing.T) {
	f := newFixture(t)
	s := f.user()
	key := must(s.newKey(inToken))
	want := must(s.encrypt(key))
	f.ok(s.SetPIN(userPIN, []byte("another PIN")))
	f.rotate(order.Online, fsm.StateComplete)
	f.ahead.Add(int64(13 * time.Hour))

	var threads sync.WaitGroup
	got, errs := make([][]byte, 8), make([]error, 8)
	for i := range got {
		own := s.process.open(0, false)
		threads.Go(func() { got[i], errs[i] = own.encrypt(key) })
	}
	threads.Wait()
	f.ok(errs...)
	for _, ciphertext := range got {
		require.Equal(t, want, ciphertext)
	}
}

func TestAKeyCanAskForThePINAtEachUse(t *testing.T) {
	f := newFixture(t)
	const contextSpecific ck.User = 2
	s, ecdsa, part := f.user(), named("CKM_ECDSA_SHA256"), module.Part{Data: block}
	f.is(ck.CKR_OPERATION_NOT_INITIALIZED, s.Login(contextSpecific, userPIN))
	for _, where := range []ck.Template{nil, inToken} {
		_, key := s.newPair(where, ck.Template{ck.CKA_SIGN: yes, ck.CKA_ALWAYS_AUTHENTICATE: yes})
		f.ok(s.Init(ck.Sign, ecdsa, key), s.Login(contextSpecific, userPIN), errorOf(s.part(ck.Sign, part)))

		f.ok(s.Init(ck.Sign, ecdsa, key))
		f.is(ck.CKR_PIN_INCORRECT, s.Login(contextSpecific, officerPIN))
		f.is(ck.CKR_USER_NOT_LOGGED_IN, errorOf(s.part(ck.Sign, part)))

		f.ok(s.Init(ck.Sign, ecdsa, key), s.Login(contextSpecific, userPIN), s.Logout(), s.Login(ck.NormalUser, userPIN))
		f.is(ck.CKR_USER_NOT_LOGGED_IN, errorOf(s.part(ck.Sign, part)))
	}
}
