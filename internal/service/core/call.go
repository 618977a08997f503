package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/fair"
)

// Caller has what an adapter reads from a request to find out who calls, and for which keys.
type Caller struct {
	Token         string // bearer token
	TakesAPIKey   bool   // Token may also be the secret of an API key, since the client cannot fetch a token. A token that such a client gets is renewable
	Instance      string // id of the instance that the call is for
	KeyRing       string // name of the key ring that the call is for; "": any
	Mount         string // path of the transit interface's mount, which decides the key ring; "": the default one
	CorrelationID string
	RemoteAddr    string

	view *fsm.View // the state with which each call begins, see Service.ReadOnce; nil: each call reads it
}

func (c Caller) hasAPIKey() bool {
	if !c.TakesAPIKey {
		return false
	}
	_, _, ok := order.ParseAPIKeySecret(c.Token)
	return ok
}

// call is one call of a method of Service.
type call struct {
	service  *Service
	ctx      context.Context
	caller   Caller
	apiKey   fsm.APIKeyRecord // the caller's; zero until the caller is authenticated
	person   Person           // the person who uses the API key; zero if the caller has its secret
	workload signedWorkload   // the workload that uses the API key; zero: none
	tokenID  fsm.ID           // id of the caller's token; zero if it is the secret of an API key
	expires  time.Time        // when the caller's token ends; zero if it is the secret of an API key
	token    *claims          // of the caller's token, which calls share; nil if it is the secret of an API key
	// tokenLimit is when the caller's token ends in spite of all renewals.
	tokenLimit time.Time
	event      Event // the last event that the audit log got

	hasVaultDefaults bool             // a new key in the caller's mount ignores a context, and allows no deletion
	hasMetrics       bool             // the instance has the policy metrics
	mechanisms       mechanism.Policy // of the instance

	// view is the state that the call works with. Every function that uses the crypto unit may
	// replace it with a newer one, since it calls retryWithFreshView: mac, withMaterial,
	// makeKeysAndPropose, and all that call them.
	view *fsm.View

	taggedWith uint32 // oldest version of the record key that has made a tag for the next command; 0: none
	tagsEnded  bool   // tags that were valid in an earlier view of the call are not valid any more
	hasChanged bool   // the cluster has acknowledged a change of the call

	items     int    // of a batch. Each counts as a call for the rate of the key ring
	countedIn string // the last key ring for whose rate the call has counted

	// cachedOnly means that the call must not use the crypto unit. A token or record is then valid
	// only if the unit has authenticated it before.
	cachedOnly bool
}

// begin reads the state, authenticates and authorizes the caller, and passes the decision to the
// audit log. The package comment names the methods of Service that do not use it. If begin returns
// no error, the caller of begin must call end.
func (s *Service) begin(ctx context.Context, caller Caller, action Action, target string) (*call, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	err := c.readAndCheckAccess(action)
	if err == nil {
		err = c.checkMayChange(action)
	}
	if err := c.auditDecision(action, target, err); err != nil {
		c.end()
		return nil, err
	}
	return c, nil
}

// beginWithKey calls begin for a call that uses one key, and returns that key. It returns an error
// if the caller's roles do not allow the action on the key.
func (s *Service) beginWithKey(ctx context.Context, caller Caller, action Action, idOrAlias string) (*call, fsm.Key, error) {
	return s.beginBatch(ctx, caller, action, idOrAlias, 1)
}

// beginBatch is like beginWithKey, for a call that does the action for a number of items.
func (s *Service) beginBatch(ctx context.Context, caller Caller, action Action, idOrAlias string, items int) (*call, fsm.Key, error) {
	c, err := s.begin(ctx, caller, action, idOrAlias)
	if err != nil {
		return nil, fsm.Key{}, err
	}
	c.items = items
	key, err := c.usedKey(idOrAlias)
	if err != nil {
		c.end()
		return nil, fsm.Key{}, err
	}
	return c, key, nil
}

// usedKey calls authorizedKey for the key that a call is about, and counts its use.
func (c *call) usedKey(idOrAlias string) (fsm.Key, error) {
	key, err := c.authorizedKey(c.resolveName(idOrAlias))
	if err == nil {
		err = c.spendRate(key.Metadata.KeyRing, key.ID)
	}
	if count := c.service.cfg.OnKeyUse; err == nil && c.hasMetrics && count != nil {
		count(key.Metadata.KeyRing, c.event.Action)
	}
	return key, err
}

// beginWithDetail calls begin for a call that is not for a key. detail says in the audit log what
// the call changes.
func (s *Service) beginWithDetail(ctx context.Context, caller Caller, action Action, detail string) (*call, error) {
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return nil, err
	}
	if err := c.recordDetail(detail); err != nil {
		c.end()
		return nil, err
	}
	return c, nil
}

