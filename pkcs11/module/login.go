package module

import (
	"bytes"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// login says who is logged in to a token. Its ticket ends 12 hours after a rotation of the master
// key. So the module keeps the PIN until the login ends, and logs in again by itself.
type login struct {
	user     ck.User
	ticket   atomic.Pointer[ticket]
	renewing sync.Mutex

	mu  sync.Mutex
	pin []byte // nil: the login has ended
}

type ticket struct {
	value    []byte
	received time.Time
}

func newLogin(user ck.User, pin, value []byte) *login {
	l := &login{user: user, pin: bytes.Clone(pin)}
	l.ticket.Store(&ticket{value, time.Now()})
	return l
}

func (l *login) is(user ck.User) bool { return l != nil && l.user == user }

// erase erases the PIN of a login that has ended. l may be nil.
func (l *login) erase() {
	if l != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		clear(l.pin)
		l.pin = nil
	}
}

// copyOfPIN returns nil if the login has ended. The caller erases the copy.
func (l *login) copyOfPIN() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	return bytes.Clone(l.pin)
}

// renew logs in again, unless another thread has done so since the call began. If the PIN has
// changed, the cluster sees that from the old ticket, and counts no wrong attempt.
func (a access) renew() error {
	l := a.login
	l.renewing.Lock()
	defer l.renewing.Unlock()
	if l.ticket.Load() != a.ticket {
		return nil
	}
	pin := l.copyOfPIN()
	if pin == nil {
		return ck.CKR_USER_NOT_LOGGED_IN
	}
	defer clear(pin)
	var out wire.Session
	err := a.Call(client.Tokens+"Login", &wire.PINRequest{Session: a.session, User: uint64(l.user), PIN: pin, RequestID: newID(), Renewable: true}, &out)
	if err == nil {
		l.ticket.Store(&ticket{out.Ticket, time.Now()})
	} else if ck.CodeOf(err) == ck.CKR_PIN_INCORRECT {
		l.erase() // more attempts would lock the token
	}
	return err
}

// renewIfOld must come before an operation with several parts, which keeps its first ticket to the
// end. The ticket is then valid for at least 11 hours.
func (a access) renewIfOld() {
	if a.login != nil && a.ticket.isRenewable() && time.Since(a.ticket.received) > time.Hour {
		_ = a.renew() // the old ticket may still be valid
	}
}

// isRenewable reports whether the ticket can end with a rotation. Until the upgrade from release
// 0.1.0 is final, a cluster gives shorter tickets that do not, and may count a renewal as a wrong
// PIN.
func (t *ticket) isRenewable() bool {
	const lastingSize = 17
	return len(t.value) > lastingSize
}

// errRenewed means that a call has failed because of its ticket, and that there is a new one.
var errRenewed = renewedError{ck.CKR_USER_NOT_LOGGED_IN.With("a rotation of the master key has ended the login during the operation")}

// renewedError is an error whose cause the module has removed. Module.InSession repeats the call.
type renewedError struct{ error }

func isRenewed(err error) bool {
	_, ok := errors.AsType[renewedError](err)
	return ok
}

func (e renewedError) Unwrap() error { return e.error }

// renewIfRejected logs in again if err says that the cluster does not accept the ticket, and
// returns errRenewed. Otherwise it returns err.
//
// If the cluster refuses for good, the user's login ends, so that the application can log in again.
// The security officer stays logged in, since that role also gets this code for a private object.
func (a access) renewIfRejected(err error) error {
	if err == nil || a.login == nil || ck.CodeOf(err) != ck.CKR_USER_NOT_LOGGED_IN {
		return err
	}
	if a.ticket.isRenewable() {
		switch failed := a.renew(); {
		case failed == nil && !bytes.Equal(a.login.ticket.Load().value, a.ticket.value):
			return errRenewed
		case failed == nil: // the ticket is valid
			return err
		case slices.Contains([]ck.Code{ck.CKR_DEVICE_ERROR, ck.CKR_IBM_READONLY, ck.CKR_PIN_LOCKED}, ck.CodeOf(failed)):
			return failed // the next call tries again
		}
	}
	if a.login.is(ck.NormalUser) && a.slot.login.CompareAndSwap(a.login, nil) {
		a.login.erase()
	}
	return err
}

// contextSpecific is CKU_CONTEXT_SPECIFIC: the user, who gives the PIN again for one operation.
const contextSpecific ck.User = 2

// loginForOperation checks the PIN for the signature or decryption that has begun.
func (s *Session) loginForOperation(pin []byte) error {
	a, o := s.access(), s.operations[ck.Sign]
	if decryption := s.operations[ck.Decrypt]; decryption != nil && (o == nil || !o.lacksPIN(a)) {
		o = decryption
	}
	switch {
	case o == nil:
		return ck.CKR_OPERATION_NOT_INITIALIZED
	case !a.login.is(ck.NormalUser):
		return ck.CKR_USER_NOT_LOGGED_IN
	}
	request := &wire.PINRequest{Session: &wire.Session{Token: a.session.Token}, User: uint64(ck.NormalUser), PIN: pin, RequestID: newID(), Renewable: true}
	err := a.Call(client.Tokens+"Login", request, new(wire.Session))
	if err == nil {
		o.confirmedIn = a.login
	}
	return err
}

// lacksPIN reports whether the operation cannot go on before loginForOperation.
func (o *operation) lacksPIN(a access) bool {
	return o.key.attributes.Is(ck.CKA_ALWAYS_AUTHENTICATE) && (a.login == nil || o.confirmedIn != a.login)
}

// operateWithPIN is like client.Caller.Operate, for a key with CKA_ALWAYS_AUTHENTICATE.
func (a access) operateWithPIN(step *wire.Operation) (*wire.Result, error) {
	pin, out := a.login.copyOfPIN(), new(wire.Result)
	if pin == nil {
		return nil, ck.CKR_USER_NOT_LOGGED_IN
	}
	defer clear(pin)
	return out, a.Call(client.Tokens+"OperateWithPIN", &wire.OperationWithPIN{Session: a.session, PIN: pin, RequestID: newID(), Operation: step}, out)
}
