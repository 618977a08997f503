package node

import (
	"context"
	"fmt"
	"math"
	"path/filepath"
	"sync"
	"time"

	"tumbler/audit"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

// kmsReader implements kms.Reader.
type kmsReader struct {
	*replica
	latency *clientLatency
}

func (k kmsReader) Read(ctx context.Context) (*fsm.View, error) {
	defer k.latency.measure()()
	return k.replica.readCommitted(ctx)
}

// kmsProposer implements kms.Proposer. It rejects new keys while the disk of this node or of the leader is nearly full. It proposes a change only after the
// audit log has an entry for the call on the disk.
type kmsProposer struct {
	batcher *commandBatcher
	peers   *peerMonitor
	latency *clientLatency
}

func newKMSProposer(r *replica, w *clientLatency) kmsProposer {
	return kmsProposer{&commandBatcher{proposeEntry: r.Propose}, r.peers, w}
}

func (p kmsProposer) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if takesDiskSpace(command) {
		leader, _ := p.peers.cluster.Leader()
		for _, number := range []uint32{p.peers.number, leader} {
			if r, known := p.peers.lastReport(number); known && r.Low {
				return fsm.Result{}, kms.ErrDiskSpace.WithDetail("the disk of node %d is nearly full", number)
			}
		}
	}
	if call := audit.CallFromContext(ctx); call != nil { // nil when the node creates a system internal key
		if err := call.Start(changedKeyIDs(command)...); err != nil {
			return fsm.Result{}, kms.ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(err)
		}
	}
	if _, bulk := command.(*fsm.CreateKeys); !bulk { // many new keys take long even if the cluster is idle
		defer p.latency.measure()()
	}
	return p.batcher.Propose(ctx, command)
}

// takesDiskSpace reports whether a command adds key material, or a new record of a vault.
func takesDiskSpace(command fsm.Command) bool {
	switch c := command.(type) {
	case *fsm.CreateKey, *fsm.CreateKeys, *fsm.AddKeyVersion:
		return true
	case *fsm.ChangeVaults:
		return len(c.Put) > 0 && c.Put[0].Revision == 1 && c.Put[0].Kind != fsm.KindLease
	}
	return false
}

// changedKeyIDs returns the ids of the keys or API keys that a command changes.
func changedKeyIDs(command fsm.Command) (keys []string) {
	switch c := command.(type) {
	case *fsm.CreateKeys:
		for _, key := range c.Keys {
			keys = append(keys, kms.FormatID(key.Key))
		}
	case *fsm.CreateKey:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.AddKeyVersion:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.DeleteKey:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.RestoreKey:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.PurgeKey:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.UpdateKey:
		keys = []string{kms.FormatID(c.Key)}
	case *fsm.UpdateInstance:
		for _, moved := range c.MovedKeys {
			keys = append(keys, kms.FormatID(moved.Key))
		}
	case *fsm.CreateAPIKey:
		keys = []string{kms.FormatID(c.APIKey.ID)}
	case *fsm.DeleteAPIKey:
		keys = []string{kms.FormatID(c.ID)}
	}
	return keys
}

// latencyWindow is how long clientLatency remembers the latency of a call at least. It remembers it for up to twice that time.
const latencyWindow = 250 * time.Millisecond

// clientLatency measures how long this node's clients wait for the cluster: until a read is linearizable, or a change is committed. If that is too long, all
// nodes rewrap more slowly (rewrap.Backpressure). The methods are safe for concurrent use.
type clientLatency struct {
	now func() time.Time

	mu                sync.Mutex
	windowStart       time.Time     // start of the current window
	previous, current time.Duration // the highest latency in the previous and in the current window
}

func newClientLatency(now func() time.Time) *clientLatency {
	return &clientLatency{now: now, windowStart: now()}
}

// measure starts to measure the latency of a call. The caller must call end when the call is done.
func (w *clientLatency) measure() (end func()) {
	start := w.now()
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		now := w.now()
		w.advance(now)
		w.current = max(w.current, now.Sub(start))
	}
}

// longest returns the highest recent latency, or 0 if no client called.
func (w *clientLatency) longest() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.advance(w.now())
	return max(w.previous, w.current)
}

// advance starts a new window if the current one is over.
func (w *clientLatency) advance(now time.Time) {
	switch elapsed := now.Sub(w.windowStart); {
	case elapsed < latencyWindow:
	case elapsed < 2*latencyWindow:
		w.previous, w.current, w.windowStart = w.current, 0, w.windowStart.Add(latencyWindow)
	default:
		w.previous, w.current, w.windowStart = 0, 0, now
	}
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

// beginOwnCall begins an entry in the audit log for something that the node does by itself. name says on whose behalf.
func (n *Node) beginOwnCall(action, name string) *audit.Call {
	call := n.audit.Begin(action, audit.CorrelationID(""), n.config.clusterAddress())
	call.Caller, call.Name = fmt.Sprintf("tumbler://node/%d", n.config.Number), name
	return call
}
