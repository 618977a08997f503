package module

import (
	"fmt"
	"sync"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// Session is a session with a token. All sessions of a process with one token share its login and
// its session objects.
type Session struct {
	ReadWrite bool

	module *Module
	slot   *slot

	mu         sync.Mutex // is held during each call, see Module.InSession
	operations map[ck.Function]*operation
	found      []uint64 // the handles that C_FindObjects has not returned yet; nil: no search is active
}

// OpenSession is C_OpenSession.
func (m *Module) OpenSession(slotID uint64, readWrite bool) (uint64, error) {
	s, err := m.slot(slotID, false)
	switch {
	case err != nil:
		return 0, err
	case s.token.Load() == nil:
		return 0, ck.CKR_TOKEN_NOT_RECOGNIZED.With("the token is not initialized")
	case !readWrite && s.login.Load().is(ck.SecurityOfficer):
		return 0, ck.CKR_SESSION_READ_WRITE_SO_EXISTS
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	handle := m.newHandle()
	m.sessions[handle] = &Session{ReadWrite: readWrite, module: m, slot: s, operations: map[ck.Function]*operation{}}
	return handle, nil
}

// OpenSessions returns the number of open sessions.
func (m *Module) OpenSessions() int {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return len(m.sessions)
}

// InSession calls f with a session. Calls in one session run one after the other. If f fails
// because a rotation has ended the login or a public session key, InSession calls it again with the
// new one.
func (m *Module) InSession(handle uint64, f func(*Session) error) error {
	m.mu.RLock()
	s := m.sessions[handle]
	m.mu.RUnlock()
	if s == nil {
		return ck.CKR_SESSION_HANDLE_INVALID
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for range 2 { // the login, and the key
		if err := f(s); !isRenewed(err) {
			return err
		}
	}
	return f(s)
}

// Close is C_CloseSession.
func (s *Session) Close() error {
	s.module.closeSessions(s.slot, func(other *Session) bool { return other == s })
	return nil
}

// CloseAllSessions is C_CloseAllSessions.
func (m *Module) CloseAllSessions(slotID uint64) error {
	s, err := m.slot(slotID, false)
	if err == nil {
		m.closeSessions(s, func(*Session) bool { return true })
	}
	return err
}

// closeSessions closes sessions of a slot, and destroys their objects. The login ends with the last
// session.
func (m *Module) closeSessions(in *slot, isClosed func(*Session) bool) {
	m.mu.Lock()
	left := 0
	for handle, s := range m.sessions {
		if s.slot == in && isClosed(s) {
			delete(m.sessions, handle)
		} else if s.slot == in {
			left++
		}
	}
	if left == 0 {
		in.login.Swap(nil).erase()
	}
	m.mu.Unlock()
	m.forget(func(o *object) bool { return o.slot == in && o.owner != nil && isClosed(o.owner) })
}

// Slot returns the id of the session's slot.
func (s *Session) Slot() uint64 { return s.slot.id }

// IsLoggedIn reports whether this user is logged in.
func (s *Session) IsLoggedIn(user ck.User) bool { return s.slot.login.Load().is(user) }

// callerFor returns the API key of a user.
func (m *Module) callerFor(user ck.User) *client.Caller {
	if user == ck.SecurityOfficer {
		return m.client.SO
	}
	return m.client.User
}

// withAdvice returns err. If the API key of the security officer lacks a role, it adds which
// setting has that key.
func withAdvice(user ck.User, err error) error {
	if user == ck.SecurityOfficer && ck.CodeOf(err) == ck.CKR_FUNCTION_REJECTED {
		return fmt.Errorf("%w. The setting `so` has the API key of the security officer: see `tumbler pkcs11 config --so-api-key-file`", err)
	}
	return err
}

// access is what a call needs to act as whoever was logged in when it began.
type access struct {
	*client.Caller
	session *wire.Session
	slot    *slot
	login   *login
	ticket  *ticket
}

func (s *Session) access() access {
	a := access{s.module.client.Anonymous, &wire.Session{Token: s.slot.token.Load().ID}, s.slot, s.slot.login.Load(), nil}
	if a.login != nil {
		a.ticket = a.login.ticket.Load()
		a.Caller, a.session.Ticket = s.module.callerFor(a.login.user), a.ticket.value
	}
	return a
}

// call is like client.Caller.Call.
func (a access) call(method string, in, out any) error {
	return a.renewIfRejected(a.Call(method, in, out))
}

// Login is C_Login.
func (s *Session) Login(user ck.User, pin []byte) error {
	if user == contextSpecific {
		return s.loginForOperation(pin)
	}
	s.slot.changing.Lock()
	defer s.slot.changing.Unlock()
	all, readWrite := s.module.countSessions(s.slot)
	switch a := s.access(); {
	case user != ck.SecurityOfficer && user != ck.NormalUser:
		return ck.CKR_USER_TYPE_INVALID
	case a.login.is(user):
		return ck.CKR_USER_ALREADY_LOGGED_IN
	case a.login != nil:
		return ck.CKR_USER_ANOTHER_ALREADY_LOGGED_IN
	case user == ck.SecurityOfficer && readWrite < all:
		return ck.CKR_SESSION_READ_ONLY_EXISTS
	default:
		var out wire.Session
		err := s.module.callerFor(user).Call(client.Tokens+"Login", &wire.PINRequest{Session: a.session, User: uint64(user), PIN: pin, RequestID: newID(), Renewable: true}, &out)
		if err == nil {
			s.slot.login.Store(newLogin(user, pin, out.Ticket))
		}
		return withAdvice(user, err)
	}
}

// Logout is C_Logout. It destroys the private session objects. The handles of private token objects
// stay invalid, also after the next login.
func (s *Session) Logout() error {
	ended := s.slot.login.Swap(nil)
	if ended == nil {
		return ck.CKR_USER_NOT_LOGGED_IN
	}
	ended.erase()
	s.module.forget(func(o *object) bool { return o.slot == s.slot && o.attributes.Is(ck.CKA_PRIVATE) })
	return nil
}

// InitPIN is C_InitPIN.
func (s *Session) InitPIN(pin []byte) error {
	a := s.access()
	if !a.login.is(ck.SecurityOfficer) {
		return ck.CKR_USER_NOT_LOGGED_IN
	}
	return a.call(client.Tokens+"InitPIN", &wire.PINRequest{Session: a.session, NewPIN: pin, RequestID: newID()}, &wire.Empty{})
}

// SetPIN is C_SetPIN. This process stays logged in, and all others must log in again.
func (s *Session) SetPIN(old, pin []byte) error {
	if !s.ReadWrite {
		return ck.CKR_SESSION_READ_ONLY
	}
	s.slot.changing.Lock()
	defer s.slot.changing.Unlock()
	a, user := s.access(), ck.NormalUser
	if a.login != nil {
		user = a.login.user
	}
	var out wire.Session
	err := s.module.callerFor(user).Call(client.Tokens+"SetPIN", &wire.PINRequest{Session: a.session, User: uint64(user), PIN: old, NewPIN: pin, RequestID: newID(), Renewable: true}, &out)
	if err == nil && a.login != nil {
		s.slot.login.Swap(newLogin(user, pin, out.Ticket)).erase()
	}
	return err
}

// Random is C_GenerateRandom.
func (s *Session) Random(into []byte) error {
	for len(into) > 0 {
		var out wire.GenerateRandomResponse
		if err := s.access().call(client.Crypto+"GenerateRandom", &wire.GenerateRandomRequest{Len: uint64(min(len(into), wire.MaxRandom))}, &out); err != nil {
			return err
		}
		into = into[copy(into, out.Rnd):]
	}
	return nil
}
