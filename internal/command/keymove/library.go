//go:build cgo

package keymove

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	p11 "github.com/miekg/pkcs11"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// library is a token of any vendor. Its sessions are read-only if the token allows that, so that
// the token itself keeps its objects from changing.
type library struct {
	*p11.Ctx
	slot     uint
	pin      string
	sessions chan p11.SessionHandle

	// A key with CKA_ALWAYS_AUTHENTICATE may have a PIN of its own, whose attempts the token
	// counts.
	keyPIN        sync.Mutex
	keyPINRefused error
}

// OpenSource logs in to a token of the PKCS #11 library at path. label may be "" if the library has
// one token. It tries the PIN only once, since a token counts wrong ones.
func OpenSource(ctx context.Context, path, label string, pin func(isRequired bool) (string, error), onWait func(error)) (*Token, error) {
	l := &library{Ctx: p11.New(path), sessions: make(chan p11.SessionHandle, AtOnce)}
	if l.Ctx == nil {
		return nil, fmt.Errorf("%s is missing, or is no PKCS #11 library for this machine", path)
	}
	if err := l.Initialize(); err != nil {
		return nil, fmt.Errorf("starting %s: %w. Check the library's own configuration", path, withCode(err))
	}
	t := &Token{Side: Side{OnWait: onWait, device: l}, find: l.find, Close: func() {
		_, _ = l.CloseAllSessions(l.slot), l.Finalize() // the end of the process ends the sessions too
	}}
	err := l.logIn(label, pin)
	if err == nil {
		err = t.Connect(ctx)
	}
	if err != nil {
		t.Close()
		return nil, err
	}
	return t, nil
}

// chooseToken sets the slot, and returns the token's flags.
func (l *library) chooseToken(label string) (flags uint, err error) {
	slots, err := l.GetSlotList(true)
	if err != nil {
		return 0, fmt.Errorf("listing the tokens of the source: %w", withCode(err))
	}
	labels, found := []string{}, 0
	for _, slot := range slots {
		info, err := l.GetTokenInfo(slot)
		name, number := strings.TrimRight(info.Label, " \x00"), fmt.Sprint("slot:", slot)
		if err != nil || info.Flags&p11.CKF_TOKEN_INITIALIZED == 0 && name == "" {
			continue
		}
		if labels = append(labels, fmt.Sprintf("%q (%s)", name, number)); slices.Contains([]string{"", name, number}, label) {
			l.slot, flags, found = slot, info.Flags, found+1
		}
	}
	switch {
	case len(labels) == 0:
		return 0, errors.New("the library of the source shows no token: check its own configuration")
	case found != 1:
		return 0, fmt.Errorf("--from-token must name exactly one token of the source: %s", strings.Join(labels, ", "))
	}
	return flags, nil
}

func (l *library) logIn(label string, pin func(isRequired bool) (string, error)) error {
	flags, err := l.chooseToken(label)
	isRequired, hasPINPad := flags&p11.CKF_LOGIN_REQUIRED != 0, flags&p11.CKF_PROTECTED_AUTHENTICATION_PATH != 0
	if err == nil && !hasPINPad {
		l.pin, err = pin(isRequired)
	}
	if err != nil {
		return err
	}
	for range AtOnce { // a small token has fewer
		var session p11.SessionHandle
		if session, err = l.OpenSession(l.slot, p11.CKF_SERIAL_SESSION); err == nil {
			l.sessions <- session
		}
	}
	if len(l.sessions) > 0 {
		if !isRequired && !hasPINPad && l.pin == "" {
			return nil
		}
		err = l.inSession(func(s p11.SessionHandle) error { return l.Login(s, p11.CKU_USER, l.pin) })
	}
	if err != nil && !errors.Is(err, ck.CKR_USER_ALREADY_LOGGED_IN) {
		return fmt.Errorf("logging in to the token of the source: %w", withCode(err))
	}
	return nil
}

func (l *library) inSession(f func(p11.SessionHandle) error) error {
	session := <-l.sessions
	defer func() { l.sessions <- session }()
	err := withCode(f(session))
	if errors.Is(err, ck.CKR_SESSION_READ_ONLY) { // some tokens say that of session objects too
		if writable, failed := l.OpenSession(l.slot, p11.CKF_SERIAL_SESSION|p11.CKF_RW_SESSION); failed == nil {
			session = writable
			return withCode(f(session))
		}
	}
	return err
}

func withCode(err error) error {
	number, ok := errors.AsType[p11.Error](err)
	if code := ck.Code(number); ok && strings.HasPrefix(code.String(), "CKR_") {
		return code
	} else if ok {
		return code.With("%v", err)
	}
	return err
}

func (l *library) find() (all []Object, err error) {
	err = l.inSession(func(s p11.SessionHandle) error {
		if err := l.FindObjectsInit(s, native(ck.Template{ck.CKA_TOKEN: yes})); err != nil {
			return err
		}
		defer func() { _ = l.FindObjectsFinal(s) }() // the next call would fail too
		for len(all) <= MaxObjects {
			handles, _, err := l.FindObjects(s, 100)
			if err != nil || len(handles) == 0 {
				return err
			}
			for _, handle := range handles {
				all = append(all, Object{handle: uint64(handle)})
			}
		}
		return fmt.Errorf("its token has more than %d objects, which is the limit of a token here", MaxObjects)
	})
	return all, err
}

func (l *library) mechanisms(context.Context) (all []uint64, err error) {
	list, err := l.GetMechanismList(l.slot)
	for _, m := range list {
		all = append(all, uint64(m.Mechanism))
	}
	return all, withCode(err)
}

