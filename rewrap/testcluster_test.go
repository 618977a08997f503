package rewrap_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/rewrap"
	"tumbler/tests/testcluster"
)

const lease = time.Minute

func fixedTime() time.Time { return time.Unix(1_000_000, 0) }

// testCluster is a cluster in memory whose nodes run a Runner in the background. The test does the
// leader's work with runLeader.
type testCluster struct {
	*testcluster.Cluster
	t     *testing.T
	nodes []*node
	moved chan struct{} // gets an element after a proposal or a report

	mu sync.Mutex // locked while a Runner proposes
	// before, if not nil, is called before a Runner proposes a batch. It may answer the proposal
	// itself, or propose something else first.
	before func(from uint32, batch *fsm.PutBatch) (answered bool, result fsm.Result, err error)
	// after, if not nil, is called after an accepted batch. Its error replaces the answer.
	after func() error
}

// node is a node of the cluster. It is the Proposer, the StatementSubmitter and the Reporter of its
// Runner.
type node struct {
	*testcluster.Node
	cluster      *testCluster
	unit         rewrap.Unit  // replaces Node.Unit, if not nil
	store        rewrap.Store // replaces Node.Store, if not nil
	backpressure func() rewrap.Backpressure
	stop         func()

	mu            sync.Mutex
	reported      []rewrap.VerifyFailure
	undecryptable [][]uint64
	onFailure     func(rewrap.VerifyFailure)
}

func newTestCluster(t *testing.T, operational, recovery int) *testCluster {
	t.Helper()
	w := &testCluster{Cluster: testcluster.New(t, testcluster.Options{Operational: operational, Recovery: recovery}), t: t, moved: make(chan struct{}, 1)}
	for _, n := range w.Nodes {
		w.nodes = append(w.nodes, &node{Node: n, cluster: w})
	}
	return w
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wake makes runLeader look at the rotation again.
func (w *testCluster) wake() {
	select {
	case w.moved <- struct{}{}:
	default:
	}
}

// ProposeTable proposes a command of the node's Runner.
func (n *node) ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	w := n.cluster
	defer w.wake()
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := ctx.Err(); err != nil {
		return fsm.Result{}, err
	}
	batch, isBatch := command.(*fsm.PutBatch)
	if isBatch && w.before != nil {
		if answered, result, err := w.before(n.Number, batch); answered {
			return result, err
		}
	}
	result, err := n.Node.ProposeTable(ctx, command, table)
	if err == nil && isBatch && w.after != nil {
		err = w.after()
	}
	return result, err
}

// Submit submits a statement of the unit.
func (n *node) Submit(ctx context.Context, sign func() (order.SignedStatement, error)) error {
	defer n.cluster.wake()
	return n.Submitter.Submit(ctx, sign)
}

// CannotDecrypt submits a statement of the unit for each blob.
func (n *node) CannotDecrypt(ctx context.Context, digest fsm.Digest, blobs []fsm.BlobRecord) error {
	defer n.cluster.wake()
	var numbers []uint64
	for _, b := range blobs {
		numbers = append(numbers, b.Number)
	}
	n.mu.Lock()
	n.undecryptable = append(n.undecryptable, numbers)
	n.mu.Unlock()
	return n.Repairer.CannotDecrypt(ctx, digest, blobs)
}

func (n *node) VerifyFailed(_ context.Context, f rewrap.VerifyFailure) error {
	defer n.cluster.wake()
	n.mu.Lock()
	n.reported = append(n.reported, f)
	note := n.onFailure
	n.mu.Unlock()
	if note != nil {
		note(f)
	}
	return nil
}

func (n *node) failures() []rewrap.VerifyFailure {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Clone(n.reported)
}

// newRunner returns a Runner with batches of at most limit blobs.
func (n *node) newRunner(limit int) *rewrap.Runner {
	n.cluster.t.Helper()
	config := rewrap.Config{
		Number: n.Number, Unit: n.Unit, Proposer: n, Submitter: n, Store: n.Store, Reporter: n, MaxBatchBlobs: limit, RetryDelay: time.Millisecond,
	}
	if n.unit != nil {
		config.Unit = n.unit
	}
	if n.store != nil {
		config.Store = n.store
	}
	if n.backpressure != nil {
		config.Backpressure = func(context.Context) (rewrap.Backpressure, error) { return n.backpressure(), nil }
	}
	r, err := rewrap.NewRunner(config)
	must(n.cluster.t, err)
	return r
}

// start starts a Runner with batches of at most limit blobs.
func (n *node) start(limit int) {
	n.cluster.t.Helper()
	r := n.newRunner(limit)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	n.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			n.cluster.t.Errorf("runner %d: %v", n.Number, err)
		}
	})
	n.cluster.t.Cleanup(n.stop)
}

