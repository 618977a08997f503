package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/cluster/reads"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/operation/sites"
	"tumbler/kms"
)

// replica reads and changes the replicated state. It implements reconcile.RaftLog, rewrap.Proposer
// and admin.Proposer.
type replica struct {
	cluster  *cluster.Cluster
	store    *fsm.Store
	peers    *peerMonitor
	siteLink *sites.Link

	readTimeout time.Duration // longer than an election
}

// LocalView returns a view of what this node has applied.
func (r *replica) LocalView() (*fsm.View, error) { return r.store.View() }

// withView calls use with a LocalView.
func (r *replica) withView(use func(*fsm.View) error) error {
	view, err := r.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	return use(view)
}

// holds reports whether a LocalView meets a condition. It returns false if the store is closed.
func (r *replica) holds(condition func(*fsm.View) bool) (holds bool) {
	return r.withView(func(v *fsm.View) error { holds = condition(v); return nil }) == nil && holds
}

// isPractice reports whether the cluster was restored for practice.
func (r *replica) isPractice() bool {
	return r.holds(func(v *fsm.View) bool { return v.Cluster().Practice })
}

// isLeader reports whether this node is the Raft leader.
func (r *replica) isLeader() bool {
	leader, _ := r.cluster.Leader()
	return leader == r.peers.number
}

// Watch returns a number that grows with each change of a record about the cluster, a unit or a
// rotation, and a channel that is closed at the next such change.
func (r *replica) Watch() (version uint64, changed <-chan struct{}) { return r.store.Watch() }

// Propose appends a command to the Raft log, and returns when this node has applied it.
func (r *replica) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	return r.ProposeTable(ctx, command, nil)
}

// ProposeTable is like Propose, but the entry also has a table: large data that belongs to the
// command. If the command needs a higher feature level than the cluster has, ProposeTable returns
// an error, because members with an older release could not apply the command.
func (r *replica) ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	if err := r.store.CheckFeatureLevel(command); err != nil {
		return fsm.Result{}, err
	}
	data, err := fsm.Encode(command, fsm.NewRequestID(r.store.AppliedIndex()))
	if err != nil {
		return fsm.Result{}, err
	}
	var answer []byte
	err = failpoint.Step("proposal", func() (err error) {
		answer, err = r.cluster.Propose(ctx, data, table)
		return err
	})
	if err != nil {
		return fsm.Result{}, r.translateError(err)
	}
	result, err := fsm.DecodeResult(answer)
	if err != nil {
		return result, err
	}
	if err := r.store.WaitApplied(ctx, result.Index); err != nil {
		return result, r.translateError(fmt.Errorf("%w: %w", cluster.ErrOutcomeUnknown, err))
	}
	return result, nil
}

// Read returns a view that has everything that was committed before the call. It decides about
// units and members, so it relies on no lease. After readTimeout it returns an error, so that an
// administrator's client can ask another node.
func (r *replica) Read(ctx context.Context) (*fsm.View, error) {
	ctx, cancel := context.WithTimeout(ctx, r.readTimeout)
	defer cancel()
	return r.readWith(ctx, reads.ReadAll)
}

// readOwn returns a view of what this node has applied, as soon as a client could find all of it on
// every node.
func (r *replica) readOwn(ctx context.Context) (*fsm.View, error) {
	return r.readWith(ctx, reads.ReadOwn)
}

// requireLeader returns an error if Read does. Requests that need a leader, but do not read the
// state, call it first. Otherwise they would wait for a leader as long as the client does.
func (r *replica) requireLeader(ctx context.Context) error {
	view, err := r.Read(ctx)
	if err == nil {
		view.Close()
	}
	return err
}

// readWith returns the view that read returns. Afterwards this node knows the cluster's time. The
// caller must close the view.
func (r *replica) readWith(ctx context.Context, read func(context.Context, *reads.Protocol, func() (*fsm.View, error)) (*fsm.View, error)) (*fsm.View, error) {
	view, err := r.siteLink.Read(ctx, func() (*fsm.View, error) { return read(ctx, r.cluster.Reads(), r.store.View) })
	if err != nil {
		return nil, r.translateError(err)
	}
	if err := r.peers.waitForTime(ctx); err != nil {
		return nil, errors.Join(r.translateError(err), view.Close())
	}
	return view, nil
}

// translateError returns an error that tells packages kms and admin whether a command may have been
// applied.
func (r *replica) translateError(err error) error {
	_, led := r.cluster.Leader()
	switch {
	case errors.Is(err, cluster.ErrOutcomeUnknown):
		return fmt.Errorf("%w: %w: %w", admin.ErrOutcomeUnknown, kms.ErrOutcomeUnknown, err)
	case errors.Is(err, cluster.ErrNoLeader) && !led:
		return fmt.Errorf("%w: %w: %w", admin.ErrNoLeader, kms.ErrNoLeader, err)
	}
	return fmt.Errorf("%w: %w: %w", admin.ErrNotReady, kms.ErrUnavailable, err)
}
