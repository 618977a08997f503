// Package cluster replicates commands between the nodes of a cluster, and manages who its members
// are. It does not know what the commands mean.
//
//	    Propose, ReadIndex                             Call, Handle
//	            │ to the leader (leader.go)                 │
//	            ▼                                           ▼
//	state ◄── hashicorp/raft ──► cluster/storage          calls ◄── memberlist
//	machine     │                log and snapshots          │       (gossip.go)
//	            ▼                                           │
//	         transport: checks each message of Raft         │
//	            │                                           │
//	            ▼                                           ▼
//	         port: one TLS 1.3 port for both. Both ends prove which node they are
//
// To read the code, begin with Open in this file and with propose.go, leader.go and reads.go. How
// members are managed is in membership.go, authorization.go, join.go, members.go, reconfigure.go
// and lost_log.go. history.go protects this node from a majority that has lost entries.
//
// # Promises
//
//   - Propose works on every member. It returns the state machine's answer after a majority has
//     stored the command on disk. If the leader changes, it proposes the same bytes again, so the
//     state machine must recognize a repeated command by the request id inside it.
//   - After ReadIndex, the state of any member has every command that was answered before the call.
//     So has a view from reads.Read, which needs no call to another node while this one has a read
//     lease.
//   - Large tables travel beside the commands. Each node writes a table once, to a file that the
//     state machine can link.
//   - Gossip only shows which nodes are alive and where they are. It never decides who is a member.
//
// # Who is a member
//
// The certificate of a node proves its number, but not that it is a member. So each log has a key
// pair. The id of a member is its number and a hash of the public key (see memberID), and both ends
// of every connection prove their ids (package logproof). A node whose disk was replaced has
// another log, so it cannot vote in the place of the old one.
//
// Raft's configuration lists the members. The voters sign every configuration that Raft commits. A
// signed configuration is called a membership. It is proven as soon as more than half of its voters
// have signed it. Then any node can check it without trusting the sender. Raft changes one voter at
// a time, so a node that was away can follow the changes from the membership that it knows to the
// newest one.
//
// A node accepts Raft messages, and calls that are for members only, under two conditions:
//
//   - The sender is in the newest membership that this node knows.
//   - In the last ten seconds, this node has compared memberships with more than half of the
//     voters, itself included. If too few voters answer directly, it asks the members that have
//     answered to forward the request. The answers are signed.
//
// So even a node that was down during a removal rejects the removed member. One risk remains. A
// node that was away and reaches no current member knows only an old membership. If half of the
// voters in that membership (rounded down) were removed since, and all of them are compromised,
// they can deceive the node. With two or three voters, one removed node is enough. So before a
// removed machine is given away, make sure that every member has run since the removal, and has
// reached the others.
package cluster

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cluster/reads"
	"tumbler/cluster/storage"
	"tumbler/quiet"
)

// Cluster is this node's part of a cluster. Its methods are safe for concurrent use.
type Cluster struct {
	cfg      Config
	logger   hclog.Logger
	id       raft.ServerID // id of this node as a member
	openedAt time.Time

	log         *storage.Log
	raftStore   *storage.RaftStore // log with the checks that Raft needs
	snapshots   *storage.Snapshots
	applier     *applier
	lastApplied *lastApplied

	port       *port
	calls      *calls
	gossip     *gossip
	transport  *transport
	dialed     connSet // connections that Raft has made to other members
	raft       *raft.Raft
	atomicRaft atomic.Pointer[raft.Raft] // the same as raft, for functions that Raft calls while it starts

	// Who the members are: see authorization.go.
	memberships        *membershipStore
	marks              *logMarks
	cache              serverCache
	membersConfirmedAt atomicTime // when this node last compared its memberships with more than half of the voters
	nonMemberCompareMu sync.Mutex // held while handleMembership handles a request of a node that is not a member
	compareMu          sync.Mutex // only one comparison runs at a time; guards the next three fields
	comparedAt         time.Time  // end of the last comparison
	comparedMark       uint64     // number of the newest log mark that more than half of the voters have seen
	missedChanges      bool       // errMissedChanges was logged

	// What is wrong with members: see members.go, presence.go and lost_log.go.
	presence          presence
	movedAddresses    addressBook                             // where members said that they can be reached. They may have moved
	lostLogAddresses  addressBook                             // addresses of nodes that tried to join with the number of a member, but without its log
	lostLogReportedAt atomicTime                              // when another node last reported that this one has lost its log
	lostLogReporter   atomic.Uint32                           // number of that node
	lastHellos        atomic.Pointer[map[raft.ServerID]error] // results of the last calls to members that gossip does not list
	inOtherCluster    atomic.Pointer[[]uint32]                // numbers of members whose node belongs to another cluster

	leaderTracker     *leaderTracker
	comparedLeader    atomic.Value // the last leaderTerm whose log checkHistory has compared
	reads             *reads.Protocol
	active            activeFollowers
	backpressureCache backpressureCache

	joinState       joinState
	joinMu          sync.Mutex // held by Bootstrap and Join
	configurationMu sync.Mutex // held while Raft changes its configuration
	snapshotMu      sync.Mutex

	lifecycle
}

