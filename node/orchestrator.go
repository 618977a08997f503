package node

import (
	"context"

	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/quiet"
)

// newOrchestrator returns the service for vaults and managed keys.
func (n *Node) newOrchestrator() (*orchestrator.Service, error) {
	open, err := n.config.keystoreOpener()
	if err != nil {
		return nil, err
	}
	return orchestrator.New(orchestrator.Config{
		KMS: n.kms, Open: open, Node: n.config.Number, DestroyAfter: n.config.Keys.DestroyAfter, CheckEvery: n.config.Keys.CheckEvery,
		Lease: 2 * n.config.Timeouts.Lease, Audit: n.auditOrchestrator, Logger: quiet.New(n.log.Named("orchestrator"), quiet.Retries),
	})
}

// distributeKeys runs the orchestrator's work, while this node serves keys and no other node does that work.
func (n *Node) distributeKeys(ctx context.Context) {
	// A cluster that was restored for practice has the credentials of the real keystores, and must not change them.
	n.orchestrator.Run(ctx, func() bool { return n.notServing() == nil && n.caughtUp.Load() && !n.isPractice() })
}

// auditOrchestrator is orchestrator.Config.Audit. The entry is on the disk before a key leaves the cluster.
func (n *Node) auditOrchestrator(action string, key fsm.ID, detail string, do func() error) error {
	call := n.beginOwnCall(action, kms.ByOrchestrator)
	call.Detail = detail
	if err := call.Start(kms.FormatID(key)); err != nil {
		return kms.ErrUnavailable.WithDetail("node %d cannot write its audit log", n.config.Number).WithCause(err)
	}
	err := do()
	outcome, code := audit.Done, ""
	if err != nil {
		outcome, code = audit.Failed, "keystore_failed"
	}
	_ = call.End(outcome, code) // the audit log reports its own failure
	return err
}
