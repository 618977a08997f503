// Package node runs one node of a cluster in this process. It reads the configuration, builds the
// parts (crypto unit, replicated state, Raft, audit log and servers), and connects them. A node
// serves once it has caught up with its cluster, and if it cannot go on, it stops with an error
// that says what to do.
package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/internal/installation"
	"tumbler/internal/operation/auditsearch"
	"tumbler/internal/operation/sites"
	"tumbler/internal/service/findings"
	"tumbler/internal/service/host"
	"tumbler/kms"
	"tumbler/node/internal/auditsink"
	"tumbler/node/internal/clock"
	"tumbler/node/internal/latency"
	"tumbler/node/internal/logqueue"
	"tumbler/node/internal/sealing"
	"tumbler/node/internal/webhook"
	"tumbler/orchestrator"
	"tumbler/overload"
	"tumbler/quiet"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// Node is one running node.
type Node struct {
	config  Config
	log     *logqueue.Log
	hangup  <-chan os.Signal // gets an element for each SIGHUP
	started time.Time

	unit          *cryptounit.Unit
	audit         *audit.Log
	auditSinks    *auditsink.Sinks
	settings      []client.Setting // the result of Config.settings
	auditFiles    *auditsearch.Directory
	sealer        *sealing.Sealer
	store         *fsm.Store
	cluster       *cluster.Cluster
	replica       *replica
	siteLink      *sites.Link
	submitter     *reconcile.StatementSubmitter
	lastKeyGuard  *lastKeyGuard
	disk          *diskMonitor
	clock         *clock.Clock
	peers         *peerMonitor
	clientLatency *latency.Meter
	webhooks      *webhook.Sender
	credentials   *cluster.CertReloader    // of the API port
	requests      *overload.RequestLimiter // at the API port
	lockFile      *os.File                 // in data_dir

	services       []host.Service // see services.go
	kms            *kms.Service
	orchestrator   *orchestratorService
	ep11           *ep11Service
	administration *admin.Server

	// Jobs with a state of their own, see jobs.go.
	systemd      *systemdReporter
	startCheck   *startCheck
	storeCheck   *storeCheck
	resealer     *resealer
	sealingToken sealingToken
	joiner       *joiner
	backupMaker  *backupMaker
	backups      *scheduledBackups
	setAside     *setAsideKeys
	cleaner      *cleaner
	confirmer    *sites.Confirmer
	intake       *keyIntake
	takeover     siteTakeover

	requestMetrics *requestMetrics
	damaged        damagedBlobs
	stuckKeys      atomic.Int64 // managed keys that stay out of sync
	findings       atomic.Pointer[findings.Findings]

	caughtUp       atomic.Bool                    // since the start, the node's state was up to date once
	reconciled     atomic.Bool                    // the unit has nothing left to do
	removedByOrder atomic.Uint64                  // number of the order that removed the unit, or 0
	planner        atomic.Pointer[rewrap.Planner] // not nil while this node is the leader
	failed         chan error                     // why the node must stop; only the first error counts
	work           sync.WaitGroup
}

// Run runs a node until ctx ends, and then returns nil. If the node cannot start or cannot go on,
// Run returns the reason.
//
// The node first catches up with its cluster. Only then does its crypto unit take steps, and only
// then is the node ready (/readyz). It stops by itself if its disk fails, its unit was removed,
// somebody restored an old copy of its unit's file, or its state differs from that of the others.
func Run(ctx context.Context, config Config) error {
	hangup := handleSignals()
	log := openLog(config, os.Stderr)
	defer log.Close()
	log.CaptureLibraryLogs()
	for _, warning := range config.warnings {
		log.Warn("correct the configuration", "advice", warning)
	}
	for ctx.Err() == nil {
		if err := runOnce(ctx, config, log, hangup); !errors.Is(err, errRestart) {
			return err
		}
		if next, err := config.forRestart(); err != nil { // the file has changed since its check
			log.Warn("the node starts again with its previous configuration", "error", firstLine(err))
		} else {
			config = next
		}
	}
	return nil
}

