// Package module is the PKCS #11 module without its C types: slots, sessions, handles of objects,
// and operations. It does no cryptography, and sees no key that the application has not given it or
// asked for.
//
// Each token of the cluster is in a slot. The cluster stores token objects, and the module has
// references to them. Session objects are the in-memory keystore: the module holds their blobs, and
// the cluster does not know them.
//
// The methods are those of PKCS #11 (OASIS, version 3.0, chapter 5). They are safe for concurrent
// use, and every error has a cryptoki.Code.
package module

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/google/uuid"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// Module is the state of the module from C_Initialize to C_Finalize.
type Module struct {
	client *client.Client
	labels []string // see client.Config.Tokens
	warn   func(string)

	mechanisms mechanisms

	// InitToken holds listing, and Slots holds it for reading. So no list lacks a token that has
	// its slot, or has one that does not have its slot yet.
	listing    sync.RWMutex
	listsAsked atomic.Uint64

	mu         sync.RWMutex // guards the fields below. Nobody holds it during a call to the cluster
	slots      map[uint64]*slot
	slotList   []uint64 // the slots that have a token, as Slots has last found them
	listNumber uint64   // what listsAsked was for slotList
	sessions   map[uint64]*Session
	objects    map[uint64]*object // by handle
	handles    map[string]uint64  // of token objects, by id
	lastHandle uint64             // sessions and objects share the numbers, and none is used twice
}

// slot has a token. If the token is not initialized, the cluster does not have it yet: C_InitToken
// creates it.
type slot struct {
	id    uint64
	token atomic.Pointer[wire.Token] // nil: not initialized
	login atomic.Pointer[login]      // nil: nobody is logged in

	changing sync.Mutex // is held while somebody logs in, or changes a PIN
}

// New returns a Module. It does not wait for the cluster. The Module calls warn with problems for
// which PKCS #11 has no error.
func New(config client.Config, warn func(string)) (*Module, error) {
	c, err := client.New(config)
	return &Module{
		client: c, labels: config.Tokens, warn: warn,
		slots: map[uint64]*slot{}, sessions: map[uint64]*Session{}, objects: map[uint64]*object{}, handles: map[string]uint64{},
	}, err
}

// Close is C_Finalize.
func (m *Module) Close() {
	m.client.Close()
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.slots {
		s.login.Swap(nil).erase()
	}
}

// newHandle returns a handle for a session or an object. The caller holds mu.
func (m *Module) newHandle() uint64 {
	m.lastHandle++
	return m.lastHandle
}

func newID() []byte {
	id := uuid.New()
	return id[:]
}

