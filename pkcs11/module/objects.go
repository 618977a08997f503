package module

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/google/uuid"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// object is what a handle means. It never changes: a changed object replaces it.
type object struct {
	slot       *slot
	attributes ck.Template // without secret values. Those of a token object are as the cluster has last sent them

	id   []byte    // for a session object it serves only as CKA_UNIQUE_ID
	read time.Time // when the cluster was last asked for a token object

	owner    *Session                // of a session object
	blob     *atomic.Pointer[[]byte] // of a session object; nil if it has none. See importIfStale
	original []byte                  // id of the token object whose key a session object uses, see Session.CopyObject
}

func blobOf(b []byte) *atomic.Pointer[[]byte] {
	if b == nil {
		return nil
	}
	blob := new(atomic.Pointer[[]byte])
	blob.Store(&b)
	return blob
}

// uniqueID returns CKA_UNIQUE_ID. It is not among the object's attributes, since no copy gets it.
func (o *object) uniqueID() ck.Template {
	return ck.Template{ck.CKA_UNIQUE_ID: []byte(uuid.UUID(o.id).String())}
}

func (o *object) isVisibleTo(a access) bool {
	return o.slot == a.slot && (a.login.is(ck.NormalUser) || !o.attributes.Is(ck.CKA_PRIVATE))
}

// key returns what GREP11 takes for the object: a reference, or the blob.
func (o *object) key(a access) []byte {
	switch {
	case o.owner == nil:
		return ck.Reference([16]byte(o.id), a.session.Ticket)
	case o.original != nil:
		return ck.Reference([16]byte(o.original), a.session.Ticket)
	case o.blob != nil:
		return *o.blob.Load()
	}
	return nil
}

// object returns the object that a handle means, or the error invalid.
func (s *Session) object(a access, handle uint64, invalid ck.Code) (*object, error) {
	s.module.mu.RLock()
	defer s.module.mu.RUnlock()
	if o := s.module.objects[handle]; o != nil && o.isVisibleTo(a) {
		return o, nil
	}
	return nil, invalid
}

// remember returns the handle of an object. A token object keeps the handle that it has.
func (m *Module) remember(o *object) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	handle, isKnown := m.handles[string(o.id)]
	if !isKnown {
		if handle = m.newHandle(); o.owner == nil {
			m.handles[string(o.id)] = handle
		}
	}
	m.objects[handle] = o
	return handle
}

func (s *Session) rememberStored(o *wire.Object) uint64 {
	return s.module.remember(&object{slot: s.slot, attributes: wire.TemplateOf(o.Attributes), id: o.ID, read: time.Now()})
}

func (s *Session) rememberHeld(o *wire.Object) uint64 {
	return s.module.remember(&object{slot: s.slot, attributes: wire.TemplateOf(o.Attributes), id: newID(), owner: s, blob: blobOf(o.Blob)})
}

// forget makes the handles of objects invalid.
func (m *Module) forget(isGone func(*object) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for handle, o := range m.objects {
		if isGone(o) {
			m.forgetLocked(handle, o)
		}
	}
}

func (m *Module) forgetLocked(handle uint64, o *object) {
	delete(m.objects, handle)
	delete(m.handles, string(o.id))
}

// checkWritable returns an error unless the session may create, change or destroy an object with
// these attributes.
func (s *Session) checkWritable(a access, attributes ck.Template) error {
	switch {
	case attributes.Is(ck.CKA_TOKEN) && !s.ReadWrite:
		return ck.CKR_SESSION_READ_ONLY
	case attributes.Is(ck.CKA_TOKEN) && a.login == nil, attributes.Is(ck.CKA_PRIVATE) && !a.login.is(ck.NormalUser):
		return ck.CKR_USER_NOT_LOGGED_IN.With("log in to change token objects and private objects. Secret and private keys are private by default")
	}
	return nil
}

