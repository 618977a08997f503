package ep11

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

const (
	maxObjectSize = 64 << 10  // bytes of all attributes of an object
	maxPageSize   = 512 << 10 // bytes of attributes after which a page of FindObjects ends
	maxNewObjects = 2         // a key pair
)

// objectBody is the body of a record of the kind fsm.KindObject. The secret values of the object
// are not here, but in its blob.
type objectBody struct {
	Created    fsm.Change  `cbor:"1,keyasint"`
	Attributes ck.Template `cbor:"2,keyasint"`
	Stamp      fsm.ID      `cbor:"3,keyasint,omitzero"` // see fsm.Lockout.Stamp

	// The rest of the answer of Service.CreateKeys, for a request that is sent again. Neither is
	// secret. From fsm.MechanismLevel.
	Ciphertext []byte      `cbor:"4,keyasint,omitempty"`
	PublicKey  ck.Template `cbor:"5,keyasint,omitempty"`
}

type object = record.Record[objectBody]

var objectKind = record.Kind[objectBody]{Number: fsm.KindObject}

// Object is a key, a certificate or data in a token.
type Object struct {
	ID         fsm.ID
	Created    time.Time
	Attributes ck.Template // without secret values
}

func objectOf(o *object) Object {
	return Object{o.ID, o.Content.Created.At.Time(), o.Content.Attributes}
}

// Login says in which token a call works, and as whom.
type Login struct {
	Token  string // id or label
	Ticket []byte // from Service.Login; empty: the caller sees only public objects, and changes none
}

// session is a call in one token.
type session struct {
	*call
	token             *token
	isUser, isOfficer bool
}

func (c *call) session(t *token, ticket []byte) (s session, err error) {
	s = session{call: c, token: t}
	if s.isUser, err = c.isLoggedIn(t, ck.NormalUser, ticket); err == nil {
		s.isOfficer, err = c.isLoggedIn(t, ck.SecurityOfficer, ticket)
	}
	if err == nil && t.Content.IsResetting {
		err = ck.CKR_TOKEN_NOT_RECOGNIZED.With("the reset of the token %q is not finished: wait, or initialize the token again", t.Name)
	}
	return s, err
}

// sessionForAction is like session, but every change needs a login, since applications trust the
// certificates that they find.
func (c *call) sessionForAction(t *token, ticket []byte) (session, error) {
	s, err := c.session(t, ticket)
	if err == nil && c.action != kms.ActionFindObjects && !s.isUser && !s.isOfficer {
		err = ck.CKR_USER_NOT_LOGGED_IN.With("log in to change the objects of the token %q", t.Name)
	}
	return s, err
}

// inSession is like Service.do, for a call that works with objects.
func (s *Service) inSession(ctx context.Context, caller kms.Caller, action kms.Action, login Login, step func(session) error) error {
	return s.inToken(ctx, caller, action, login.Token, func(c *call, t *token) error {
		s, err := c.sessionForAction(t, login.Ticket)
		if err != nil {
			return err
		}
		return step(s)
	})
}

func (s session) sees(attributes ck.Template) bool { return s.isUser || !attributes.Is(ck.CKA_PRIVATE) }

var errNoObject = ck.CKR_OBJECT_HANDLE_INVALID.With("there is no such object, or only the token's user sees it")

// object returns an object of a token, whoever may see it.
func (c *call) object(token, id fsm.ID) (*object, error) {
	o, err := objectKind.LoadIn(c.Call, token, id)
	if err == nil { // a program must not even encrypt to a public key that only one site has
		err = c.View().CheckConfirmed(id)
	}
	if errors.Is(err, fsm.ErrNotFound) {
		return nil, errNoObject
	}
	return o, err
}

// visible returns an object that the session sees, and names it in the audit log.
func (s session) visible(id fsm.ID) (*object, error) {
	o, err := s.object(s.token.ID, id)
	if err == nil && !s.sees(o.Content.Attributes) {
		err = errNoObject
	}
	if err != nil {
		return nil, err
	}
	return o, s.Audit(id, "token "+s.token.Name)
}

