package keymove

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

// Token is a side that stores its objects, with its user logged in.
type Token struct {
	Side
	// Close ends the sessions, and with them all temporary objects.
	Close func()

	find func() ([]Object, error)
}

// Objects lists the stored objects. Those of a source need Describe.
func (t *Token) Objects(ctx context.Context) (all []Object, err error) {
	err = t.patiently(ctx, func() (err error) {
		all, err = t.find()
		return err
	})
	return all, err
}

// Describe reads the attributes of an object of a source.
func (t *Token) Describe(ctx context.Context, o *Object) error {
	err := t.read(ctx, o, ck.CKA_CLASS)
	if err == nil && o.Attributes.IsKey() {
		err = t.read(ctx, o, ck.CKA_KEY_TYPE)
	}
	if err != nil {
		return err
	}
	return t.read(ctx, o, o.wanted()...)
}

// IsPartOfToken reports whether the object describes its token, and holds nothing of a user.
func (o Object) IsPartOfToken() bool {
	const hardwareFeature, mechanism, profile = 5, 7, 9
	return slices.ContainsFunc([]ck.Class{hardwareFeature, mechanism, profile}, o.is)
}

// ownToken is a token of this cluster, which it reaches with the code of the PKCS #11 module.
type ownToken struct {
	module   *module.Module
	sessions chan uint64
}

// OpenTarget logs in to a token of this cluster.
func OpenTarget(ctx context.Context, config client.Config, label, pin string, onWait func(error)) (*Token, error) {
	config.Tokens = []string{label}
	m, err := module.New(config, func(string) {})
	if err != nil {
		return nil, err
	}
	own := &ownToken{m, make(chan uint64, AtOnce)}
	t := &Token{Side: Side{OnWait: onWait, device: own, isTarget: true}, Close: m.Close, find: own.find}
	if err = t.patiently(ctx, func() error { return own.logIn(label, pin) }); err == nil {
		err = t.Connect(ctx)
	}
	if err != nil {
		m.Close()
		return nil, err
	}
	return t, nil
}

func (t *ownToken) logIn(label, pin string) error {
	slots, err := t.module.Slots(true)
	if err != nil {
		return err
	}
	if len(slots) == 0 || t.module.CheckSlot(slots[0]) != nil {
		return fmt.Errorf("it has no token %q, or your API key has no role for it. `tumbler pkcs11 token create` makes one", label)
	}
	for len(t.sessions) < AtOnce {
		session, err := t.module.OpenSession(slots[0], true)
		if err != nil {
			return err
		}
		t.sessions <- session
	}
	return t.inSession(func(s *module.Session) error { return s.Login(ck.NormalUser, []byte(pin)) })
}

func (t *ownToken) inSession(f func(*module.Session) error) error {
	session := <-t.sessions
	defer func() { t.sessions <- session }()
	return t.module.InSession(session, f)
}

func (t *ownToken) find() (all []Object, err error) {
	err = t.inSession(func(s *module.Session) error {
		if err := s.FindInit(ck.Template{ck.CKA_TOKEN: yes}); err != nil {
			return err
		}
		defer func() { _ = s.FindFinal() }() // it fails only without a search
		handles, err := s.Find(math.MaxInt32)
		all = make([]Object, len(handles))
		for n := 0; n < len(all) && err == nil; n++ {
			all[n].handle = handles[n]
			all[n].Attributes, err = s.Attributes(handles[n], false)
		}
		return err
	})
	return all, err
}

func (t *ownToken) mechanisms(context.Context) ([]uint64, error) {
	return t.module.Mechanisms(true), nil
}

func (t *ownToken) discard(o Object) {
	_ = t.inSession(func(s *module.Session) error { return s.DestroyObject(o.handle) })
}

func (t *ownToken) do(_ context.Context, c call) (a answer, err error) {
	out := &module.Buffer{Room: make([]byte, 1024)} // no proof has a longer result
	err = t.inSession(func(s *module.Session) (err error) {
		switch made := &a.object.handle; c.function {
		case create:
			*made, err = s.CreateObject(c.template)
		case ck.Generate:
			*made, err = s.GenerateKey(c.mechanism, c.template)
		case ck.GenerateKeyPair:
			var pair []uint64
			if pair, err = s.GenerateKeyPair(c.mechanism, c.public, c.template); err == nil {
				*made, err = pair[1], s.DestroyObject(pair[0])
			}
		case ck.Unwrap:
			*made, err = s.UnwrapKey(c.mechanism, c.key.handle, c.data, c.template)
		case ck.Derive:
			*made, _, err = s.DeriveKey(c.mechanism, c.key.handle, c.template)
		case ck.Wrap:
			return s.WrapKey(c.mechanism, c.key.handle, c.subject.handle, out)
		case ck.Encrypt, ck.Decrypt, ck.Sign, ck.Verify, ck.Digest:
			if err := s.Init(c.function, c.mechanism, c.key.handle); err != nil {
				return err
			}
			return s.Process(c.function, module.Part{Data: c.data, Signature: c.signature, Whole: true, Output: out})
		default:
			return errors.ErrUnsupported
		}
		if err == nil {
			a.object.Attributes, err = s.Attributes(a.object.handle, false)
		}
		return err
	})
	if err == nil {
		a.data = out.Room[:out.Size]
	}
	return a, err
}
