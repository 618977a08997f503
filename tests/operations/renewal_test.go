package operations_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/node"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestRenewalWithoutARestart replaces certificates and a sealing key while the nodes are running.
// If a new file is invalid, the node must log that, and continue with the previous certificate or
// key. The cluster must also continue if nobody reads the log of a node, or if a disk hangs.
func TestRenewalWithoutARestart(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(20)
	waitForLog := func(number uint32, text string) {
		t.Helper()
		c.WaitFor(fmt.Sprintf("node %d to log %q", number, text), func() (bool, string) {
			return strings.Contains(c.Node(number).Log(t), text), "it does not"
		})
	}
	certificateSerial := func(number uint32, toNodes bool) string {
		t.Helper()
		serial, err := c.Node(number).CertificateSerial(toNodes)
		if err != nil {
			t.Fatal(err)
		}
		return serial
	}

	c.Sub("Certificates", func(t *testing.T) {
		for _, toNodes := range []bool{false, true} {
			before := certificateSerial(1, toNodes)
			c.RenewCertificate(1)
			c.WaitFor("the node to use the renewed certificate", func() (bool, string) { s := certificateSerial(1, toNodes); return s != before, s })
		}
		good, now := c.ReadFile("pki/node-1.pem"), certificateSerial(1, false)
		c.ReplaceFile("pki/node-1.pem", "no certificate\n")
		waitForLog(1, "tumbler.api: cannot load the changed certificate files, still using the previous ones")
		if certificateSerial(1, false) != now || certificateSerial(1, true) != now {
			t.Error("the new certificate file is invalid, so the node should continue to use the previous certificate, but does not")
		}
		waitForLog(1, "tumbler.cluster.cluster: cannot load the changed certificate files, still using the previous ones")
		c.ReplaceFile("pki/node-1.pem", good)
		keys.MustUnwrapAll()
	})
	c.Sub("SealingKey", func(t *testing.T) {
		old, fresh := c.ReadFile("node-2/sealing.key"), node.NewSealingKey()
		c.ReplaceFile("node-2/sealing.key", fresh)
		waitForLog(2, "keep the previous key on a second line")
		c.ReplaceFile("node-2/sealing.key", fresh+old)
		c.Hangup(2)
		waitForLog(2, "the crypto unit's file is encrypted with the first key of sealing.key_file")
		c.ReplaceFile("node-2/sealing.key", fresh)
		c.Kill(2)
		c.Start(2)
		keys.MustUnwrapAll()

		// Now the sealing key changes while the node is not running. The node must encrypt the
		// unit's file with the new key before the old key is removed.
		c.Stop(2)
		another := node.NewSealingKey()
		c.ReplaceFile("node-2/sealing.key", another+fresh)
		c.Start(2)
		c.WaitFor("the file to be encrypted with the new key", func() (bool, string) {
			sealed := strings.Count(c.Node(2).Log(t), "the crypto unit's file is encrypted with the first key")
			return sealed >= 2, fmt.Sprint(sealed)
		})
		c.Stop(2)
		c.ReplaceFile("node-2/sealing.key", another)
		c.Start(2)
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
	c.Sub("UnreadLog", func(t *testing.T) { testUnreadLog(t, c) })
	c.Sub("HangingDisk", func(t *testing.T) { testHangingDisk(t, c) })
	c.Sub("HangingCertificate", func(t *testing.T) { testHangingCertificate(t, c) })
}

// testUnreadLog stops reading the log of the leader, and later closes the pipe of the log. All
// nodes must continue to serve clients, and the log must say how many lines the node has dropped.
func testUnreadLog(t *testing.T, c *harness.Cluster) {
	const leader = 1
	n := c.Node(leader)
	n.PipeLog = true
	c.Kill(leader)
	c.Start(leader)
	c.TransferLeadership(leader)

	resume := n.LogReader.Pause()
	defer resume()
	dropped := connectUntilLinesAreDropped(t, c, leader, 0)
	mustCreateKeyOnEveryNode(t, c)
	if status, err := c.Admin(leader).Status(t.Context()); err != nil || !strings.Contains(strings.Join(status.Warnings, "\n"), "lines of its log since it started") {
		t.Errorf("the status should warn that the node has dropped log lines: %q, %v", status.Warnings, err)
	}
	resume()
	c.WaitFor("the log to say how many lines were dropped", func() (bool, string) {
		mentioned := 0
		for _, line := range regexp.MustCompile(`log lines were dropped.*lines=(\d+)`).FindAllStringSubmatch(n.Log(t), -1) {
			lines, err := strconv.Atoi(line[1])
			if err != nil {
				t.Fatal(err)
			}
			mentioned += lines
		}
		dropped = droppedLines(t, c, leader)
		return mentioned == dropped, fmt.Sprintf("%d lines were dropped, and the log mentions %d", dropped, mentioned)
	})

	n.LogReader.Close()
	connectUntilLinesAreDropped(t, c, leader, dropped)
	mustCreateKeyOnEveryNode(t, c)
	c.Stop(leader) // also checks that the exit code is 0

	n.PipeLog = false
	c.Start(leader)
	mustExitWithFullLogPipe(t, c, leader)
}

// connectUntilLinesAreDropped makes connections that a node rejects and logs, until the node has
// dropped more log lines than before. It returns the number of dropped lines.
func connectUntilLinesAreDropped(t *testing.T, c *harness.Cluster, number uint32, before int) (dropped int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
	defer cancel()
	// The node logs all these names, so that the pipe is full soon.
	unknown := &tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, NextProtos: slices.Repeat([]string{strings.Repeat("x", 250)}, 30)}}
	c.WaitFor("log lines to be dropped", func() (bool, string) {
		for range 60 {
			conn, err := unknown.DialContext(ctx, "tcp", c.Node(number).Address())
			if err == nil {
				conn.Close()
			}
			if err == nil || !strings.Contains(err.Error(), "no application protocol") {
				t.Fatalf("the node should reject the connection and drop log lines, but the connection returns: %v", err)
			}
		}
		dropped = droppedLines(t, c, number)
		return dropped > before, fmt.Sprint(dropped)
	})
	return dropped
}

