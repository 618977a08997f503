// Package transit has the calls of Vault's transit interface. It encrypts, signs and makes HMACs
// with numbered versions of keys, and creates, imports, configures and exports those keys.
//
// Transit keys are keys of package core, and every other interface can rotate, disable or delete
// them. So the core keeps their names, mounts and types, and the rules for new and trimmed
// versions.
package transit

import (
	"context"

	"tumbler/fsm"
	"tumbler/internal/service/core"
)

// Service has the calls of the transit interface. Its methods are safe for concurrent use.
// kms.Service embeds it, so each exported method is public.
type Service struct{ core *core.Service }

// New returns a Service for these keys.
func New(keys *core.Service) Service { return Service{keys} }

// call is one call of a method of Service.
type call struct{ core.KeyCall }

func (s *Service) begin(ctx context.Context, caller core.Caller, action core.Action, target string) (call, error) {
	c, err := core.Begin(ctx, s.core, caller, action, target)
	return call{c}, err
}

func (s *Service) beginWithKey(ctx context.Context, caller core.Caller, action core.Action, idOrAlias string) (call, fsm.Key, error) {
	c, key, err := core.BeginWithKey(ctx, s.core, caller, action, idOrAlias)
	return call{c}, key, err
}

func (c call) hasTransitLevel() bool { return c.View().Cluster().FeatureLevel >= fsm.TransitLevel }
