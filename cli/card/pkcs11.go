//go:build cgo

package card

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/miekg/pkcs11"

	"tumbler/label"
)

// readers has the loaded libraries by path, and the open cards by slot.
type readers struct {
	ask     Prompter
	modules map[string]*pkcs11.Ctx
	cards   map[slot]*token
}

type slot struct {
	module string
	id     uint
}

// New returns a Sessions without open cards.
func New(ask Prompter) (Sessions, error) {
	return &readers{ask, map[string]*pkcs11.Ctx{}, map[slot]*token{}}, nil
}

func (r *readers) Close() error {
	var errs []error
	for _, c := range r.cards {
		errs = append(errs, c.ctx.CloseSession(c.session))
	}
	for _, path := range slices.Sorted(maps.Keys(r.modules)) {
		errs = append(errs, r.modules[path].Finalize())
		r.modules[path].Destroy()
	}
	clear(r.cards)
	clear(r.modules)
	return errors.Join(errs...)
}

// module returns the PKCS #11 library at a path. It loads each library only once.
func (r *readers) module(path string) (*pkcs11.Ctx, error) {
	if ctx := r.modules[path]; ctx != nil {
		return ctx, nil
	}
	if _, err := os.Stat(path); err != nil {
		return nil, errorf(ErrNoModule, "%v: install the card's library, or correct module-path", err)
	}
	ctx := pkcs11.New(path)
	if ctx == nil {
		return nil, errorf(ErrNoModule, "%s is not a PKCS #11 library for this machine", path)
	}
	if err := ctx.Initialize(); err != nil {
		ctx.Destroy()
		return nil, errorf(ErrNoModule, "starting %s: %v", path, err)
	}
	r.modules[path] = ctx
	return ctx, nil
}

func (r *readers) Open(uri URI) (Card, error) {
	ctx, err := r.module(uri.Module)
	if err != nil {
		return nil, err
	}
	id, info, err := find(ctx, uri)
	if err != nil {
		return nil, err
	}
	if c := r.cards[slot{uri.Module, id}]; c != nil {
		return c, nil
	}
	session, err := ctx.OpenSession(id, pkcs11.CKF_SERIAL_SESSION|pkcs11.CKF_RW_SESSION)
	if err != nil {
		return nil, fmt.Errorf("%v: opening a session: %w", info.token(), err)
	}
	c := &token{ctx: ctx, slot: id, session: session, name: info.token()}
	list, err := ctx.GetMechanismList(id)
	if err != nil {
		return nil, errors.Join(c.failed("listing its mechanisms", err), ctx.CloseSession(session))
	}
	for _, m := range list {
		c.mechanisms = append(c.mechanisms, m.Mechanism)
	}
	if err := r.login(c, info, uri.PINSource); err != nil {
		return nil, errors.Join(err, ctx.CloseSession(session))
	}
	r.cards[slot{uri.Module, id}] = c
	return c, nil
}

type tokenInfo pkcs11.TokenInfo

func (i tokenInfo) token() ID {
	clean := func(s string) string { return strings.TrimRight(s, " \x00") }
	return ID{clean(i.Label), clean(i.SerialNumber), clean(i.ManufacturerID), clean(i.Model)}
}

// find returns the slot of the card that a URI names.
func find(ctx *pkcs11.Ctx, uri URI) (uint, tokenInfo, error) {
	slots, err := ctx.GetSlotList(true)
	if err != nil {
		return 0, tokenInfo{}, errorf(ErrNoCard, "the card readers do not respond: %v", err)
	}
	var there, found []string
	var id uint
	var info tokenInfo
	for _, s := range slots {
		raw, err := ctx.GetTokenInfo(s)
		if err != nil || raw.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
			continue
		}
		name := tokenInfo(raw).token()
		there = append(there, name.String())
		if uri.matches(name) {
			found, id, info = append(found, name.String()), s, tokenInfo(raw)
		}
	}
	slices.Sort(there)
	switch {
	case len(found) == 1:
		return id, info, nil
	case len(found) > 1:
		return 0, info, errorf(ErrNoCard, "the URI matches %s: add serial=NUMBER", strings.Join(found, ", "))
	case len(there) > 0:
		return 0, info, errorf(ErrNoCard, "there are only %s: insert the card that %v names", strings.Join(there, ", "), uri)
	}
	return 0, info, errorf(ErrNoCard, "the readers are empty, or have only cards that are not initialized: insert the card that %v names", uri)
}