// runOnce opens a node, and serves until it stops.
func runOnce(ctx context.Context, config Config, log *logqueue.Log, hangup <-chan os.Signal) error {
	type result struct {
		node *Node
		err  error
	}
	failed, opened := make(chan error, 1), make(chan result, 1)
	go func() {
		n, err := openNode(ctx, config, log, failed)
		opened <- result{n, err}
	}()
	select {
	case r := <-opened:
		if ctx.Err() != nil && errors.Is(r.err, ctx.Err()) { // the node was waiting for its transit engine
			return nil
		}
		if r.err != nil {
			err := config.explainError(r.err)
			(&systemdReporter{log: log}).notify("", "cannot start: "+firstLine(err))
			return err
		}
		r.node.hangup = hangup
		return r.node.serve(ctx)
	case err := <-failed: // openNode may never return if the disk cannot be written
		return config.explainError(err)
	}
}

// openLog starts the log of a node, which writes to a stream.
func openLog(c Config, to io.Writer) *logqueue.Log {
	return logqueue.Open(logqueue.Config{Level: c.Log.Level, JSON: c.Log.Format == "json", Unit: c.Number}, to)
}

// openNode opens all parts of a node, but no port for clients. If the node must stop, it sends the
// reason to failed.
func openNode(ctx context.Context, config Config, log *logqueue.Log, failed chan error) (n *Node, err error) {
	n = &Node{config: config, started: time.Now(), log: log, requests: overload.NewRequestLimiter(), failed: failed}
	n.systemd = &systemdReporter{log: log}
	if err := config.CheckOwner(os.Geteuid()); err != nil {
		return nil, err
	}
	if n.sealer, err = config.newSealer(waitForTransit(ctx, n.systemd, log.Named("sealing"))); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(config.DataDir, 0o700); err != nil {
		return nil, fmt.Errorf("data_dir: %w", err)
	}
	if n.lockFile, err = lockDataDir(config.DataDir); err != nil {
		return nil, err
	}
	if err := errors.Join(config.CheckRestoreComplete(), config.checkNotDiverged()); err != nil {
		return nil, err
	}
	if err := n.takeover.open(n); err != nil {
		return nil, err
	}
	n.checkDescriptors()
	if err := errors.Join(config.CheckWebhookFiles(), config.CheckOIDCFiles(), config.CheckBucketFiles()); err != nil {
		n.log.Warn("correct the files for webhooks, for the OpenID provider or for the bucket", "error", err)
	}
	if err := config.CheckAuditSinkFiles(); err != nil {
		n.log.Warn("correct the files of an audit sink", "error", err)
	}
	n.disk, n.clientLatency = newDiskMonitor(config, n.log.Named("disk"), n.fail), latency.NewMeter(time.Now)
	n.clock = clock.New(config.DataDir, wallClock, n.log.Named("clock"))
	if n.credentials, err = newAPICredentials(config.TLS, config.Number, n.clock.NowOrMachineTime, n.log.Named("api")); err != nil {
		return nil, err
	}
	if _, err := config.CheckCertificate(); err != nil {
		n.log.Warn("correct the certificate", "error", err)
	}
	n.settings = config.settings()
	if n.unit, err = cryptounit.Open(cryptounit.Config{
		Dir: filepath.Join(config.DataDir, "unit"), Number: config.Number, Role: unitRole(config.Role), Sealer: n.sealer, Now: n.clock.Now,
		AllowSingleCustodian: config.AllowSingleCustodian, OwnClock: wallClock,
	}); err != nil {
		return nil, err
	}
	n.systemd.notify("", "starting: opening the log and the store")
	if err = n.openState(); err != nil {
		return nil, errors.Join(err, n.unit.Close())
	}
	n.peers = &peerMonitor{number: config.Number, cluster: n.cluster, store: n.store, disk: n.disk, clock: n.clock, unit: n.unit, notReadyReason: n.notReadyReason,
		selfCheck: n.ownSelfCheck, siteReport: n.ownSiteReport, installation: installation.Detect(config.file)}
	n.replica = &replica{n.cluster, n.store, n.peers, n.siteLink, 3*time.Second + 4*n.config.Timeouts.Election}
	n.webhooks = n.newWebhookSender()
	n.requestMetrics = newRequestMetrics()
	n.lastKeyGuard = n.newLastKeyGuard()
	n.submitter = n.newStatementSubmitter()
	n.audit = n.openAudit()
	n.auditSinks, n.auditFiles = n.startAuditSinks(), auditsearch.NewDirectory(filepath.Join(config.DataDir, "audit"))
	n.buildJobs()
	n.handleCalls()
	if err := n.openServices(); err != nil {
		return nil, errors.Join(err, n.close())
	}
	return n, nil
}

