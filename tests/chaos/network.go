//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// namespaceEnv is an environment variable that is set in the process that reexecInNamespaces
// starts.
const namespaceEnv = "TUMBLER_CHAOS_INSIDE"

// reexecInNamespaces runs this program again as the first process of new namespaces, and returns
// its exit code. All processes, mounts and networks in the namespaces end with it.
func reexecInNamespaces() (int, error) {
	self, err := os.Executable()
	if err != nil {
		return 1, err
	}
	run := exec.Command(self, os.Args[1:]...)
	run.Env = append(os.Environ(), namespaceEnv+"=1")
	run.Stdin, run.Stdout, run.Stderr = os.Stdin, os.Stdout, os.Stderr
	run.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID, Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL,
	}
	runtime.LockOSThread() // the kernel sends Pdeathsig when this thread ends, not the process
	defer runtime.UnlockOSThread()
	err = run.Run()
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		return exit.ExitCode(), nil
	}
	if err != nil {
		return 1, fmt.Errorf("creating namespaces: %w. Run this command as root", err)
	}
	return 0, nil
}

// createNetwork creates a network namespace with two addresses for each node, and connects them by
// a bridge.
func createNetwork(ctx context.Context, nodes uint32) error {
	if err := unix.Mount("proc", "/proc", "proc", 0, ""); err != nil {
		return fmt.Errorf("mounting /proc: %w", err)
	}
	if err := unix.Mount("chaos", "/run", "tmpfs", 0, ""); err != nil { // `ip netns` and iptables write to /run
		return fmt.Errorf("mounting /run: %w", err)
	}
	steps := []string{"link set lo up", "link add chaos type bridge", "addr add " + bridgeAddress + "/24 dev chaos", "link set chaos up"}
	for n := uint32(1); n <= nodes; n++ {
		steps = append(steps, fmt.Sprintf("netns add n%d", n), fmt.Sprintf("link add v%d type veth peer name eth0 netns n%[1]d", n),
			fmt.Sprintf("link set v%d master chaos up", n), fmt.Sprintf("-n n%d addr add %s/24 dev eth0", n, address(n)),
			fmt.Sprintf("-n n%d addr add %s/24 dev eth0", n, secondAddress(n)),
			fmt.Sprintf("-n n%d link set eth0 up", n), fmt.Sprintf("-n n%d link set lo up", n))
	}
	return runIP(ctx, steps...)
}

// runIP runs the program ip once for each step.
func runIP(ctx context.Context, steps ...string) error {
	for _, step := range steps {
		if err := runTool(ctx, "ip", strings.Fields(step)...); err != nil {
			return err
		}
	}
	return nil
}

const bridgeAddress = "10.99.0.254"

func address(node uint32) string { return fmt.Sprintf("10.99.0.%d", node) }

func runTool(ctx context.Context, name string, args ...string) error {
	if out, err := exec.CommandContext(ctx, name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, strings.TrimSpace(string(out)))
	}
	return nil
}

// dialInNamespace connects to an address in the network namespace of a node, such as a port on its
// loopback interface.
func dialInNamespace(ctx context.Context, node uint32, address string) (net.Conn, error) {
	return inNamespace(node, func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) })
}

// inNamespace calls open in the network namespace of a node.
func inNamespace[T any](node uint32, open func() (T, error)) (opened T, err error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	here, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return opened, err
	}
	defer here.Close()
	there, err := os.Open(fmt.Sprintf("/run/netns/n%d", node))
	if err != nil {
		return opened, err
	}
	defer there.Close()
	if err := unix.Setns(int(there.Fd()), unix.CLONE_NEWNET); err != nil {
		return opened, err
	}
	opened, err = open()
	if back := unix.Setns(int(here.Fd()), unix.CLONE_NEWNET); back != nil {
		panic(back) // this thread would stay in the wrong namespace
	}
	return opened, err
}

