package core

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/service/workload"
	"tumbler/keystore/endpoint"
)

// Config configures a Service. Proposer, Reader, Unit and Auditor are required.
type Config struct {
	Proposer Proposer
	Reader   Reader
	Unit     *cryptounit.Unit
	Auditor  Auditor

	TokenLifetime time.Duration // how long a bearer token is valid; 0: one hour
	RestoreAfter  time.Duration // how long after its deletion a key can be restored at the earliest; 0: 30 s
	RestoreUntil  time.Duration // how long after its deletion a key can be restored at the latest; 0: 30 days
	PurgeAfter    time.Duration // how long after its deletion a key can be purged at the earliest; 0: 4 hours
	EnableAfter   time.Duration // how long after it was disabled a key can be enabled at the earliest; 0: 30 s
	PolicyMonth   time.Duration // length of a month in rotation policies; 0: 30 days
	// PrivateNetworks are the networks that the policy allowedNetwork calls private. nil:
	// DefaultPrivateNetworks.
	PrivateNetworks []netip.Prefix
	// RetryTimeout is how long a call repeats a step while this node's crypto unit does not have
	// the current master key. After that the call returns ErrUnavailable. 0: 5 s.
	RetryTimeout time.Duration

	// Endpoints says which addresses a bridge may call, and with which CAs.
	Endpoints endpoint.Policy

	// OmitsRegistrations leaves Key.Registrations empty, so that a key with thousands of them is as
	// fast to describe as any other. Nodes set it.
	OmitsRegistrations bool

	Now func() time.Time // returns the cluster's time; nil: time.Now

	// OnDamagedBlob, if set, gets the number of a blob that the crypto unit could not decrypt for a
	// call.
	OnDamagedBlob func(number uint64)
	// OnKeyUse, if set, is called for each authorized call with one key, while the instance has the
	// policy metrics.
	OnKeyUse func(keyRing string, action Action)
	// OnKeyRingLimit, if set, is called for each call that a limit of a key ring refuses. limit is
	// "rate" or "keys". keyRing is "" unless the instance has the policy metrics.
	OnKeyRingLimit func(keyRing, limit string)
}

// Service manages the keys of one instance. Its methods are safe for concurrent use.
type Service struct {
	cfg         Config
	tokenCache  *lru.Cache[cacheKey, cachedToken] // tokens that the crypto unit has authenticated. They may have expired
	recordCache *lru.Cache[cacheKey, struct{}]    // digests of records that the crypto unit has authenticated
	keyCache    *lru.Cache[string, cachedKey]     // by id or alias

	instanceCache  atomic.Pointer[instance] // the last settings that the crypto unit has authenticated
	generating     chan struct{}            // has a value while the key of an import token is generated
	rates          sync.Map                 // id of a key ring's record → *tokenBucket
	encryptions    encryptionCounter
	uses           useRecorder
	authorityCache workload.TrustCache
	turns          keyTurns
	jwts           *workload.Verifier
	bridge         Bridge // nil: no ciphertext of an old service opens
}

// Init prepares a zero Service in place, so that another struct can embed it. It returns an error
// if a required field of c is missing, or a duration is negative. bridge may be nil.
func Init(s *Service, c Config, bridge Bridge) error {
	if c.Proposer == nil || c.Reader == nil || c.Unit == nil || c.Auditor == nil {
		return errors.New("kms: Proposer, Reader, Unit and Auditor are all required")
	}
	for _, d := range []struct {
		field *time.Duration
		value time.Duration
	}{
		{&c.TokenLifetime, time.Hour},
		{&c.RestoreAfter, 30 * time.Second},
		{&c.RestoreUntil, 30 * 24 * time.Hour},
		{&c.PurgeAfter, 4 * time.Hour},
		{&c.EnableAfter, 30 * time.Second},
		{&c.PolicyMonth, 30 * 24 * time.Hour},
		{&c.RetryTimeout, 5 * time.Second},
	} {
		if *d.field == 0 {
			*d.field = d.value
		}
		if *d.field < 0 {
			return errors.New("kms: a duration in Config is negative")
		}
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.PrivateNetworks == nil {
		c.PrivateNetworks = DefaultPrivateNetworks()
	}
	tokens, err := lru.New[cacheKey, cachedToken](maxCachedTokens)
	if err != nil {
		return err
	}
	records, err := lru.New[cacheKey, struct{}](maxAuthenticRecords)
	if err != nil {
		return err
	}
	keys, err := lru.New[string, cachedKey](maxCachedRecords)
	*s = Service{
		cfg: c, tokenCache: tokens, recordCache: records, keyCache: keys, generating: make(chan struct{}, 1), jwts: workload.NewVerifier(),
		bridge: bridge,
	}
	return err
}

// propose proposes a command, with the tags that the call has made since its last one.
func (c *call) propose(command fsm.Command) error {
	fsm.SetTagVersion(command, cmp.Or(c.taggedWith, c.view.Retirement().TagVersion()))
	c.taggedWith = 0
	isChange := fsm.IsChange(command)
	if isChange && c.view.Sites().RefusesChanges() { // a rejected command would still take an entry of the log
		return fsm.ErrSecondSite
	}
	_, err := c.service.cfg.Proposer.Propose(c.ctx, command)
	c.hasChanged = c.hasChanged || isChange && err == nil
	return c.explainFullKeyRing(err)
}

// Proposer changes the replicated state.
type Proposer interface {
	// Propose returns once this node has applied the command. If the state rejects it, the error is
	// a *fsm.CommandError. Other errors wrap ErrOutcomeUnknown if the command may have been
	// proposed, and otherwise ErrUnavailable or ErrDiskSpace.
	Propose(ctx context.Context, command fsm.Command) (fsm.Result, error)
}

// Reader reads this node's copy of the replicated state. The caller must close each view.
type Reader interface {
	// Read returns a view that has every change that a client got an answer to before Read was
	// called. If it cannot for some seconds, it returns an error.
	Read(ctx context.Context) (*fsm.View, error)
	// LocalView returns a view of what this node has applied so far, which may be old. It also
	// works without a leader.
	LocalView() (*fsm.View, error)
}

// Auditor is the audit log.
type Auditor interface {
	// Record copies event to the call's entry in the audit log. The adapter writes the entry before
	// it answers. A later event of the same call replaces the earlier one. If the audit log cannot
	// be written, Record returns an error, and the call is rejected.
	Record(ctx context.Context, event Event) error
}

// Event describes a call before it does anything: the caller, the action, and whether it is
// allowed.
type Event struct {
	At            time.Time // when the call was allowed or rejected
	Principal     string    // id of the caller's API key, or "" if the token was not valid
	Name          string    // name of the person who signed in with an OpenID provider, subject of a workload, or name of the caller's API key
	PersonID      string    // the provider's id for that person; "" if the caller has the secret of the API key
	Role          string    // roles of the caller's API key, separated by commas
	Action        Action
	Target        string   // id of the key or API key, or what the caller gave if there is no such key; for CreateMany text such as "3 keys"; otherwise ""
	Alias         string   // alias that the caller used instead of the id; for a new key, all its aliases, separated by commas
	Detail        string   // what the call changes, if Target does not say it: for instance a new alias, a policy, or a new API key
	Grants        []string // roles of the API key that the call creates
	Networks      []string // the networks that the policy allowedIP has after the call
	Allowed       bool
	Code          Code // why the call is rejected; "" if it is allowed
	CorrelationID string
	RemoteAddr    string
}