// commit proposes a change of objects. It fails if the token has changed, since the login may have
// ended.
func (s session) commit(change *fsm.ChangeVaults) error {
	change.Expect = append(change.Expect, s.token.AsRead()...)
	for _, r := range change.Put {
		if len(r.Body) > maxObjectSize {
			return ck.CKR_DEVICE_MEMORY.With("the object has %d bytes, and at most %d are allowed", len(r.Body), maxObjectSize)
		}
	}
	return s.call.commit(change)
}

// Page is a part of a token's objects, in the order of their ids.
type Page struct {
	Objects []Object
	More    bool // there may be further objects after the last one
	Total   int  // all objects in the token, also those that do not match or that the caller does not see
}

// objectList names the list of all objects of a token. Their names are their ids.
func objectList(token fsm.ID) recordlist.List {
	return recordlist.List{Parent: token, Kind: uint8(fsm.KindObject), By: recordlist.Name}
}

// candidateLists returns lists of which each has all objects that a search can find.
func candidateLists(view *fsm.View, token fsm.ID, wanted ck.Template, onlyPublic bool) (lists []recordlist.List) {
	list, values := objectList(token), recordlist.AttributeValues(wanted, onlyPublic || wanted.IsFalse(ck.CKA_PRIVATE))
	if len(values) == 0 || !view.HasRecordLists() {
		return []recordlist.List{list}
	}
	for _, value := range values {
		list.By, list.Value = recordlist.Attribute, value
		lists = append(lists, list)
	}
	return lists
}

// page returns the objects after an id that have all attributes of wanted. It stops after limit
// objects, or about maxPageSize bytes. Without a limit it also stops if the scan is late.
func (c *call) page(ctx context.Context, token, after fsm.ID, limit int, wanted ck.Template, onlyPublic bool) (p Page, err error) {
	view := c.View().Clone() // an authentication can replace the call's view
	defer view.Close()
	if p.Total, err = view.CountRecords(objectList(token), math.MaxInt); err != nil {
		return Page{}, err
	}
	matches := func(t ck.Template) bool { return t.Matches(wanted) && (!onlyPublic || !t.Is(ck.CKA_PRIVATE)) }
	size := 0
	visit := func(e recordlist.Entry) (bool, error) {
		isLate := limit < 0 && len(p.Objects) > 0 && fair.IsLate(ctx) // the last object is the cursor
		if p.More = len(p.Objects) == limit || size > maxPageSize || isLate; p.More || !c.mayMatch(e.ID, matches) {
			return !p.More, fair.Yield(ctx)
		}
		switch o, err := c.object(token, e.ID); {
		case errors.Is(err, errNoObject): // the view has changed meanwhile
		case errors.Is(err, fsm.ErrSecondSite): // programs must still find the other objects
		case err != nil:
			return false, err
		case matches(o.Content.Attributes) && o.Name == e.Position: // the next page follows this id
			p.Objects, size = append(p.Objects, objectOf(o)), size+len(o.Body)
		}
		return true, nil
	}
	err = view.SeekRecords(func(seeker recordlist.Seeker) error {
		return recordlist.Join(seeker, candidateLists(view, token, wanted, onlyPublic), after.String()+"\x00", visit)
	})
	if err != nil {
		return Page{}, err
	}
	return p, nil
}

// mayMatch looks at an object without authenticating it. So the crypto unit checks only those that
// match, which are mostly few.
func (c *call) mayMatch(id fsm.ID, matches func(ck.Template) bool) bool {
	stored, err := c.View().VaultRecord(id)
	body, malformed := objectKind.Peek(stored)
	return err != nil || malformed != nil || matches(body.Attributes)
}