// add creates objects, all or none, and returns their handles. Each has all its attributes, and its
// blob if it needs one.
func (s *Session) add(a access, objects ...*wire.Object) (handles []uint64, err error) {
	request, stored := &wire.ObjectsRequest{Session: a.session}, new(wire.ObjectList)
	for _, o := range objects {
		attributes := wire.TemplateOf(o.Attributes)
		if err := s.checkWritable(a, attributes); err != nil {
			return nil, err
		}
		if attributes.Is(ck.CKA_TOKEN) {
			if request.Objects = append(request.Objects, o); o.ID == nil {
				o.ID = newID()
			}
		}
	}
	if len(request.Objects) > 0 {
		if err := a.call(client.Tokens+"CreateObjects", request, stored); err != nil {
			return nil, err
		}
	}
	for _, o := range objects {
		if i := slices.Index(request.Objects, o); i >= 0 {
			handles = append(handles, s.rememberStored(stored.Objects[i]))
		} else {
			handles = append(handles, s.rememberHeld(o))
		}
	}
	return handles, nil
}

func (s *Session) addOne(a access, o *wire.Object) (uint64, error) {
	handles, err := s.add(a, o)
	if err != nil {
		return 0, err
	}
	return handles[0], nil
}

// CreateObject is C_CreateObject.
func (s *Session) CreateObject(asked ck.Template) (uint64, error) {
	a := s.access()
	if err := s.checkWritable(a, asked); err != nil {
		return 0, err
	}
	if asked.NeedsBlob() {
		return s.newKey(a, new(wire.KeysRequest), asked)
	}
	attributes, err := ck.NewObject(asked, nil)
	if err != nil {
		return 0, err
	}
	return s.addOne(a, &wire.Object{Attributes: wire.AttributesOf(attributes)})
}

// CopyObject is C_CopyObject. A session object that is a copy of a token's key gets no blob, which
// would outlast the key. It refers to that key, and works as long as the key does.
func (s *Session) CopyObject(handle uint64, change ck.Template) (uint64, error) {
	if err := s.Refresh(handle, ck.CKA_COPYABLE); err != nil {
		return 0, err
	}
	a := s.access()
	o, err := s.object(a, handle, ck.CKR_OBJECT_HANDLE_INVALID)
	if err != nil {
		return 0, err
	}
	attributes, err := o.attributes.With(change.Only(ck.CKA_TOKEN)).Copied(change)
	switch {
	case err != nil:
		return 0, err
	case !o.attributes.NeedsBlob():
		return s.CreateObject(attributes)
	case o.owner == nil && attributes.Is(ck.CKA_TOKEN):
		return s.addOne(a, &wire.Object{Attributes: wire.AttributesOf(change.With(attributes.Only(ck.CKA_TOKEN, ck.CKA_PRIVATE))), CopyOf: o.id})
	case o.original != nil && attributes.Is(ck.CKA_TOKEN):
		return s.addOne(a, &wire.Object{Attributes: wire.AttributesOf(attributes), CopyOf: o.original})
	}
	copied := &object{slot: s.slot, attributes: attributes, id: newID(), owner: s, original: o.original}
	if o.owner == nil {
		copied.original = o.id
	}
	if err := s.checkWritable(a, attributes); err != nil {
		return 0, err
	}
	if copied.blob, err = o.restrictedBlob(a, change); err != nil {
		return 0, err
	}
	if !attributes.Is(ck.CKA_TOKEN) {
		return s.module.remember(copied), nil
	}
	handle, err = s.addOne(a, &wire.Object{Attributes: wire.AttributesOf(attributes), Blob: copied.key(a)})
	return handle, o.importIfStale(a, err)
}

