package devcluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"tumbler/durable"
	"tumbler/node"
)

// Node is one node of a cluster: its directory, and its process while it is running. The methods
// are safe for concurrent use.
type Node struct {
	Number uint32 `json:"number"`
	Role   string `json:"role"`
	Host   string `json:"host"` // at which clients and other nodes reach the node
	Port   int    `json:"port"` // port of the API. Other nodes use Port+1, GREP11 Port+2, health checks Port+3, KMIP Port+4

	Site string `json:"site,omitempty"` // AddNode writes it to the configuration, unless it is ""

	Dir     string          `json:"-"` // has the configuration, the data and the log of the node
	Prepare func(*exec.Cmd) `json:"-"` // if it is not nil, it changes the command before each start of the node
	HTTP    *http.Client    `json:"-"` // client for health checks

	cluster *Cluster
	mu      sync.Mutex
	command *exec.Cmd     // the last node process that this program started
	ended   chan struct{} // closed when the process of command has ended
}

// Address returns host:port of the node's API.
func (n *Node) Address() string { return fmt.Sprintf("%s:%d", n.Host, n.Port) }

// ClusterAddress returns host:port at which other nodes reach the node.
func (n *Node) ClusterAddress() string { return fmt.Sprintf("%s:%d", n.Host, n.Port+1) }

// GREP11Address returns host:port of GREP11.
func (n *Node) GREP11Address() string { return fmt.Sprintf("%s:%d", n.Host, n.Port+2) }

// KMIPPort returns the port of KMIP, which is open only if the node's configuration has it.
func (n *Node) KMIPPort() int { return n.Port + 4 }

// KMIPAddress returns host:port of KMIP.
func (n *Node) KMIPAddress() string { return fmt.Sprintf("%s:%d", n.Host, n.KMIPPort()) }

// ServedKMIPAddress returns host:port of KMIP as the node's configuration has it, or "" if KMIP is
// off.
func (n *Node) ServedKMIPAddress() string {
	if port := n.configuredKMIPPort(); port != 0 {
		return fmt.Sprintf("%s:%d", n.Host, port)
	}
	return ""
}

// configuredKMIPPort returns listen.kmip. It returns 0 for an invalid configuration too: the node
// reports that when it starts.
func (n *Node) configuredKMIPPort() int {
	config, err := node.LoadConfig(n.Path("node.yaml"))
	if err != nil {
		return 0
	}
	return config.Listen.KMIP
}

