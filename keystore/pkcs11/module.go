//go:build cgo

package pkcs11

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/objects"

	p11 "github.com/miekg/pkcs11"
)

// modules has each *module by its path. PKCS #11 gives a process one instance of a library, and one
// login for each token, so all keystores share them.
var modules sync.Map

// module is a PKCS #11 library. It works for one key at a time.
type module struct {
	path  string
	users atomic.Int64 // open keystores

	busy    chan struct{} // held while the library is in use. It guards the fields below
	library *p11.Ctx      // nil until it is loaded
	started bool
	tokens  map[string]*token // those with a session, by label
	pins    map[string]*pins  // by the serial number and label of the token. They outlive the sessions
}

type store struct {
	module     *module
	label, pin string
	closed     atomic.Bool
}

func open(path, label, pin string) (keystore.Keystore, error) {
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return nil, fmt.Errorf("%w: this node cannot find the module's file: correct keystores.pkcs11_modules in its configuration", keystore.ErrConfiguration)
	}
	shared, _ := modules.LoadOrStore(path, &module{path: path, busy: make(chan struct{}, 1), tokens: map[string]*token{}, pins: map[string]*pins{}})
	s := &store{module: shared.(*module), label: label, pin: pin}
	s.module.users.Add(1)
	return s, nil
}

// run calls f when the library is free. Nothing can interrupt a call of the library, so f has a
// goroutine of its own, and may still run after run has returned.
func (m *module) run(ctx context.Context, f func() (keystore.Holding, error)) (keystore.Holding, error) {
	var h keystore.Holding
	done := make(chan error, 1)
	select {
	case m.busy <- struct{}{}:
		go func() {
			defer func() { <-m.busy }()
			var err error
			h, err = f()
			done <- err
		}()
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return h, err
	case <-ctx.Done():
		return keystore.Holding{}, fmt.Errorf("%w: waiting for the PKCS #11 module: %w", keystore.ErrUnreachable, ctx.Err())
	}
}

// use calls f with the token, after a login with this keystore's PIN.
func (s *store) use(ctx context.Context, f func(*token) (keystore.Holding, error)) (keystore.Holding, error) {
	return s.useAfter(ctx, func(t *token) error { return t.logIn(s.pin, unguarded) }, f)
}

// useAfter is like use, with another function for the login.
func (s *store) useAfter(ctx context.Context, logIn func(*token) error, f func(*token) (keystore.Holding, error)) (keystore.Holding, error) {
	m := s.module
	return m.run(ctx, func() (h keystore.Holding, err error) {
		t, err := m.token(s.label)
		if err == nil {
			err = logIn(t)
		}
		if err == nil {
			h, err = f(t)
		}
		if t != nil && isBroken(err) {
			m.closeToken(s.label)
		}
		if len(m.tokens) == 0 { // many libraries notice a new token, or connect to a device again, only when they start
			m.stop()
		}
		return h, err
	})
}

func (s *store) Ping(ctx context.Context) error {
	// A library can answer for an open session from its memory. A search and the token's state make
	// it ask the token.
	_, err := s.use(ctx, func(t *token) (h keystore.Holding, err error) {
		if _, err = t.find(ctx, p11.CKA_LABEL, "tumbler.ping"); err != nil {
			return h, err
		}
		return h, call(ctx, "reading the token's state", func() error {
			_, err := t.library.GetTokenInfo(t.slot)
			return err
		})
	})
	return err
}

func (s *store) Inspect(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	key.Versions = slices.Clone(key.Versions) // see run
	return s.use(ctx, func(t *token) (keystore.Holding, error) { return objects.Inspect(ctx, t, key) })
}

func (s *store) Apply(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	key.Versions = slices.Clone(key.Versions)
	return s.use(ctx, func(t *token) (keystore.Holding, error) { return objects.Apply(ctx, t, key) })
}

// closeTimeout is how long Close waits for the library.
const closeTimeout = 2 * time.Second

// Close stops the library if no other keystore uses it. A library that hangs stays as it is.
func (s *store) Close() error {
	if s.closed.Swap(true) || s.module.users.Add(-1) > 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_, err := s.module.run(ctx, func() (keystore.Holding, error) {
		if s.module.users.Load() == 0 {
			s.module.stop()
		}
		return keystore.Holding{}, nil
	})
	return err
}