// restrictedBlob returns the blob of a session object with the restrictions that a change adds, so
// that the crypto unit enforces them.
func (o *object) restrictedBlob(a access, change ck.Template) (*atomic.Pointer[[]byte], error) {
	restrictions := change.Only(ck.Restrictions.Sorted()...)
	if o.blob == nil { // the module itself enforces these
		delete(restrictions, ck.CKA_MODIFIABLE)
		delete(restrictions, ck.CKA_COPYABLE)
		delete(restrictions, ck.CKA_DESTROYABLE)
	}
	if !o.attributes.NeedsBlob() || o.attributes.Matches(restrictions) {
		return o.blob, nil
	}
	if o.blob == nil {
		return nil, ck.CKR_TEMPLATE_INCONSISTENT.With("a session copy of a token's key can do what that key can: to restrict a copy, set CKA_TOKEN true")
	}
	var out wire.SetAttributeValueResponse
	err := a.call(client.Crypto+"SetAttributeValue", &wire.SetAttributeValueRequest{Object: o.key(a), Attributes: wire.AttributesOf(restrictions)}, &out)
	return blobOf(out.Object), o.importIfStale(a, err)
}

// writable returns an object that the session may change or destroy.
func (s *Session) writable(a access, handle uint64) (*object, error) {
	o, err := s.object(a, handle, ck.CKR_OBJECT_HANDLE_INVALID)
	if err != nil {
		return nil, err
	}
	return o, s.checkWritable(a, o.attributes)
}

// DestroyObject is C_DestroyObject.
func (s *Session) DestroyObject(handle uint64) error {
	a := s.access()
	o, err := s.writable(a, handle)
	if err != nil {
		return err
	}
	if o.attributes.IsFalse(ck.CKA_DESTROYABLE) {
		return ck.CKR_ACTION_PROHIBITED.With("the object cannot be destroyed, since CKA_DESTROYABLE is false")
	}
	if o.owner == nil {
		err := a.call(client.Tokens+"DestroyObject", &wire.ObjectRequest{Session: a.session, Object: &wire.Object{ID: o.id}}, &wire.Empty{})
		if err != nil && ck.CodeOf(err) != ck.CKR_OBJECT_HANDLE_INVALID { // an earlier attempt may have destroyed it
			return err
		}
	}
	s.module.mu.Lock()
	defer s.module.mu.Unlock()
	s.module.forgetLocked(handle, o)
	return nil
}

// SetAttributes is C_SetAttributeValue.
func (s *Session) SetAttributes(handle uint64, change ck.Template) error {
	a := s.access()
	o, err := s.writable(a, handle)
	if err != nil {
		return err
	}
	changed := *o
	if changed.attributes, err = o.attributes.Changed(change); err != nil {
		return err
	}
	if change.Is(ck.CKA_TRUSTED) { // the token then refuses if a user has put another certificate under this id
		change = change.With(o.attributes.Only(ck.CKA_CLASS, ck.CKA_VALUE))
	}
	if o.owner == nil {
		var out wire.Object
		err = a.call(client.Tokens+"UpdateObject", &wire.ObjectRequest{Session: a.session, Object: &wire.Object{ID: o.id, Attributes: wire.AttributesOf(change)}}, &out)
		changed.attributes = wire.TemplateOf(out.Attributes)
	} else {
		changed.blob, err = o.restrictedBlob(a, change)
	}
	s.module.mu.Lock()
	defer s.module.mu.Unlock()
	if err == nil && s.module.objects[handle] != nil {
		s.module.objects[handle] = &changed
	}
	return err
}

// Attributes returns the attributes of an object, for C_GetAttributeValue. With withValue they
// include its secret values, if the application may read them.
func (s *Session) Attributes(handle uint64, withValue bool) (ck.Template, error) {
	a := s.access()
	o, err := s.object(a, handle, ck.CKR_OBJECT_HANDLE_INVALID)
	if err != nil {
		return nil, err
	}
	if t := o.attributes; !withValue || !t.IsSecret(ck.CKA_VALUE) || t.Is(ck.CKA_SENSITIVE) || t.IsFalse(ck.CKA_EXTRACTABLE) {
		return t.With(o.uniqueID()), nil
	}
	var out wire.GetAttributeValueResponse
	err = a.call(client.Crypto+"GetAttributeValue", &wire.GetAttributeValueRequest{Object: o.key(a), Attributes: wire.AttributesOf(secretsOf(o.attributes))}, &out)
	if ck.CodeOf(err) == ck.CKR_ATTRIBUTE_SENSITIVE { // another process has restricted the key
		err = nil
	}
	return o.attributes.With(o.uniqueID(), wire.TemplateOf(out.Attributes)), err
}