// enableKMIP adds listen.kmip to the configuration of an operational node that lacks it. It stops
// the node first, so that the configuration of a running node is the one that it uses.
func (n *Node) enableKMIP() error {
	if n.Role != string(node.RoleOperational) {
		return nil
	}
	path, listen := n.Path("node.yaml"), "\nlisten: {"
	config, err := node.LoadConfig(path)
	if err != nil || config.Listen.KMIP != 0 {
		return err
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	before, after, found := strings.Cut(string(text), listen)
	if !found {
		return fmt.Errorf("%s was edited: add `kmip: %d` below `listen:` yourself, and restart node %d", path, n.KMIPPort(), n.Number)
	}
	if err := Stop(n); err != nil {
		return err
	}
	return durable.Replace(path, fmt.Appendf(nil, "%s%skmip: %d, %s", before, listen, n.KMIPPort(), after))
}

// HealthAddress returns host:port of the health checks. The node answers them only on its own
// machine.
func (n *Node) HealthAddress() string { return fmt.Sprintf("127.0.0.1:%d", n.Port+3) }

// Path returns the path of a file in the directory of the node.
func (n *Node) Path(name string) string { return filepath.Join(n.Dir, name) }

// Launch starts the node's process, and does not wait until it is healthy.
func (n *Node) Launch() error {
	if n.Running() {
		return fmt.Errorf("node %d is already running", n.Number)
	}
	log, err := os.OpenFile(n.Path("log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	command := exec.Command(n.cluster.Program, "node", "run", "--config", n.Path("node.yaml"))
	command.Args[0] = "tumbler"
	command.Stdout, command.Stderr, command.SysProcAttr = log, log, processAttributes(n.cluster.Background)
	if n.Prepare != nil {
		n.Prepare(command)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := command.Start(); err != nil {
		return errors.Join(fmt.Errorf("starting node %d: %w", n.Number, err), log.Close())
	}
	identity := fmt.Sprintf("%d %s\n", command.Process.Pid, n.processIdentity(command.Process.Pid))
	ended := make(chan struct{})
	n.command, n.ended = command, ended
	go func() {
		defer close(ended)
		_ = command.Wait() // ExitState returns the result
		_ = log.Close()
	}()
	if err := os.WriteFile(n.Path("pid"), []byte(identity), 0o600); err != nil {
		return errors.Join(err, command.Process.Kill())
	}
	return nil
}

// PID returns the ID of the node's process, or 0 if the node is not running. It also finds a
// process that another program started.
func (n *Node) PID() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ended != nil {
		select {
		case <-n.ended:
		default:
			return n.command.Process.Pid
		}
	}
	text, _ := os.ReadFile(n.Path("pid"))
	id, started, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
	pid, err := strconv.Atoi(id)
	if err != nil || started == "" || n.processIdentity(pid) != started {
		return 0
	}
	return pid
}

// Running reports whether the process is running.
func (n *Node) Running() bool { return n.PID() != 0 }

// ExitState returns how the node's last process ended. It returns nil if the process is running, or
// if another program started it.
func (n *Node) ExitState() *os.ProcessState {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ended == nil {
		return nil
	}
	select {
	case <-n.ended:
		return n.command.ProcessState
	default:
		return nil
	}
}

// Signal sends a signal to the process. It does nothing if the node is not running.
func (n *Node) Signal(signal os.Signal) error {
	pid := n.PID()
	if pid == 0 {
		return nil
	}
	process, err := os.FindProcess(pid)
	if err != nil {
		return err
	}
	defer func() { _ = process.Release() }()
	if n.PID() != pid { // the node ended before FindProcess, and another process may have its ID now
		return nil
	}
	if err := process.Signal(signal); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("sending the signal %q to node %d: %w", signal, n.Number, err)
	}
	return nil
}

// processIdentity returns the start time of a process with the inode of the node's directory, or ""
// if one of them is gone. So the copy of a directory does not claim the process of the original.
func (n *Node) processIdentity(pid int) string {
	var dir syscall.Stat_t
	started := startTime(pid)
	if started == "" || syscall.Stat(n.Dir, &dir) != nil {
		return ""
	}
	return fmt.Sprintf("%s/%d", started, dir.Ino)
}

// startTime returns when a process started, as text in the format of the operating system, or "" if
// the process has ended. No two processes have the same ID and start time.
func startTime(pid int) string {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	fields := strings.Fields(string(stat[strings.LastIndex(string(stat), ")")+1:])) // skip the name of the program, which may contain spaces
	if len(fields) < 20 {
		return ""
	}
	if fields[0] == "Z" { // a zombie: the process has ended, unless other threads still run and keep its files open
		if threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid)); len(threads) <= 1 {
			return ""
		}
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id") // fields[19] counts from the start of the machine
	return fields[19] + "/" + strings.TrimSpace(string(boot))
}

// PeakMemory returns the largest resident memory that the process has had, in MiB (VmHWM, proc(5)).
func (n *Node) PeakMemory() (mib int, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
	if err != nil {
		return 0, err
	}
	_, after, _ := strings.Cut(string(status), "VmHWM:")
	_, err = fmt.Sscan(after, &mib)
	return mib >> 10, err
}

// Healthy reports whether the node answers a health check, /healthz or /readyz, with 200.
func (n *Node) Healthy(path string) bool { return n.checkHealth(path) == nil }

// checkHealth returns an error with the node's answer unless that is 200.
func (n *Node) checkHealth(path string) error {
	answer, err := n.HTTP.Get("http://" + n.HealthAddress() + path)
	if err != nil {
		return err
	}
	defer func() { _ = answer.Body.Close() }()
	if answer.StatusCode == http.StatusOK {
		return nil
	}
	body, err := io.ReadAll(io.LimitReader(answer.Body, 4<<10))
	return errors.Join(errors.New(strings.TrimSpace(string(body))), err)
}

// LogTail returns the last lines of the log.
func (n *Node) LogTail(lines int) string {
	text, err := os.ReadFile(n.Path("log"))
	if err != nil {
		return err.Error()
	}
	all := strings.SplitAfter(string(text), "\n")
	return strings.Join(all[max(len(all)-lines-1, 0):], "")
}

// checkPorts returns an error if another program uses a port of the node.
func (n *Node) checkPorts() error {
	ports := []int{n.Port, n.Port + 1, n.Port + 2, n.Port + 3}
	if kmip := n.configuredKMIPPort(); kmip != 0 {
		ports = append(ports, kmip)
	}
	for _, port := range ports {
		if err := n.checkPort(port); err != nil {
			return err
		}
	}
	return nil
}

func (n *Node) checkPort(port int) error {
	listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
	if errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("node %d needs port %d, which another program uses, perhaps another development cluster: stop it (`tumbler dev down` or `make down`), or set TUMBLER_DEV_PORT=%d and create a new cluster", n.Number, port, n.Port-10*int(n.Number)+1000)
	}
	if err != nil {
		return err
	}
	return listener.Close()
}

