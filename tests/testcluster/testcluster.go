// Package testcluster is a cluster in memory, for tests. Each node has a real crypto unit and a
// real store, and the code that makes the unit follow the replicated state. There is no Raft and
// no network: Propose applies a command on every node before it returns. Nothing happens by itself:
// AdvanceTo takes a rotation to a state.
package testcluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// Options say what New makes. The zero value is one operational and one recovery unit with a master
// key.
type Options struct {
	Operational, Recovery int  // how many units of each role; 0: one
	Administrators        int  // 0: one
	SignatureThreshold    int  // how many of them must sign; 0: one
	Uninitialized         bool // there is no master key
	ImprintMode           bool // there is no master key, and the units have no administrators
	NotBootstrapped       bool // the nodes are new, and have no state

	FeatureLevel uint32 // 0: fsm.FeatureLevel
}

// The ids of every cluster.
var (
	ClusterID  = order.ID{1}
	InstanceID = order.ID{2}
)

// Cluster is a cluster in memory.
type Cluster struct {
	Nodes          []*Node // the recovery units have the highest numbers
	Administrators *cryptounittest.Administrators
	APIKey         string           // secret of the first API key, which has the role Manager
	Now            func() time.Time // time of orders and units; New sets it to time.Now

	Authorities Setting[*x509.CertPool] // the CAs that may revoke certificates

	t      testing.TB
	leader *reconcile.LeaderTasks

	mu        sync.Mutex // locked while a command is applied
	lastIndex uint64     // index of the last command
	Commands  [][]byte   // all commands since New, encoded
}

// Node is one node of a cluster. It implements kms.Proposer, kms.Reader and admin.State.
type Node struct {
	Number     uint32
	Role       order.Role
	Unit       *cryptounit.Unit
	Store      *fsm.Store
	Submitter  *reconcile.StatementSubmitter
	Reconciler *reconcile.Reconciler
	Repairer   *reconcile.Repairer
	Runner     *rewrap.Runner
	UnitDir    cryptounittest.Dir // has the file of the unit

	// What tests set, also while a server uses the node.
	Unreachable     Setting[error]                                            // if not nil, calls to the unit return this error, and Work skips the node
	BeforePropose   Setting[func(fsm.Command) error]                          // called before Propose; if it returns an error, the command is not proposed
	BeforeStatement Setting[func(fsm.Command) error]                          // the same for the unit's statements and reports
	AfterRead       Setting[func()]                                           // called when Read and LocalView have the view
	GuardLastKey    Setting[func(ctx context.Context, do func() error) error] // what reconcile.Config.GuardLastKey does; nil: it only calls do

	Failed Setting[error] // why the node would have stopped

	cluster *Cluster
	storeFS *vfs.MemFS
}

// Setting is a value that one goroutine sets while others use it. At first it is the zero value.
type Setting[T any] struct {
	mu    sync.Mutex
	value T
}

// Set sets the value.
func (s *Setting[T]) Set(value T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.value = value
}

// Get returns the value.
func (s *Setting[T]) Get() T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.value
}

// disk has the files of a node.
type disk struct {
	store *vfs.MemFS
	unit  cryptounittest.Dir
}

// image has the disks with which New starts a cluster. New makes one image for each value of
// Options, and then only copies it, since making an image can take as long as a rotation.
type image struct {
	disks     []disk
	lastIndex uint64
	apiKey    string
}

var (
	imagesMu sync.Mutex
	images   = map[Options]*image{}
)

// New starts a cluster. It ends with the test.
func New(t testing.TB, o Options) *Cluster {
	t.Helper()
	o.Operational, o.Recovery = max(o.Operational, 1), max(o.Recovery, 1)
	o.Administrators, o.SignatureThreshold = max(o.Administrators, 1), max(o.SignatureThreshold, 1)
	imagesMu.Lock()
	defer imagesMu.Unlock()
	if images[o] == nil {
		images[o] = newImage(t, o)
	}
	c := start(t, o, images[o])
	t.Cleanup(c.close)
	return c
}

