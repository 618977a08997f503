package harness

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/cli/devcluster"
)

// Node is one node of a cluster: its directory, and its process while it is running.
type Node struct {
	*devcluster.Node

	// The next start of the node adds Env to the environment of the process, and Flags to its
	// command.
	Env, Flags []string

	// Program is the path of the program for the next start, if it is not that of the other nodes.
	// See NextRelease.
	Program string

	// If PipeLog is set, the process writes its log to a pipe that LogReader reads. This takes
	// effect at the next start.
	PipeLog   bool
	LogReader *LogReader

	paused atomic.Bool // SIGSTOP has suspended the process
	mayEnd atomic.Bool // the test expects that the process ends
}

// CertificateSerial returns the serial number of the certificate that the node uses now at its API
// port, or with toNodes at the port for other nodes.
func (n *Node) CertificateSerial(toNodes bool) (string, error) {
	port := n.Port
	if toNodes {
		port++
	}
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: 30 * time.Second}, "tcp", fmt.Sprintf("127.0.0.1:%d", port), &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	if err != nil {
		return "", err
	}
	defer conn.Close()
	return conn.ConnectionState().PeerCertificates[0].SerialNumber.String(), nil
}

// DataDir returns the data directory of the node, which its configuration calls data_dir.
func (n *Node) DataDir() string { return n.Path("data") }

// canAnswer reports whether the node can answer a call.
func (n *Node) canAnswer() bool { return n.Running() && !n.paused.Load() }

// Log returns the whole log of the node.
func (n *Node) Log(t testing.TB) string {
	t.Helper()
	text, err := os.ReadFile(n.Path("log"))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// WaitExit waits until the process has ended by itself, and returns its exit code.
func (c *Cluster) WaitExit(number uint32) int {
	c.t.Helper()
	c.waitEnd(number)
	return c.Node(number).ExitState().ExitCode()
}

// failpointDir returns the directory for the failpoints of the process. A file in it blocks or
// kills the process at the failpoint with the same name.
func (n *Node) failpointDir() string { return n.Path("points") }

// exitStatus returns text that says how the process has ended, or "" if it has not.
func (n *Node) exitStatus() string {
	if state := n.ExitState(); state != nil {
		return " (" + state.String() + ")"
	}
	return ""
}

// Metrics returns the metrics of a node, in the text format of Prometheus.
func (c *Cluster) Metrics(number uint32) string {
	c.t.Helper()
	answer, err := c.Node(number).HTTP.Get("http://" + c.Node(number).HealthAddress() + "/metrics")
	if err != nil {
		c.t.Fatal(err)
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		c.t.Fatal(err)
	}
	return string(text)
}

// logTailLines is how many lines of each log a failed test prints.
const logTailLines = 60

// dataRace returns the first report of a data race in the log, or "".
func (n *Node) dataRace() string {
	const mark, limit = "WARNING: DATA RACE", 6000
	text, err := os.ReadFile(n.Path("log"))
	if err != nil {
		return ""
	}
	at := bytes.Index(text, []byte(mark))
	if at < 0 {
		return ""
	}
	return string(text[at:min(at+limit, len(text))])
}

// LogReader reads the output of a process through a pipe, as a supervisor does, and writes it to a
// file. It can pause, so that the pipe gets full, or close the pipe.
type LogReader struct {
	file *os.File

	mu     sync.Mutex
	closed bool
}

// NewLogReader returns a LogReader that writes to file. Use it as Stdout and Stderr of exec.Cmd. It
// does not close the file.
func NewLogReader(file *os.File) *LogReader { return &LogReader{file: file} }

// Write writes output of the process to the file. Package os/exec calls it.
func (r *LogReader) Write(text []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return 0, io.ErrClosedPipe
	}
	return r.file.Write(text)
}

// Pause stops reading until resume is called. Always call resume, because exec.Cmd.Wait waits for
// the reader.
func (r *LogReader) Pause() (resume func()) {
	r.mu.Lock()
	return sync.OnceFunc(r.mu.Unlock)
}

// Close makes the next Write fail. Then package os/exec closes the pipe.
func (r *LogReader) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
}
