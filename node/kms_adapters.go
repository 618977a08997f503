package node

import (
	"context"
	"fmt"
	"math"
	"path/filepath"
	"time"

	"tumbler/audit"
	"tumbler/cluster/reads"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/node/internal/latency"
)

// kmsReader implements kms.Reader.
type kmsReader struct {
	*replica
	latency *latency.Meter
}

// clientReadTimeout is how long a call waits for the cluster to confirm that this node has the
// current state.
const clientReadTimeout = 10 * time.Second

func (k kmsReader) Read(ctx context.Context) (*fsm.View, error) {
	defer k.latency.Measure()()
	if !k.peers.clock.ReliableNow().IsZero() { // most reads do not wait, and so need no timer
		if view, ok := reads.TryRead(k.cluster.Reads(), k.store.View); ok {
			if k.siteLink.MayShow(view) {
				return view, nil
			}
			view.Close()
		}
	}
	ctx, cancel := context.WithTimeout(ctx, clientReadTimeout)
	defer cancel()
	return k.readWith(ctx, reads.Read)
}

// kmsProposer implements kms.Proposer. It rejects new keys while the disk of this node or of the
// leader is nearly full. It proposes a change only after the audit log has an entry for the call on
// the disk.
type kmsProposer struct {
	batcher *commandBatcher
	peers   *peerMonitor
	latency *latency.Meter
}

func newKMSProposer(r *replica, w *latency.Meter) kmsProposer {
	return kmsProposer{&commandBatcher{proposeEntry: r.Propose}, r.peers, w}
}

// checkDiskSpace returns kms.ErrDiskSpace if the disk of this node or of the leader is nearly full.
func (p *peerMonitor) checkDiskSpace() error {
	leader, _ := p.cluster.Leader()
	for _, number := range []uint32{p.number, leader} {
		if r, known := p.lastReport(number); known && r.Low {
			return kms.ErrDiskSpace.WithDetail("the disk of node %d is nearly full", number)
		}
	}
	return nil
}

func (p kmsProposer) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if fsm.TakesDiskSpace(command) {
		if err := p.peers.checkDiskSpace(); err != nil {
			return fsm.Result{}, err
		}
	}
	if call := audit.CallFromContext(ctx); call != nil { // nil when the node creates a system internal key
		if err := call.Start(changedKeyIDs(command)...); err != nil {
			return fsm.Result{}, kms.ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(err)
		}
	}
	if !fsm.IsSlow(command) {
		defer p.latency.Measure()()
	}
	return p.batcher.Propose(ctx, command)
}

// changedKeyIDs returns the ids of the keys or API keys that a command changes.
func changedKeyIDs(command fsm.Command) (keys []string) {
	for _, id := range fsm.ChangedKeys(command) {
		keys = append(keys, kms.FormatID(id))
	}
	return keys
}

// auditUnit implements audit.Unit.
type auditUnit struct{ *cryptounit.Unit }

func (u auditUnit) Identity() order.Identity { return u.Status().Identity }

// openAudit opens the audit log of this node. Its crypto unit signs the log.
func (n *Node) openAudit() *audit.Log {
	log, c := n.log.Named("audit"), n.config.Audit
	dir := filepath.Join(n.config.DataDir, "audit")
	return audit.Open(audit.Config{
		Dir: dir, Unit: auditUnit{n.unit}, Node: n.config.Number, Instance: n.config.Instance, Version: Version,
		MaxFileSize: int64(c.FileSize) * mebibyte, MaxFileAge: c.FileAge, Keep: c.Keep, Now: n.clock.Now,
		FreeSpace: func() int64 {
			free, err := diskFree(dir)
			if err != nil {
				return math.MaxInt64 // the next write will return the error
			}
			return int64(free) - int64(n.config.Disk.auditMinFreeBytes())
		},
		OnChange: func(err error) {
			if err != nil {
				log.Error("rejecting calls until the audit log can be written", "error", err)
			} else {
				log.Info("the audit log is writable, serving calls again")
			}
		},
	})
}

// beginOwnCall begins an entry in the audit log for something that the node does by itself. name
// says on whose behalf.
func (n *Node) beginOwnCall(action, name string) *audit.Call {
	call := n.audit.Begin(action, audit.CorrelationID(""), n.config.clusterAddress())
	call.Caller, call.Name = fmt.Sprintf("tumbler://node/%d", n.config.Number), name
	return call
}
