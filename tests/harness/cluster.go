// Package harness starts Tumbler clusters for tests. Each node is a process of the built program.
// It uses free ports of this machine, TLS, and a temporary directory.
//
// All nodes end with the test. If a test fails, the harness prints the end of each node's log. A
// test also fails if the race detector of a node finds a data race.
package harness

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"tumbler/cli/devcluster"
)

// Cluster has the nodes of one test.
type Cluster struct {
	*devcluster.Cluster          // has the directory, the certificates and the API key
	Nodes               []*Node  // Nodes[n-1] is node n
	CommandEnv          []string // Run adds these variables to the environment of commands
	CommandProgram      string   // path of the program for commands, if it is not that of this source tree

	t           *testing.T // the running test, or the subtest that Sub runs
	nodeBinary  string     // path of the program that the nodes run
	orderDigest string     // digest of the order for which WaitRotationState waits

	initialize                      func() // NewCluster calls it when all nodes have joined
	sigKeyPassword, keyPartPassword string
}

// WithProgram is an option of NewCluster: the nodes and the commands run the program at path, such
// as that of an earlier release.
func WithProgram(path string) func(*Cluster) {
	return func(c *Cluster) {
		c.CommandProgram = path
		for _, n := range c.Nodes {
			n.Program = path
		}
	}
}

// Uninitialized is an option of NewCluster: the crypto units stay in imprint mode and have no
// master key.
func Uninitialized(c *Cluster) { c.initialize = func() {} }

