package main

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"maps"
	"math/rand/v2"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// node is a machine of the cluster: its disks, its network connection, and the process that runs on
// it.
type node struct {
	cluster       *testCluster
	number        uint32
	role          order.Role
	site          string
	minIngestSize int // fsm.Config.MinIngestSize
	storeFS       *vfs.MemFS
	unitDir       *unitDir
	logID         int    // identifies the log on the disk. It changes when the disks are replaced
	memberLogID   int    // logID with which the node joined the cluster
	lastLogIndex  uint64 // index of the last entry in its log
	snapshotIndex uint64 // index of its newest snapshot
	highestIndex  uint64 // highest index that was ever applied. After a crash the state is complete only when this index is applied again
	isolated      bool   // the network connection is cut
	stepsToCrash  int    // number of durable steps until the process crashes; 0 if no crash is planned
	crashing      bool   // the process crashes at the end of this event

	identity       fsm.Identity // identity of the crypto unit at the last start
	newestUnitFile []byte       // not nil while an older unit file replaces it

	corruptNextBlob  bool                 // the disk will corrupt the next new blob
	corruptedEntries map[uint64]*raft.Log // by index: log entries that the disk has corrupted
	corruptedBlobs   map[uint64]uint64    // numbers of the corrupted blobs, with their epochs

	*process // nil while the node is down
}

// process is the part of a node that a crash ends.
type process struct {
	store       *fsm.Store
	unit        *cryptounit.Unit
	signingLock *signingLock
	submitter   *reconcile.StatementSubmitter
	reconciler  *reconcile.Reconciler
	repairer    *reconcile.Repairer
	runner      *rewrap.Runner
	leaderTasks *reconcile.LeaderTasks
	standing    standingState
	workers     map[role]*worker
	idle        map[role]uint64 // store version at which a role had no work
	started     bool            // the startup check succeeded
	fatalErr    error           // reason why the process must end
	cursor      uint64          // index of the last entry that the log gave to the store

	// These are the values at the last check of the invariants.
	checkedIndex   uint64 // applied index
	checkedWrites  int    // unitDir.writes
	checkedStartup bool
	status         cryptounit.Status
}

// proposal is a command that a node sends to the leader.
type proposal struct {
	from   *node
	data   []byte
	table  []byte
	index  uint64 // index of its log entry; 0 if it is not committed
	answer []byte // nil if there is none yet
	err    error  // errNoAnswer if the answer is lost
}

var (
	errNoAnswer = errors.New("no answer: the log may contain the proposal or not")
	errNoLeader = errors.New("no leader is reachable")
)

// start starts the process. As in a real node, the store compares itself with the log, and the log
// entries after the snapshot are applied again.
func (n *node) start() error {
	c := n.cluster
	p := &process{signingLock: &signingLock{cluster: c}, workers: map[role]*worker{}, idle: map[role]uint64{}, cursor: n.snapshotIndex, checkedWrites: -1}
	var err error
	p.store, err = fsm.Open(fsm.Config{Dir: "store", FS: n.storeFS, CacheSize: 64 << 10, MinIngestSize: n.minIngestSize})
	if err != nil {
		return err
	}
	n.process = p
	if err := p.store.Recover("", n.snapshotIndex, n.lastLogIndex, n.entryAfterSnapshot); err != nil {
		return err
	}
	if applied := p.store.AppliedIndex(); applied < n.snapshotIndex {
		return violated("a finished snapshot survives a crash", "node %d: the snapshot has index %d, but the store is at %d", n.number, n.snapshotIndex, applied)
	}
	n.unitDir.onDurableStep = n.failpoint
	p.unit, err = cryptounit.Open(cryptounit.Config{DirFS: n.unitDir, Number: n.number, Role: n.role, Sealer: cryptounittest.PlainSealer{}, Now: c.clock})
	if err != nil {
		return err
	}
	p.submitter = reconcile.NewStatementSubmitter(reconcile.Config{
		Number: n.number, Role: n.role, Unit: p.unit, Store: p.store, RaftLog: n, SigningLock: p.signingLock, Now: c.clock, OnFatal: func(err error) { p.fatalErr = err },
		Site: n.site,
	})
	p.reconciler = reconcile.NewReconciler(p.submitter, func(bool) {})
	p.repairer = reconcile.NewRepairer(p.submitter)
	p.runner, err = rewrap.NewRunner(rewrap.Config{
		Number: n.number, Unit: p.unit, Proposer: n, Submitter: p.submitter, Store: p.store, Reporter: reporter{p.repairer, c}, MaxBatchBlobs: 2, Now: c.clock,
	})
	if err != nil {
		return err
	}
	n.identity = p.unit.Status().Identity
	c.recorder.recordStart(n)
	return n.checkGeneration()
}

