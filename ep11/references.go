package ep11

import (
	"errors"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
)

// referenceKey is a reference with the API key that has used it.
type referenceKey struct {
	reference string
	apiKey    fsm.ID
}

// storedKey is what a reference meant in one state. Calls share it, so they must not change it.
type storedKey struct {
	index      uint64 // fsm.View.VisibleIndex of that state
	token      fsm.ID
	loginEnd   time.Time // see call.loginEnd
	needsPIN   bool      // CKA_ALWAYS_AUTHENTICATE
	blob       cryptounit.KeyBlob
	attributes ck.Template // see enforcedAttributes
}

var errNoKey = ck.CKR_KEY_HANDLE_INVALID.With("the key was destroyed, or only the token's user sees it")

// Stored implements cryptounit.EP11Source.
func (c *call) Stored(reference []byte) (cryptounit.KeyBlob, ck.Template, error) {
	return c.stored(reference, fsm.ID{})
}

// stored is Stored for a call that has checked the user's PIN of the token withPIN, which may be
// zero.
func (c *call) stored(reference []byte, withPIN fsm.ID) (cryptounit.KeyBlob, ck.Template, error) {
	key, index := referenceKey{string(reference), c.User().APIKey}, c.View().VisibleIndex()
	known, ok := c.service.references.Get(key)
	hasEnded := !known.loginEnd.IsZero() && !c.Now().Before(known.loginEnd)
	if !ok || hasEnded || known.index != index || !c.AllowsInToken(c.action, known.token) { // a role can expire while the state stays the same
		var err error
		if known, err = c.resolve(reference); errors.Is(err, fsm.ErrNotFound) || errors.Is(err, ErrTokenNotFound) {
			err = errNoKey
		}
		if err != nil {
			return cryptounit.KeyBlob{}, nil, err
		}
		known.index = index
		c.service.references.Add(key, known)
	}
	isUse := c.action != kms.ActionCreateObject && c.action != kms.ActionReadBlob // a copy keeps the attribute
	if known.needsPIN && isUse && known.token != withPIN {
		return cryptounit.KeyBlob{}, nil, errNeedsPIN
	}
	return known.blob, known.attributes, nil
}

// resolve finds the key of a reference, and checks that the caller may use it.
func (c *call) resolve(reference []byte) (key storedKey, err error) {
	id, ticket, _ := ck.ParseReference(reference)
	o, err := objectKind.Load(c.Call, id)
	if err != nil {
		return key, err
	}
	t, err := c.token(kms.FormatID(o.Vault))
	if err != nil {
		return key, err
	}
	s, err := c.session(t, ticket)
	if err != nil {
		return key, err
	}
	if !s.sees(o.Content.Attributes) || !o.Content.Attributes.NeedsBlob() || len(ticket) > 0 && !s.isUser && !s.isOfficer {
		return key, errNoKey
	}
	if err := c.View().CheckConfirmed(id); err != nil {
		return key, err
	}
	key = storedKey{token: t.ID, loginEnd: c.loginEnd, attributes: enforcedAttributes(o)}
	key.needsPIN = o.Content.Attributes.Is(ck.CKA_ALWAYS_AUTHENTICATE)
	key.blob, err = c.OwnedKey(id)
	return key, err
}