func (l *library) discard(o Object) {
	_ = l.inSession(func(s p11.SessionHandle) error { return l.DestroyObject(s, p11.ObjectHandle(o.handle)) })
}

func (l *library) do(_ context.Context, c call) (a answer, err error) {
	parameter := parameterOf(c.mechanism)
	if gcm, ok := parameter.(*p11.GCMParams); ok {
		defer gcm.Free()
	}
	m, key := []*p11.Mechanism{p11.NewMechanism(uint(c.mechanism.Type), parameter)}, p11.ObjectHandle(c.key.handle)
	var made p11.ObjectHandle
	err = l.inSession(func(s p11.SessionHandle) (err error) {
		switch c.function {
		case readAttributes:
			var got []*p11.Attribute
			got, err = l.GetAttributeValue(s, key, native(c.template))
			a.object.Attributes = portable(got)
		case ping:
			_, err = l.GenerateRandom(s, 8)
		case create:
			made, err = l.CreateObject(s, native(c.template))
		case ck.Generate:
			made, err = l.GenerateKey(s, m, native(c.template))
		case ck.Unwrap:
			made, err = l.UnwrapKey(s, m, key, c.data, native(c.template))
		case ck.Derive:
			made, err = l.DeriveKey(s, m, key, native(c.template))
		case ck.Wrap:
			a.data, err = l.WrapKey(s, m, key, p11.ObjectHandle(c.subject.handle))
		case ck.Encrypt:
			a.data, err = l.operate(s, c, func() error { return l.EncryptInit(s, m, key) }, l.Encrypt)
		case ck.Decrypt:
			a.data, err = l.operate(s, c, func() error { return l.DecryptInit(s, m, key) }, l.Decrypt)
		case ck.Sign:
			a.data, err = l.operate(s, c, func() error { return l.SignInit(s, m, key) }, l.Sign)
		case ck.Verify:
			if err = l.VerifyInit(s, m, key); err == nil {
				err = l.Verify(s, c.data, c.signature)
			}
		case ck.GenerateKeyPair, ck.Digest:
			err = errors.ErrUnsupported
		}
		return err
	})
	a.object.handle = uint64(made)
	return a, err
}

// operate begins and finishes an operation, with the PIN in between if the key demands that.
func (l *library) operate(s p11.SessionHandle, c call, begin func() error, finish func(p11.SessionHandle, []byte) ([]byte, error)) ([]byte, error) {
	needsPIN := c.key.Attributes.Is(ck.CKA_ALWAYS_AUTHENTICATE)
	if needsPIN {
		l.keyPIN.Lock()
		defer l.keyPIN.Unlock()
		if l.keyPINRefused != nil {
			return nil, l.keyPINRefused
		}
	}
	if err := begin(); err != nil {
		return nil, err
	}
	if needsPIN {
		if err := l.Login(s, p11.CKU_CONTEXT_SPECIFIC, l.pin); err != nil {
			_, _ = finish(s, c.data) // that ends the operation
			l.keyPINRefused = ck.CKR_FUNCTION_REJECTED.With("a key with CKA_ALWAYS_AUTHENTICATE has refused the user's PIN (%v), and each run uses up one attempt", withCode(err))
			return nil, l.keyPINRefused
		}
	}
	return finish(s, c.data)
}

// parameterOf returns a mechanism's parameter in a form that the library takes.
func parameterOf(m ck.Mechanism) any {
	switch row, _ := mechanism.Find(m.Type); {
	case row.Parameter == mechanism.OAEPParameter:
		return p11.NewOAEPParams(uint(m.Hash), uint(m.MGF), p11.CKZ_DATA_SPECIFIED, nil)
	case row.Parameter == mechanism.PSSParameter:
		return p11.NewPSSParams(uint(m.Hash), uint(m.MGF), uint(m.Size))
	case row.Parameter == mechanism.GCMParameter:
		return p11.NewGCMParams(m.Value, nil, int(m.Size))
	case row.Parameter == mechanism.CTRParameter:
		return append(p11.NewAttribute(0, uint(m.Size)).Value, m.Value...)
	case row.Parameter == mechanism.ECDHParameter:
		return p11.NewECDH1DeriveParams(uint(m.KDF), nil, m.Value)
	case len(m.Value) > 0:
		return m.Value
	}
	return nil
}

// native returns a template with the numbers of this machine.
func native(t ck.Template) (all []*p11.Attribute) {
	for _, a := range t.Sorted() {
		var value any = t[a]
		if a.Kind() == ck.KindNumber {
			value = uint(t.Number(a))
		}
		all = append(all, p11.NewAttribute(uint(a), value))
	}
	return all
}

// portable is the reverse of native. It leaves out what the token has not given.
func portable(all []*p11.Attribute) ck.Template {
	const numberSize = strconv.IntSize / 8
	t := ck.Template{}
	for _, got := range all {
		switch a, value := ck.Attribute(got.Type), got.Value; {
		case len(value) == 0:
		case a.Kind() == ck.KindBool:
			t[a] = ck.Bool(value[0] != 0)
		case a.Kind() == ck.KindTemplate: // its values lie behind pointers, which package p11 does not follow
			t[a] = unreadTemplate
		case a.Kind() == ck.KindNumber, a.Kind() == ck.KindNumbers:
			for number := range slices.Chunk(value, numberSize) {
				if len(number) == 8 {
					t[a] = append(t[a], ck.Number(binary.NativeEndian.Uint64(number))...)
				} else if len(number) == 4 {
					t[a] = append(t[a], ck.Number(uint64(binary.NativeEndian.Uint32(number)))...)
				}
			}
		default:
			t[a] = value
		}
	}
	return t
}