// login asks for the PIN, and tries it once.
func (r *readers) login(c *token, info tokenInfo, source string) error {
	if info.Flags&pkcs11.CKF_LOGIN_REQUIRED == 0 {
		return nil
	}
	if info.Flags&pkcs11.CKF_USER_PIN_INITIALIZED == 0 {
		return errorf(ErrNoCard, "%v has no PIN yet: set one with its own tools", c.name)
	}
	if err := r.ask.checkPINState(c.name, parsePINState(info.Flags)); err != nil {
		return err
	}
	pin, err := r.ask.AskPIN(c.name, source)
	if err != nil {
		return err
	}
	if n := uint(len(pin)); n < info.MinPinLen || n > info.MaxPinLen && info.MaxPinLen > 0 {
		return errorf(ErrWrongPIN, "%v: a PIN of this card has %d to %d characters. The PIN was not tried", c.name, info.MinPinLen, info.MaxPinLen)
	}
	if err := label.CheckText(pin); err != nil { // for instance a byte order mark at the beginning of a file
		return errorf(ErrWrongPIN, "%v: the PIN was not tried: %v", c.name, err)
	}
	err = c.ctx.Login(c.session, pkcs11.CKU_USER, pin)
	switch {
	case is(err, pkcs11.CKR_PIN_INCORRECT):
		after, failed := c.ctx.GetTokenInfo(c.slot)
		if failed != nil {
			after.Flags = 0
		}
		return wrongPINError(c.name, parsePINState(after.Flags))
	case is(err, pkcs11.CKR_PIN_LOCKED):
		return wrongPINError(c.name, pinLocked)
	case err != nil && !is(err, pkcs11.CKR_USER_ALREADY_LOGGED_IN):
		return fmt.Errorf("%v: logging in: %w", c.name, err)
	}
	return nil
}

// is reports whether err is one of these PKCS #11 return codes.
func is(err error, codes ...uint) bool {
	var code pkcs11.Error
	return errors.As(err, &code) && slices.Contains(codes, uint(code))
}

// matches reports whether the URI names a card.
func (u URI) matches(t ID) bool {
	is := func(asked, has string) bool { return asked == "" || asked == has }
	return is(u.Token, t.Label) && is(u.Serial, t.Serial) && is(u.Manufacturer, t.Manufacturer) && is(u.Model, t.Model)
}

// token is a card with an open session.
type token struct {
	ctx        *pkcs11.Ctx
	slot       uint
	session    pkcs11.SessionHandle
	name       ID
	mechanisms []uint // the mechanisms that the card lists; what it says about other ones is not reliable
}

func (c *token) ID() ID { return c.name }

// failed returns err with the name of the card and the step that failed.
func (c *token) failed(step string, err error) error {
	return fmt.Errorf("%v: %s: %w", c.name, step, err)
}

// template returns PKCS #11 attributes. pairs has the number and then the value of each one.
func template(pairs ...any) (list []*pkcs11.Attribute) {
	for i := 0; i < len(pairs); i += 2 {
		list = append(list, pkcs11.NewAttribute(pairs[i].(uint), pairs[i+1]))
	}
	return list
}

func mechanism(number uint, parameter any) []*pkcs11.Mechanism {
	return []*pkcs11.Mechanism{pkcs11.NewMechanism(number, parameter)}
}

// objects returns up to three objects of a class with a label.
func (c *token) objects(class uint, label string) ([]pkcs11.ObjectHandle, error) {
	if err := c.ctx.FindObjectsInit(c.session, template(uint(pkcs11.CKA_CLASS), class, uint(pkcs11.CKA_LABEL), label)); err != nil {
		return nil, c.failed("looking for "+label, err)
	}
	found, _, err := c.ctx.FindObjects(c.session, 3)
	if end := c.ctx.FindObjectsFinal(c.session); err == nil {
		err = end
	}
	if err != nil {
		return nil, c.failed("looking for "+label, err)
	}
	return found, nil
}

// object returns the object of a class with a label.
func (c *token) object(class uint, noun, label string) (pkcs11.ObjectHandle, error) {
	found, err := c.objects(class, label)
	if err != nil {
		return 0, err
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return 0, errorf(ErrNoObject, "%v has no %s %q", c.name, noun, label)
	}
	return 0, errorf(ErrNoObject, "%v has more than one %s %q: rename or delete the others with the card's own tools", c.name, noun, label)
}

// vacant returns ErrExists if an object of a class has the label.
func (c *token) vacant(class uint, noun, label string) error {
	found, err := c.objects(class, label)
	if err == nil && len(found) > 0 {
		err = errorf(ErrExists, "%v has a %s %q: choose another name", c.name, noun, label)
	}
	return err
}

// attributes returns attributes of an object.
func (c *token) attributes(object pkcs11.ObjectHandle, numbers ...uint) ([][]byte, error) {
	var asked []*pkcs11.Attribute
	for _, n := range numbers {
		asked = append(asked, pkcs11.NewAttribute(n, nil))
	}
	got, err := c.ctx.GetAttributeValue(c.session, object, asked)
	if err != nil {
		return nil, err
	}
	values := make([][]byte, len(got))
	for i, a := range got {
		values[i] = a.Value
	}
	return values, nil
}

// flags returns boolean attributes of an object.
func (c *token) flags(object pkcs11.ObjectHandle, numbers ...uint) ([]bool, error) {
	values, err := c.attributes(object, numbers...)
	if err != nil {
		return nil, err
	}
	flags := make([]bool, len(values))
	for i, v := range values {
		flags[i] = len(v) == 1 && v[0] != 0
	}
	return flags, nil
}

// can reports whether the card supports a mechanism for a use and a key size. A size of 0 means any
// size.
func (c *token) can(number, use, bits uint) bool {
	if !slices.Contains(c.mechanisms, number) {
		return false
	}
	info, err := c.ctx.GetMechanismInfo(c.slot, mechanism(number, nil))
	return err == nil && info.Flags&use != 0 && (bits == 0 || info.MaxKeySize == 0 || bits >= info.MinKeySize && bits <= info.MaxKeySize)
}
