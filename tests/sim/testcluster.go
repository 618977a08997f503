package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
)

// All simulated clusters have the same ids.
var (
	clusterID  = order.ID{1}
	instanceID = order.ID{2}
)

// testCluster is a simulated cluster: its nodes, and the log that they replicate. Nothing in it
// runs by itself: the events of schedule.go drive it.
type testCluster struct {
	seed          uint64
	rng           *rand.Rand        // chooses the random events
	faultRate     float64           // share of faults among the random events
	compromised   *compromisedHosts // nil if no host is compromised
	sites         *twoSites         // nil if the cluster has none
	now           time.Time         // simulated time
	nodes         []*node           // node number 1 is the first
	log           []*entry          // committed entries
	base          uint64            // index of the last entry before log
	leader        uint32            // 0 if there is none
	votesByNumber bool              // a bug that a test plants: a node that lost its log can still vote
	swapsUnit     bool              // the next proposal that adds a unit also removes one that runs
	running       *worker           // nil between two events
	requests      uint64            // number of request ids that were created
	admins        *cryptounittest.Administrators

	// reference is a replica without faults. It applies each entry when the entry is committed, and
	// so determines the result of each command. The replicas of the nodes are compared with it.
	reference   *fsm.Store
	referenceFS *vfs.MemFS

	clientKeys      *clientKeys
	managedKeys     managedKeys
	history         *history
	recorder        *traceRecorder // nil if the run is not compared with the model
	trace           []Event        // random events that took place
	eventHash       uint64         // hash of all events and entries: it is the same for two equal runs
	lastOrderResult string         // kind and error of the last order, for error messages
	counts
}

// entry is a committed log entry with its result.
type entry struct {
	log       *raft.Log
	command   fsm.Command
	result    fsm.Result
	rejection error  // nil if the state machine accepted the command
	answer    []byte // result or rejection, encoded
	epoch     uint64 // current epoch before the entry
	repeated  bool   // an earlier entry has the same request id
}

func (c *testCluster) clock() time.Time { return c.now }

// fsmTime returns the time for a new command.
func (c *testCluster) fsmTime() fsm.Time { return fsm.TimeOf(c.now) }

func (c *testCluster) lastIndex() uint64 { return c.base + uint64(len(c.log)) }

func (c *testCluster) entryAt(index uint64) *entry { return c.log[index-c.base-1] }

// newRequestID returns a new request id of a node that has applied the log up to the given index.
func (c *testCluster) newRequestID(applied uint64) (r fsm.RequestID) {
	c.requests++
	binary.BigEndian.PutUint64(r[:], applied)
	binary.BigEndian.PutUint64(r[8:], c.seed)
	binary.BigEndian.PutUint64(r[16:], c.requests)
	return r
}

// addToHash adds a line of text to eventHash.
func (c *testCluster) addToHash(format string, args ...any) {
	h := fnv.New64a()
	fmt.Fprintf(h, "%d "+format, append([]any{c.eventHash}, args...)...)
	c.eventHash = h.Sum64()
}

func (c *testCluster) countFault(kind string) {
	c.Faults++
	c.FaultsByKind[kind]++
}

// reachableLeader returns the leader if it can reach a majority of the members, and nil otherwise.
func (c *testCluster) reachableLeader() *node {
	if c.leader == 0 {
		return nil
	}
	if l := c.nodes[c.leader-1]; l.isReachable() && c.majority(func(*node) bool { return true }) {
		return l
	}
	return nil
}

// majority reports whether more than half of the members are reachable and agree.
func (c *testCluster) majority(agrees func(*node) bool) bool {
	votes := 0
	for _, n := range c.nodes {
		if n.isReachable() && (n.isMember() || c.votesByNumber) && agrees(n) {
			votes++
		}
	}
	return 2*votes > len(c.nodes)
}

// elect makes a node the leader if a majority votes for it. It returns false if not. As in Raft, a
// member votes only for a log that is at least as long as its own.
func (c *testCluster) elect(n *node) (bool, error) {
	if !n.isReachable() || !n.isMember() || !c.majority(func(voter *node) bool { return voter.lastLogIndex <= n.lastLogIndex }) {
		return false, nil
	}
	if n.lastLogIndex < c.lastIndex() {
		return true, violated(leaderIsComplete, "the log of leader %d ends at entry %d, but entry %d was acknowledged", n.number, n.lastLogIndex, c.lastIndex())
	}
	c.leader, n.leaderTasks = n.number, reconcile.NewLeaderTasks(leaseTimeout, fenceTimeout)
	return true, nil
}

// replicate copies the whole log to every member that is reachable.
func (c *testCluster) replicate() {
	for _, n := range c.nodes {
		if n.isReachable() && n.isMember() {
			n.lastLogIndex = c.lastIndex()
		}
	}
}

