package harness

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"tumbler/tests/fixtures/daemon"
)

// Kill ends running or paused nodes with SIGKILL, and waits until they have ended.
func (c *Cluster) Kill(numbers ...uint32) {
	c.t.Helper()
	c.signalAndWait(syscall.SIGKILL, numbers)
}

// Stop ends nodes with SIGTERM, and waits until they have ended. It fails the test if a node exits
// with an error, or logs one while it stops.
func (c *Cluster) Stop(numbers ...uint32) {
	c.t.Helper()
	c.signalAndWait(syscall.SIGTERM, numbers)
	for _, number := range numbers {
		if state := c.Node(number).ExitState(); !state.Success() {
			c.t.Fatalf("node %d got SIGTERM, and ended with %v", number, state)
		}
		log := c.Node(number).Log(c.t)
		stop := strings.LastIndex(log, "the node was asked to stop")
		if stop < 0 {
			continue // the log lacks this line, because nobody read the log when the node stopped
		}
		if _, logged, found := strings.Cut(log[stop:], "[ERROR]"); found {
			line, _, _ := strings.Cut(logged, "\n")
			c.t.Errorf("node %d logged an error while it stopped: %s", number, line)
		}
	}
}

func (c *Cluster) signalAndWait(signal syscall.Signal, numbers []uint32) {
	c.t.Helper()
	c.MayEnd(numbers...)
	for _, number := range numbers {
		c.signal(number, signal)
	}
	for _, number := range numbers {
		c.waitEnd(number)
	}
}

// signal sends a signal to a node, which must be running.
func (c *Cluster) signal(number uint32, signal syscall.Signal) {
	c.t.Helper()
	n := c.Node(number)
	if !n.Running() {
		c.t.Fatalf("node %d is not running%s", number, n.exitStatus())
	}
	if err := n.Signal(signal); err != nil {
		c.t.Fatal(err)
	}
}

// MayEnd says that nodes may end by themselves before their next start. Call it if the test waits
// for something else before it calls WaitExit or MustExitWithMessage.
func (c *Cluster) MayEnd(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.Node(number).mayEnd.Store(true)
	}
}

// mustNotHaveEnded fails the test if a node has exited unexpectedly, or another server of the test.
// A node that was removed, or that a signal has ended, does not count: only a test causes that.
func (c *Cluster) mustNotHaveEnded(awaited string) {
	c.t.Helper()
	daemon.Check(c.t)
	for _, n := range c.Nodes {
		if state := n.ExitState(); state != nil && state.Exited() && !n.mayEnd.Load() && !n.wasRemoved() {
			c.t.Fatalf("node %d has ended%s while the test waited for %s", n.Number, n.exitStatus(), awaited)
		}
	}
}

// wasRemoved reports whether the node has ended because it was removed from the cluster.
func (n *Node) wasRemoved() bool {
	return strings.Contains(n.LogTail(3), "was removed from its instance")
}

func (c *Cluster) waitEnd(number uint32) {
	c.t.Helper()
	c.MayEnd(number)
	c.WaitFor(fmt.Sprintf("node %d to end", number), func() (bool, string) { return !c.Node(number).Running(), "it is running" })
}

// Start starts nodes, and waits until they serve clients.
func (c *Cluster) Start(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.launch(c.Node(number))
	}
	for _, number := range numbers {
		c.waitHealthy("/readyz", c.Node(number))
	}
}

// StartWithoutWaiting starts a node, and does not wait until it serves clients. The node may end by
// itself.
func (c *Cluster) StartWithoutWaiting(number uint32) {
	c.t.Helper()
	c.launch(c.Node(number))
	c.MayEnd(number)
}

// Hangup sends SIGHUP to nodes, which makes them check at once whether their certificates and
// sealing keys were replaced.
func (c *Cluster) Hangup(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.signal(number, syscall.SIGHUP)
	}
}

// Pause suspends nodes with SIGSTOP. They answer nothing until Resume continues them.
func (c *Cluster) Pause(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.signal(number, syscall.SIGSTOP)
		c.Node(number).paused.Store(true)
	}
}

// Resume continues paused nodes.
func (c *Cluster) Resume(numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.signal(number, syscall.SIGCONT)
		c.Node(number).paused.Store(false)
	}
}