func newImage(t testing.TB, o Options) *image {
	t.Helper()
	m := new(image)
	for range o.Operational + o.Recovery {
		m.disks = append(m.disks, disk{NewStoreFS(), cryptounittest.Dir{}})
	}
	record, secret, err := kms.NewAPIKey("first", []fsm.Grant{{Role: string(kms.RoleManager)}}, "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	m.apiKey = secret
	if o.NotBootstrapped {
		return m
	}
	c := start(t, o, m)
	c.MustPropose(&fsm.Bootstrap{Cluster: ClusterID, Instance: InstanceID, Incarnation: 1, FeatureLevel: cmp.Or(o.FeatureLevel, fsm.FeatureLevel), APIKey: &record})
	for _, n := range c.Nodes {
		if o.ImprintMode {
			break
		}
		if err := n.Unit.SetAdministrators(c.Administrators.Administrators, c.Administrators.SignFor(n.Unit.Status().Identity)); err != nil {
			t.Fatal(err)
		}
	}
	c.RegisterUnits()
	if !o.Uninitialized && !o.ImprintMode {
		c.Submit(order.Init, nil)
		c.AdvanceTo(fsm.StateComplete)
	}
	for _, n := range c.Nodes {
		if err := n.Store.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	c.close()
	for i, n := range c.Nodes {
		m.disks[i] = disk{n.storeFS, n.UnitDir}
	}
	m.lastIndex = c.lastIndex
	return m
}

// start starts the nodes on copies of the disks of an image.
func start(t testing.TB, o Options, m *image) *Cluster {
	t.Helper()
	c := &Cluster{
		Administrators: cryptounittest.NewAdministrators(o.SignatureThreshold, cryptounittest.Keys(o.Administrators)...), APIKey: m.apiKey, Now: time.Now,
		t: t, leader: reconcile.NewLeaderTasks(time.Hour, time.Hour), lastIndex: m.lastIndex,
	}
	for i, disk := range m.disks {
		n := &Node{Number: uint32(i + 1), Role: order.Operational, cluster: c, storeFS: disk.store.CrashClone(vfs.CrashCloneCfg{}), UnitDir: disk.unit.Clone()}
		if i >= o.Operational {
			n.Role = order.Recovery
		}
		c.Nodes = append(c.Nodes, n)
		n.openUnit()
		n.openStore()
	}
	return c
}

func (c *Cluster) close() {
	for _, n := range c.Nodes {
		if err := errors.Join(n.Unit.Close(), n.Store.Close()); err != nil {
			c.t.Error(err)
		}
	}
}

func (c *Cluster) now() time.Time { return c.Now() }

func (n *Node) openUnit() {
	c := n.cluster
	c.t.Helper()
	var err error
	n.Unit, err = cryptounit.Open(cryptounit.Config{DirFS: n.UnitDir, Number: n.Number, Role: n.Role, Sealer: cryptounittest.PlainSealer{}, Now: c.now})
	if err != nil {
		c.t.Fatal(err)
	}
}

// openStore opens the store, and makes everything that uses it.
func (n *Node) openStore() {
	c := n.cluster
	c.t.Helper()
	var err error
	minIngestSize := []int{1, 700, fsm.MaxTableSize}[n.Number%3] // the state must not depend on it
	if n.Store, err = fsm.Open(fsm.Config{Dir: "store", FS: n.storeFS, CacheSize: 64 << 10, MinIngestSize: minIngestSize}); err != nil {
		c.t.Fatal(err)
	}
	n.Submitter = reconcile.NewStatementSubmitter(reconcile.Config{
		Number: n.Number, Role: n.Role, Unit: n.Unit, Store: n.Store, RaftLog: statementLog{raftLog{n}}, Now: c.now, OnFatal: n.Failed.Set,
		GuardLastKey: func(ctx context.Context, do func() error) error {
			if guard := n.GuardLastKey.Get(); guard != nil {
				return guard(ctx, do)
			}
			return do()
		},
	})
	n.Reconciler, n.Repairer = reconcile.NewReconciler(n.Submitter, func(bool) {}), reconcile.NewRepairer(n.Submitter)
	n.Runner, err = rewrap.NewRunner(rewrap.Config{
		Number: n.Number, Unit: n.Unit, Proposer: raftLog{n}, Submitter: n.Submitter, Store: n.Store, Reporter: reporter{n.Repairer, c}, Now: c.now,
	})
	if err != nil {
		c.t.Fatal(err)
	}
}

// reporter sends the failures of verifiers to the leader.
type reporter struct {
	*reconcile.Repairer
	cluster *Cluster
}

func (r reporter) VerifyFailed(_ context.Context, failure rewrap.VerifyFailure) error {
	r.cluster.leader.Planner.AddFailure(failure)
	return nil
}

// raftLog is the Raft log for the crypto unit of a node. It implements reconcile.RaftLog and
// rewrap.Proposer.
type raftLog struct{ node *Node }

// Read returns a view of the current state.
func (l raftLog) Read(context.Context) (*fsm.View, error) { return l.node.Store.View() }

// Propose applies a command on every node.
func (l raftLog) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	return l.ProposeTable(ctx, command, nil)
}

// ProposeTable is Propose for a command with a table.
func (l raftLog) ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	n := l.node
	data, err := fsm.Encode(command, fsm.NewRequestID(n.Store.AppliedIndex()))
	if err != nil {
		return fsm.Result{}, err
	}
	verifier := reconcile.ProposalVerifier{Number: n.Number, Store: n.Store, Logger: hclog.NewNullLogger(), Authorities: n.cluster.Authorities.Get}
	answer, err := verifier.Verify(ctx, n.Number, data)
	if err == nil && answer == nil {
		answer, err = n.cluster.apply(data, table)
	}
	if err != nil {
		return fsm.Result{}, err
	}
	return fsm.DecodeResult(answer)
}