const (
	startTimeout = 5 * time.Minute  // for a health check. It is long because the machine may be busy
	stopTimeout  = 20 * time.Second // after SIGTERM. Then Stop sends SIGKILL
	killTimeout  = time.Minute
)

// Start starts those of the nodes that are not running, and waits until all are healthy. If a node
// fails, Start stops the nodes that it has started.
func Start(ctx context.Context, nodes ...*Node) error {
	unlock, err := lock(ctx, nodes[0].cluster.Dir)
	if err != nil {
		return err
	}
	defer unlock()
	return start(ctx, nodes)
}

func start(ctx context.Context, nodes []*Node) (err error) {
	var started []*Node
	defer func() {
		if err != nil {
			stopErr := Stop(started...)
			if ctx.Err() != nil && started != nil && stopErr == nil {
				err = fmt.Errorf("%w: the nodes that had been started were stopped again", context.Cause(ctx))
			}
			err = errors.Join(err, stopErr)
		}
	}()
	for _, n := range nodes {
		if n.Running() {
			continue
		}
		if err := n.checkPorts(); err != nil {
			return err
		}
		if err := n.Launch(); err != nil {
			return err
		}
		started = append(started, n)
	}
	return WaitHealthy(ctx, "/healthz", nodes...)
}

// WaitHealthy waits until all nodes pass a health check, /healthz or /readyz. If a node does not
// pass it within startTimeout, the error contains the end of the node's log.
func WaitHealthy(ctx context.Context, path string, nodes ...*Node) error {
	waiting, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for _, n := range nodes {
		problem, failure := "", error(nil)
		err := poll(waiting, func() bool {
			if failure = n.checkHealth(path); failure == nil {
				return true
			}
			if !n.Running() {
				problem = "is not running"
			}
			return problem != ""
		})
		switch {
		case errors.Is(ctx.Err(), context.Canceled):
			return context.Cause(ctx)
		case err != nil:
			problem = fmt.Sprintf("does not pass the health check %s: %v", path, failure)
		}
		if problem != "" {
			return fmt.Errorf("node %d %s. Its log, %s, ends with:\n%s", n.Number, problem, n.Path("log"), n.LogTail(20))
		}
	}
	return nil
}

// Stop ends nodes with SIGTERM, and waits until they have ended. After stopTimeout it kills the
// nodes that are still running.
func Stop(nodes ...*Node) error {
	if running, err := end(syscall.SIGTERM, stopTimeout, nodes); running == nil || err != nil {
		return err
	}
	return Kill(nodes...)
}

// Kill ends nodes with SIGKILL, and waits until they have ended.
func Kill(nodes ...*Node) error {
	running, err := end(syscall.SIGKILL, killTimeout, nodes)
	if err == nil && running != nil {
		err = fmt.Errorf("node %d is still running %v after SIGKILL: its disk may hang", running.Number, killTimeout)
	}
	return err
}

// end sends a signal to all nodes, and waits until they have ended. If a node is still running
// after the timeout, end returns it.
func end(signal os.Signal, timeout time.Duration, nodes []*Node) (running *Node, err error) {
	for _, n := range nodes {
		err = errors.Join(err, n.Signal(signal))
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	for _, n := range nodes {
		if poll(ctx, func() bool { return !n.Running() }) != nil {
			return n, err
		}
	}
	return nil, err
}

// poll waits until done returns true.
func poll(ctx context.Context, done func() bool) error {
	again := time.NewTicker(20 * time.Millisecond)
	defer again.Stop()
	for !done() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-again.C:
		}
	}
	return nil
}

// processAttributes makes a node start in a session of its own, so that Ctrl+C in the terminal does
// not end it. If background is false, the kernel kills the node when this program ends.
func processAttributes(background bool) *syscall.SysProcAttr {
	attributes := &syscall.SysProcAttr{Setsid: true}
	if !background {
		attributes.Pdeathsig = syscall.SIGKILL
	}
	return attributes
}
