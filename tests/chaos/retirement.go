//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cluster/storage"
	"tumbler/tests/fixtures/stolenfiles"
)

// retirementSteps are the start of a rotation under a standing order, and the steps after a
// cutover. Each comes only once in a rotation, so crashAtFailpoint would rarely hit it.
var retirementSteps = []string{
	"vault-reseal", "log-erasure", "own-key-replace", "cleanup-compaction", "retag", "own-key-remove",
	"own-keys-finish", "cleanup-touch", "cleanup-note", "cleanup-excise", "standing-order",
}

// longRun is the number of kills from which a run must kill a node before and after each such step.
const longRun = 200

// missedFailpoints returns the failpoints of retirementSteps at which no node has died yet.
func (r *run) missedFailpoints() (points []string) {
	for _, step := range retirementSteps {
		points = append(points, "after-"+step, "before-"+step)
	}
	return slices.DeleteFunc(points, func(point string) bool { return r.failpointHits[point] > 0 })
}

// crashInRetirement waits until a node has died at one of the missed failpoints.
func (r *run) crashInRetirement(ctx context.Context) error {
	points, nodes := r.missedFailpoints(), r.cluster.nodes
	if len(points) == 0 {
		return nil
	}
	needsBreakIn := strings.HasSuffix(points[0], "retag")
	if points = points[:min(len(points), 4)]; needsBreakIn {
		points = points[:1]
	}
	for _, n := range nodes {
		for _, point := range points {
			if err := n.arm(point, 1); err != nil {
				return err
			}
		}
	}
	r.rotator.wantsBreakIn.Store(needsBreakIn)
	defer r.rotator.wantsBreakIn.Store(false)
	hasDied := func(n *node) bool { return !n.Running() }
	for deadline := time.Now().Add(recoveryTimeout); !slices.ContainsFunc(nodes, hasDied); sleep(ctx, 20*time.Millisecond) {
		if time.Now().After(deadline) || ctx.Err() != nil {
			return fmt.Errorf("no node has reached the failpoint %s", points[0])
		}
	}
	// A node deletes the file of a failpoint, and then dies. Others may be about to die too.
	for _, n := range nodes {
		for _, point := range n.armedFailpoints {
			if err := os.Remove(n.Path("points/" + point)); errors.Is(err, os.ErrNotExist) {
				r.out.Kills++
				r.failpointHits[point]++
				if err := r.cluster.kill(n); err != nil {
					return err
				}
			}
		}
		if err := n.disarm(); err != nil {
			return err
		}
	}
	if err := r.cluster.startStopped(); err != nil {
		return err
	}
	r.workload.paused.RLock() // waits until the clients call again after a break-in
	defer r.workload.paused.RUnlock()
	return nil
}

// checkRetirement checks that the steps after the last cutover end, and leave nothing behind.
func (r *run) checkRetirement(ctx context.Context) error {
	status, err := r.cluster.admin.Rotation(ctx)
	switch done := status.Retirement; {
	case err != nil || done == nil:
		return err
	case done.State != client.RetirementDone:
		return errors.New(done.Summary)
	case done.VaultsLeft != 0 || done.UntaggedRecords != 0:
		return fmt.Errorf("%w: a managed key, a credential or a tag is damaged: %+v", errInvariant, *done)
	case status.Order.Number != done.Order:
		return nil
	}
	for _, n := range r.cluster.nodes {
		_, files, err := stolenfiles.FindBlobs(n.Path("data"), r.cluster.Instance, status.PatternBefore)
		// Keys that were set aside stay until an operator deletes them.
		files = slices.DeleteFunc(files, func(path string) bool { return strings.Contains(path, "/"+storage.SetAsideDir+"/") })
		if err != nil || len(files) > 0 {
			return errors.Join(err, fmt.Errorf("blobs under the old master key are in %v", files))
		}
	}
	return nil
}

// storeCredentials creates a keystore with credentials. It leads to the first node of this cluster.
func (r *run) storeCredentials(ctx context.Context) error {
	kms := r.workload.vaultCallers[0].kms
	ca, err := os.ReadFile(r.cluster.ClientConfig().CAFile)
	if err != nil {
		return err
	}
	vault, err := kms.Vaults().Create(ctx, client.VaultFields{Name: "credentials"}, client.ChangeOptions{})
	if err != nil {
		return err
	}
	r.keystore, err = kms.Keystores().Create(ctx, client.KeystoreFields{
		Vault: client.Reference{ID: vault.ID}, Name: "self", APIKey: r.cluster.APIKey,
		KeystoreConnection: client.KeystoreConnection{
			Type: client.KeystoreKMS, Variant: client.VariantKeyProtect, Instance: r.cluster.Instance,
			Endpoint: "https://" + r.cluster.nodes[0].Address(), CA: string(ca),
		},
	}, client.ChangeOptions{})
	return err
}

// checkCredentials checks that the cluster decrypts the credentials, and that they still work
// unless the node has left that address.
func (r *run) checkCredentials(ctx context.Context) error {
	status, err := r.workload.vaultCallers[0].kms.KeystoreStatus(ctx, r.keystore.ID)
	if err == nil && status.Health != "ok" && !r.cluster.nodes[0].moved {
		err = fmt.Errorf("the keystore does not accept its credentials: %+v", status)
	}
	return err
}