// partitionKinds are the kinds of network faults. They affect only traffic between nodes, so that
// clients still reach all nodes.
var partitionKinds = []struct {
	name string
	cut  func(*run, context.Context) error
}{
	{"isolated leader", func(r *run, ctx context.Context) error {
		if leader := r.cluster.leader(ctx); leader != nil {
			return r.isolate(ctx, []*node{leader})
		}
		return r.isolate(ctx, r.randomNodes(1))
	}},
	{"isolated generator", func(r *run, ctx context.Context) error {
		generator := operational // index of the first recovery node. An order can name another generator
		if status, err := r.cluster.admin.Rotation(ctx); err == nil && status.Order != nil && status.Order.Generator > 0 {
			generator = int(status.Order.Generator) - 1
		}
		return r.isolate(ctx, []*node{r.cluster.nodes[generator]})
	}},
	{"two nodes apart from three", func(r *run, ctx context.Context) error { return r.isolate(ctx, r.randomNodes(2)) }},
	{"every node alone", func(r *run, ctx context.Context) error {
		var errs error
		for _, n := range r.cluster.nodes {
			errs = errors.Join(errs, r.isolate(ctx, []*node{n}))
		}
		return errs
	}},
	{"nothing arrives from one node at another", func(r *run, ctx context.Context) error {
		pair := r.randomNodes(1 + 1)
		return r.dropTraffic(ctx, pair[0], pair[1])
	}},
	{"nothing arrives at one node", func(r *run, ctx context.Context) error {
		hears := r.randomNodes(1)[0]
		var errs error
		for _, n := range r.cluster.nodes {
			if n != hears {
				errs = errors.Join(errs, r.dropTraffic(ctx, hears, n))
			}
		}
		return errs
	}},
	{"30 % of the packets lost", func(r *run, ctx context.Context) error {
		return r.forEachPair(ctx, func(n, other *node) error {
			return n.iptables(ctx, "-A", "INPUT", "-s", address(other.Number), "-m", "statistic", "--mode", "random", "--probability", "0.3", "-j", "DROP")
		})
	}},
	{"round trips of 200 ms", func(r *run, ctx context.Context) error {
		return r.wan.spread(ctx, "abcde", 200*time.Millisecond)
	}},
}

// partitionNetwork injects a network fault for a while.
func (r *run) partitionNetwork(ctx context.Context) error {
	p := partitionKinds[r.out.Partitions%len(partitionKinds)]
	r.out.Partitions++
	if err := p.cut(r, ctx); err != nil {
		return fmt.Errorf("partition (%s): %w", p.name, err)
	}
	r.sleepUpTo(ctx, 6*time.Second)
	if r.random.IntN(3) == 0 { // sometimes also kill a node
		victim := r.randomNodes(1)
		if err := r.cluster.kill(victim...); err != nil {
			return err
		}
		r.out.Kills++
		if err := r.cluster.startStopped(); err != nil {
			return err
		}
		r.sleepUpTo(ctx, 2*time.Second)
	}
	for _, n := range r.cluster.nodes {
		if err := n.iptables(ctx, "-F"); err != nil {
			return err
		}
	}
	return r.wan.spread(ctx, onePlace, 0)
}

// isolate drops all traffic between some nodes and the others.
func (r *run) isolate(ctx context.Context, some []*node) error {
	inside := map[*node]bool{}
	for _, n := range some {
		inside[n] = true
	}
	return r.forEachPair(ctx, func(n, other *node) error {
		if inside[n] == inside[other] {
			return nil
		}
		return r.dropTraffic(ctx, n, other)
	})
}

// dropTraffic drops all packets that other sends to n.
func (r *run) dropTraffic(ctx context.Context, n, other *node) error {
	return n.iptables(ctx, "-A", "INPUT", "-s", address(other.Number), "-j", "DROP")
}

func (r *run) forEachPair(_ context.Context, do func(n, other *node) error) error {
	for _, n := range r.cluster.nodes {
		for _, other := range r.cluster.nodes {
			if n == other {
				continue
			}
			if err := do(n, other); err != nil {
				return err
			}
		}
	}
	return nil
}

// iptables runs iptables with args in the network namespace of the node.
func (n *node) iptables(ctx context.Context, args ...string) error {
	return runTool(ctx, "ip", append([]string{"netns", "exec", fmt.Sprintf("n%d", n.Number), "iptables", "-w"}, args...)...)
}
