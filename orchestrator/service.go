// Package orchestrator manages keys that live in many keystores. A vault has keystores, templates
// and managed keys. A template says what its keys are like, and to which keystores they go.
// Adapters such as api/rest turn requests into calls of a Service.
//
// A call only changes how a key should be. One node at a time, the holder of a lease, then makes
// the keystores agree, and stores what each of them has. It tries again until that works, so a
// crash of any node loses nothing. See Service.Run.
//
// The package promises:
//
//   - Callers are authenticated, authorized and audited by package kms, and every record is used
//     only if a crypto unit has authenticated it.
//   - A managed key is in the clear only in a crypto unit, and in its keystores. It is stored under
//     the key-encryption key (KEK) of its vault, as are the credentials of keystores. No call
//     returns either.
//   - A change is made completely or not at all, and only to the edition of a record that its
//     caller names.
//   - Every error wraps a *kms.Error.
package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
)

// Config configures a Service. KMS and Open are required.
type Config struct {
	KMS  *kms.Service
	Open keystore.Opener // connects to every kind of keystore but the internal one
	Node uint32          // number of this node

	DestroyAfter time.Duration // how long after its deactivation a key can be destroyed at the earliest; 0: 4 hours
	CheckEvery   time.Duration // time between two checks of a key in a keystore; 0: 6 hours
	Lease        time.Duration // how long no other node distributes keys after the distributing one has died; 0: 10 s
	Wait         time.Duration // how long a change waits for the keystores before it is answered; 0: 10 s

	// Audit writes to the audit log that the node is about to do something with a key by itself,
	// calls do, and writes the result. nil: there is no such log.
	Audit  func(action string, key fsm.ID, detail string, do func() error) error
	Logger hclog.Logger // nil: none
}

// Service manages the vaults of one instance. Its methods are safe for concurrent use.
type Service struct {
	cfg   Config
	pings sync.Map      // for each pingQueue a chan struct{}, which has a value for each call that waits for a keystore
	wake  chan struct{} // has a value if a call on this node has made work for Run
}

// New returns a Service, or an error if a required field of c is missing.
func New(c Config) (*Service, error) {
	if c.KMS == nil || c.Open == nil {
		return nil, errors.New("orchestrator: KMS and Open are required")
	}
	c.DestroyAfter, c.CheckEvery = cmp.Or(c.DestroyAfter, 4*time.Hour), cmp.Or(c.CheckEvery, 6*time.Hour)
	c.Lease, c.Wait = cmp.Or(c.Lease, 10*time.Second), cmp.Or(c.Wait, 10*time.Second)
	if c.Audit == nil {
		c.Audit = func(_ string, _ fsm.ID, _ string, do func() error) error { return do() }
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	return &Service{cfg: c, wake: make(chan struct{}, 1)}, nil
}

// DestroyAfter returns how long after its deactivation a key can be destroyed at the earliest.
func (s *Service) DestroyAfter() time.Duration { return s.cfg.DestroyAfter }

// Errors of a Service, besides those of package kms. Compare them with errors.Is.
var (
	ErrNotFound      = &kms.Error{Code: "NOT_FOUND_ERR"}           // or the caller has no role for its vault
	ErrNameTaken     = &kms.Error{Code: "NAME_NOT_UNIQUE_ERR"}     // a vault, or something of the same kind in the vault, has the name
	ErrInUse         = &kms.Error{Code: "IN_USE_ERR"}              // something else needs what is to be deleted
	ErrState         = &kms.Error{Code: "INVALID_STATE_ERR"}       // the state of the key, template or keystore does not allow the change
	ErrTooMany       = &kms.Error{Code: "LIMIT_REACHED_ERR"}       // see the constants Max…
	ErrUnsupported   = &kms.Error{Code: "UNSUPPORTED_ERR"}         // the published service has this algorithm or kind of keystore, and Tumbler does not
	ErrETagMissing   = &kms.Error{Code: "IF_MATCH_REQUIRED_ERR"}   // Request.ETag is empty
	ErrETagMismatch  = &kms.Error{Code: "IF_MATCH_FAILED_ERR"}     // the record has changed since the caller has read it
	ErrConnection    = &kms.Error{Code: "KEYSTORE_CONNECTION_ERR"} // a new or changed keystore does not work
	ErrNeedsApproval = &kms.Error{Code: "APPROVAL_REQUIRED_ERR"}   // the change is not made yet: Result.Approval waits for a second user
)

// Limits.
const (
	MaxVaults       = 1000
	MaxKeystores    = 100    // in a vault
	MaxTemplates    = 1000   // in a vault
	MaxKeys         = 50_000 // in a vault
	MaxApprovals    = 1000   // in a vault
	MaxOwnApprovals = 100    // in a vault, of one user. So nobody can keep others from asking
	MaxVersions     = 250    // of a key
	MaxCopies       = 16     // keystores of a key
)

// call is one call of a method of Service, or one step of Run.
type call struct {
	*kms.Call
	service *Service
	ctx     context.Context
	pinged  bool      // a keystore has answered in this call, so a repeated attempt need not ask again
	asker   *kms.User // while the caller approves a change: who has asked for it
}

func (s *Service) begin(ctx context.Context, caller kms.Caller, action kms.Action, target string) (*call, error) {
	c, err := s.cfg.KMS.Begin(ctx, caller, action, target)
	return &call{Call: c, service: s, ctx: ctx}, err
}

// own runs step with the node's own authority, and again while a record that step has read is
// changed by others. Unless current is true, the first view may be old.
func (s *Service) own(ctx context.Context, current bool, step func(*call) error) error {
	begun, err := s.cfg.KMS.BeginOwn(ctx, current)
	if err != nil {
		return err
	}
	defer begun.End()
	return begun.Retry(func() error { return step(&call{Call: begun, service: s, ctx: ctx}) })
}

func (c *call) now() fsm.Time { return fsm.TimeOf(c.Now()) }

// change returns who makes a change now.
func (c *call) change() fsm.Change {
	if user := c.User(); user.APIKey != (fsm.ID{}) {
		return fsm.Change{At: c.now(), By: kms.FormatID(user.APIKey)}
	}
	return fsm.Change{At: c.now(), By: kms.ByOrchestrator}
}

// isRestricted reports whether a master key rotation allows no new blobs now.
func (c *call) isRestricted() bool { return c.View().ServiceState().MasterKeyRotationInProgress }