// lifecycle has what Close and fail need to stop this node.
type lifecycle struct {
	ctx          context.Context // ends all work in the background
	cancel       context.CancelFunc
	wg           sync.WaitGroup
	closeOnce    sync.Once
	shuttingDown atomic.Bool // see PrepareShutdown

	failOnce sync.Once
	failedCh chan struct{} // closed by fail
	failure  error         // the reason; set before failedCh is closed

	stopOnce  sync.Once
	stopped   raft.Future
	stoppedCh chan struct{} // closed by closeAll when Raft has stopped
}

// leadershipTransferTimeout is how long a leader that closes tries to make another node the leader.
const leadershipTransferTimeout = 2 * time.Second

// Open starts this node. A member continues where it stopped. A new node waits for Bootstrap or
// Join. The node accepts connections when Open returns.
func Open(config Config) (*Cluster, error) {
	cfg, err := config.withDefaults()
	if err != nil {
		return nil, err
	}
	c := &Cluster{cfg: cfg, logger: quiet.New(cfg.Logger.Named("cluster"), ownRule), lastApplied: newLastApplied()}
	c.presence.logger = c.logger
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.failedCh, c.stoppedCh = make(chan struct{}), make(chan struct{})
	for _, step := range []func() error{c.openStores, c.openNetwork, c.startRaft} {
		if err := step(); err != nil {
			return nil, errors.Join(err, c.closeAll())
		}
	}
	c.start()
	return c, nil
}

// openStores opens and repairs the log and the snapshots, and calls Config.Recover with what they
// have.
func (c *Cluster) openStores() (err error) {
	if c.log, err = storage.OpenLog(c.cfg.Dir, c.logger); err != nil {
		return err
	}
	if c.snapshots, err = storage.OpenSnapshots(c.cfg.Dir, c.log.ClusterID, c.logger); err != nil {
		return err
	}
	if c.log.ClusterID() == "" && max(c.snapshots.Newest().Index, c.cfg.FSM.AppliedIndex()) > 0 {
		return fmt.Errorf("this node has replicated state, but no log in %s: %w. Before it joins again, empty raft/ and state/ in its data directory, and keep unit/",
			c.cfg.Dir, ErrLostLog)
	}
	signer, err := openSigner(c.log, c.cfg.Number)
	if err != nil {
		return err
	}
	c.id = signer.id
	if c.marks, err = openLogMarks(c.log, signer, c.cfg.AcceptCopy); err != nil {
		return err
	}
	if c.memberships, err = openMemberships(c.log, signer); err != nil {
		return err
	}
	c.log.SnapshotIndex, c.log.OnFatal = func() uint64 { return c.snapshots.Newest().Index }, c.fail
	metas, err := c.snapshots.List()
	if err != nil {
		return err
	}
	persisted := PersistedState{Entry: c.log.Entry}
	var term uint64
	if len(metas) > 0 {
		persisted.Snapshot, persisted.SnapshotIndex, term = c.snapshots.Checkpoint(metas[0].ID), metas[0].Index, metas[0].Term
	}
	err = c.log.Repair(persisted.SnapshotIndex, term, func(last uint64) error {
		persisted.LastIndex = last
		if last == 0 { // the log is empty, or a snapshot replaces it and Repair will delete its entries
			persisted.Entry = func(uint64) (*raft.Log, error) { return nil, nil }
		}
		if c.cfg.Recover == nil {
			return nil
		}
		return c.cfg.Recover(persisted)
	})
	if err != nil {
		return err
	}
	c.snapshots.Reap()
	c.snapshots.Accept = c.acceptSnapshot
	return c.applyCommitted()
}

