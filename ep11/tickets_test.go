package ep11_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

func (f fixture) loggedInRenewably(pin []byte) fixture {
	f.t.Helper()
	ticket, err := f.LoginRenewable(f.ctx, f.caller, ep11.Login{Token: f.login.Token}, ck.NormalUser, pin, kms.NewID())
	f.check(err)
	return f.withTicket(ticket)
}

// withoutBearerToken returns the fixture with a caller that no rotation signs out.
func (f fixture) withoutBearerToken() fixture {
	f.caller.Token, f.caller.TakesAPIKey = f.cluster.APIKey, true
	return f
}

func afterABreakIn(o *order.Order) { o.RetiredKey = order.AfterBreakIn }

func TestRenewableTicketEndsTwelveHoursAfterARotation(t *testing.T) {
	f := newFixture(t).withoutBearerToken()
	key, renewable := f.store(f.heldKey(), nil), f.loggedInRenewably(userPIN)
	f.rotateUntil(fsm.StateComplete, nil)
	newer := f.loggedInRenewably(userPIN)
	f.clock.Add(int64(11 * time.Hour))
	f.expect("after 11 hours", renewable.useKey(key), nil)
	f.clock.Add(int64(time.Hour))
	f.expect("after 12 hours", renewable.useKey(key), ck.CKR_USER_NOT_LOGGED_IN)
	f.expect("a ticket from after the rotation", newer.useKey(key), nil)
	f.expect("a lasting ticket", f.useKey(key), nil)
	f.expect("a renewal without the PIN", second(f.LoginRenewable(f.ctx, f.caller, newer.login, ck.NormalUser, otherPIN, kms.NewID())), ck.CKR_PIN_INCORRECT)
	f.expect("a renewal", second(f.LoginRenewable(f.ctx, f.caller, renewable.login, ck.NormalUser, userPIN, kms.NewID())), nil)
	if tokens, err := f.Tokens(f.ctx, f.caller); err != nil || tokens[0].User.AttemptsLeft != ck.MaxPINAttempts-1 {
		t.Errorf("a renewal must not forget the wrong attempt: %+v (%v)", tokens, err)
	}
}

// The same PIN with the same request id has the same lasting ticket, so the test knows the ticket
// that somebody with the record key would compute.
func TestLastingTicketIsInvalidUntilSomebodyAsksForOne(t *testing.T) {
	f := newFixture(t)
	key := f.store(f.heldKey(), nil)
	f.check(second(f.SetPIN(f.ctx, f.caller, f.login.Token, ck.NormalUser, userPIN, ep11.PINChange{Request: kms.NewID(), New: otherPIN})))
	f.check(second(f.SetPIN(f.ctx, f.caller, f.login.Token, ck.NormalUser, otherPIN, ep11.PINChange{Request: f.token, New: userPIN, Renewable: true})))
	f.expect("a computed ticket", f.useKey(key), ck.CKR_USER_NOT_LOGGED_IN)
	f.loggedIn(ck.NormalUser, userPIN)
	f.expect("the same ticket after a login", f.useKey(key), nil)
}

func TestBreakInEndsLoginsAndKeepsPINs(t *testing.T) {
	f := newFixture(t).withoutBearerToken()
	key, renewable, idle := f.store(f.heldKey(), nil), f.loggedInRenewably(userPIN), f.inNewToken("idle")
	read := func() (hash []byte, recordKeys int) {
		view := f.cluster.View()
		defer view.Close()
		token, _ := view.VaultRecord(idle.token)
		record, err := view.Key(fsm.SystemKeyID("record-authentication-key"))
		f.check(err)
		var body struct {
			PINs []map[int]any `cbor:"2,keyasint"`
		}
		f.check(cbor.Unmarshal(token.Body, &body))
		return body.PINs[ck.NormalUser][2].([]byte), len(record.Versions)
	}
	for range 2 {
		before, _ := read()
		f.rotateUntil(fsm.StateComplete, afterABreakIn)
		f.expect("a lasting ticket", f.useKey(key), ck.CKR_USER_NOT_LOGGED_IN)
		f.expect("a renewable ticket", renewable.useKey(key), ck.CKR_USER_NOT_LOGGED_IN)
		f, renewable = f.loggedIn(ck.NormalUser, userPIN), f.loggedInRenewably(userPIN)
		f.check(f.kms.ReplaceOwnKeys(f.ctx, f.RehashPINs), f.useKey(key), renewable.useKey(key))
		if after, _ := read(); bytes.Equal(before, after) {
			t.Error("a token that nobody uses keeps the hashes under the old record key")
		}
	}
	f.expect("a wrong PIN", idle.tryPIN(otherPIN), ck.CKR_PIN_INCORRECT)
	f.check(f.DeleteToken(f.ctx, f.caller, f.login.Token, true))
	for user, pin := range map[ck.User][]byte{ck.SecurityOfficer: officerPIN, ck.NormalUser: userPIN} {
		f.check(second(f.SetPIN(f.ctx, f.caller, "idle", user, pin, ep11.PINChange{Request: kms.NewID(), New: otherPIN})), f.kms.ReplaceOwnKeys(f.ctx))
	}
	if _, versions := read(); versions != 1 {
		t.Errorf("all PINs are new, and the record key has %d versions", versions)
	}
}
