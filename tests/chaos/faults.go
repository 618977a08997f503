//go:build linux

package main

import (
	"bytes"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"tumbler/cluster/reads"
)

// fault is a kind of fault that chaos injects into the cluster. When inject returns, the fault is
// over and all nodes are running, but they may not serve clients yet.
type fault struct {
	name   string
	weight int // chooseFault selects the fault with the probability weight / sum of all weights
	inject func(*run, context.Context) error
}

const leaderKill, siteLoss = "kill the leader", "lose a site"

// faults has all kinds of faults.
var faults = []fault{
	{leaderKill, 25, (*run).killLeader}, // round also starts with this fault
	{"kill", 40, (*run).killNodes},
	{"crash point", 30, (*run).crashAtFailpoint},
	{"stop", 15, (*run).pauseNodes},
	{"slow", 15, (*run).slowNodes},
	{"stop a follower", 10, (*run).pauseFollower},
	{"partition", 30, (*run).partitionNetwork},
	{"disk", 20, (*run).diskFault},
	{"rolling restart", 3, (*run).rollingRestart},
	{"damage", 6, (*run).damageFile},
	{"clock", 10, (*run).jumpClocks},
	{"empty disk", 6, (*run).loseVoterDisk},
	{"move", 5, (*run).moveNodes},
	{"unread log", 10, (*run).stopReadingLogs},
	{siteLoss, 4, (*run).loseRandomSite},
}

func (r *run) chooseFault() fault {
	sum := 0
	for _, f := range faults {
		sum += f.weight
	}
	at := r.random.IntN(sum)
	for _, f := range faults {
		if at -= f.weight; at < 0 {
			return f
		}
	}
	panic("unreachable")
}

// randomNodes returns count different nodes.
func (r *run) randomNodes(count int) (nodes []*node) {
	for _, i := range r.random.Perm(len(r.cluster.nodes))[:count] {
		nodes = append(nodes, r.cluster.nodes[i])
	}
	return nodes
}

// sleepUpTo waits for a random time that is shorter than most.
func (r *run) sleepUpTo(ctx context.Context, most time.Duration) {
	sleep(ctx, time.Duration(r.random.Int64N(int64(most))))
}

// killNodes kills one or more nodes at the same time, and restarts them. Sometimes it kills them
// again while they start.
func (r *run) killNodes(ctx context.Context) error {
	victims := r.randomNodes(1 + r.random.IntN(len(r.cluster.nodes)))
	for {
		if err := r.cluster.kill(victims...); err != nil {
			return err
		}
		r.out.Kills += len(victims)
		r.sleepUpTo(ctx, time.Second)
		if err := r.cluster.startStopped(); err != nil {
			return err
		}
		if r.random.IntN(4) > 0 {
			return nil
		}
		r.sleepUpTo(ctx, 1500*time.Millisecond)
	}
}

// killLeader kills the leader while all clients write, and measures how long it takes until a new
// write succeeds.
func (r *run) killLeader(ctx context.Context) error {
	return r.measureSilence(ctx, &r.resumeTimes, func(leader *node) (func() error, error) {
		r.out.Kills++
		r.out.LeaderKills++
		return leader.start, r.cluster.kill(leader)
	})
}

// measureSilence calls inject while all clients write. It adds to times how long it takes until a
// new write succeeds, and then calls repair.
func (r *run) measureSilence(ctx context.Context, times *[]time.Duration, inject func(leader *node) (repair func() error, err error)) error {
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	leader := r.cluster.leader(ctx)
	if leader == nil {
		return nil
	}
	r.workload.writesOnly.Store(true)
	defer r.workload.writesOnly.Store(false)
	if !r.waitForWrite(ctx, time.Now()) {
		return fmt.Errorf("no write succeeded within %v, before the fault", recoveryTimeout)
	}
	began := time.Now()
	repair, err := inject(leader)
	if err != nil {
		return err
	}
	if !r.waitForWrite(ctx, began) {
		return fmt.Errorf("no write succeeded within %v after the fault. Node %d was the leader", recoveryTimeout, leader.Number)
	}
	*times = append(*times, time.Since(began))
	return repair()
}

// waitForWrite waits until a write succeeds that a client started after the given time. It returns
// false if no write succeeds within recoveryTimeout.
func (r *run) waitForWrite(ctx context.Context, after time.Time) bool {
	late := time.NewTimer(recoveryTimeout)
	defer late.Stop()
	for {
		select {
		case began := <-r.workload.answeredWrites:
			if began.After(after) {
				return true
			}
		case <-late.C:
			return false
		case <-ctx.Done():
			return false
		}
	}
}

//go:embed points.txt
var failpointList string