// crash ends the process. Data that was not synced to the disks may be lost. random determines how
// much of it.
func (n *node) crash(random uint64) error {
	p := n.process
	if p == nil {
		return nil
	}
	n.cluster.recorder.recordCrash(n)
	for _, r := range roles {
		if w := p.workers[r]; w != nil {
			w.stop()
		}
	}
	image := n.storeFS.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: int(random%2) * 100, RNG: rand.New(rand.NewPCG(n.cluster.seed, random))})
	n.process, n.crashing, n.stepsToCrash = nil, false, 0
	err := p.store.Close()
	if p.unit != nil { // nil if the process crashed while it opened the unit
		err = errors.Join(err, p.unit.Close())
	}
	n.storeFS = image
	n.unitDir.crash(random / 2)
	return err
}

// failpoint is called before and after each durable step of a worker. It ends the worker if the
// node is to crash here.
func (n *node) failpoint() {
	if n.stepsToCrash == 0 || n.cluster.running == nil || n.cluster.running.node != n {
		return
	}
	if n.stepsToCrash--; n.stepsToCrash == 0 {
		n.crashing = true
		panic(processEnded{})
	}
}

// isReachable reports whether the process runs and the network connection works.
func (n *node) isReachable() bool { return n.process != nil && !n.isolated }

// isMember reports whether the node still has the log with which it joined the cluster.
func (n *node) isMember() bool { return n.logID == n.memberLogID }

// isServing reports whether the node serves clients.
func (n *node) isServing() bool { return n.process != nil && n.started && n.fatalErr == nil }

// Propose implements reconcile.RaftLog.
func (n *node) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	return n.ProposeTable(ctx, command, nil)
}

// ProposeTable implements rewrap.Proposer.
func (n *node) ProposeTable(_ context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	data, err := fsm.Encode(command, n.cluster.newRequestID(n.store.AppliedIndex()))
	if err != nil {
		return fsm.Result{}, err
	}
	return n.proposeAndWait(data, table)
}

// proposeAndWait proposes an encoded command, and waits until this node has applied it. It returns
// errNoAnswer if the answer is lost.
func (n *node) proposeAndWait(data, table []byte) (fsm.Result, error) {
	n.failpoint()
	n.cluster.history.recordSubmission(data)
	n.cluster.recorder.recordSubmission(n, data)
	p := &proposal{from: n, data: data, table: table}
	n.cluster.yieldUntil(func() bool { return p.err != nil || p.answer != nil && n.store.AppliedIndex() >= p.index }, p)
	n.failpoint()
	if p.err != nil {
		return fsm.Result{}, p.err
	}
	result, err := fsm.DecodeResult(p.answer)
	if err == nil && n.cluster.sites != nil {
		err = n.cluster.awaitSecondSite(result.Index)
	}
	return result, err
}

// Read implements reconcile.RaftLog.
func (n *node) Read(context.Context) (*fsm.View, error) {
	if !n.isReachable() || n.cluster.reachableLeader() == nil {
		return nil, errNoLeader
	}
	last := n.cluster.lastIndex()
	n.cluster.yieldUntil(func() bool { return n.store.AppliedIndex() >= last }, nil)
	return n.store.View()
}

// applyNext applies up to count log entries in one batch.
func (n *node) applyNext(count uint64) error {
	to := min(n.cursor+count, n.lastLogIndex)
	var logs []*raft.Log
	for i := n.cursor + 1; i <= to; i++ {
		logs = append(logs, n.storedEntry(i))
	}
	n.highestIndex = max(n.highestIndex, to)
	for i, result := range n.store.ApplyBatch(logs) {
		index := logs[i].Index
		answer, ok := result.([]byte)
		if !ok {
			return violated(entriesApply, "node %d failed at entry %d: %v", n.number, index, result)
		}
		if want := n.cluster.entryAt(index).answer; len(answer) > 0 && !bytes.Equal(answer, want) {
			return violated("all replicas give the same answers", "node %d, entry %d: %q, but the reference replica: %q", n.number, index, answer, want)
		}
	}
	n.cursor = to
	if s := n.cluster.sites; s != nil && s.triesEachState {
		return n.cluster.tryTakeover(n)
	}
	return nil
}