// BlockAtFailpoint makes a node wait when it reaches a failpoint, until release is called.
func (c *Cluster) BlockAtFailpoint(point string, unit uint32) (release func()) {
	c.t.Helper()
	path := filepath.Join(c.Node(unit).failpointDir(), point)
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		c.t.Fatal(err)
	}
	return func() {
		if err := os.Remove(path); err != nil {
			c.t.Error(err)
		}
	}
}

// SetClock sets the clocks of nodes ahead of the real time, or behind it if ahead is negative.
// Nodes that are not running have this clock when they start.
func (c *Cluster) SetClock(ahead time.Duration, numbers ...uint32) {
	c.t.Helper()
	for _, number := range numbers {
		c.ReplaceFile(fmt.Sprintf("node-%d/clock", number), ahead.String())
	}
}

// AddNode starts another node, which is not a member of the cluster yet, and returns its number.
func (c *Cluster) AddNode(role string) uint32 {
	c.t.Helper()
	ports, err := freePorts(1)
	if err != nil {
		c.t.Fatal(err)
	}
	n := c.prepareNode(role, ports[0])
	c.launch(n)
	c.waitHealthy("/healthz", n)
	return n.Number
}

// ReplaceNode deletes the data of a stopped node, and starts it as a new node with the same number,
// which is not a member of the cluster yet.
func (c *Cluster) ReplaceNode(number uint32) {
	c.t.Helper()
	c.WipeDisk(number)
	c.launch(c.Node(number))
	c.waitHealthy("/healthz", c.Node(number))
}

// WipeDisk deletes the data of a stopped node.
func (c *Cluster) WipeDisk(number uint32) {
	c.t.Helper()
	n := c.Node(number)
	if n.Running() {
		c.t.Fatalf("node %d is running: stop it before its disk is wiped", number)
	}
	if err := os.RemoveAll(n.DataDir()); err != nil {
		c.t.Fatal(err)
	}
}

// StartWithUnitOnly deletes the Raft log and the key store of a stopped node, but not the file of
// its crypto unit. Then it starts the node.
func (c *Cluster) StartWithUnitOnly(number uint32) {
	c.t.Helper()
	n := c.Node(number)
	if n.Running() {
		c.t.Fatalf("node %d is running: stop it first", number)
	}
	for _, name := range []string{"raft", "state"} {
		if err := os.RemoveAll(filepath.Join(n.DataDir(), name)); err != nil {
			c.t.Fatal(err)
		}
	}
	c.launch(n)
	c.waitHealthy("/healthz", n)
}

// JoinWithoutWaiting makes a node join the cluster, and does not wait until it serves clients. It
// cannot serve while its crypto unit is not enrolled.
func (c *Cluster) JoinWithoutWaiting(number uint32) {
	c.t.Helper()
	for _, n := range c.Nodes {
		if n.Number != number && n.canAnswer() {
			c.joinThrough(number, n.Number)
			return
		}
	}
	c.t.Fatal("no other node can answer")
}

// MustExitWithMessage waits until a node has ended by itself. It fails the test unless the end of
// the log contains reason.
func (c *Cluster) MustExitWithMessage(number uint32, reason string) {
	c.t.Helper()
	n := c.Node(number)
	c.waitEnd(number)
	if tail := n.LogTail(logTailLines); !strings.Contains(tail, reason) {
		c.t.Fatalf("node %d has ended%s. Its log does not contain %q:\n%s", number, n.exitStatus(), reason, tail)
	}
}

// ForgetNode removes the node with the highest number from Nodes. The node must have ended, and
// must not be a member of the cluster.
func (c *Cluster) ForgetNode(number uint32) {
	c.t.Helper()
	n := c.Node(number)
	if n.Running() || int(number) != len(c.Nodes) {
		c.t.Fatalf("node %d is running, or is not the last node", number)
	}
	if race := n.dataRace(); race != "" {
		c.t.Errorf("node %d has a data race:\n%s", number, race)
	}
	c.Nodes, c.Cluster.Nodes = c.Nodes[:number-1], c.Cluster.Nodes[:number-1]
}