// failpointsPerNode is how many failpoints crashAtFailpoint arms in a node. The node kills itself
// at the first armed failpoint that it reaches.
const failpointsPerNode = 8

// crashAtFailpoint makes up to three nodes kill themselves at random failpoints, during normal work
// or while they start.
func (r *run) crashAtFailpoint(ctx context.Context) error {
	victims := r.randomNodes(1 + r.random.IntN(3))
	if r.random.IntN(3) == 0 {
		if err := r.cluster.kill(victims...); err != nil {
			return err
		}
		r.out.Kills += len(victims)
		if err := r.cluster.startStopped(); err != nil {
			return err
		}
	}
	all := strings.Fields(failpointList)
	for _, n := range victims {
		for _, i := range r.random.Perm(len(all))[:failpointsPerNode] {
			if n.Running() {
				if err := n.arm(all[i], 1+r.random.IntN(3)); err != nil {
					return err
				}
			}
		}
	}
	for deadline := time.Now().Add(3 * time.Second); time.Now().Before(deadline) && anyRunning(victims); {
		sleep(ctx, 20*time.Millisecond)
	}
	if err := r.cluster.kill(victims...); err != nil { // one that has just reached its failpoint would otherwise die after the others have started again
		return err
	}
	for _, n := range victims {
		for _, point := range n.killedAt() {
			r.out.Kills++
			r.failpointHits[point]++
		}
		if err := n.disarm(); err != nil {
			return err
		}
	}
	return r.cluster.startStopped()
}

func anyRunning(nodes []*node) bool { return slices.ContainsFunc(nodes, (*node).Running) }

// pauseNodes suspends up to three nodes with SIGSTOP for a while.
func (r *run) pauseNodes(ctx context.Context) error {
	victims := r.randomNodes(1 + r.random.IntN(3))
	for _, n := range victims {
		if err := n.Signal(syscall.SIGSTOP); err != nil {
			return err
		}
		r.out.Stops++
	}
	r.sleepUpTo(ctx, 4*time.Second)
	for _, n := range victims {
		if err := n.Signal(syscall.SIGCONT); err != nil {
			return err
		}
	}
	return nil
}

// slowNodes lets nodes run only now and then. Their pauses are around the length of a read lease,
// and mostly too short for an election.
func (r *run) slowNodes(ctx context.Context) error {
	victims := r.randomNodes(1 + r.random.IntN(3))
	for range 12 {
		n := victims[r.random.IntN(len(victims))]
		if err := n.Signal(syscall.SIGSTOP); err != nil {
			return err
		}
		r.out.Stops++
		r.sleepUpTo(ctx, 2*reads.WaitTime)
		if err := n.Signal(syscall.SIGCONT); err != nil {
			return err
		}
		r.sleepUpTo(ctx, 100*time.Millisecond)
	}
	return nil
}

// pauseFollower suspends a node that serves clients and does not lead, while all clients write. It
// measures how long it takes until a new write succeeds.
func (r *run) pauseFollower(ctx context.Context) error {
	return r.measureSilence(ctx, &r.pauseTimes, func(leader *node) (func() error, error) {
		n := r.cluster.nodes[(int(leader.Number)+r.random.IntN(operational-1))%operational]
		r.out.Stops++
		return func() error { return n.Signal(syscall.SIGCONT) }, n.Signal(syscall.SIGSTOP)
	})
}

// secondAddress returns the IP address to which moveNodes moves a node. Only other nodes use it.
// Clients always reach the API of the node at its first address.
func secondAddress(node uint32) string { return fmt.Sprintf("10.99.0.%d", 100+node) }

