package admin

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/api/client"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// testCluster is a test cluster with three operational and two recovery units, and a server on its
// first node. Two of its three administrators must sign. It implements State, Proposer and Units.
type testCluster struct {
	testcluster.Units
	fakeNode
	t       *testing.T
	node    *testcluster.Node
	signers []order.KeySigner
	client  *client.Client

	callsMu           sync.Mutex
	proposed          []fsm.Command // by the server
	refreshed         []uint32      // units that the server refreshed
	lowDisk           []uint32      // units whose disk is too small for a rotation
	stopAfterPropose  bool          // the node stops after it has proposed a command
	watchCalls        chan struct{} // if not nil, gets an element each time the server calls Watch
	lastMasterKeyCopy bool          // no other unit has the master key of the unit to be zeroized
}

var testTime = time.Date(2026, 3, 4, 5, 6, 7, 0, time.UTC)

func newTestCluster(t *testing.T) *testCluster {
	t.Helper()
	return newTestClusterWith(t, testcluster.Options{})
}

func newTestClusterWith(t *testing.T, o testcluster.Options) *testCluster {
	t.Helper()
	o.Operational, o.Recovery, o.Administrators, o.SignatureThreshold = 3, 2, 3, 2
	w := &testCluster{Units: testcluster.Units{Cluster: testcluster.New(t, o)}, t: t}
	w.Now = func() time.Time { return testTime }
	w.node, w.signers = w.Nodes[0], w.Administrators.Keys
	for _, n := range w.Nodes {
		w.memberList = append(w.memberList, client.Member{Number: n.Number, Voter: true, Alive: true, Leader: n.Number == 1})
	}
	b := w.backend()
	b.State, b.Proposer, b.Units = w, w, w
	b.Audit, w.auditDir = audittest.Open(t)
	b.Now = func() time.Time { return w.Now() }
	ca := newCA(t)
	w.client = ca.newClient("alice", ca.serveNode(New(b)))
	return w
}

func (w *testCluster) signOrder(o *order.Order, by ...order.KeySigner) *order.SignedOrder {
	signed := cryptounittest.SignOrder(o, by...)
	return &signed
}

// signedOrder returns an order that the first two administrators have signed, DER.
func (w *testCluster) signedOrder(kind order.Kind, change func(*order.Order)) []byte {
	w.t.Helper()
	return cryptounittest.Encode(w.signOrder(w.Draft(kind, change), w.signers[:2]...))
}

// signedApproval returns an approval for a step of unit 2, DER. change can alter it before it is
// signed.
func (w *testCluster) signedApproval(step order.Step, change func(*order.Approval), by ...order.KeySigner) []byte {
	unit := w.Nodes[1].Unit.Status()
	a := order.Approval{Step: step, Cluster: testcluster.ClusterID, Incarnation: 1, Unit: unit.Identity, Generation: unit.Generation}
	if change != nil {
		change(&a)
	}
	signed := cryptounittest.SignApproval(a, by...)
	return cryptounittest.Encode(&signed)
}

// zeroizeUnit erases a unit. If register is true, the state records its new identity.
func (w *testCluster) zeroizeUnit(number uint32, register bool) {
	w.t.Helper()
	n := w.Nodes[number-1]
	status := n.Unit.Status()
	approval := w.Administrators.SignApproval(order.Approval{
		Step: order.StepZeroize, Cluster: testcluster.ClusterID, Incarnation: 1, Unit: status.Identity, Generation: status.Generation,
	})
	err := n.Unit.Zeroize(&approval)
	if err == nil && register {
		err = n.Submitter.Register(w.t.Context())
	}
	if err != nil {
		w.t.Fatal(err)
	}
}

// clearUnit removes the master key from a unit. The state does not know.
func (w *testCluster) clearUnit(number uint32) {
	w.t.Helper()
	unit := w.Nodes[number-1].Unit
	status := unit.Status()
	approval := w.Administrators.SignApproval(order.Approval{
		Step: order.StepClearCurrent, Cluster: testcluster.ClusterID, Incarnation: 1, Unit: status.Identity, Generation: status.Generation,
	})
	if err := unit.ClearCurrent(approval); err != nil {
		w.t.Fatal(err)
	}
}

// editRecord changes a record of the state on the node's disk.
func editRecord[Record any](w *testCluster, key []byte, edit func(*Record)) {
	w.t.Helper()
	w.node.EditStore(func(db *pebble.DB) error { return testcluster.EditRecord(db, key, edit) })
}

func (w *testCluster) editUnit(number uint32, edit func(*fsm.Unit)) {
	w.t.Helper()
	editRecord(w, binary.BigEndian.AppendUint32([]byte{'u'}, number), edit)
}

func (w *testCluster) LocalView() (*fsm.View, error) {
	w.callsMu.Lock()
	defer w.callsMu.Unlock()
	if w.stopAfterPropose && len(w.proposed) > 0 {
		return nil, fsm.ErrStopped
	}
	return w.node.LocalView()
}

func (w *testCluster) Read(context.Context) (*fsm.View, error) { return w.LocalView() }

func (w *testCluster) Watch() (uint64, <-chan struct{}) {
	version, changed := w.node.Watch()
	if w.watchCalls != nil {
		w.watchCalls <- struct{}{}
	}
	return version, changed
}

// Propose proposes a command. A unit that must empty its register does so a moment later.
func (w *testCluster) Propose(ctx context.Context, c fsm.Command) (fsm.Result, error) {
	w.callsMu.Lock()
	w.proposed = append(w.proposed, c)
	w.callsMu.Unlock()
	result, err := w.node.Propose(ctx, c)
	if _, isClear := c.(*fsm.ClearCurrent); isClear && err == nil {
		var step sync.WaitGroup
		step.Go(func() {
			if _, err := w.Nodes[1].Reconciler.Step(context.Background()); err != nil {
				w.t.Error(err)
			}
		})
		w.t.Cleanup(step.Wait) // the test may end before
	}
	return result, err
}

func (w *testCluster) Zeroize(ctx context.Context, number uint32, approval []byte, masterKey string) ([]byte, error) {
	if w.lastMasterKeyCopy && masterKey != w.Nodes[number-1].Unit.Status().Registers.CurrentPattern.String() {
		return nil, fmt.Errorf("crypto unit %d: %w", number, ErrLastMasterKeyCopy)
	}
	return w.Units.Zeroize(ctx, number, approval, masterKey)
}

func (w *testCluster) Refresh(ctx context.Context, units []uint32) (lowDisk []uint32, err error) {
	w.refreshed = append(w.refreshed, units...)
	_, err = w.Units.Refresh(ctx, units)
	return slices.Clone(w.lowDisk), err
}

func patternOf(key byte) masterkey.Pattern { return masterkey.PatternOf(append(make([]byte, 31), key)) }
