package reconcile

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// RaftLog proposes commands and reads the replicated state.
type RaftLog interface {
	// Propose returns when this node has applied the command. The error is an *fsm.CommandError if
	// the state rejects the command.
	Propose(ctx context.Context, command fsm.Command) (fsm.Result, error)
	// Read returns a view of this node's state that has everything that was committed before the
	// call.
	Read(ctx context.Context) (*fsm.View, error)
}

// Config describes this node and its unit. StatementSubmitter, StartupCheck, Reconciler and
// Repairer use it.
type Config struct {
	Number  uint32 // number of the node and its unit
	Role    order.Role
	Unit    *cryptounit.Unit
	Store   *fsm.Store // this node's copy of the replicated state
	RaftLog RaftLog
	// Location and APIAddress of the node become part of the unit's record in the replicated state.
	Location, APIAddress string
	// Site of the node becomes part of that record too, from fsm.SiteLevel on. It may be empty.
	Site string
	// BeforeReport may refuse to let the cluster record the unit's report and Site. It may be nil.
	BeforeReport func(context.Context) error
	// OnFatal is called with the reason why the node must stop.
	OnFatal func(error)
	// OnUnitError is called when the unit returns an error, for instance because it cannot write
	// its file. It can be nil.
	OnUnitError func(error)
	// GuardLastKey calls do, which erases the master key in this unit. If no other unit has the
	// key, GuardLastKey returns an error and does not call do. If GuardLastKey is nil, do is always
	// called.
	GuardLastKey func(ctx context.Context, do func() error) error
	// SigningLock is locked from before the unit signs a statement until the replicated state has
	// accepted or rejected it. Default: a new mutex.
	SigningLock sync.Locker
	// Now returns the time for commands. Default: time.Now.
	Now    func() time.Time
	Logger hclog.Logger // default: none
}

func (c Config) withDefaults() Config {
	if c.SigningLock == nil {
		c.SigningLock = new(sync.Mutex)
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.OnUnitError == nil {
		c.OnUnitError = func(error) {}
	}
	if c.GuardLastKey == nil {
		c.GuardLastKey = func(_ context.Context, do func() error) error { return do() }
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	return c
}

// siteAt returns the site that the unit's record should have in a cluster at this feature level.
func (c Config) siteAt(level uint32) string {
	if level < fsm.SiteLevel {
		return ""
	}
	return c.Site
}

// retryDelay is the pause after a failed attempt.
const retryDelay = 500 * time.Millisecond

// onChange calls check at once, after each change of the rotation or of a unit's record in the
// replicated state, and when wake gets an element. If check returns an error, onChange calls it
// again after retryDelay. onChange returns when check returns true, or when ctx ends.
func onChange(ctx context.Context, store *fsm.Store, wake <-chan struct{}, check func() (stop bool, err error)) {
	for ctx.Err() == nil {
		_, changed := store.Watch()
		stop, err := check()
		if stop {
			return
		}
		var retry <-chan time.Time
		if err != nil {
			retry = time.After(retryDelay)
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-wake:
		case <-retry:
		}
	}
}

// evidenceOf returns the order of a rotation with all its statements and approvals.
func evidenceOf(view *fsm.View, rotation fsm.Rotation) (*order.Evidence, error) {
	receipt, err := view.Receipt(rotation.Order)
	if err != nil {
		return nil, err
	}
	return receipt.Evidence(rotation)
}