// recordDetail adds a detail to the call's entry in the audit log.
func (c *call) recordDetail(detail string) error {
	c.event.Detail = withoutControls(detail)
	return c.recordEvent()
}

// addDetail is like recordDetail, but keeps the earlier details.
func (c *call) addDetail(detail string) error {
	return c.recordDetail(strings.TrimPrefix(c.event.Detail+", "+detail, ", "))
}

// auditDecision tells the audit log whether the call is allowed. err says why not, and is nil for a
// call that is allowed. It returns err, or else an error if the log cannot be written.
func (c *call) auditDecision(action Action, target string, err error) error {
	target = c.resolveName(target)
	_, isID := ParseID(target)
	if isID {
		target = strings.ToLower(target)
	}
	c.event = Event{
		At: c.now(), Action: action, Target: Printable(target), Allowed: err == nil,
		CorrelationID: c.caller.CorrelationID, RemoteAddr: c.caller.RemoteAddr,
	}
	if c.apiKey.ID != (fsm.ID{}) {
		c.event.Principal, c.event.Name, c.event.Role = FormatID(c.apiKey.ID), cmp.Or(c.person.Name, c.workload.Subject, c.apiKey.Name), roleNames(c.apiKey.Grants)
		c.event.PersonID = c.person.ID
	}
	if err == nil && c.apiKey.ID != (fsm.ID{}) {
		c.service.uses.note(c.apiKey.ID, c.event.At)
	}
	if rejection, ok := errors.AsType[*Error](err); ok {
		c.event.Code = rejection.Code
	}
	if err != nil && c.event.Principal != "" && target != "" && !isID && action != ActionDeleteAPIKey && action != ActionRevokeToken && !strings.HasPrefix(string(action), "kmip.") && action.Scope() != ScopeVault && action.Scope() != ScopeToken { // if err is nil, authorizedKey adds the key's id
		if key, err := c.lookupKey(target); err == nil {
			c.event.Target, c.event.Alias = FormatID(key.ID), target
		}
	}
	if failed := c.recordEvent(); failed != nil && err == nil {
		return failed
	}
	return err
}

// recordEvent passes c.event to the audit log. It returns ErrUnavailable if the log cannot be
// written.
func (c *call) recordEvent() error {
	if err := c.service.cfg.Auditor.Record(c.ctx, c.event); err != nil {
		return ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(err)
	}
	return nil
}

// Authorize returns the id of the caller's API key, or an error if the caller may not do the
// action. Adapters call it before they read the body of a request. The method that does the action
// authorizes the caller again.
//
// To be fast, Authorize first looks at what this node has applied so far. If that allows the
// action, Authorize does too. If not, that state may be old, so Authorize reads the current state
// before it rejects the caller.
func (s *Service) Authorize(ctx context.Context, caller Caller, action Action, target string) (apiKeyID string, err error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	defer func() { fair.SetTeam(ctx, teamOf(c.apiKey)) }()
	if c.view, err = s.cfg.Reader.LocalView(); err == nil && c.checkAccess(action) == nil {
		err = c.auditDecision(action, target, nil)
		return c.event.Principal, err
	}
	c.apiKey = fsm.APIKeyRecord{}
	if _, _, _, ok := decodeToken(caller.Token); ok || caller.hasAPIKey() {
		err = c.readAndCheckAccess(action)
	} else {
		err = errNoToken // no state makes such a token valid
	}
	return c.apiKeyID(), c.auditDecision(action, target, err)
}

// IdentifyForAudit adds the caller and the key to the entry in the audit log, if the token is
// valid. Adapters call it for requests that they reject themselves. With overload it does not use
// the crypto unit, and so finds only callers and keys that the unit has authenticated before.
func (s *Service) IdentifyForAudit(ctx context.Context, caller Caller, action Action, target string, overload bool) {
	c := &call{service: s, ctx: ctx, caller: caller, cachedOnly: overload}
	defer c.end()
	var err error
	if c.view, err = s.cfg.Reader.LocalView(); err != nil || !c.view.ServiceState().Bootstrapped {
		return
	}
	if c.authenticateToken() == nil {
		_ = c.auditDecision(action, target, ErrEndpointNotFound) // any error will do: the adapter writes the real one to the log
	}
}