// droppedLines returns how many log lines a node has dropped, as its metrics say.
func droppedLines(t *testing.T, c *harness.Cluster, number uint32) int {
	t.Helper()
	line := regexp.MustCompile(`(?m)^tumbler_log_dropped_lines_total (\S+)$`).FindStringSubmatch(c.Metrics(number))
	if line == nil {
		return 0 // the node has not set this metric yet
	}
	lines, err := strconv.ParseFloat(line[1], 64)
	if err != nil {
		t.Fatal(err)
	}
	return int(lines)
}

func mustCreateKeyOnEveryNode(t *testing.T, c *harness.Cluster) {
	t.Helper()
	for _, number := range c.Operational() {
		if _, err := c.KMS(number).Create(t.Context(), client.CreateKeyRequest{Name: "nobody reads the log"}); err != nil {
			t.Errorf("creating a key through node %d: %v", number, err)
		}
	}
}

// testHangingDisk blocks a write of the leader, like a file system that hangs. Another node must
// become the leader, and the previous leader must follow it when its disk works again.
func testHangingDisk(t *testing.T, c *harness.Cluster) {
	const leader = 1
	c.TransferLeadership(leader)
	release := c.BlockAtFailpoint("before-log-store", leader)
	created := func() (bool, string) {
		_, err := c.KMS(2).Create(t.Context(), client.CreateKeyRequest{Name: "the leader's disk hangs"})
		return err == nil, fmt.Sprint(err)
	}
	c.WaitFor("another leader to accept a key", created)
	if c.Ready(leader) {
		t.Error("a node whose disk hangs should not report that it is ready")
	}
	release()
	c.WaitReady()
	c.MustHaveEqualDigests()
}

// testHangingCertificate makes reads of a node's certificate file block, like a file system that
// hangs. The node must continue to use the certificate that it has already read.
func testHangingCertificate(t *testing.T, c *harness.Cluster) {
	before, err := c.Node(1).CertificateSerial(false)
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(filepath.Dir(c.Node(1).Dir), "pki", "node-1.pem")
	if err := os.Rename(path, path+".good"); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mkfifo(path, 0o600); err != nil { // opening a FIFO blocks until a writer opens it too
		t.Fatal(err)
	}
	for _, toNodes := range []bool{false, true} {
		if serial, err := c.Node(1).CertificateSerial(toNodes); err != nil || serial != before {
			t.Fatalf("while reads of the certificate file block, the node should keep the certificate %s, but uses %q (port for other nodes: %v), %v", before, serial, toNodes, err)
		}
	}
	writer, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(path+".good", path); err != nil {
		t.Fatal(err)
	}
	writer.Close()
	c.RenewCertificate(1)
	for _, toNodes := range []bool{false, true} {
		c.WaitFor("the node to use the renewed certificate again", func() (bool, string) {
			serial, err := c.Node(1).CertificateSerial(toNodes)
			return err == nil && serial != before, fmt.Sprint(serial, err)
		})
	}
}

// mustExitWithFullLogPipe starts a second process with the data directory of a running node. The
// process must exit with an error, although nobody reads its log.
func mustExitWithFullLogPipe(t *testing.T, c *harness.Cluster, number uint32) {
	t.Helper()
	reader, full, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer full.Close()
	if err := full.SetWriteDeadline(time.Now().Add(100 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	if _, err := full.Write(make([]byte, 4<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("filling the pipe should end with a timeout, but returns: %v", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	second := exec.CommandContext(ctx, c.Binary(), "node", "run", "--config", filepath.Join(c.Node(number).Dir, "node.yaml"))
	second.Stdout, second.Stderr = full, full
	if err := second.Run(); second.ProcessState.ExitCode() != 1 {
		t.Errorf("a second process with the same data directory should exit with 1, but ends with: %v", err)
	}
}
