// Package migration moves keys in from an old service with /api/v2.
//
// The copy of a standard key has the same payload. A root key cannot leave its service, so its copy
// has new material. A bridge has the old service open the ciphertexts of that key, and remembers
// each data key in the replicated state before it answers. So a ciphertext that has opened once
// still opens when the old service is gone.
package migration

import (
	"context"
	"net/http"

	"tumbler/fsm"
	"tumbler/internal/service/core"
)

// Actions of a migration.
const (
	ActionCopyKey            core.Action = "migration.keys.copy"
	ActionSetBridge          core.Action = "migration.bridge.set"
	ActionProveBridge        core.Action = "migration.bridge.prove"
	ActionRememberCiphertext core.Action = "migration.remember"
	ActionMigrationStatus    core.Action = "migration.status"
)

func init() {
	readers := []core.Role{core.RoleManager, core.RoleWriter, core.RoleReaderPlus, core.RoleReader}
	core.DeclareAction(ActionCopyKey, core.ScopeInstance, core.RoleManager)
	core.DeclareAction(ActionSetBridge, core.ScopeInstance, core.RoleManager)
	core.DeclareAction(ActionProveBridge, core.ScopeInstance, core.RoleManager)
	core.DeclareAction(ActionRememberCiphertext, core.ScopeKey, readers...)
	core.DeclareAction(ActionMigrationStatus, core.ScopeInstance, readers...)
	core.DeclareChanges(ActionCopyKey, ActionSetBridge, ActionRememberCiphertext)
}

// Errors of a bridge.
var (
	ErrOldServiceAway = core.DeclareError("OLD_SERVICE_UNAVAILABLE_ERR", http.StatusServiceUnavailable, "nothing was done; retry later")
	// ErrOldServiceRefused means that the old service rejects the API key, or the call with this
	// key.
	ErrOldServiceRefused = core.DeclareError("OLD_SERVICE_REFUSED_ERR", http.StatusConflict, "the root key must be enabled there, and the API key of `tumbler migrate bridge on` must have the role Reader for it")
)

// Service has the calls of a migration. Its methods are safe for concurrent use. kms.Service embeds
// it, so each exported method is public.
type Service struct {
	core     *core.Service
	bridges  *Bridges
	reader   core.Reader
	proposer core.Proposer
}

// New returns a Service. c and bridges are the values that core.Init gets for keys.
func New(keys *core.Service, c core.Config, bridges *Bridges) Service {
	return Service{core: keys, bridges: bridges, reader: c.Reader, proposer: c.Proposer}
}

// call is one call of a method of Service, or of Bridges.Open.
type call struct {
	core.KeyCall
	bridges *Bridges
}

func (s *Service) begin(ctx context.Context, caller core.Caller, action core.Action, target string) (call, error) {
	c, err := core.Begin(ctx, s.core, caller, action, target)
	return call{c, s.bridges}, err
}

func (s *Service) beginWithKey(ctx context.Context, caller core.Caller, action core.Action, idOrAlias string) (call, fsm.Key, error) {
	c, key, err := core.BeginWithKey(ctx, s.core, caller, action, idOrAlias)
	return call{c, s.bridges}, key, err
}
