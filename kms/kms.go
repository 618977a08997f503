// Package kms manages keys for programs. It creates, changes and deletes keys, wraps and unwraps
// data with them, and decides which caller may do what. Adapters such as api/rest turn requests
// into calls of a Service.
//
// A program gets a token for its API key, and then names itself with a [Caller] in each call:
//
//	token, err := service.IssueToken(ctx, apiKey, kms.Caller{})
//	caller := kms.Caller{Token: token.AccessToken, Instance: instance}
//	key, err := service.Create(ctx, caller, kms.NewKey{Name: "orders"})
//	wrapped, err := service.Wrap(ctx, caller, key.ID, nil, nil) // makes a data key
//	opened, err := service.Unwrap(ctx, caller, key.ID, wrapped.Ciphertext, nil)
//
// [Service] has three parts, and the other types here are aliases. The parts document each method
// and field, for instance with `go doc tumbler/internal/service/core Service.Wrap`.
//
// A blob is the material of one version of a key, encrypted under the master key. A master key
// rotation writes every blob a second time, under the new master key. Its last step for keys is the
// cutover, which begins a new epoch: from then on the second blobs count. A view is a snapshot of
// the replicated state (package fsm).
//
// The package promises:
//
//   - Every call that works with keys or API keys is authorized, and the audit log gets the
//     decision, before the call does anything. If the log cannot be written, the call is rejected.
//     The adapter writes the result to the log before it answers.
//   - Keys stay in the crypto unit. This package sees only the material that a caller imports or
//     reads, and the plaintexts that a caller wraps, unwraps or rewraps. It stores none of that in
//     the clear. It does not see a key that is imported with an import token.
//   - If the master key changes during a call, the call repeats its last step. Its caller sees no
//     error, unless that takes longer than Config.RetryTimeout. The replicated state, not this
//     package, decides which calls are rejected during a rotation.
//   - The policies of the instance and of a key apply to every adapter, since only this package
//     checks them.
//   - A record that decides who may use a key, or which material the key has, is used only if a
//     crypto unit has authenticated it.
//   - If a client sends a request for a change again within five minutes, with the same correlation
//     id, the change is made once. That ends earlier if the key has had 20 more changes, or the
//     instance 100.
//   - Every read is linearizable: it sees every change that a client got an answer to before the
//     read began.
//   - Every error wraps an *Error with one of the codes in error_codes.go.
package kms

import (
	"tumbler/fsm"
	"tumbler/internal/service/core"
	"tumbler/internal/service/migration"
	"tumbler/internal/service/transit"
)

// Service manages the keys of one instance. Its methods are safe for concurrent use. It has all
// methods of three parts:
//
//   - [core.Service] has keys (Create, Get, List, Rotate, Delete, Restore), data keys (Wrap,
//     Unwrap, Rewrap), callers (CreateAPIKey, IssueToken, Authorize), key rings, mounts and
//     policies.
//   - [transit.Service] has the calls of Vault's transit interface, such as CreateTransitKey,
//     Encrypt, Sign and BeginBatch.
//   - [migration.Service] moves keys in from an old service, with CopyKey and SwitchBridgeOn.
type Service struct {
	coreService
	transitService
	migrationService
}

// These aliases give the embedded fields of Service different names, which are not exported.
type (
	coreService      = core.Service
	transitService   = transit.Service
	migrationService = migration.Service
)

// New returns a Service. It returns an error if a required field of c is missing, or a duration is
// negative.
func New(c Config) (*Service, error) {
	s, bridges := new(Service), migration.NewBridges(c.Endpoints)
	if err := core.Init(&s.coreService, c, bridges); err != nil {
		return nil, err
	}
	s.transitService = transit.New(&s.coreService)
	s.migrationService = migration.New(&s.coreService, c, bridges)
	return s, nil
}

// Config configures a Service. Proposer, Reader, Unit and Auditor are required.
type Config = core.Config

// Proposer changes the replicated state.
type Proposer = core.Proposer

// Reader reads this node's copy of the replicated state. The caller must close each view.
type Reader = core.Reader

// Auditor is the audit log.
type Auditor = core.Auditor

// Event describes a call before it does anything: the caller, the action, and whether it is
// allowed.
type Event = core.Event

// Caller has what an adapter reads from a request to find out who calls, and for which keys.
type Caller = core.Caller

// FormatID returns an id in the form of a UUID.
func FormatID(id fsm.ID) string { return core.FormatID(id) }

// ParseID parses a UUID in the form 8-4-4-4-12, with lower or upper case letters.
func ParseID(s string) (fsm.ID, bool) { return core.ParseID(s) }

// Call is a call of a service, such as orchestrator or ep11. It has the same API keys, audit log,
// tags and retries as the methods of Service. It is not safe for concurrent use. Each method that
// uses the crypto unit may replace the view with a newer one.
type Call = core.Call

// User is somebody who has made a call.
type User = core.User

// CheckAlias returns an error unless a key can have this alias.
func CheckAlias(alias string) error { return core.CheckAlias(alias) }

// NewID returns a random id (a version 4 UUID).
func NewID() fsm.ID { return core.NewID() }