// openNetwork opens the port for other nodes, and registers the handlers of their calls.
func (c *Cluster) openNetwork() error {
	creds, err := newCredentials(c.cfg.TLS, c.cfg.Number, c.memberships.signer, c.logger)
	if err != nil {
		return err
	}
	creds.isRevoked = c.cfg.IsRevoked
	if c.port, err = openPort(c.ctx, c.cfg, creds, c.isMember, c.recordExpectedID, c.logger); err != nil {
		return err
	}
	c.openedAt, c.dialed.conns = time.Now(), map[*trackedConn]struct{}{}
	c.calls = newCalls(c.cfg, creds, c.logger)
	c.calls.addresses = c.addressesOf
	c.calls.memberIDByNumber = c.memberIDByNumber
	c.calls.authorize = c.authorize
	c.calls.checkMember = c.checkMember
	c.calls.isMember = c.isMember
	c.calls.leader = func() uint32 {
		number, _ := c.leaderTracker.get()
		return number
	}
	if c.gossip, err = openGossip(c.Address(), c.calls, quiet.New(c.cfg.Logger.Named("gossip"), libraryRule(c.shuttingDown.Load))); err != nil {
		return err
	}
	for method, h := range map[string]endpoint{
		methodPropose:      {membersOnly, c.handlePropose},
		methodRead:         {membersOnly, c.handleRead},
		methodRemove:       {membersOnly, c.withCommitNotice(c.handleRemove)},
		methodRemovable:    {membersOnly, c.handleRemovable},
		methodLostLog:      {membersOnly, c.withCommitNotice(c.handleLostLog)},
		methodTransfer:     {membersOnly, c.withCommitNotice(c.handleTransfer)},
		methodBackpressure: {membersOnly, c.withCommitNotice(c.handleBackpressure)},
		methodTerm:         {membersOnly, c.handleTerm},
		methodEntryDigest:  {membersOnly, c.handleEntryDigest},
		methodCommitted:    {membersOnly, c.handleCommitted},
		methodProgress:     {membersOnly, c.handleProgress},
		methodRelay:        {membersOnly, c.handleRelay},
		methodMembership:   {anyNode, c.handleMembership}, // answers only current and removed members
		methodPacket:       {membersOnly, c.gossip.transport.handlePacket},
		methodExchange:     {membersOnly, c.gossip.transport.handleExchange},
		methodHello:        {anyNode, c.handleHello},
		methodJoin:         {joiningNode, c.handleJoin},
		methodWelcome:      {anyNode, c.handleWelcome}, // the caller must know the secret of the request to join
	} {
		c.calls.handle(method, h.callers, h.handler)
	}
	return nil
}

// raftConfig returns the configuration of Raft.
func (c *Cluster) raftConfig(logger hclog.Logger) *raft.Config {
	conf := raft.DefaultConfig()
	conf.LocalID = c.id
	conf.Logger = logger
	conf.HeartbeatTimeout = c.cfg.HeartbeatTimeout
	conf.ElectionTimeout = c.cfg.ElectionTimeout
	conf.LeaderLeaseTimeout = c.cfg.HeartbeatTimeout // after that long without a majority a leader steps down
	conf.CommitTimeout = c.cfg.commitTimeout
	conf.MaxAppendEntries = maxAppendEntries
	conf.NoSnapshotRestoreOnStart = true // the state machine is on disk, and Config.Recover compares it with the snapshot
	conf.SnapshotInterval = 24 * time.Hour
	conf.SnapshotThreshold = ^uint64(0) // snapshotLoop decides by bytes, not by entries
	conf.ShutdownOnRemove = false
	conf.NoLegacyTelemetry = true
	return conf
}