// apply applies a command on every node, and returns the answer of the state.
func (c *Cluster) apply(data, table []byte) (answer []byte, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastIndex++
	c.Commands = append(c.Commands, data)
	for i, n := range c.Nodes {
		// Each store gets its own copy of the table, since pebble's files in memory overwrite their
		// input if the race detector is on.
		entry := &raft.Log{Index: c.lastIndex, Term: 1, Type: raft.LogCommand, Data: data, Extensions: bytes.Clone(table)}
		got, ok := n.Store.Apply(entry).([]byte)
		if !ok || i > 0 && !bytes.Equal(got, answer) {
			return nil, fmt.Errorf("entry %d: node %d answers %q, and the others %q", c.lastIndex, n.Number, got, answer)
		}
		answer = got
	}
	return answer, nil
}

// statementLog is the Raft log for the statements of a unit.
type statementLog struct{ raftLog }

// Propose applies a command on every node.
func (l statementLog) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if before := l.node.BeforeStatement.Get(); before != nil {
		if err := before(command); err != nil {
			return fsm.Result{}, err
		}
	}
	return l.raftLog.Propose(ctx, command)
}

// ApplyUnchecked applies a command that no leader has verified, as a compromised leader can do.
func (c *Cluster) ApplyUnchecked(command fsm.Command) {
	c.t.Helper()
	data, err := fsm.Encode(command, fsm.NewRequestID(c.lastIndex))
	if err != nil {
		c.t.Fatal(err)
	}
	answer, err := c.apply(data, nil)
	if err == nil {
		_, err = fsm.DecodeResult(answer)
	}
	if err != nil {
		c.t.Fatalf("%T: %v", command, err)
	}
}

// ProposeTable applies a command with its table on every node. It does not call the function of
// BeforePropose.
func (n *Node) ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error) {
	return raftLog{n}.ProposeTable(ctx, command, table)
}

