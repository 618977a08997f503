package main

import "iter"

// role is the work that a worker does. A node has at most one worker for each role.
type role string

const (
	startingUp    role = "startup"    // check whether the node may serve
	reconciling   role = "reconcile"  // take the next step of the crypto unit
	repairing     role = "repair"     // check suspect blobs
	leading       role = "lead"       // propose the commands of the leader
	writing       role = "write"      // rewrap a partition
	verifying     role = "verify"     // verify a partition
	calling       role = "client"     // change keys, as a client
	managing      role = "vaults"     // change vaults and managed keys, as a client
	reporting     role = "report"     // submit a report of the crypto unit, or load a key part
	administering role = "administer" // sign orders, as administrators
)

// roles are all roles. Fault-free rounds use this order.
var roles = []role{startingUp, reporting, reconciling, repairing, leading, writing, verifying, calling, managing, administering}

// worker is a coroutine in the process of a node. Only one worker of a cluster runs at a time.
// Where the real code waits for the log, the worker gives control back to the simulation. A crash
// of the node ends the worker there.
type worker struct {
	node           *node
	role           role
	next           func() (struct{}, bool)
	stop           func()
	yield          func(struct{}) bool
	ready          func() bool // reports whether the worker can continue
	proposal       *proposal   // the worker waits for its answer; nil if it waits for something else
	appliedAtStart uint64      // index of the last entry that the node had applied when the worker started
}

// processEnded is the value of the panic that ends a worker when its node crashes.
type processEnded struct{}

// startWorker runs do in a new worker until it first waits.
func (n *node) startWorker(r role, do func()) {
	w := &worker{node: n, role: r, appliedAtStart: n.store.AppliedIndex()}
	n.workers[r] = w
	w.next, w.stop = iter.Pull(func(yield func(struct{}) bool) {
		w.yield = yield
		defer func() {
			if p := recover(); p != nil && p != any(processEnded{}) {
				panic(p)
			}
		}()
		do()
	})
	w.resume()
}

// resume runs the worker until it waits again, or has finished.
func (w *worker) resume() {
	c := w.node.cluster
	previous := c.running
	c.running = w
	w.ready, w.proposal = func() bool { return true }, nil
	_, more := w.next()
	c.running = previous
	if !more && w.node.workers[w.role] == w {
		delete(w.node.workers, w.role)
	}
}

// yieldUntil gives control back to the simulation. It returns after ready reports true. p is the
// proposal that the running worker waits for, or nil.
func (c *testCluster) yieldUntil(ready func() bool, p *proposal) {
	w := c.running
	w.ready, w.proposal = ready, p
	if !w.yield(struct{}{}) {
		panic(processEnded{})
	}
}

// signingLock is a node's reconcile.Config.SigningLock. A worker that waits for it gives control
// back to the simulation.
type signingLock struct {
	cluster *testCluster
	locked  bool
}

// Lock implements sync.Locker.
func (l *signingLock) Lock() {
	for l.locked {
		l.cluster.yieldUntil(func() bool { return !l.locked }, nil)
	}
	l.locked = true
}

// Unlock implements sync.Locker.
func (l *signingLock) Unlock() { l.locked = false }
