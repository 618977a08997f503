package node

import (
	"context"

	"tumbler/internal/service/host"
	"tumbler/quiet"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// buildJobs gives each job of the node the parts that it needs. Node.serve starts the jobs that run
// from the beginning, and Node.start those that need the current state.
func (n *Node) buildJobs() {
	space := &rewriteSpace{store: n.store, dataDir: n.config.DataDir}
	n.startCheck = newStartCheck(n.config, n.unit, n.checkSite)
	n.storeCheck = &storeCheck{
		number: n.config.Number, log: n.log, store: n.store, cluster: n.cluster, peers: n.peers,
		fail: n.fail,
	}
	n.resealer = &resealer{
		config: &n.config, log: n.log, unit: n.unit, sealer: n.sealer, submitter: n.submitter,
		handleUnitError: n.handleUnitError,
	}
	n.joiner = &joiner{
		config: &n.config, log: n.log, unit: n.unit, store: n.store, cluster: n.cluster,
		replica: n.replica, peers: n.peers, clock: n.clock, caughtUp: &n.caughtUp,
		beginOwnCall: n.beginOwnCall, fail: n.fail,
	}
	n.backupMaker = &backupMaker{
		config: &n.config, log: n.log, unit: n.unit, store: n.store, cluster: n.cluster,
		replica: n.replica, clock: n.clock, space: space,
	}
	n.backups = &scheduledBackups{ // the schedule needs resealer and backupMaker
		config: &n.config, replica: n.replica, schedule: n.newBackupSchedule(),
	}
	n.confirmer = n.newConfirmer()
	n.setAside = &setAsideKeys{log: n.log, store: n.store, cluster: n.cluster}
	n.cleaner = &cleaner{
		config: &n.config, log: n.log, store: n.store, cluster: n.cluster, replica: n.replica,
		peers: n.peers, space: space, work: &n.work, setAside: n.setAside,
		backpressure: n.backpressure, backups: n.backups.schedule,
	}
	n.intake = &keyIntake{
		number: n.config.Number, unit: n.unit, cluster: n.cluster, replica: n.replica, peers: n.peers,
		clock: n.clock, beginOwnCall: n.beginOwnCall,
	}
}

// start waits until the node has caught up with its cluster, and then starts its work.
func (n *Node) start(ctx context.Context) {
	if n.config.Maintenance {
		n.log.Warn(maintenanceReason)
		return
	}
	startup := reconcile.StartupCheck{Submitter: n.submitter, Bootstrapped: n.cluster.Bootstrapped}
	err := startup.Wait(ctx)
	if err == nil && ctx.Err() == nil {
		err = n.checkInstance()
	}
	if err != nil {
		n.fail(err)
	}
	if err != nil || ctx.Err() != nil {
		return
	}
	n.caughtUp.Store(true)
	n.log.Info("the node has caught up with its cluster")

	reconciler, repairer := reconcile.NewReconciler(n.submitter, n.reconciled.Store), reconcile.NewRepairer(n.submitter)
	runner, err := rewrap.NewRunner(rewrap.Config{
		Number: n.config.Number, Unit: n.unit, OnUnitError: n.handleUnitError, Proposer: n.replica, Submitter: n.submitter, Store: n.store,
		Reporter: rewrapReporter{repairer, n}, Backpressure: n.backpressure, MaxClientLatency: n.config.Rewrap.MaxClientLatency, Now: n.clock.Now,
		Logger: quiet.New(n.log.Named("rewrap"), quiet.Retries),
	})
	if err != nil {
		n.fail(err)
		return
	}
	runRewrap := func(ctx context.Context) {
		if err := runner.Run(ctx); err != nil {
			n.fail(err)
		}
	}
	n.work.Go(func() { n.cleaner.run(ctx) })
	n.work.Go(func() { n.flushAfterRotations(ctx) })
	leader := &leaderLoop{Node: n, log: quiet.New(n.log.Named("leader"), quiet.Retries)}
	sendWebhooks := func(ctx context.Context) {
		if !n.replica.isPractice() {
			n.webhooks.Run(ctx, n.cluster.LeaderCh())
		}
	}
	standingOrder := standingOrderDriver{
		log: n.log, cluster: n.cluster, replica: n.replica, clock: n.clock, beginOwnCall: n.beginOwnCall,
		members: adminCluster{n.cluster, n}.Members, keptBackups: n.keptBackups,
		refresh: adminBackend{n}.Refresh, prepareRotation: adminBackend{n}.PrepareRotation,
	}
	proposals := proposalDriver{n.replica, n.clock, n.administration, n.beginOwnCall}
	sites := &siteWatcher{replica: n.replica, site: n.config.Site, log: n.log.Named("sites"), timingProblem: n.timingProblem}
	loops := []host.Loop{
		reconciler.Run, repairer.Run, runRewrap, leader.run, sendWebhooks,
		n.replaceOwnKeys, n.watchProcessors, n.watchProgress, sites.run, n.keepLease, n.buildIndexes,
		standingOrder.run, proposals.run, n.watchFindings, n.recordSettings, n.setAside.run,
	}
	for _, run := range append(loops, loopsOf(n.services, n.replica.isLeader)...) {
		n.work.Go(func() { run(ctx) })
	}
}

// backpressure tells package rewrap how busy the cluster is. If the disk of a member is nearly
// full, no node rewraps. If clients wait, it also paces the store.
func (n *Node) backpressure(ctx context.Context) (rewrap.Backpressure, error) {
	if n.peers.anyDiskLow() {
		return rewrap.Backpressure{ReplicationLag: rewrap.MaxReplicationLag}, nil
	}
	pressure, err := n.cluster.Backpressure(ctx)
	if pressure.ClientLatency > n.config.Rewrap.MaxClientLatency/4 { // early, since one compaction can take longer than many batches
		n.store.PaceBackgroundWork()
	}
	return rewrap.Backpressure(pressure), err
}

// rewrapReporter implements rewrap.Reporter.
type rewrapReporter struct {
	*reconcile.Repairer
	node *Node
}

// VerifyFailed tells the leader why this node's unit could not verify a partition.
func (r rewrapReporter) VerifyFailed(ctx context.Context, failure rewrap.VerifyFailure) error {
	r.node.log.Warn("cannot verify a partition: the leader will choose another crypto unit, or have the partition rewrapped again",
		"partition", failure.Partition, "pass", failure.Pass, "reason", failure.Detail)
	return r.node.reportVerifyFailure(ctx, failure)
}