func (m *module) start() error {
	if m.library == nil {
		if m.library = p11.New(m.path); m.library == nil {
			return fmt.Errorf("%w: the module is not a PKCS #11 library for this node's machine", keystore.ErrConfiguration)
		}
	}
	if !m.started {
		if err := m.library.Initialize(); err != nil {
			return fmt.Errorf("%w: starting the PKCS #11 module: %w", keystore.ErrUnreachable, err)
		}
		m.started = true
	}
	return nil
}

func (m *module) stop() {
	if m.started {
		_ = m.library.Finalize() // closes all sessions. If it fails, the next start says so
	}
	m.started = false
	clear(m.tokens)
}

func (m *module) closeToken(label string) {
	_ = m.library.CloseSession(m.tokens[label].session) // it may be gone already
	delete(m.tokens, label)
}

// token returns the token with a label, with a session that works.
func (m *module) token(label string) (*token, error) {
	if t := m.tokens[label]; t != nil {
		const userFunctions = 3 // CKS_RW_USER_FUNCTIONS
		info, err := m.library.GetSessionInfo(t.session)
		if err == nil && (t.pin == pinDigest{} || info.State == userFunctions) { // without its login, a session would find no key
			return t, nil
		}
		m.closeToken(label)
	}
	if err := m.start(); err != nil {
		return nil, err
	}
	slots, err := m.library.GetSlotList(true)
	if err != nil {
		return nil, fmt.Errorf("%w: listing the tokens: %w", keystore.ErrUnreachable, err)
	}
	var t *token
	for _, slot := range slots {
		info, err := m.library.GetTokenInfo(slot)
		if err != nil || info.Flags&p11.CKF_TOKEN_INITIALIZED == 0 || strings.TrimRight(info.Label, " \x00") != label {
			continue
		}
		if t != nil {
			return nil, fmt.Errorf("%w: several tokens have the label %q: give one of them another label", keystore.ErrConfiguration, label)
		}
		id := info.SerialNumber + " " + label
		if m.pins[id] == nil {
			m.pins[id] = &pins{accepted: map[pinDigest]bool{}}
		}
		t = &token{library: m.library, slot: slot, pins: m.pins[id]}
	}
	if t == nil {
		return nil, fmt.Errorf("%w: the module has no token with the label %q: connect the token, or correct the label", keystore.ErrUnreachable, label)
	}
	if t.session, err = m.library.OpenSession(t.slot, p11.CKF_SERIAL_SESSION|p11.CKF_RW_SESSION); err != nil {
		return nil, fmt.Errorf("%w: opening a session: %w", keystore.ErrUnreachable, err)
	}
	m.tokens[label] = t
	return t, nil
}

// is reports whether err has one of these return values of PKCS #11.
func is(err error, values ...p11.Error) bool {
	value, ok := errors.AsType[p11.Error](err)
	return ok && slices.Contains(values, value)
}

// isBroken reports whether err means that the token or the session is gone.
func isBroken(err error) bool {
	return is(err, p11.CKR_DEVICE_ERROR, p11.CKR_DEVICE_REMOVED, p11.CKR_TOKEN_NOT_PRESENT, p11.CKR_TOKEN_NOT_RECOGNIZED, p11.CKR_SLOT_ID_INVALID,
		p11.CKR_SESSION_CLOSED, p11.CKR_SESSION_HANDLE_INVALID, p11.CKR_USER_NOT_LOGGED_IN, p11.CKR_GENERAL_ERROR, p11.CKR_CRYPTOKI_NOT_INITIALIZED,
		p11.CKR_OPERATION_ACTIVE)
}

// call makes a call of the library, unless ctx has ended.
func call(ctx context.Context, what string, f func() error) error {
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %s: %w", keystore.ErrUnreachable, what, err)
	}
	switch err := f(); {
	case err == nil:
		return nil
	case isBroken(err):
		return fmt.Errorf("%w: %s: %w", keystore.ErrUnreachable, what, err)
	default:
		return fmt.Errorf("%s: %w", what, err)
	}
}