// MayDo reports whether the caller may do the action, for pages that disable what the caller cannot
// do. key is the id of a key, or "" if the action is not for one key. The audit log has no entry
// about it, since nothing is done.
func (s *Service) MayDo(ctx context.Context, caller Caller, action Action, key string) bool {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error
	if c.view, err = s.cfg.Reader.LocalView(); err != nil || c.checkAccess(action) != nil {
		return false
	}
	if key == "" {
		return caller.Mount == "" || action.Scope() == ScopeAny || c.isAllowed(action, coversKeyRing(c.caller.KeyRing))
	}
	found, err := c.lookupKey(c.resolveName(key))
	return err == nil && c.isAllowedOn(action, found)
}

// isAllowedOn reports whether one of the caller's roles allows an action on a key.
func (c *call) isAllowedOn(action Action, key fsm.Key) bool {
	return c.isAllowed(action, func(g fsm.Grant) bool {
		return action.Scope().satisfiedBy(g) && grantCovers(g, key.ID, key.Metadata.KeyRing)
	})
}

// readAndCheckAccess reads the current state, and then calls checkAccess.
func (c *call) readAndCheckAccess(action Action) error {
	if c.caller.view != nil {
		c.end()
		c.view = c.caller.view.Clone()
	} else if err := c.refresh(); err != nil {
		return err
	}
	return c.checkAccess(action)
}

// checkAccess authenticates the caller. It returns an error unless one of the caller's roles can
// allow the action. For actions on one key, authorizedKey then checks whether the role is for that
// key.
func (c *call) checkAccess(action Action) error {
	if c.view.Cluster().ID == (fsm.ID{}) {
		return ErrNotBootstrapped
	}
	if err := c.authenticateToken(); err != nil {
		return TranslateError(err)
	}
	if c.caller.Instance == "" {
		return ErrBadHeader.WithDetail("the header bluemix-instance is missing: give the id of the instance")
	}
	if id, ok := ParseID(c.caller.Instance); !ok || id != c.view.Cluster().Instance {
		return ErrInstanceNotFound.WithDetail("this cluster has no instance %q", Printable(c.caller.Instance))
	}
	i, err := c.instance()
	if err == nil {
		err = c.checkNetwork(i, action)
	}
	switch ring := c.caller.KeyRing; {
	case err != nil:
		return err
	case !c.isAllowed(action, action.Scope().satisfiedBy):
		return c.forbidden(action, "")
	case ring != "" && c.isAllowed(action, coversKeyRing(ring)): // other callers do not learn whether it exists
		if _, err := c.keyRing(ring); err != nil {
			return err
		}
	}
	c.hasMetrics = i.Policies.Metrics.Enabled
	c.mechanisms = i.mechanisms
	return c.enterMount(i)
}

// refresh replaces the view of the call with one of the current state. The call has a view also
// after an error, if it had one before.
func (c *call) refresh() error {
	fair.Pause(c.ctx)
	view, err := c.service.cfg.Reader.Read(c.ctx)
	_ = fair.Yield(c.ctx) // a scan notices the end of its context when it reads records
	if err != nil {
		if known := (*Error)(nil); !errors.As(err, &known) {
			err = ErrUnavailable.WithDetail("this node cannot read the current state").WithCause(err)
		}
		return err
	}
	if c.view != nil && c.view.Retirement().OldestTagVersion() != view.Retirement().OldestTagVersion() {
		c.tagsEnded = true
	}
	c.end()
	c.view = view
	return c.checkMayChange(c.event.Action)
}

// end closes the view.
func (c *call) end() {
	if c.view != nil {
		c.view.Close()
		c.view = nil
	}
}

// storeTimeout is how long a call has at least for its other steps, after it has made an RSA key.
const storeTimeout = 10 * time.Second

// renewDeadline keeps a call from throwing an RSA key away. The search for primes cannot be
// interrupted, and on a busy machine it can take all the time of the call.
func (c *call) renewDeadline() {
	if deadline, ok := c.ctx.Deadline(); ok && time.Until(deadline) < storeTimeout && !errors.Is(c.ctx.Err(), context.Canceled) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(c.ctx), storeTimeout)
		context.AfterFunc(ctx, cancel)
		c.ctx = ctx
	}
}

func (c *call) now() time.Time { return c.service.cfg.Now().UTC() }

// apiKeyID returns the id of the caller's API key as text, by which the state names the caller.
func (c *call) apiKeyID() string { return FormatID(c.apiKey.ID) }