// FindObjects returns the objects that the caller sees, and that have all attributes of wanted.
// after is zero, or the last id of the previous page.
func (s *Service) FindObjects(ctx context.Context, caller kms.Caller, login Login, wanted ck.Template, after fsm.ID) (p Page, err error) {
	err = s.inSession(ctx, caller, kms.ActionFindObjects, login, func(s session) (err error) {
		p, err = s.page(ctx, s.token.ID, after, -1, wanted, !s.isUser)
		return err
	})
	return p, err
}

// ReadObject returns an object that the caller sees, or CKR_OBJECT_HANDLE_INVALID.
func (s *Service) ReadObject(ctx context.Context, caller kms.Caller, login Login, id fsm.ID) (found Object, err error) {
	err = s.inSession(ctx, caller, kms.ActionFindObjects, login, func(s session) error {
		o, err := s.visible(id)
		if err == nil {
			found = objectOf(o)
		}
		return err
	})
	return found, err
}

// ListObjects describes up to limit objects of a token for people, also private ones. It needs no
// PIN, and so returns only what tells objects apart.
func (s *Service) ListObjects(ctx context.Context, caller kms.Caller, idOrLabel string, after fsm.ID, limit int) (of Token, p Page, err error) {
	err = s.inToken(ctx, caller, kms.ActionListObjects, idOrLabel, func(c *call, t *token) (err error) {
		of = describe(t)
		p, err = c.page(ctx, t.ID, after, limit, nil, false)
		return err
	})
	for i, o := range p.Objects {
		p.Objects[i].Attributes = o.Attributes.Only(slices.Concat(ck.Uses, []ck.Attribute{
			ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_LABEL, ck.CKA_ID, ck.CKA_PRIVATE, ck.CKA_EXTRACTABLE, ck.CKA_VALUE_LEN, ck.CKA_MODULUS_BITS, ck.CKA_PRIME_BITS,
			ck.CKA_EC_PARAMS, ck.CKA_PARAMETER_SET, ck.CKA_TRUSTED, ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_SENSITIVE,
		})...)
	}
	return of, p, err
}

// NewObject says what a new object is to be.
type NewObject struct {
	ID         fsm.ID // a random UUID, and the same if the request is sent again
	Attributes ck.Template
	Blob       []byte // a held blob, if the object is a key or private data
	CopyOf     fsm.ID // if it is not zero, the object is a copy of this one. Then Attributes has only what changes, and Blob is empty

	made *cryptounit.HeldKey // in place of Blob: a key that has not left the node
}

// CreateObjects stores one object, or the two keys of a pair together. Under a strict policy it
// refuses the held blob of a secret or private key: see CreateKeys.
func (s *Service) CreateObjects(ctx context.Context, caller kms.Caller, login Login, wanted []NewObject) (created []Object, err error) {
	err = s.inSession(ctx, caller, kms.ActionCreateObject, login, func(s session) error {
		if len(wanted) == 0 || len(wanted) > maxNewObjects {
			return ck.CKR_ARGUMENTS_BAD.With("a call creates 1 or %d objects", maxNewObjects)
		}
		change := new(fsm.ChangeVaults)
		created = nil
		for _, n := range wanted {
			o, err := s.visible(n.ID) // an earlier attempt may have created it
			if errors.Is(err, errNoObject) {
				o, err = s.newObject(n, objectBody{}, login.Ticket, change)
			}
			if err != nil {
				return err
			}
			created = append(created, objectOf(o))
		}
		if len(change.Put) == 0 {
			return nil
		}
		detail := "token " + s.token.Name
		for _, other := range created[1:] {
			detail += ", key " + kms.FormatID(other.ID)
		}
		if err := s.Audit(created[0].ID, detail); err != nil {
			return err
		}
		return s.commit(change)
	})
	return created, err
}

