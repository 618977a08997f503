package main

import (
	"context"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/reconcile"
	"tumbler/rewrap"
)

// Event is something that happens in a simulated cluster. The event and the state of the cluster
// determine all of its effects, so a list of events can be repeated. An event is skipped if it is
// not possible, for example because an earlier event is missing from the list.
type Event struct {
	Kind string `json:"kind"`
	Node uint32 `json:"node,omitempty"`
	Role role   `json:"role,omitempty"`
	Arg  uint64 `json:"arg,omitempty"` // random number that chooses between variants of the event
}

// Simulated time.
const (
	leaseTimeout = 3 * time.Second
	fenceTimeout = 8 * time.Second
	eventTime    = 20 * time.Millisecond // duration of an event
)

// startableRoles are the roles in which a node starts random workers. Those that occur more than
// once are chosen more often.
var startableRoles = []role{
	reconciling, reconciling, reconciling, reconciling, writing, writing, verifying, verifying, leading, leading, repairing, calling, calling, calling, administering,
}

// randomEvent chooses an event, which may not be possible now.
func (c *testCluster) randomEvent() Event {
	rng := c.rng
	e := Event{Node: uint32(rng.IntN(len(c.nodes)) + 1), Arg: rng.Uint64N(1 << 20)}
	switch random := rng.Float64(); {
	case rng.IntN(16) == 0:
		e.Kind = "round" // with random events alone, few orders would get far
	case c.sites != nil && rng.IntN(16) == 0:
		e.Kind = siteEvents[rng.IntN(len(siteEvents))]
	case c.usesProposals() && rng.IntN(4) == 0:
		e.Kind, e.Role = proposalEvents[rng.IntN(len(proposalEvents))], administering
	case c.compromised != nil && rng.IntN(12) == 0:
		e.Kind, e.Role, e.Arg = "start-worker", administering, 4+e.Arg/8*8 // an order that needs no approvals
	case c.compromised != nil && rng.IntN(8) == 0:
		e.Kind, e.Arg = attackKinds[rng.IntN(len(attackKinds))], rng.Uint64()
	case c.recorder == nil && rng.IntN(16) == 0: // the model has no vaults
		e.Kind, e.Role = "start-worker", managing
	case random < c.faultRate:
		e.Kind = faultKinds[rng.IntN(len(faultKinds))]
		if workers := c.workers(); len(workers) > 0 && (e.Kind == "lose-message" || e.Kind == "repeat-proposal" || e.Kind == "lose-answer") {
			e.Node = workers[rng.IntN(len(workers))].node.number
		}
	case random < c.faultRate+0.25:
		e.Kind = "apply"
	case random < c.faultRate+0.62:
		e.Kind, e.Role = "resume-worker", roles[rng.IntN(len(roles))]
		if workers := c.workers(); len(workers) > 0 {
			w := workers[rng.IntN(len(workers))]
			e.Node, e.Role = w.node.number, w.role
		}
	default:
		e.Kind, e.Role = "start-worker", startableRoles[rng.IntN(len(startableRoles))]
		if n := c.nodes[e.Node-1]; n.process != nil && !n.started {
			e.Role = startingUp
		}
	}
	return e
}

// workers returns all workers that have not finished.
func (c *testCluster) workers() (all []*worker) {
	for _, n := range c.nodes {
		if n.process == nil {
			continue
		}
		for _, r := range roles {
			if w := n.workers[r]; w != nil {
				all = append(all, w)
			}
		}
	}
	return all
}

// runEvent runs an event if it is possible, and then checks the invariants. It reports whether the
// event was possible.
func (c *testCluster) runEvent(e Event) (happened bool, err error) {
	if happened, err = c.applyEvent(c.nodes[e.Node-1], e); !happened || err != nil {
		return happened, err
	}
	c.Events++
	c.now = c.now.Add(eventTime)
	if err := c.checkNodes(e.Arg); err != nil {
		return true, err
	}
	c.addToHash("%s %d %s %d", e.Kind, e.Node, e.Role, e.Arg)
	return true, nil
}

func (c *testCluster) applyEvent(n *node, e Event) (bool, error) {
	switch e.Kind {
	case "apply": // the node applies log entries
		if !n.isReachable() || !n.isMember() {
			return false, nil
		}
		if c.reachableLeader() != nil {
			n.lastLogIndex = c.lastIndex() // the leader sends the entries that the node lacks
		}
		if n.cursor == n.lastLogIndex {
			return false, nil
		}
		return true, n.applyNext(1 + e.Arg%8)
	case "round":
		_, err := c.runRound()
		return true, err
	case "start-worker":
		return n.startRole(e.Role, e.Arg), nil
	case "resume-worker": // the worker continues, or its proposal reaches the leader
		if n.process == nil || n.workers[e.Role] == nil {
			return false, nil
		}
		w := n.workers[e.Role]
		if w.ready() {
			w.resume()
			return true, nil
		}
		if w.proposal != nil {
			return c.proposeToLeader(w.proposal)
		}
		return false, nil
	}
	happened, err := c.injectFault(n, e)
	if happened {
		c.countFault(e.Kind)
	}
	return happened, err
}