func (c *Cluster) startRaft() error {
	logger := quiet.New(c.cfg.Logger.Named("raft"), libraryRule(c.shuttingDown.Load))
	backlog := &applyBacklog{limit: c.cfg.SnapshotBytes / 2, committed: c.commitIndex, applied: c.cfg.FSM.AppliedIndex, waitApplied: c.cfg.FSM.WaitApplied}
	c.log.WaitForCapacity = func(index uint64, bytes int64) { backlog.waitForCapacity(c.ctx, index, bytes) }
	c.raftStore = storage.NewRaftStore(c.log, c.cfg.FSM.AppliedIndex)
	c.raftStore.IsFollower = func() bool {
		_, isLeader := readsAdapter{c}.Term()
		return !isLeader
	}
	c.transport = newTransport(c, logger)
	c.reads = c.newReads()
	c.applier = &applier{fsm: c.cfg.FSM, onCommitted: c.log.NoteCommitted, onApplied: c.reads.Applied, lastApplied: c.lastApplied, onFatal: c.fail, onConfiguration: c.memberships.addCommitted}
	c.applier.deliveredIndex.Store(c.snapshots.Newest().Index)
	r, err := c.raftStore.NewRaft(c.raftConfig(logger), c.applier, c.snapshots, c.transport)
	if err != nil {
		return errors.Join(fmt.Errorf("starting Raft: %w", err), c.Err(), c.transport.Close())
	}
	c.raft = r
	c.atomicRaft.Store(r)
	return c.Err() // the state machine may have failed in the meantime
}

// commitIndex returns the index of the last committed entry that Raft knows of, or 0 before Raft
// has started.
func (c *Cluster) commitIndex() uint64 {
	if r := c.atomicRaft.Load(); r != nil {
		return r.CommitIndex()
	}
	return 0
}

// start accepts connections, and starts the work in the background.
func (c *Cluster) start() {
	c.leaderTracker = newLeaderTracker(c.raft, c.cfg.Number)
	c.leaderTracker.update()
	c.port.serve(c.acceptRaft, c.calls.serveFrames)
	c.calls.serve(c.port.memberConns, c.port.nonMemberConns)
	c.wg.Go(func() { c.leaderTracker.watch(c.ctx.Done()) })
	c.wg.Go(c.snapshotLoop)
	c.wg.Go(c.memberLoop)
	c.wg.Go(c.reconnectLoop)
	c.wg.Go(c.commitNoticeLoop)
}

// fail stops this node for good, because it can no longer follow the log.
func (c *Cluster) fail(err error) {
	c.failOnce.Do(func() {
		c.logger.Error("this node can no longer follow the log, and stops", "error", err)
		c.failure = err
		close(c.failedCh)
		c.cancel()
		if r := c.atomicRaft.Load(); r != nil {
			c.stopRaft(r)
		}
	})
}

// stopRaft starts the shutdown of Raft, and returns a future that waits until Raft has stopped.
// Every call returns the same future, because the future of a second raft.Shutdown would not wait.
func (c *Cluster) stopRaft(r *raft.Raft) raft.Future {
	c.stopOnce.Do(func() { c.stopped = r.Shutdown() })
	return c.stopped
}

// Failed returns a channel that is closed when this node can no longer follow the log. Then the
// process should end. Err returns the reason.
func (c *Cluster) Failed() <-chan struct{} { return c.failedCh }

// Err returns the reason why the channel of Failed is closed, or nil.
func (c *Cluster) Err() error {
	select {
	case <-c.failedCh:
		return c.failure
	default:
		return nil
	}
}

// Close stops this node. A leader first makes another node the leader. After Close has returned,
// the state machine is no longer called.
func (c *Cluster) Close() error {
	var err error
	c.closeOnce.Do(func() {
		if c.ctx.Err() == nil {
			c.PrepareShutdown()
			c.reads.Release(c.ctx)
		}
		if c.ctx.Err() == nil && c.raft.State() == raft.Leader && c.voterCount() > 1 {
			ctx, cancel := context.WithTimeout(context.Background(), leadershipTransferTimeout)
			if err := c.waitForFuture(ctx, c.withoutLeases(ctx, c.raft.LeadershipTransfer)); err != nil {
				c.logger.Warn("cannot transfer the leadership before closing, so the other members must first elect a leader", "error", err)
			}
			cancel()
		}
		err = c.closeAll()
	})
	return err
}