// newObject adds a new object and its key to a change. It completes body.
func (s session) newObject(n NewObject, body objectBody, ticket []byte, change *fsm.ChangeVaults) (*object, error) {
	if err := s.checkNewID(n.ID); err != nil {
		return nil, err
	}
	if err := s.checkRoom(len(change.Put) + 1); err != nil {
		return nil, err
	}
	if ck.IsReference(n.Blob) {
		return nil, ck.CKR_ARGUMENTS_BAD.With("the blob of a new object cannot be a reference")
	}
	lockout, err := s.View().StoredLockout()
	if err != nil {
		return nil, err
	}
	stamp := lockout.Stamp
	var copied ck.Template
	if n.CopyOf != (fsm.ID{}) {
		original, err := s.visible(n.CopyOf)
		if err == nil {
			n.Attributes, err = original.Content.Attributes.Copied(n.Attributes)
		}
		if err != nil {
			return nil, err
		}
		if n.Blob = nil; original.Content.Attributes.NeedsBlob() {
			n.Blob = ck.Reference(n.CopyOf, ticket)
		}
		change.Expect = append(change.Expect, original.AsRead()...)
		stamp, copied = original.Content.Stamp, original.Content.Attributes
	}
	bound, err := s.addKey(n, change)
	if err != nil {
		return nil, err
	}
	body.Created, body.Stamp = s.stamp(), stamp
	o := objectKind.New(n.ID, s.token.ID, n.ID.String(), body)
	if o.Content.Attributes, err = ck.NewObject(n.Attributes.With(ck.Template{ck.CKA_TOKEN: ck.Bool(true)}), bound); err != nil {
		return nil, err
	}
	if !s.sees(o.Content.Attributes) {
		return nil, ck.CKR_USER_NOT_LOGGED_IN.With("only the token's user creates private objects")
	}
	change.Put = append(change.Put, o.Next())
	return o, s.checkObject(copied, o.Content.Attributes)
}

// addKey adds the key of a new object to a change, and returns the attributes in its blob. It
// returns nil for an object without a blob.
func (s session) addKey(n NewObject, change *fsm.ChangeVaults) (ck.Template, error) {
	if len(n.Blob) == 0 && n.made == nil {
		return nil, nil
	}
	material, bound, err := s.material(n)
	if err != nil {
		return nil, err
	}
	defer material.Erase()
	key, err := s.NewOwnedKey(n.ID, "pkcs11-object", cryptounit.UseEP11, material, s.stamp())
	change.Keys = append(change.Keys, key)
	return bound, err
}

// UpdateObject changes attributes of an object, as cryptoki.Template.Changed allows.
func (s *Service) UpdateObject(ctx context.Context, caller kms.Caller, login Login, id fsm.ID, change ck.Template) (updated Object, err error) {
	err = s.inSession(ctx, caller, kms.ActionUpdateObject, login, func(s session) error {
		o, err := s.visible(id)
		if err != nil {
			return err
		}
		if o.Content.Attributes.Matches(change) { // perhaps an earlier attempt has made the object unmodifiable
			updated = objectOf(o)
			return nil
		}
		before := o.Content.Attributes
		if o.Content.Attributes, err = before.Changed(change); err == nil {
			err = s.checkObject(before, o.Content.Attributes)
		}
		if err != nil {
			return err
		}
		updated = objectOf(o)
		return s.commit(&fsm.ChangeVaults{Put: []fsm.VaultRecord{o.Next()}})
	})
	return updated, err
}

// DestroyObject destroys an object for good. If there is none, it returns
// CKR_OBJECT_HANDLE_INVALID.
func (s *Service) DestroyObject(ctx context.Context, caller kms.Caller, login Login, id fsm.ID) error {
	return s.inSession(ctx, caller, kms.ActionDeleteObject, login, func(s session) error {
		o, err := s.visible(id)
		if err != nil {
			return err
		}
		if o.Content.Attributes.IsFalse(ck.CKA_DESTROYABLE) {
			return ck.CKR_ACTION_PROHIBITED.With("the object cannot be destroyed, since CKA_DESTROYABLE is false")
		}
		return s.commit(&fsm.ChangeVaults{Delete: o.AsRead()})
	})
}
