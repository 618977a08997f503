package module

import (
	"slices"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// object is what a handle means. It never changes: a changed object replaces it.
type object struct {
	slot       *slot
	attributes ck.Template // without secret values. Those of a token object are as the cluster has last sent them

	id []byte // of a token object

	owner *Session // of a session object
	blob  []byte   // of a session object, if it needs one
}

func (o *object) isVisibleTo(a access) bool {
	return o.slot == a.slot && (a.login.is(ck.NormalUser) || !o.attributes.Is(ck.CKA_PRIVATE))
}

// key returns what GREP11 takes for the object: a reference, or the blob.
func (o *object) key(a access) []byte {
	if o.owner != nil {
		return o.blob
	}
	return ck.Reference([16]byte(o.id), a.session.Ticket)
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
	return s.module.remember(&object{slot: s.slot, attributes: wire.TemplateOf(o.Attributes), id: o.ID})
}

func (s *Session) rememberHeld(o *wire.Object) uint64 {
	return s.module.remember(&object{slot: s.slot, attributes: wire.TemplateOf(o.Attributes), owner: s, blob: o.Blob})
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

// CopyObject is C_CopyObject. A key of the token cannot become a session object, which could
// outlast it.
func (s *Session) CopyObject(handle uint64, change ck.Template) (uint64, error) {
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
	case o.owner == nil:
		return 0, ck.CKR_ACTION_PROHIBITED.With("a key of the token cannot be copied to a session object")
	}
	blob, err := o.restrictedBlob(a, change)
	if err != nil {
		return 0, err
	}
	return s.addOne(a, &wire.Object{Attributes: wire.AttributesOf(attributes), Blob: blob})
}

// restrictedBlob returns the blob of a session object with the restrictions that a change adds, so
// that the crypto unit enforces them.
func (o *object) restrictedBlob(a access, change ck.Template) ([]byte, error) {
	restrictions := change.Only(ck.Restrictions.Sorted()...)
	if o.blob == nil || o.attributes.Matches(restrictions) {
		return o.blob, nil
	}
	var out wire.SetAttributeValueResponse
	err := a.call(client.Crypto+"SetAttributeValue", &wire.SetAttributeValueRequest{Object: o.blob, Attributes: wire.AttributesOf(restrictions)}, &out)
	return out.Object, err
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
// include a secret CKA_VALUE, if the application may read it.
func (s *Session) Attributes(handle uint64, withValue bool) (ck.Template, error) {
	a := s.access()
	o, err := s.object(a, handle, ck.CKR_OBJECT_HANDLE_INVALID)
	if err != nil {
		return nil, err
	}
	if t := o.attributes; !withValue || !t.IsSecret(ck.CKA_VALUE) || t.Is(ck.CKA_SENSITIVE) || t.IsFalse(ck.CKA_EXTRACTABLE) {
		return t, nil
	}
	var out wire.GetAttributeValueResponse
	err = a.call(client.Crypto+"GetAttributeValue", &wire.GetAttributeValueRequest{Object: o.key(a), Attributes: wire.AttributesOf(ck.Template{ck.CKA_VALUE: nil})}, &out)
	if ck.CodeOf(err) == ck.CKR_ATTRIBUTE_SENSITIVE { // another process has restricted the key
		err = nil
	}
	return o.attributes.With(wire.TemplateOf(out.Attributes)), err
}

// FindInit is C_FindObjectsInit.
func (s *Session) FindInit(wanted ck.Template) error {
	if s.found != nil {
		return ck.CKR_OPERATION_ACTIVE
	}
	a, found := s.access(), []uint64{}
	request := &wire.FindObjectsRequest{Session: a.session, Template: wire.AttributesOf(wanted)}
	for more := !wanted.IsFalse(ck.CKA_TOKEN); more; {
		var page wire.ObjectList
		if err := a.call(client.Tokens+"FindObjects", request, &page); err != nil {
			return err
		}
		for _, o := range page.Objects {
			found, request.After = append(found, s.rememberStored(o)), o.ID
		}
		more = page.More
	}
	s.module.mu.RLock()
	defer s.module.mu.RUnlock()
	for handle, o := range s.module.objects {
		if o.owner != nil && o.isVisibleTo(a) && o.attributes.Matches(wanted) {
			found = append(found, handle)
		}
	}
	slices.Sort(found)
	s.found = found
	return nil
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