// Propose applies a command on every node.
func (n *Node) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if err := ctx.Err(); err != nil {
		return fsm.Result{}, err
	}
	if before := n.BeforePropose.Get(); before != nil {
		if err := before(command); err != nil {
			return fsm.Result{}, err
		}
	}
	return raftLog{n}.Propose(ctx, command)
}

// Read is LocalView, but returns an error if ctx has ended.
func (n *Node) Read(ctx context.Context) (*fsm.View, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return n.LocalView()
}

// LocalView returns a view of what this node has applied. Before it returns, it calls the function
// of AfterRead.
func (n *Node) LocalView() (*fsm.View, error) {
	view, err := n.Store.View()
	if after := n.AfterRead.Get(); after != nil {
		after()
	}
	return view, err
}

// Restart stops the node, and starts it again.
func (n *Node) Restart() {
	n.cluster.t.Helper()
	if err := errors.Join(n.Store.Flush(), n.Store.Close(), n.Unit.Close()); err != nil {
		n.cluster.t.Fatal(err)
	}
	n.Failed.Set(nil)
	n.openUnit()
	n.openStore()
}

// Watch returns a number that grows with each change of a unit or the rotation, and a channel that
// is closed at the next such change.
func (n *Node) Watch() (version uint64, changed <-chan struct{}) { return n.Store.Watch() }

// EditStore changes the database of a node, as somebody can who may write to its disk. No view may
// be open.
func (n *Node) EditStore(edit func(*pebble.DB) error) {
	t := n.cluster.t
	t.Helper()
	if err := errors.Join(n.Store.Flush(), n.Store.Close(), EditStore(n.storeFS, "store", edit)); err != nil {
		t.Fatal(err)
	}
	n.openStore()
}

// NewStoreFS returns a disk with an empty directory "store".
func NewStoreFS() *vfs.MemFS {
	files := vfs.NewCrashableMem()
	_ = files.MkdirAll("store", 0o700) // in memory nothing fails
	if root, err := files.OpenDir(""); err == nil {
		_ = root.Sync()
		_ = root.Close()
	}
	return files
}

// EditStore changes the database of a node that does not run. dir is the directory of its store.
func EditStore(files vfs.FS, dir string, edit func(*pebble.DB) error) error {
	current, err := files.Open(files.PathJoin(dir, "CURRENT"))
	if err != nil {
		return err
	}
	name, err := io.ReadAll(current)
	if err = errors.Join(err, current.Close()); err != nil {
		return err
	}
	db, err := OpenDB(files, files.PathJoin(dir, strings.TrimSpace(string(name))))
	if err != nil {
		return err
	}
	return errors.Join(edit(db), db.Flush(), db.Close())
}

// OpenDB opens a database that no store uses.
func OpenDB(files vfs.FS, path string) (*pebble.DB, error) {
	cache := pebble.NewCache(64 << 10)
	defer cache.Unref()
	options := fsm.PebbleOptions(cache)
	options.FS, options.Logger = files, quietLogger{}
	return pebble.Open(path, options)
}

// EditRecord changes a record in a database, or adds it. docs/reference/formats.md has the keys of
// the records.
func EditRecord[Record any](db *pebble.DB, key []byte, edit func(*Record)) error {
	var record Record
	value, closer, err := db.Get(key)
	if err == nil {
		err = errors.Join(cbor.Unmarshal(value, &record), closer.Close())
	}
	if err != nil && !errors.Is(err, pebble.ErrNotFound) {
		return err
	}
	edit(&record)
	mode, err := cbor.CoreDetEncOptions().EncMode()
	if err != nil {
		return err
	}
	if value, err = mode.Marshal(record); err != nil {
		return err
	}
	return db.Set(key, value, pebble.NoSync)
}

// quietLogger is a logger of Pebble that writes nothing.
type quietLogger struct{}

func (quietLogger) Infof(string, ...any)              {}
func (quietLogger) Errorf(string, ...any)             {}
func (quietLogger) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