// Slots is C_GetSlotList. With refresh it asks the cluster for new tokens. The last slot has a
// token that is not initialized, if the application can create one.
func (m *Module) Slots(refresh bool) ([]uint64, error) {
	m.mu.RLock()
	known := m.slotList
	m.mu.RUnlock()
	if known != nil && !refresh {
		return known, nil
	}
	m.listing.RLock()
	defer m.listing.RUnlock()
	number := m.listsAsked.Add(1)
	var list wire.TokenList
	if err := m.client.Anonymous.Call(client.Tokens+"ListTokens", &wire.Empty{}, &list); err != nil {
		return nil, err
	}
	if known == nil {
		m.warnOfMissingTokens(&list)
	}
	tokens := list.Tokens
	if len(m.labels) > 0 {
		position := func(t *wire.Token) int { return slices.Index(m.labels, t.Label) }
		tokens = slices.DeleteFunc(tokens, func(t *wire.Token) bool { return position(t) < 0 })
		slices.SortFunc(tokens, func(a, b *wire.Token) int { return position(a) - position(b) })
	} else if m.mayCreate(&list) {
		tokens = append(tokens, nil)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if number < m.listNumber { // another thread has asked later, and has its answer already
		return m.slotList, nil
	}
	m.slotList, m.listNumber = []uint64{}, number
	for _, t := range tokens {
		m.slotList = append(m.slotList, m.slotFor(t).id)
	}
	return m.slotList, nil
}

// mayCreate reports whether the application may be able to create a token.
func (m *Module) mayCreate(list *wire.TokenList) bool {
	return list.MayCreate || m.client.SO != m.client.Anonymous
}

// warnOfMissingTokens explains why the application lacks a slot.
func (m *Module) warnOfMissingTokens(list *wire.TokenList) {
	var found []string
	for _, t := range list.Tokens {
		found = append(found, t.Label)
	}
	for _, label := range m.labels {
		if !slices.Contains(found, label) {
			m.warn(fmt.Sprintf("the token %q of the configuration does not exist, or the API key has no role for it. Its roles cover these tokens: %q", label, found))
		}
	}
	if len(m.labels) == 0 && len(found) == 0 && !m.mayCreate(list) {
		m.warn("the roles of the API key cover no token: see `tumbler pkcs11 token list` and `tumbler kms apikey list`")
	}
}

// slotFor returns the slot of a token, which may be nil. The id of a new slot comes from that of
// its token, so processes mostly agree on it. But the process that has created a token keeps it in
// the slot that was empty, as PKCS #11 demands. The caller holds mu.
func (m *Module) slotFor(t *wire.Token) *slot {
	var id uint64
	for _, s := range m.slots {
		if slices.Equal(s.token.Load().GetID(), t.GetID()) {
			s.token.Store(t)
			return s
		}
	}
	if len(t.GetID()) >= 4 {
		id = uint64(binary.BigEndian.Uint32(t.ID) >> 1) // Java takes no larger number
	}
	for m.slots[id] != nil {
		id++
	}
	m.slots[id] = &slot{id: id}
	m.slots[id].token.Store(t)
	return m.slots[id]
}

// slot returns a slot whose token exists, as far as the module knows. With refresh it asks the
// cluster first.
func (m *Module) slot(id uint64, refresh bool) (*slot, error) {
	list, err := m.Slots(refresh)
	if err != nil {
		return nil, err
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	switch s := m.slots[id]; {
	case s == nil:
		return nil, ck.CKR_SLOT_ID_INVALID
	case !slices.Contains(list, id):
		return nil, ck.CKR_TOKEN_NOT_PRESENT
	default:
		return s, nil
	}
}

// CheckSlot returns an error unless the slot has a token.
func (m *Module) CheckSlot(id uint64) error {
	_, err := m.slot(id, false)
	return err
}

// TokenInfo describes a token.
type TokenInfo struct {
	Token                       *wire.Token // nil: the token is not initialized
	Sessions, ReadWriteSessions int
}

// TokenInfo is C_GetTokenInfo.
func (m *Module) TokenInfo(slotID uint64) (TokenInfo, error) {
	s, err := m.slot(slotID, true)
	if err != nil {
		return TokenInfo{}, err
	}
	info := TokenInfo{Token: s.token.Load()}
	info.Sessions, info.ReadWriteSessions = m.countSessions(s)
	return info, nil
}

func (m *Module) countSessions(s *slot) (all, readWrite int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, session := range m.sessions {
		if session.slot == s {
			if all++; session.ReadWrite {
				readWrite++
			}
		}
	}
	return all, readWrite
}

// InitToken is C_InitToken. It creates a token, or destroys all objects of an existing one.
func (m *Module) InitToken(slotID uint64, officerPIN []byte, label string) error {
	s, err := m.slot(slotID, false)
	if err != nil {
		return err
	}
	s.changing.Lock()
	defer s.changing.Unlock()
	if all, _ := m.countSessions(s); all > 0 {
		return ck.CKR_SESSION_EXISTS
	}
	m.listing.Lock()
	defer m.listing.Unlock()
	method, request := "ResetToken", &wire.InitTokenRequest{ID: s.token.Load().GetID(), Label: label, OfficerPIN: officerPIN, RequestID: newID()}
	if request.ID == nil {
		method, request.ID = "CreateToken", newID()
	}
	if err := m.client.SO.Call(client.Tokens+method, request, &wire.Empty{}); err != nil {
		return withAdvice(ck.SecurityOfficer, err)
	}
	s.token.Store(&wire.Token{ID: request.ID, Label: label})
	m.forget(func(o *object) bool { return o.slot == s })
	return nil
}
