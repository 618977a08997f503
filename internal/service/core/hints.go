package core

import (
	"context"
	"time"

	"tumbler/fsm"
)

// Hints say what the instance offers to a caller, for pages that show choices and disable what
// cannot be done. They have only what the caller can also find out with calls. They come from what
// this node has applied so far, so they decide nothing.
type Hints struct {
	KeyRings      []string // the first 51 key rings in which the caller may do the action, the default one first
	MoreKeyRings  bool     // there are further ones
	KeyRingsInUse []string // only for ActionDeleteKeyRing: those of KeyRings with keys that are not deleted
	KeyRingLimit  int      // how many key rings the instance can have besides the default one

	// These fields are only for callers who may create keys.
	Access          KeyAccess   // which keys the instance allows
	NewKeys         KeyPolicies // the policies that new keys get
	TokenExpires    time.Time   // when the import token expires; zero: there is no token
	TokenRetrievals int         // how often the import token can still be retrieved
}

// Hints returns the hints for an action, or the zero value if the caller may not do it. The audit
// log has no entry about it, since nothing is done.
func (s *Service) Hints(ctx context.Context, caller Caller, action Action) (h Hints) {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error
	if c.view, err = s.cfg.Reader.LocalView(); err != nil || c.checkAccess(action) != nil {
		return h
	}
	i, err := c.instance()
	if err != nil {
		return h
	}
	if h.KeyRingLimit = MaxKeyRings; c.hasSettingsRecords() {
		h.KeyRingLimit = MaxIndexedKeyRings
	}
	rings, total, _ := c.keyRingsAfter(action, "", 1+MaxKeyRings) // after an error there is no choice
	h.MoreKeyRings = total > len(rings)
	for _, ring := range rings {
		h.KeyRings = append(h.KeyRings, ring.Name)
		if action == ActionDeleteKeyRing && c.hasKeys(ring.Name) {
			h.KeyRingsInUse = append(h.KeyRingsInUse, ring.Name)
		}
	}
	if !c.isAllowed(ActionCreate, ScopeKeyRing.satisfiedBy) {
		return h
	}
	h.Access, h.NewKeys = AllowAllKeys(), i.Policies.KeyPolicies
	if p := i.Policies.KeyCreateImportAccess; p.Enabled {
		h.Access = p.KeyAccess
	}
	if token := i.ImportToken; token.Key != (fsm.ID{}) {
		h.TokenExpires, h.TokenRetrievals = token.Expires.Time(), int(token.MaxRetrievals-token.Retrievals)
	}
	return h
}

// KeyNames returns the names of the keys with these ids, as far as the caller may read their
// metadata. Like Hints, it makes no entry in the audit log: call it within a request that has one.
func (s *Service) KeyNames(ctx context.Context, caller Caller, ids []string) map[string]string {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error
	if c.view, err = s.cfg.Reader.LocalView(); err != nil || c.checkAccess(ActionMetadata) != nil {
		return nil
	}
	names := map[string]string{}
	for _, text := range ids {
		id, isID := ParseID(text)
		if !isID || names[text] != "" {
			continue
		}
		key, err := c.lookupKey(text)
		if err == nil && c.isAllowed(ActionMetadata, func(g fsm.Grant) bool { return grantCovers(g, id, key.Metadata.KeyRing) }) {
			names[text] = key.Metadata.Name
		}
	}
	return names
}

// KeyRingsInUse is like Hints.KeyRingsInUse, for the key rings with these names.
func (s *Service) KeyRingsInUse(ctx context.Context, caller Caller, names []string) (inUse []string) {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error
	if c.view, err = s.cfg.Reader.LocalView(); err != nil || c.checkAccess(ActionDeleteKeyRing) != nil {
		return nil
	}
	for _, name := range names {
		if c.hasKeys(name) {
			inUse = append(inUse, name)
		}
	}
	return inUse
}

// hasKeys reports whether the index has a key in this key ring that is not deleted.
func (c *call) hasKeys(ring string) (found bool) {
	err := c.view.KeysInKeyRing(ring, func(_ fsm.ID, state State) (bool, error) {
		found = state != Destroyed // deleted keys come last
		return false, nil
	})
	return found && err == nil
}
