//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"tumbler/api/client"
)

// check waits until all nodes serve clients and no rotation is in progress. Then it pauses the
// clients, and checks the keys, the history of calls, the crypto units, the retirement, the
// credentials, the managed keys, the KMIP objects, the replicated state and the last receipt.
func (r *run) check(ctx context.Context) error {
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	r.rotator.inProgress.Lock()
	defer r.rotator.inProgress.Unlock()
	if err := r.rotator.endStandingOrder(ctx); err != nil {
		return err
	}
	r.workload.paused.Lock()
	defer r.workload.paused.Unlock()
	checked, lost := r.workload.verify(ctx)
	r.out.Lost += len(lost)
	if len(lost) > 0 {
		return fmt.Errorf("%d of %d keys are lost:\n%s", len(lost), checked, strings.Join(lost[:min(len(lost), 10)], "\n"))
	}
	if err := r.checkHistory(); err != nil {
		return err
	}
	r.workload.forget(r.workload.keys.prune())
	for _, check := range []func(context.Context) error{r.checkRegisters, r.checkRetirement, r.checkCredentials, r.switchOffOldVersions} {
		if err := r.retryUnanswered(ctx, check); err != nil {
			return err
		}
	}
	if err := r.checkManagedKeys(ctx); err != nil {
		return err
	}
	if err := r.checkObjects(ctx); err != nil {
		return err
	}
	if err := r.retryUnanswered(ctx, r.checkDigests); err != nil {
		return err
	}
	return r.checkReceipt(ctx)
}

// checkHistory checks that the calls so far are linearizable. The clients must be paused.
func (r *run) checkHistory() error {
	if wrong := r.workload.history.findViolations(); len(wrong) > 0 {
		r.out.History = "not linearizable"
		return fmt.Errorf("the history of %d keys is not linearizable:\n%s", len(wrong), strings.Join(wrong[:min(len(wrong), 5)], "\n"))
	}
	return nil
}

// retryUnanswered calls check until it succeeds, for at most a minute. It does not retry after
// errInvariant, which no further call can change.
func (r *run) retryUnanswered(ctx context.Context, check func(context.Context) error) (err error) {
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); sleep(ctx, 200*time.Millisecond) {
		if err = check(ctx); err == nil || ctx.Err() != nil || errors.Is(err, errInvariant) {
			return err
		}
	}
	return err
}

var errInvariant = errors.New("the cluster is in a wrong state")

// checkRegisters checks that every crypto unit has only the current master key, and that no
// rotation is in progress.
func (r *run) checkRegisters(ctx context.Context) error {
	status, err := r.cluster.admin.Rotation(ctx)
	if err != nil {
		return err
	}
	if status.Order != nil && status.State != client.StateComplete && status.State != client.StateCancelled {
		return fmt.Errorf("%w: a rotation is still open, in state %s (%s)", errInvariant, status.State, status.WaitingFor)
	}
	units, err := r.cluster.admin.Units(ctx)
	if err != nil {
		return err
	}
	if len(units.Units) != len(r.cluster.nodes) {
		return fmt.Errorf("%w: it has %d crypto units, not %d", errInvariant, len(units.Units), len(r.cluster.nodes))
	}
	pattern := units.Units[0].Registers.Current.Pattern
	if status.State == client.StateComplete {
		pattern = status.PatternAfter
	}
	for _, u := range units.Units {
		if u.Error != "" || u.Fenced {
			return fmt.Errorf("crypto unit %d is not ready: fenced %v, error %q", u.Number, u.Fenced, u.Error)
		}
		if u.Registers.Current.Pattern != pattern || u.Registers.New.State != client.RegisterEmpty {
			return fmt.Errorf("%w: crypto unit %d has the registers %+v, but the master key is %s", errInvariant, u.Number, u.Registers, pattern)
		}
	}
	return nil
}

// checkDigests checks that all nodes have the same replicated state.
func (r *run) checkDigests(ctx context.Context) error {
	report, err := r.cluster.admin.Digest(ctx)
	if err != nil {
		return err
	}
	for _, n := range report.Nodes {
		if n.Diverged {
			return fmt.Errorf("%w: the state of node %d differs at index %d: %+v", errInvariant, n.Number, report.Index, report.Nodes)
		}
		if n.Error != "" {
			return fmt.Errorf("node %d returns no digest of its state: %s", n.Number, n.Error)
		}
	}
	if !report.Agreed || len(report.Nodes) != len(r.cluster.nodes) {
		return fmt.Errorf("%w: not all nodes agree on the replicated state: %+v", errInvariant, report)
	}
	return nil
}

// checkReceipt verifies the receipt of the last rotation.
func (r *run) checkReceipt(ctx context.Context) error {
	file := r.cluster.Path("receipt")
	if err := os.RemoveAll(file); err != nil {
		return err
	}
	if _, err := r.cluster.Run(ctx, "tke", "rotation", "receipt", "--out", file); err != nil {
		return err
	}
	_, err := r.cluster.Run(ctx, "tke", "rotation", "receipt", "--verify", file)
	return err
}