// start starts a Runner on every node, with batches of at most limit blobs.
func (w *testCluster) start(limit int) {
	w.t.Helper()
	for _, n := range w.nodes {
		n.start(limit)
	}
}

// purgeKeys deletes the blobs of keys first to last.
func (w *testCluster) purgeKeys(first, last int) {
	w.t.Helper()
	for i := first; i <= last; i++ {
		r := w.MustPropose(&fsm.DeleteKey{Key: testcluster.KeyID(i), ExpectedRevision: 1, At: 1})
		w.MustPropose(&fsm.PurgeKey{Key: testcluster.KeyID(i), ExpectedRevision: r.Revision, At: 1})
	}
	for w.MustPropose(&fsm.SweepPurged{Limit: fsm.MaxSweep}).Count > 0 {
	}
}

// rotate starts a rotation, and returns when the rewrap begins.
func (w *testCluster) rotate() {
	w.t.Helper()
	w.Submit(order.Rotate, nil)
	w.AdvanceUntil(func(r fsm.Rotation) bool { return r.State >= fsm.StateRewrapping })
}

// assign gives the first partition a new owner and verifier, and returns the rotation after that.
func (w *testCluster) assign(owner, verifier uint32) fsm.Rotation {
	w.t.Helper()
	r := w.Rotation()
	assignment := fsm.Assignment{Lease: r.Rewrap.Partitions[0].Lease, Owner: owner, Verifier: verifier}
	w.MustPropose(&fsm.AssignPartitions{Order: r.Order, Assignments: []fsm.Assignment{assignment}, At: 1})
	return w.Rotation()
}

// runLeader applies the plans of p for the live nodes, until the function until returns true for
// the rotation. It returns the rotation.
func (w *testCluster) runLeader(p *rewrap.Planner, now func() time.Time, live []uint32, until func(fsm.Rotation) bool) fsm.Rotation {
	w.t.Helper()
	for _, n := range w.nodes {
		n.mu.Lock()
		n.onFailure = p.AddFailure
		n.mu.Unlock()
	}
	timeout := time.After(time.Minute)
	for {
		r := w.Rotation()
		if until(r) {
			return r
		}
		if c := p.Next(r, w.liveUnits(live), now()); c != nil {
			_, err := w.Nodes[0].Propose(context.Background(), c)
			if err != nil && !errors.Is(err, fsm.ErrStaleLease) && !errors.Is(err, fsm.ErrNotRewrapping) {
				w.t.Fatal(err)
			}
			continue
		}
		select {
		case <-w.moved:
		case <-timeout:
			w.t.Fatalf("the rotation is still %v: %+v", r.State, r.Rewrap.Partitions)
		}
	}
}

func (w *testCluster) liveUnits(numbers []uint32) (live []rewrap.LiveUnit) {
	for _, n := range numbers {
		live = append(live, rewrap.LiveUnit{Number: n, Role: w.Nodes[n-1].Role})
	}
	return live
}

func (w *testCluster) allNodes() (live []uint32) {
	for _, n := range w.nodes {
		live = append(live, n.Number)
	}
	return live
}

// isCutOver reports whether the rotation has had its cutover.
func isCutOver(r fsm.Rotation) bool {
	return r.State >= fsm.StateActivating && r.State != fsm.StateBlocked
}

// checkRewrapped completes the rotation, and checks that every unit can decrypt the keys from to to
// from its own replica. It leaves out the keys for which isGone returns true. It also checks that
// no unit verified what it rewrapped.
func (w *testCluster) checkRewrapped(from, to int, isGone func(i int) bool) {
	w.t.Helper()
	r := w.Rotation()
	if r.Rewrapped != r.Rewrap.KeyCounts || r.Verified != r.Rewrap.KeyCounts {
		w.t.Errorf("%+v keys were rewrapped and %+v verified, of %+v", r.Rewrapped, r.Verified, r.Rewrap.KeyCounts)
	}
	for _, p := range r.Rewrap.Partitions {
		if p.VerifiedBy == 0 || slices.Contains(p.Writers, p.VerifiedBy) {
			w.t.Errorf("partition %d was rewrapped by %v and verified by %d", p.Index, p.Writers, p.VerifiedBy)
		}
	}
	w.AdvanceTo(fsm.StateComplete)
	for _, n := range w.nodes {
		v, err := n.Store.View()
		must(w.t, err)
		for i := from; i <= to; i++ {
			if isGone != nil && isGone(i) {
				continue
			}
			k, err := v.Key(testcluster.KeyID(i))
			must(w.t, err)
			blob, err := v.Blob(v.CurrentEpoch(), k.CurrentVersion().BlobNumber)
			if err == nil {
				err = n.Unit.Check(blob.Blob)
			}
			if err != nil {
				w.t.Fatalf("node %d, key %d: %v", n.Number, i, err)
			}
		}
		must(w.t, v.Close())
	}
}