// entryAfterSnapshot returns a log entry for fsm.Store.Recover. It returns nil for entries that the
// snapshot replaces.
func (n *node) entryAfterSnapshot(index uint64) (*raft.Log, error) {
	if index <= n.snapshotIndex {
		return nil, nil
	}
	return n.storedEntry(index), nil
}

// storedEntry returns a committed entry as it is on this node's disk.
func (n *node) storedEntry(index uint64) *raft.Log {
	if log := n.corruptedEntries[index]; log != nil {
		return log
	}
	e := n.cluster.entryAt(index)
	if n.corruptNextBlob && index > n.highestIndex { // entries that were applied before are on the disk already
		if log := e.corrupted(); log != nil {
			n.corruptNextBlob = false
			n.corruptedEntries[index] = log
			n.corruptedBlobs[e.result.BlobNumber] = e.epoch
			return log
		}
	}
	log := *e.log
	log.Extensions = bytes.Clone(log.Extensions) // MemFS may change the slice that it writes
	return &log
}

// reporter implements rewrap.Reporter.
type reporter struct {
	*reconcile.Repairer
	cluster *testCluster
}

// VerifyFailed tells the leader why a verification failed.
func (r reporter) VerifyFailed(_ context.Context, failure rewrap.VerifyFailure) error {
	leader := r.cluster.reachableLeader()
	if leader == nil || leader.leaderTasks == nil {
		return errNoLeader
	}
	leader.leaderTasks.Planner.AddFailure(failure)
	return nil
}

// unitDir is the directory of a crypto unit. It implements cryptounit.DirFS. After a crash, changes
// since the last SyncNames may be lost.
type unitDir struct {
	files         map[string][]byte         // as the process sees them
	durable       map[string][]byte         // as they were at the last SyncNames
	pending       []func(map[string][]byte) // changes since then
	previous      [][]byte                  // earlier contents of the unit file, oldest first
	writes        int                       // number of calls of SyncNames
	onDurableStep func()                    // called before and after each change
}

const unitFile = "unit.sealed"

func newUnitDir() *unitDir {
	return &unitDir{files: map[string][]byte{}, durable: map[string][]byte{}, onDurableStep: func() {}}
}

// clone returns a new directory with the durable files.
func (d *unitDir) clone() *unitDir {
	return &unitDir{files: maps.Clone(d.durable), durable: maps.Clone(d.durable), onDurableStep: func() {}}
}

// Read implements cryptounit.DirFS.
func (d *unitDir) Read(name string, most int) ([]byte, error) {
	content, ok := d.files[name]
	if !ok {
		return nil, fs.ErrNotExist
	}
	return bytes.Clone(content[:min(len(content), most)]), nil
}

// Write implements cryptounit.DirFS.
func (d *unitDir) Write(name string, content []byte) error {
	content = bytes.Clone(content)
	d.change(func(files map[string][]byte) { files[name] = content })
	return nil
}

// Rename implements cryptounit.DirFS.
func (d *unitDir) Rename(from, to string) error {
	d.change(func(files map[string][]byte) {
		if content, ok := files[from]; ok {
			files[to] = content
			delete(files, from)
		}
	})
	return nil
}

func (d *unitDir) change(do func(map[string][]byte)) {
	d.onDurableStep()
	do(d.files)
	d.pending = append(d.pending, do)
	d.onDurableStep()
}

// SyncNames implements cryptounit.DirFS.
func (d *unitDir) SyncNames() error {
	d.onDurableStep()
	if old, ok := d.durable[unitFile]; ok && !bytes.Equal(old, d.files[unitFile]) {
		d.previous = append(d.previous, old)
	}
	d.durable, d.pending = maps.Clone(d.files), nil
	d.writes++
	d.onDurableStep()
	return nil
}

// crash keeps a random number of the pending changes, and loses those after them.
func (d *unitDir) crash(random uint64) {
	for _, do := range d.pending[:random%uint64(len(d.pending)+1)] {
		do(d.durable)
	}
	d.files, d.pending = maps.Clone(d.durable), nil
}

// rollBack replaces the unit file by a random earlier one. It returns the newest file, or nil if
// there is no earlier one.
func (d *unitDir) rollBack(random uint64) (newest []byte) {
	if len(d.previous) == 0 {
		return nil
	}
	newest = d.durable[unitFile]
	d.replaceUnitFile(d.previous[random%uint64(len(d.previous))])
	return newest
}

// replaceUnitFile replaces the unit file while the node is down.
func (d *unitDir) replaceUnitFile(content []byte) {
	d.durable[unitFile] = content
	d.files, d.pending = maps.Clone(d.durable), nil
}