// moveNodes moves nodes to other addresses and back. If only two nodes move, one after the other,
// the remaining nodes find them. If all nodes move at the same time, no node knows the new
// addresses, and an operator must run `cluster join` on each node.
func (r *run) moveNodes(ctx context.Context) error {
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	r.out.Moves++
	if r.out.Moves%2 == 1 {
		movers := r.randomNodes(2)
		for _, n := range append(movers, movers...) {
			if err := errors.Join(r.cluster.kill(n), n.moveTo(ctx, !n.moved)); err != nil {
				return err
			}
			r.out.Kills++
			if err := errors.Join(n.start(), r.cluster.waitHealthy(ctx, "/readyz")); err != nil {
				return err
			}
		}
		return nil
	}
	for range 2 {
		if err := r.moveAllNodes(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (r *run) moveAllNodes(ctx context.Context) error {
	c := r.cluster
	if err := c.kill(c.nodes...); err != nil {
		return err
	}
	r.out.Kills += len(c.nodes)
	for _, n := range c.nodes {
		if err := n.moveTo(ctx, !n.moved); err != nil {
			return err
		}
	}
	if err := errors.Join(c.startStopped(), c.waitHealthy(ctx, "/healthz")); err != nil {
		return err
	}
	first := c.nodes[0]
	for _, n := range c.nodes[1:] {
		status := ""
		for deadline := time.Now().Add(recoveryTimeout); !strings.Contains(status, "cluster join --member"); sleep(ctx, 50*time.Millisecond) {
			if n.Healthy("/readyz") {
				break // the nodes that have already joined have told it the new addresses
			}
			if time.Now().After(deadline) {
				return fmt.Errorf("node %d reaches no other node, but its status does not advise to run `cluster join --member`: %s", n.Number, status)
			}
			out, err := c.Run(ctx, "cluster", "status", "--address", n.Address())
			status = fmt.Sprint(string(out), err)
		}
		if _, err := c.Run(ctx, "cluster", "join", "--address", n.Address(), "--member", fmt.Sprintf("%s:%d", first.clusterAddress(), first.Port+1)); err != nil {
			return err
		}
	}
	return c.waitHealthy(ctx, "/readyz")
}

// clusterAddress returns the IP address at which other nodes reach this node now.
func (n *node) clusterAddress() string {
	if n.moved {
		return secondAddress(n.Number)
	}
	return address(n.Number)
}

// moveTo moves a stopped node to its second address, or back to its first. At the address that the
// node leaves, it blocks the ports for other nodes.
func (n *node) moveTo(ctx context.Context, second bool) error {
	left, ports := n.clusterAddress(), fmt.Sprintf("%d:%d", n.Port+1, n.Port+2)
	n.moved = second
	configuration, err := os.ReadFile(n.Path("node.yaml"))
	if err != nil {
		return err
	}
	configuration = bytes.Replace(configuration, []byte("advertise: "+left+"}"), []byte("advertise: "+n.clusterAddress()+"}"), 1)
	return errors.Join(
		n.iptables(ctx, "-F", "INPUT"),
		n.iptables(ctx, "-A", "INPUT", "-d", left, "-p", "tcp", "--dport", ports, "-j", "REJECT", "--reject-with", "tcp-reset"),
		n.iptables(ctx, "-A", "INPUT", "-d", left, "-p", "udp", "--dport", ports, "-j", "DROP"),
		os.WriteFile(n.Path("node.yaml"), configuration, 0o600))
}

// shrinkLogPipe makes the pipe to which the node writes its log as small as possible, so that it is
// full soon.
func (n *node) shrinkLogPipe() error {
	pipe, err := os.OpenFile(fmt.Sprintf("/proc/%d/fd/2", n.PID()), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer pipe.Close()
	_, err = unix.FcntlInt(pipe.Fd(), unix.F_SETPIPE_SZ, os.Getpagesize())
	return err
}

// stopReadingLogs stops reading the logs of some nodes, one of them the leader, until the pipes of
// the logs are full. These nodes must still answer, and clients must be able to write. Then it
// closes the pipes of half of these nodes, and after a while restarts that half.
func (r *run) stopReadingLogs(ctx context.Context) error {
	r.workload.writesOnly.Store(true)
	defer r.workload.writesOnly.Store(false)
	victims := r.randomNodes(1 + r.random.IntN(3))
	if leader := r.cluster.leader(ctx); leader != nil && !slices.Contains(victims, leader) {
		victims[0] = leader
	}
	var resume []func()
	defer func() {
		for _, read := range resume {
			read()
		}
	}()
	for _, n := range victims {
		if err := n.shrinkLogPipe(); err != nil && !errors.Is(err, unix.EBUSY) { // EBUSY: the pipe already has more data than would fit
			return fmt.Errorf("shrinking the log pipe of node %d: %w", n.Number, err)
		}
		resume = append(resume, n.log.Pause())
		r.out.Unread++
	}
	sleep(ctx, 2*time.Second)
	r.sleepUpTo(ctx, 3*time.Second)
	for _, n := range victims {
		if _, err := r.cluster.Run(ctx, "cluster", "members", "--address", n.Address()); err != nil {
			return fmt.Errorf("node %d does not answer while nobody reads its log: %w", n.Number, err)
		}
	}
	if !r.waitForWrite(ctx, time.Now()) {
		return fmt.Errorf("no write succeeded within %v while nobody read the logs of %d nodes", recoveryTimeout, len(victims))
	}
	closed := victims[:(len(victims)+1)/2]
	for i, n := range closed {
		resume[i]()
		n.log.Close()
	}
	r.sleepUpTo(ctx, 2*time.Second)
	for _, n := range closed {
		if !n.Running() {
			return fmt.Errorf("node %d ended (%v) while nobody read its log", n.Number, n.ExitState())
		}
		if err := r.stopNode(ctx, n); err != nil {
			return err
		}
		if err := n.start(); err != nil {
			return err
		}
	}
	return nil
}