// closeAll closes everything that Open has opened so far.
func (c *Cluster) closeAll() error {
	c.cancel()
	var errs []error
	if c.raft != nil {
		stopped := c.stopRaft(c.raft)
		c.port.raftConns.Close() // otherwise Raft would wait for the rest of a snapshot
		c.dialed.Close()
		errs = append(errs, stopped.Error())
		close(c.stoppedCh)
	}
	c.wg.Wait()
	if c.gossip != nil {
		errs = append(errs, c.gossip.Close()) // before c.calls, which gossip uses to tell the other members that this node leaves
	}
	if c.calls != nil && c.leaderTracker != nil {
		errs = append(errs, c.calls.Close())
	}
	if c.port != nil {
		errs = append(errs, c.port.Close())
	}
	if c.log != nil {
		if c.raftStore != nil && c.Err() == nil {
			errs = append(errs, c.marks.refresh(c.log.ChangeCount()))
		}
		errs = append(errs, c.log.Close())
	}
	return errors.Join(errs...)
}

// DiskHangs reports whether a write to the log takes too long. Then this node cannot stay the
// leader.
func (c *Cluster) DiskHangs() bool { return c.raftStore.CheckDisk() != nil }

func (c *Cluster) Number() uint32 { return c.cfg.Number }

// Address returns the address at which other nodes reach this one.
func (c *Cluster) Address() string { return c.port.address() }

// Leader returns the number of the leader, if this node knows one.
func (c *Cluster) Leader() (number uint32, ok bool) {
	number, _ = c.leaderTracker.get()
	return number, number != 0
}

// LeaderCh returns a channel that gets true when this node becomes the leader, and false when it no
// longer is. The current value comes at once. A slow receiver gets only the latest value. The
// channel is closed when this node stops.
func (c *Cluster) LeaderCh() <-chan bool { return c.leaderTracker.subscribe() }

// Handle registers the handler for a method that members call with Call. The name consists of a-z,
// 0-9 and hyphens. Handle panics if the method already has a handler.
func (c *Cluster) Handle(method string, handler Handler) {
	c.calls.handle("x-"+method, membersOnly, handler)
}

// HandleAnyNode is like Handle, but every node with a certificate of the cluster's CA can call the
// method, also one that was removed.
func (c *Cluster) HandleAnyNode(method string, handler Handler) {
	c.calls.handle("x-"+method, anyNode, handler)
}

// Call calls a method of a member, which can be this node, and returns the answer. The error is
// ErrUnreachable if the node does not answer, and a *RemoteError if the handler of another node
// returns an error.
func (c *Cluster) Call(ctx context.Context, number uint32, method string, body []byte) ([]byte, error) {
	return c.calls.call(ctx, number, "x-"+method, body)
}

// CallAt is like Call for the node with this number at an address, which need not be a member. The
// method must be one of HandleAnyNode.
func (c *Cluster) CallAt(ctx context.Context, number uint32, address, method string, body []byte) ([]byte, error) {
	answer, peer, err := c.calls.post(ctx, address, number, "x-"+method, body)
	if err == nil && peer != number {
		return nil, fmt.Errorf("%w: node %d answers at %s, not node %d", ErrWrongPeer, peer, address, number)
	}
	return answer, err
}

// LogEntries returns up to limit entries of this node's log, beginning with the index from. The
// last entries of the log may not be committed yet.
func (c *Cluster) LogEntries(from uint64, limit int) ([]storage.LogEntry, error) {
	return c.log.Entries(from, limit)
}

// TableDigest returns the SHA-256 of the table of an entry. It returns false if this node has not
// stored the entry recently.
func (c *Cluster) TableDigest(index, term uint64) ([sha256.Size]byte, bool) {
	return c.log.TableDigest(index, term)
}

// PrepareShutdown announces that this node will close soon. From now on, errors of Raft and
// memberlist are logged at debug level, because each closed connection causes some.
func (c *Cluster) PrepareShutdown() { c.shuttingDown.Store(true) }
