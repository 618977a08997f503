package reconcile

import (
	"context"
	"errors"

	"tumbler/fsm"
)

// StartupCheck decides when a node that starts may serve keys.
type StartupCheck struct {
	Submitter    *StatementSubmitter
	Bootstrapped func() bool // reports whether the node belongs to a cluster
}

// Wait returns nil when the node may serve, or when ctx ends. It returns an error if the node must
// stop.
func (s *StartupCheck) Wait(ctx context.Context) (fatal error) {
	config := &s.Submitter.config
	onChange(ctx, config.Store, nil, func() (stop bool, err error) {
		err = s.Check(ctx)
		if errors.Is(err, ErrOldUnitFile) || errors.Is(err, fsm.ErrIdentityChanged) {
			fatal = err
		}
		if err != nil && s.Bootstrapped() {
			config.Logger.Debug("the node cannot serve yet", "error", err)
		}
		return err == nil || fatal != nil, err
	})
	return fatal
}

var errNoCluster = errors.New("the node does not belong to a cluster yet")

// Check returns nil if the node may serve: it belongs to a cluster, its state has everything that
// was committed before the start, nobody has restored an old copy of its unit's file, and the
// cluster has a current report of the unit. Before the state is up to date, Check proposes nothing.
func (s *StartupCheck) Check(ctx context.Context) error {
	if !s.Bootstrapped() {
		return errNoCluster
	}
	if err := s.Submitter.CheckGeneration(ctx); err != nil {
		return err
	}
	return s.Submitter.Register(ctx)
}