// openState opens the replicated state, and Raft.
func (n *Node) openState() error {
	raftDir := filepath.Join(n.config.DataDir, "raft")
	var opened atomic.Pointer[cluster.Cluster] // Raft applies entries to the store before cluster.Open returns
	store, err := fsm.Open(fsm.Config{
		ManagedKeyVersions: orchestrator.CountKeyVersions,
		KeepsChanges:       n.config.Backup != nil && n.config.Backup.NewKeysWithin > 0,

		Dir:           filepath.Join(n.config.DataDir, "state"),
		TablePath:     func(index, term uint64) string { return storage.TablePath(raftDir, index, term) },
		MinIngestSize: storage.MinTableFileSize,
		TableDigest: func(index, term uint64) (digest [32]byte, known bool) {
			if c := opened.Load(); c != nil {
				return c.TableDigest(index, term)
			}
			return digest, false
		},
		OnFatal:      n.fail,
		MaxOpenFiles: min(1000, overload.MaxDescriptors()/5),
		FeatureLevel: supportedFeatureLevel(),
		Logger:       n.log.Named("store"),
	})
	if err != nil {
		return err
	}
	n.siteLink = sites.NewLink(store)
	c, err := cluster.Open(n.clusterConfig(raftDir, store, opened.Load))
	if err != nil {
		return errors.Join(err, store.Close())
	}
	if err := n.checkSite(n.config.Site); err != nil { // after Open, which replays the log
		return errors.Join(err, c.Close(), store.Close())
	}
	opened.Store(c)
	n.siteLink.Attach(c.Reads())
	n.clientLatency.RoundTrip = n.siteLink.RoundTrip
	n.store, n.cluster = store, c
	return nil
}

func (n *Node) clusterConfig(dir string, store *fsm.Store, opened func() *cluster.Cluster) cluster.Config {
	return cluster.Config{
		Number: n.config.Number,
		Dir:    dir,

		AcceptCopy: n.config.AcceptCopy,

		Address: n.config.clusterAddress(),
		Listen:  net.JoinHostPort(n.config.Listen.Host, strconv.Itoa(n.config.Listen.Cluster)),
		TLS:     cluster.TLSFiles{Certificate: n.config.TLS.Cert, Key: n.config.TLS.Key, CA: n.config.TLS.CA},

		HeartbeatTimeout: n.config.Timeouts.Heartbeat,
		ElectionTimeout:  n.config.Timeouts.Election,
		SnapshotBytes:    snapshotBytes(),
		ReadLeases:       n.config.readsUnderLease(),
		Sites:            n.siteLink,
		LeaseClock:       leaseClock(),

		FSM: store,
		Recover: func(d cluster.PersistedState) error {
			return store.Recover(d.Snapshot, d.SnapshotIndex, d.LastIndex, d.Entry)
		},
		CompareSnapshot: compareSnapshot(store),

		Admit:          n.admit,
		MayRemove:      n.mayRemove,
		VerifyProposal: n.newProposalVerifier(store, opened).Verify,
		IsRevoked:      n.takeover.isRevokedIn(store),
		ClientLatency:  n.clientLatency.Longest,
		Logger:         n.log.Named("cluster"),
	}
}

func (n *Node) newStatementSubmitter() *reconcile.StatementSubmitter {
	onFatal := n.fail
	if n.config.Maintenance {
		onFatal = func(error) {} // the node keeps running, so that the administrators can zeroize a unit that was rolled back
	}
	return reconcile.NewStatementSubmitter(reconcile.Config{
		Number: n.config.Number, Role: unitRole(n.config.Role), Unit: n.unit, Store: n.store, RaftLog: n.replica, Site: n.config.Site,
		Location: n.config.Location, APIAddress: net.JoinHostPort(n.config.Listen.Advertise, strconv.Itoa(n.config.Listen.API)),
		GuardLastKey: func(ctx context.Context, do func() error) error { return n.lastKeyGuard.erase(ctx, "", do) },
		BeforeReport: n.checkSiteAgain,
		OnFatal:      onFatal, Now: n.clock.Now, OnUnitError: n.handleUnitError, Logger: quiet.New(n.log.Named("unit"), quiet.Retries),
	})
}