// secretsOf names the secret values that an object has.
func secretsOf(t ck.Template) ck.Template {
	switch isPrivate := t.Class() == ck.CKO_PRIVATE_KEY; {
	case isPrivate && t.KeyType() == ck.CKK_RSA:
		return ck.Template{ck.CKA_PRIVATE_EXPONENT: nil, ck.CKA_PRIME_1: nil, ck.CKA_PRIME_2: nil, ck.CKA_EXPONENT_1: nil, ck.CKA_EXPONENT_2: nil, ck.CKA_COEFFICIENT: nil}
	case isPrivate && t.Has(ck.CKA_PARAMETER_SET):
		return ck.Template{ck.CKA_SEED: nil}
	}
	return ck.Template{ck.CKA_VALUE: nil}
}

// FindInit is C_FindObjectsInit.
func (s *Session) FindInit(wanted ck.Template) error {
	if s.found != nil {
		return ck.CKR_OPERATION_ACTIVE
	}
	a, found := s.access(), []uint64{}
	uniqueID, wanted := wanted.Only(ck.CKA_UNIQUE_ID), wanted.With()
	delete(wanted, ck.CKA_UNIQUE_ID)
	request := &wire.FindObjectsRequest{Session: a.session, Template: wire.AttributesOf(wanted)}
	if len(uniqueID) > 0 { // pages are sorted by id, so the object can only begin this one
		request.After = idBefore(uniqueID[ck.CKA_UNIQUE_ID])
	}
	for more := !wanted.IsFalse(ck.CKA_TOKEN); more; {
		var page wire.ObjectList
		if err := a.call(client.Tokens+"FindObjects", request, &page); err != nil {
			return err
		}
		for _, o := range page.Objects {
			found, request.After = append(found, s.rememberStored(o)), o.ID
		}
		more = page.More && len(uniqueID) == 0
	}
	s.module.mu.RLock()
	defer s.module.mu.RUnlock()
	for handle, o := range s.module.objects {
		if o.owner != nil && o.isVisibleTo(a) && o.attributes.Matches(wanted) {
			found = append(found, handle)
		}
	}
	found = slices.DeleteFunc(found, func(handle uint64) bool {
		o := s.module.objects[handle]
		return o == nil || len(uniqueID) > 0 && !o.uniqueID().Matches(uniqueID)
	})
	slices.Sort(found)
	s.found = found
	return nil
}

// idBefore returns the id that precedes a value of CKA_UNIQUE_ID. If the value is no id, it returns
// the highest one, which no object follows.
func idBefore(uniqueID []byte) []byte {
	id, err := uuid.ParseBytes(uniqueID)
	if err != nil {
		id = uuid.Nil
	}
	for i := range slices.Backward(id[:]) {
		if id[i]--; id[i] != 0xff {
			break
		}
	}
	return id[:]
}

// Find is C_FindObjects.
func (s *Session) Find(limit uint64) ([]uint64, error) {
	if s.found == nil {
		return nil, ck.CKR_OPERATION_NOT_INITIALIZED
	}
	next := s.found[:min(limit, uint64(len(s.found)))]
	s.found = s.found[len(next):]
	return next, nil
}

// FindFinal is C_FindObjectsFinal.
func (s *Session) FindFinal() error {
	_, err := s.Find(0)
	s.found = nil
	return err
}