// authorizedKey returns the key with this id or alias. It returns an error unless one of the
// caller's roles allows the action of the call on this key. If the caller names a key ring, the key
// must be in it.
func (c *call) authorizedKey(idOrAlias string) (fsm.Key, error) {
	key, err := c.lookupKey(idOrAlias)
	if err != nil && !errors.Is(err, ErrKeyNotFound) {
		return key, err
	}
	id, isID := ParseID(idOrAlias)                                                              // an alias never has the form of an id
	if err == nil && !isID && c.event.Target == idOrAlias[:min(len(idOrAlias), maxPrintable)] { // the audit log names keys by their ids
		c.event.Target, c.event.Alias = FormatID(key.ID), idOrAlias
		if err := c.recordEvent(); err != nil {
			return fsm.Key{}, err
		}
	}
	if err == nil {
		id = key.ID
	}
	if !c.isAllowed(c.event.Action, func(g fsm.Grant) bool { return grantCovers(g, id, key.Metadata.KeyRing) }) {
		return fsm.Key{}, c.explainNoRole(key, idOrAlias)
	}
	switch action := c.event.Action; {
	case err != nil:
		return fsm.Key{}, err
	case c.caller.KeyRing != "" && key.Metadata.KeyRing != c.caller.KeyRing:
		return fsm.Key{}, ErrKeyNotFound.WithDetail("key %s is in the key ring %q, not in %q", FormatID(key.ID), key.Metadata.KeyRing, Printable(c.caller.KeyRing))
	case key.State == Destroyed && slices.Contains(key.Metadata.Aliases, idOrAlias) && !slices.Contains(actionsOnDeletedAliases, action):
		return fsm.Key{}, ErrKeyNotFound.WithDetail("no key has the alias %q: key %s had it, and was deleted", idOrAlias, FormatID(key.ID))
	}
	return key, nil
}

// actionsOnDeletedAliases are the actions that find a deleted key by an alias which no other key
// has taken. For all others, such an alias does not exist.
var actionsOnDeletedAliases = []Action{ActionDelete, ActionRestore, ActionRestoreMaterial, ActionRestoreUnprovenMaterial, ActionPurge}

// explainNoRole returns the error for a key on which the caller's roles do not allow the action. It
// must not reveal whether the key exists. So it is the error that this caller gets for a key that
// does not exist: ErrKeyNotFound if it may do the action in some key ring, and otherwise
// ErrForbidden. A caller who has another role for the key knows that it exists, and gets
// ErrForbidden.
func (c *call) explainNoRole(key fsm.Key, idOrAlias string) error {
	knowsKey := slices.ContainsFunc(c.apiKey.Grants, func(g fsm.Grant) bool { return !isExpired(g, c.now()) && grantCovers(g, key.ID, key.Metadata.KeyRing) })
	if !knowsKey && c.isAllowed(c.event.Action, ScopeKeyRing.satisfiedBy) {
		return c.keyNotFound(idOrAlias)
	}
	return c.forbidden(c.event.Action, idOrAlias)
}

func (c *call) keyNotFound(idOrAlias string) error {
	e := ErrKeyNotFound.WithDetail("this instance has no key with the id or alias %q", Printable(idOrAlias))
	if !slices.ContainsFunc(c.apiKey.Grants, ScopeInstance.satisfiedBy) {
		e = e.WithDetail("there is no key with the id or alias %q for the roles of this API key (%s)", Printable(idOrAlias), FormatGrants(c.apiKey.Grants))
	}
	return c.withLostKey(e)
}

// lookupKey returns the key with this id or alias, after the crypto unit has authenticated its
// record. It does not check the caller's roles.
func (c *call) lookupKey(idOrAlias string) (fsm.Key, error) {
	index := c.view.VisibleIndex() // read it now, since checkKey may replace the view
	if known, ok := c.service.keyCache.Get(idOrAlias); ok && known.index == index {
		return known.key, nil
	}
	id, isID := ParseID(idOrAlias)
	var key fsm.Key
	var err error
	if isID {
		key, err = c.view.Key(id)
	} else if isMountAlias(idOrAlias) {
		key, err = c.view.KeyByAlias(idOrAlias)
	} else if err = CheckAlias(idOrAlias); err == nil {
		key, err = c.view.KeyByAlias(idOrAlias)
	}
	var bad *Error
	switch {
	case errors.As(err, &bad), errors.Is(err, fsm.ErrNotFound), errors.Is(err, fsm.ErrKeyNotFound),
		err == nil && (key.Purged || key.Class != fsm.ClassKMS):
		return fsm.Key{}, c.keyNotFound(idOrAlias)
	case err != nil:
		return fsm.Key{}, TranslateError(err)
	}
	isRequested := isID && key.ID == id || !isID && slices.Contains(key.Metadata.Aliases, idOrAlias)
	digest, isLarge := c.view.KeyDigest(&key) // the views keep large records, within a limit of bytes
	if err = c.checkKey(key, digest, isRequested); err == nil && !isLarge {
		c.service.keyCache.Add(strings.Clone(idOrAlias), cachedKey{key, index}) // the text may be part of a large request
	}
	return key, err
}