// checkNodes checks the invariants of all nodes that have changed. It ends the processes that must
// end.
func (c *testCluster) checkNodes(random uint64) error {
	for _, n := range c.nodes {
		if n.process == nil {
			continue
		}
		if n.crashing {
			if err := n.crash(random); err != nil {
				return err
			}
			continue
		}
		if err := n.checkChanges(); err != nil {
			return err
		}
		if n.fatalErr != nil {
			if err := n.crash(1); err != nil {
				return err
			}
		}
	}
	checks := c.history.postponedChecks
	c.history.postponedChecks = nil
	for _, check := range checks {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

// startRole starts a worker. It returns false if the node has no work for this role, or cannot do
// it now.
func (n *node) startRole(r role, arg uint64) bool {
	if n.process == nil || n.workers[r] != nil || n.fatalErr != nil || n.cursor < n.cluster.base || n.started == (r == startingUp) {
		return false
	}
	ctx := context.Background()
	version, _ := n.store.Watch()
	if idleAt, ok := n.idle[r]; ok && idleAt == version {
		return false
	}
	switch r {
	case startingUp:
		n.startWorker(r, func() {
			startup := &reconcile.StartupCheck{Submitter: n.submitter, Bootstrapped: func() bool { return true }}
			n.started = startup.Check(ctx) == nil && n.fatalErr == nil
		})
	case reconciling:
		n.startWorker(r, func() {
			if acted, err := n.reconciler.Step(ctx); !acted && err == nil {
				n.idle[r] = version
			}
		})
	case repairing:
		n.startWorker(r, func() {
			if n.repairer.CheckSuspectBlobs(ctx) == nil {
				n.idle[r] = version
			}
		})
	case leading:
		if n.leaderTasks == nil {
			return false
		}
		n.startWorker(r, func() { n.runLeaderTasks(ctx) })
	case writing, verifying:
		return n.startRewrapJob(ctx, r, arg)
	case calling:
		n.startWorker(r, func() { n.makeClientCall(ctx, arg) })
	case managing:
		n.startWorker(r, func() { n.makeVaultCalls(arg) })
	case administering:
		n.startWorker(r, func() { _ = n.administer(arg) })
	case reporting:
		n.startWorker(r, func() { _ = n.submitter.Register(ctx) })
	}
	return true
}

// runLeaderTasks proposes the commands of a leader. The node may have lost the leadership without
// noticing it.
func (n *node) runLeaderTasks(ctx context.Context) {
	view, err := n.store.View()
	if err != nil {
		return
	}
	defer view.Close()
	alive := func(unit uint32) bool {
		return n.cluster.nodes[unit-1].isReachable() && n.cluster.nodes[unit-1].isServing()
	}
	n.followProposals(ctx, view)
	n.followStandingOrder(ctx, view, alive)
	for _, command := range n.leaderTasks.Next(view, alive, true, n.cluster.now) {
		if _, err := n.Propose(ctx, command); err != nil {
			return
		}
	}
}

// startRewrapJob starts one of the jobs that the rotation has for this node. It returns false if
// there is none.
func (n *node) startRewrapJob(ctx context.Context, r role, arg uint64) bool {
	view, err := n.store.View()
	if err != nil {
		return false
	}
	rotation, _ := view.Rotation()
	view.Close()
	jobs := slices.DeleteFunc(rewrap.Jobs(rotation, n.number), func(job rewrap.Job) bool { return job.Verify != (r == verifying) })
	if len(jobs) == 0 {
		return false
	}
	job := jobs[arg%uint64(len(jobs))]
	n.startWorker(r, func() {
		var err error
		if job.Verify {
			err = n.runner.VerifyPartition(ctx, job)
		} else {
			err = n.rewrapPartition(ctx, job)
		}
		n.runner.ReportResult(ctx, job, err)
	})
	return true
}

// rewrapPartition does the same as rewrap.Runner.RewrapPartition without its goroutines. It
// prepares each batch while the previous one is in the log.
func (n *node) rewrapPartition(ctx context.Context, job rewrap.Job) error {
	writer, err := n.runner.NewPartitionWriter(job)
	if err != nil {
		return err
	}
	for {
		batch, err := writer.Next(ctx)
		if batch == nil || err != nil {
			return err
		}
		data, err := fsm.Encode(&batch.Command, n.cluster.newRequestID(n.store.AppliedIndex()))
		if err != nil {
			return err
		}
		prepareErr := writer.PrepareNext(ctx, batch)
		result, err := n.proposeAndWait(data, batch.Table)
		if err := writer.HandleResult(batch, result, err); err != nil {
			return err
		}
		if prepareErr != nil {
			return prepareErr
		}
	}
}