// proposeToLeader gives a proposal to the leader, which verifies it and appends it to the log. It
// returns false if the leader cannot do so now.
func (c *testCluster) proposeToLeader(p *proposal) (bool, error) {
	leader := c.reachableLeader()
	if leader == nil || !p.from.isReachable() || p.index != 0 || p.answer != nil || p.err != nil {
		return false, nil
	}
	_, request, err := fsm.Decode(p.data)
	if err != nil || leader.store.AppliedIndex() < request.AppliedIndex() {
		return false, err // the leader must first apply what the proposer has applied
	}
	verifier := &reconcile.ProposalVerifier{Number: leader.number, Store: leader.store, Logger: hclog.NewNullLogger()}
	answer, err := verifier.Verify(context.Background(), p.from.number, p.data)
	if err != nil {
		return false, err
	}
	if answer != nil {
		p.answer = answer // the leader rejects the proposal
		return true, nil
	}
	e, err := c.commit(p.data, p.table, p.from)
	if err != nil {
		return false, err
	}
	p.index, p.answer = e.log.Index, e.answer
	return true, c.checkQuorum(e)
}

// commitAgain appends a committed proposal to the log again, like a node that got no answer and
// retries. The answer must be the same.
func (c *testCluster) commitAgain(p *proposal) error {
	e, err := c.commit(p.data, p.table, p.from)
	if err != nil {
		return err
	}
	if e.repeated && !bytes.Equal(e.answer, p.answer) && !errors.Is(e.rejection, fsm.ErrOutcomeUnknown) {
		return violated("a repeated proposal gets the first answer again", "%T: entry %d got %q, entry %d got %q", e.command, p.index, p.answer, e.log.Index, e.answer)
	}
	return nil
}

// commit appends an entry to the log, applies it to the reference replica, and checks the result.
// from is the node that proposed it, or nil.
func (c *testCluster) commit(data, table []byte, from *node) (*entry, error) {
	command, request, err := fsm.Decode(data)
	if err != nil {
		return nil, err
	}
	before, err := c.reference.View()
	if err != nil {
		return nil, err
	}
	defer before.Close()
	_, batch := command.(*fsm.PutBatch) // the state machine recognizes a repeated batch by its cursor, and not by the request id
	e := &entry{
		command: command, epoch: before.CurrentEpoch(), repeated: c.history.requests[request] && !batch,
		log: &raft.Log{Index: c.lastIndex() + 1, Term: 1, Type: raft.LogCommand, Data: data, Extensions: table},
	}
	c.history.requests[request] = true
	c.log = append(c.log, e)
	c.replicate()
	answer, ok := c.reference.Apply(e.log).([]byte)
	if !ok {
		return nil, violated(entriesApply, "entry %d, %T: the reference replica failed", e.log.Index, command)
	}
	e.answer = answer
	e.result, e.rejection = fsm.DecodeResult(answer)
	code := fsm.ErrorCode(0)
	if rejection, ok := errors.AsType[*fsm.CommandError](e.rejection); ok {
		code = rejection.Code
	} else if e.rejection != nil {
		return nil, e.rejection
	}
	if c.compromised != nil {
		c.compromised.recordCommand(command)
	}
	c.addToHash("entry %d kind %d code %d blob %d count %d cursor %d", e.log.Index, fsm.CommandNumber(command), code, e.result.BlobNumber, e.result.Count, e.result.Cursor)
	return e, errors.Join(c.checkEntry(e, from, before), c.recorder.recordEntry(e, request, from, before))
}

// newMaterial returns the new key material in a command, or nil if the command has none.
func newMaterial(command fsm.Command) *fsm.Material {
	switch command := command.(type) {
	case *fsm.CreateKey:
		return &command.Material
	case *fsm.AddKeyVersion:
		return &command.Material
	case *fsm.ChangeVaults:
		if len(command.Keys) > 0 {
			return &command.Keys[0].Material
		}
	}
	return nil
}

// corrupted returns a copy of the entry in which one bit of a new blob is wrong. It returns nil if
// the entry adds no blob.
func (e *entry) corrupted() *raft.Log {
	if e.rejection != nil || newMaterial(e.command) == nil {
		return nil
	}
	command, request, err := fsm.Decode(e.log.Data)
	if err != nil {
		return nil
	}
	blob := newMaterial(command).Blobs[0].Blob
	blob[len(blob)-1] ^= 1
	log := *e.log
	if log.Data, err = fsm.Encode(command, request); err != nil {
		return nil
	}
	return &log
}

// close ends all processes.
func (c *testCluster) close() {
	for _, n := range c.nodes {
		_ = n.crash(1)
	}
	c.history.close()
	if c.compromised != nil {
		_ = c.compromised.unknownUnit.Close()
	}
	_ = c.reference.Close()
}