// NewCluster starts operational and recovery nodes, joins them to one cluster, and installs a
// master key and two administrators, who must both sign. Operational nodes have the first numbers,
// from 1. Options change the configuration of the nodes before their first start, or how the
// cluster is initialized.
func NewCluster(t *testing.T, operational, recovery int, options ...func(*Cluster)) *Cluster {
	t.Helper()
	c := newCluster(t)
	c.initialize = func() { c.AutoInit("Alice", "Bob") }
	ports, err := freePorts(operational + recovery)
	if err != nil {
		t.Fatal(err)
	}
	for i, port := range ports {
		role := "operational"
		if i >= operational {
			role = "recovery"
		}
		c.prepareNode(role, port)
	}
	for _, option := range options {
		option(c)
	}
	for _, n := range c.Nodes {
		c.launch(n)
	}
	c.waitHealthy("/healthz", c.Nodes...)
	if err := c.Bootstrap(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.initialize()
	return c
}

// NewDrill returns a second cluster on other ports, in which a test restores a backup of c. It has
// the same instance, CA, workstation and roles of nodes. Its nodes have no data, and are not
// started.
func (c *Cluster) NewDrill(t *testing.T) *Cluster {
	t.Helper()
	d := newCluster(t)
	d.Instance, d.APIKey, d.sigKeyPassword = c.Instance, c.APIKey, c.sigKeyPassword
	for _, name := range []string{"pki", "tke"} {
		if err := errors.Join(os.RemoveAll(d.Path(name)), os.Symlink(c.Path(name), d.Path(name))); err != nil {
			t.Fatal(err)
		}
	}
	ports, err := freePorts(len(c.Nodes))
	if err != nil {
		t.Fatal(err)
	}
	for i, n := range c.Nodes {
		d.prepareNode(n.Role, ports[i])
	}
	return d
}

// newCluster returns a cluster without nodes.
func newCluster(t *testing.T) *Cluster {
	t.Helper()
	created, err := devcluster.Create(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	c := &Cluster{Cluster: created, t: t, nodeBinary: Program(t)}
	if c.nodeBinary == "" {
		t.Fatal("there is no program to run: the package's TestMain must call harness.Main")
	}
	defaultPasswords(c)
	t.Cleanup(c.cleanUp)
	return c
}

// defaultTimeouts are the timeouts of clusters without the option Timeouts. The fence timeout is
// long, so that no crypto unit is fenced only because the machine is busy.
const defaultTimeouts = "lease: 8s, fence: 15m"

// defaultDisk is the free disk space that a node needs, in MiB.
const defaultDisk = "min_free_mib: 512, reserve_mib: 64"

// prepareNode adds a node to the cluster, and creates its directory. The Raft timeouts are longer
// than the defaults of a node, because five nodes with the race detector on two busy cores would
// lose their leader again and again.
func (c *Cluster) prepareNode(role string, port int) *Node {
	c.t.Helper()
	n := &Node{Node: &devcluster.Node{Role: role, Host: "localhost", Port: port}}
	err := c.Cluster.AddNode(n.Node, fmt.Sprintf("disk: {%s}\ntimeouts: {heartbeat: 2s, election: 2s, %s}\nlog: {level: debug, format: text}", defaultDisk, defaultTimeouts))
	if err != nil {
		c.t.Fatal(err)
	}
	if err := os.Mkdir(n.failpointDir(), 0o700); err != nil {
		c.t.Fatal(err)
	}
	n.Prepare = func(command *exec.Cmd) {
		command.Path = cmp.Or(n.Program, c.nodeBinary)
		command.Args = append(command.Args, n.Flags...)
		command.Env = slices.Concat(os.Environ(), []string{"TUMBLER_FAILPOINTS=" + n.failpointDir(), "TUMBLER_CLOCK=" + n.Path("clock")}, n.Env)
		if n.PipeLog {
			n.LogReader = NewLogReader(command.Stdout.(*os.File))
			command.Stdout, command.Stderr = n.LogReader, n.LogReader
		}
	}
	c.Nodes = append(c.Nodes, n)
	return n
}

// Timeouts is an option of NewCluster. A partition gets a new owner if its owner makes no progress
// for lease. A crypto unit is fenced if it does not confirm the end of a rotation within fence.
func Timeouts(lease, fence time.Duration) func(*Cluster) {
	return func(c *Cluster) {
		for _, n := range c.Nodes {
			c.configure(n, defaultTimeouts, fmt.Sprintf("lease: %v, fence: %v", lease, fence))
		}
	}
}

// QuickTakeover is an option of NewCluster that halves the times after which other nodes take over
// from a dead one. They are too short for the race detector.
func QuickTakeover(c *Cluster) {
	for _, n := range c.Nodes {
		c.configure(n, "heartbeat: 2s, election: 2s, lease: 8s", "heartbeat: 1s, election: 1s, lease: 4s")
	}
}

// DefaultElections is an option of NewCluster. The nodes replace a dead leader as soon as those of
// a release do, and not four times later.
func DefaultElections(c *Cluster) {
	for _, n := range c.Nodes {
		c.configure(n, "heartbeat: 2s, election: 2s, ", "")
	}
}

// Configuration is an option of NewCluster. It adds keys to the configuration of all nodes.
func Configuration(keys string) func(*Cluster) {
	return func(c *Cluster) {
		for _, n := range c.Nodes {
			c.configure(n, "\nlog: ", "\n"+keys+"\nlog: ")
		}
	}
}

// configure replaces the text from with to in the configuration of a node.
func (c *Cluster) configure(n *Node, from, to string) {
	c.t.Helper()
	name := fmt.Sprintf("node-%d/node.yaml", n.Number)
	c.ReplaceFile(name, strings.Replace(c.ReadFile(name), from, to, 1))
}

func (c *Cluster) launch(n *Node) {
	c.t.Helper()
	if err := n.Launch(); err != nil {
		c.t.Fatal(err)
	}
	n.paused.Store(false)
	n.mayEnd.Store(false)
}

// joinThrough makes a node join the cluster. The node member creates its join token, and admits it.
func (c *Cluster) joinThrough(number, member uint32) {
	c.t.Helper()
	if err := c.Cluster.Join(c.t.Context(), c.Node(number).Node, c.Node(member).Node); err != nil {
		c.t.Fatal(err)
	}
}

// Join makes a node that was started without its Raft log a member of the cluster again, and waits
// until it serves clients.
func (c *Cluster) Join(number uint32) {
	c.t.Helper()
	c.waitHealthy("/healthz", c.Node(number))
	c.joinThrough(number, 1)
	c.waitHealthy("/readyz", c.Node(number))
}

// Sub runs a subtest. If it fails, Sub ends the test, because the next subtests need a healthy
// cluster.
func (c *Cluster) Sub(name string, test func(t *testing.T)) {
	c.t.Helper()
	parent := c.t
	defer func() { c.t = parent }()
	passed := parent.Run(name, func(t *testing.T) {
		c.t = t
		test(t)
	})
	if !passed {
		parent.FailNow()
	}
}

// cleanUp kills all nodes, and checks their logs for data races. If the test failed, it prints the
// end of each log.
func (c *Cluster) cleanUp() {
	end := devcluster.Kill
	if os.Getenv("GOCOVERDIR") != "" { // a killed node writes no coverage data
		end = devcluster.Stop
		for _, n := range c.Nodes {
			_ = n.Signal(syscall.SIGCONT) // Stop reports a node that takes no signals
		}
	}
	if err := end(c.Cluster.Nodes...); err != nil {
		c.t.Error(err)
	}
	for _, n := range c.Nodes {
		if race := n.dataRace(); race != "" {
			c.t.Errorf("node %d has a data race:\n%s", n.Number, race)
		}
	}
	if !c.t.Failed() {
		return
	}
	for _, n := range c.Nodes {
		c.t.Logf("node %d%s. Its log ends with:\n%s", n.Number, n.exitStatus(), n.LogTail(logTailLines))
	}
}

// Node returns a node by its number.
func (c *Cluster) Node(number uint32) *Node {
	c.t.Helper()
	if number == 0 || int(number) > len(c.Nodes) {
		c.t.Fatalf("there is no node %d", number)
	}
	return c.Nodes[number-1]
}

// Operational returns the numbers of the operational nodes.
func (c *Cluster) Operational() []uint32 { return c.numbers("operational") }

// Recovery returns the numbers of the recovery nodes.
func (c *Cluster) Recovery() []uint32 { return c.numbers("recovery") }

// All returns the numbers of all nodes.
func (c *Cluster) All() []uint32 { return c.numbers("") }

func (c *Cluster) numbers(role string) (numbers []uint32) {
	for _, n := range c.Nodes {
		if role == "" || n.Role == role {
			numbers = append(numbers, n.Number)
		}
	}
	return numbers
}

// ReplaceFile atomically replaces a file of the cluster, such as pki/ca.pem or node-1/node.yaml.
func (c *Cluster) ReplaceFile(name, content string) {
	c.t.Helper()
	c.writeFile(name+".new", content)
	if err := os.Rename(c.Path(name+".new"), c.Path(name)); err != nil {
		c.t.Fatal(err)
	}
}

// ReadFile returns the content of a file of the cluster.
func (c *Cluster) ReadFile(name string) string {
	c.t.Helper()
	text, err := os.ReadFile(c.Path(name))
	if err != nil {
		c.t.Fatal(err)
	}
	return string(text)
}

// RenewCertificate issues another certificate for a node.
func (c *Cluster) RenewCertificate(number uint32) {
	c.t.Helper()
	for _, name := range []string{"pem", "key"} {
		if err := os.Remove(c.Path(fmt.Sprintf("pki/node-%d.%s", number, name))); err != nil {
			c.t.Fatal(err)
		}
	}
	c.MustRun("pki", "node", "--dir", c.Path("pki"), "--number", fmt.Sprint(number))
}

// WorkstationDir returns the workstation directory of the administrators and custodians, with their
// signature keys and key parts.
func (c *Cluster) WorkstationDir() string { return c.Path("tke") }

func (c *Cluster) writeFile(name, content string) {
	c.t.Helper()
	if err := os.WriteFile(c.Path(name), []byte(content), 0o600); err != nil {
		c.t.Fatal(err)
	}
}

// answering returns the nodes with these numbers. Without numbers it returns all nodes that can
// answer a call.
func (c *Cluster) answering(numbers ...uint32) (nodes []*devcluster.Node) {
	c.t.Helper()
	for _, number := range numbers {
		nodes = append(nodes, c.Node(number).Node)
	}
	for _, n := range c.Nodes {
		if len(numbers) == 0 && n.canAnswer() {
			nodes = append(nodes, n.Node)
		}
	}
	return nodes
}

// waitTimeout is how long WaitFor waits. It is long because five nodes with the race detector are
// slow on a busy machine.
const waitTimeout = 5 * time.Minute

// WaitFor waits until holds returns true. After waitTimeout it fails the test with the last text
// that holds returned. what names the condition in that message. It fails at once if a node has
// ended by itself, unless MayEnd has allowed that.
func (c *Cluster) WaitFor(what string, holds func() (bool, string)) {
	c.t.Helper()
	for start := time.Now(); ; {
		done, seen := holds()
		if done {
			return
		}
		c.mustNotHaveEnded(what)
		waited := time.Since(start)
		if waited > waitTimeout {
			c.t.Fatalf("waited %v for %s. Last state: %s", waitTimeout, what, seen)
		}
		// Many conditions start a command or a TLS connection. The pause grows, so that a long wait
		// leaves the processors to the nodes.
		time.Sleep(min(max(waited/10, 20*time.Millisecond), 200*time.Millisecond))
	}
}

// waitHealthy waits until nodes pass a health check.
func (c *Cluster) waitHealthy(path string, nodes ...*Node) {
	c.t.Helper()
	for _, n := range nodes {
		if err := devcluster.WaitHealthy(c.t.Context(), path, n.Node); err != nil {
			c.t.Fatal(err)
		}
	}
}

// Ready reports whether a node serves clients.
func (c *Cluster) Ready(number uint32) bool { return c.Node(number).Healthy("/readyz") }

// WaitReady waits until all nodes that run and are not paused serve clients.
func (c *Cluster) WaitReady() {
	c.t.Helper()
	for _, n := range c.Nodes {
		if n.canAnswer() {
			c.waitHealthy("/readyz", n)
		}
	}
}

// Leader returns the number of the Raft leader. It waits until there is a leader that can answer.
func (c *Cluster) Leader() (leader uint32) {
	c.t.Helper()
	c.WaitFor("a leader", func() (bool, string) {
		members, err := c.Admin().Members(c.t.Context())
		if err != nil {
			return false, err.Error()
		}
		for _, m := range members.Members {
			if m.Leader && c.Node(m.Number).canAnswer() {
				leader = m.Number
				return true, ""
			}
		}
		return false, fmt.Sprintf("%+v", members.Members)
	})
	return leader
}

// TransferLeadership makes a node the Raft leader.
func (c *Cluster) TransferLeadership(number uint32) {
	c.t.Helper()
	c.WaitFor(fmt.Sprintf("node %d to lead", number), func() (bool, string) {
		if c.Leader() == number {
			return true, ""
		}
		_, err := c.Admin().TransferLeader(c.t.Context(), number)
		return false, fmt.Sprint(err)
	})
}
