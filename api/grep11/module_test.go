package grep11_test

import (
	"os"
	"testing"
	"time"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

// This test of the module is here because it must move the cluster's clock.
func TestModuleLogsInAgainByItself(t *testing.T) {
	f, id, pin := newFixture(t), kms.NewID(), []byte("secret")
	answer[wire.Empty](f, "Tokens.CreateToken", &wire.InitTokenRequest{ID: id[:], Label: "t", OfficerPIN: pin})
	ca, err := os.ReadFile(f.ca.Issue("tumbler://node/2").CA)
	m, failed := module.New(client.Config{Nodes: []string{f.address}, CA: string(ca), APIKey: client.APIKey{Secret: f.apiKey}, Timeout: time.Minute}, func(string) {})
	f.check(err, failed)
	defer m.Close()
	slots, err := m.Slots(true)
	f.check(err)
	session, err := m.OpenSession(slots[0], true)
	f.check(err, m.InSession(session, func(s *module.Session) error {
		f.check(s.Login(ck.SecurityOfficer, pin), s.InitPIN(pin), s.Logout())
		return s.Login(ck.NormalUser, pin)
	}))
	var key uint64
	generate := func() error {
		return m.InSession(session, func(s *module.Session) (err error) {
			key, err = s.GenerateKey(ck.Mechanism{Type: mechanism.Number("CKM_AES_KEY_GEN")}, ck.Template{ck.CKA_TOKEN: ck.Bool(true), ck.CKA_VALUE_LEN: ck.Number(32)})
			return err
		})
	}
	encrypt := func() error {
		f.check(m.InSession(session, func(s *module.Session) error {
			return s.Init(ck.Encrypt, ck.Mechanism{Type: mechanism.Number("CKM_AES_ECB")}, key)
		}))
		return m.InSession(session, func(s *module.Session) error { return s.Process(ck.Encrypt, module.Part{Data: make([]byte, 16)}) })
	}
	for retired, wait := range map[order.RetiredKeyPolicy]time.Duration{order.Keep: 13 * time.Hour, order.AfterBreakIn: 0} {
		for _, call := range []func() error{generate, encrypt} {
			f.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = retired })
			f.cluster.AdvanceTo(fsm.StateComplete)
			f.clock.Add(int64(wait))
			f.check(call())
		}
	}

	f, request := f.withAPIKey(f.apiKey), kms.NewID()
	answer[wire.Session](f, "Tokens.SetPIN", &wire.PINRequest{Session: &wire.Session{Token: id[:]}, User: uint64(ck.NormalUser), PIN: pin, NewPIN: []byte("another"), RequestID: request[:]})
	if err := encrypt(); ck.CodeOf(err) != ck.CKR_USER_NOT_LOGGED_IN {
		t.Errorf("after a change of the PIN: %v", err)
	}
	if left := answer[wire.TokenList](f, "Tokens.ListTokens", &wire.Empty{}).Tokens[0].UserAttemptsLeft; left != ck.MaxPINAttempts {
		t.Errorf("the module has tried the old PIN: %d attempts are left", left)
	}
}