func unitRole(role string) order.Role {
	if role == RoleRecovery {
		return order.Recovery
	}
	return order.Operational
}

// fail stops the node because of err.
func (n *Node) fail(err error) {
	select {
	case n.failed <- err:
	default:
	}
}

// serve opens the ports for clients, runs the node until ctx ends or the node must stop, and closes
// everything.
func (n *Node) serve(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	servers, err := n.openServers()
	if err != nil {
		return errors.Join(err, n.close())
	}
	for _, run := range []func(context.Context){n.joiner.run, n.start, n.peers.run, n.watchRemoval, n.logNextSteps, n.stopOnSignal, n.watchCredentials, n.backups.run} {
		n.work.Go(func() { run(ctx) })
	}
	n.log.Info("the node has started", "role", n.config.Role, "identity", n.unit.Status().Identity.String(), "api", n.config.Listen.API,
		"sealing", n.config.Sealing.Type, "version", Version, "fips", FIPS().String())
	if !ErasesKeys() {
		n.log.Warn("this program does not erase keys from memory after use: " + ErasureAdvice())
	}
	n.work.Go(func() { n.systemd.run(ctx, n.notReadyReason) })
	n.work.Go(func() { n.startCheck.run(ctx, n.log) })
	n.work.Go(func() { n.storeCheck.run(ctx) })
	n.work.Go(func() { n.takeover.run(ctx) })
	n.work.Go(func() { n.confirmer.Run(ctx, n.cluster.LeaderCh()) })
	if n.config.Sealing.Type == SealingTransit { // not in n.work: an engine or a file system that hangs must not delay the stop
		go n.sealingToken.keepAlive(ctx, n.config, n.log.Named("sealing"))
	}
	select {
	case <-ctx.Done():
		err = nil
	case err = <-n.failed:
	case <-n.cluster.Failed():
		err = n.cluster.Err()
	}
	if errors.Is(err, errRestart) {
		n.log.Info(err.Error())
		n.cluster.PrepareShutdown()
		stop()
		closeServers(servers, restartTimeout)
		return cmp.Or(n.closeAfter(nil), err)
	}
	if err = n.config.explainError(err); err != nil {
		n.log.Error("the node cannot continue, and stops", "error", err)
	} else {
		for _, s := range n.services {
			if s.BeforeStop != nil {
				s.BeforeStop(context.WithoutCancel(ctx))
			}
		}
		n.cluster.PrepareShutdown()
		n.log.Info("the node was asked to stop")
	}
	stop()
	n.systemd.reportStop(err)
	closeServers(servers, shutdownTimeout)
	return errors.Join(err, n.closeAfter(err))
}

func closeServers(servers []func(timeout time.Duration), timeout time.Duration) {
	var closing sync.WaitGroup
	for _, closeServer := range servers {
		closing.Go(func() { closeServer(timeout) })
	}
	closing.Wait()
}

// shutdownTimeout is how long a node that stops waits for the requests that it is processing.
const shutdownTimeout = 5 * time.Second

// restartTimeout is the same for errRestart. The requests wait for a leader that does not come.
const restartTimeout = 2 * time.Second

func (n *Node) close() error {
	return errors.Join(n.closeAudit(), n.cluster.Close(), n.store.Close(), n.unit.Close(), n.lockFile.Close())
}

// closeTimeout is how long a node that stops because of ErrDisk or ErrDescriptors waits for its
// parts to close.
const closeTimeout = 15 * time.Second

// closeAfter waits for the node's work, and closes everything.
// If the node stops because it cannot write or open files, some part may never close. Then
// closeAfter returns after closeTimeout, and the process ends.
func (n *Node) closeAfter(reason error) error {
	closed := make(chan error, 1)
	go func() {
		n.work.Wait()
		closed <- n.close()
	}()
	if !errors.Is(reason, ErrDisk) && !errors.Is(reason, ErrDescriptors) && !errors.Is(reason, salvage.ErrDamaged) {
		return <-closed
	}
	select {
	case err := <-closed:
		return err
	case <-time.After(closeTimeout):
		n.log.Warn("stopping without closing all files, because that takes too long")
		return nil
	}
}
