package operations_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// runAt runs a command with the addresses of these nodes, whether they run or not, and returns its
// output and its exit code.
func runAt(c *harness.Cluster, nodes []uint32, args ...string) (out string, code int) {
	for _, number := range nodes {
		args = append(args, "--address", c.Node(number).Address())
	}
	out, err := c.Run(args...)
	if exit := new(exec.ExitError); errors.As(err, &exit) {
		code = exit.ExitCode()
	}
	return out, code
}

// waitForStatus waits until the status has an exit code and a text, and names exactly these
// commands. It returns the output.
func waitForStatus(c *harness.Cluster, nodes []uint32, wantCode int, text string, commands ...string) (out string) {
	c.WaitFor(fmt.Sprintf("the status to exit with %d, say %q and advise %q", wantCode, text, commands), func() (bool, string) {
		var code int
		out, code = runAt(c, nodes, "cluster", "status")
		var named []string
		for _, match := range regexp.MustCompile("`tumbler ([^`]*)`").FindAllStringSubmatch(out, -1) {
			if !slices.Contains(named, match[1]) {
				named = append(named, match[1])
			}
		}
		return code == wantCode && strings.Contains(out, text) && slices.Equal(named, commands), fmt.Sprintf("exit code %d\n%s", code, out)
	})
	return out
}

// logWatch reads what a node logs after the watch was made.
type logWatch struct {
	c    *harness.Cluster
	node *harness.Node
	from int
}

func watchLog(t *testing.T, c *harness.Cluster, number uint32) logWatch {
	return logWatch{c, c.Node(number), len(c.Node(number).Log(t))}
}

// waitFor waits until the log has a text so many times, at any level.
func (w logWatch) waitFor(t *testing.T, times int, text string) {
	w.c.WaitFor(fmt.Sprintf("node %d to log %q %d times", w.node.Number, text, times), func() (bool, string) {
		log := w.node.Log(t)[w.from:]
		return strings.Count(log, text) >= times, log
	})
}

// mustHaveOnly fails the test unless the log has one line with each text above debug level, and no
// others. It ignores lines about the leader, because a busy machine can cause an election.
func (w logWatch) mustHaveOnly(t *testing.T, texts ...string) {
	t.Helper()
	lines := regexp.MustCompile(`(?m)^\S+ \[(INFO|WARN|ERROR)\].*$`).FindAllString(w.node.Log(t)[w.from:], -1)
	lines = slices.DeleteFunc(lines, func(line string) bool { return strings.Contains(line, "leader") || strings.Contains(line, "quorum") })
	if !slices.EqualFunc(lines, texts, strings.Contains) {
		t.Errorf("node %d should log only %q, but logs:\n%s", w.node.Number, texts, strings.Join(lines, "\n"))
	}
}

// TestStatusOfASickCluster takes one cluster through the states that operators meet. In each it
// checks the verdict, the exit code, the advice and the logs.
func TestStatusOfASickCluster(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const healthy, failed, degraded, unavailable = 0, 1, 3, 4
	const gone, back, attempt = "a node does not answer", "a node answers again", "a member does not answer" // the last one is at debug level
	c := harness.NewCluster(t, 2, 1, harness.Uninitialized)
	all := []uint32{1, 2, 3}
	c.TransferLeadership(2)
	added := c.AddNode("operational")

	c.Sub("NoMasterKeyYet", func(t *testing.T) {
		waitForStatus(c, all, unavailable, "UNAVAILABLE: there is no master key yet.", "tke auto-init")
		for _, number := range all {
			logWatch{c, c.Node(number), 0}.waitFor(t, 1, "next step: there is no master key yet")
		}
		c.AutoInit("Alice", "Bob")
		waitForStatus(c, all, healthy, "HEALTHY: 3 of 3 nodes are ready")
		for _, number := range all {
			logWatch{c, c.Node(number), 0}.waitFor(t, 1, "the node is ready")
		}
	})
	c.Sub("ANewNodeIsFirst", func(t *testing.T) {
		waitForStatus(c, []uint32{added}, unavailable, "node 4 is not a member of a cluster", "setup", "cluster join", "cluster bootstrap")
		nodes := []uint32{added, 1}
		waitForStatus(c, nodes, degraded, "is not a member of this cluster")
		for args, want := range map[string]string{
			"cluster members": "leader", "tke cryptounits": "RECOVERY", "cluster log dump --limit 1": "This is the log of node 1",
		} {
			// The new node gets the call if node 1 is slow to answer.
			c.WaitForOutput(want, append(strings.Fields(args), "--address", c.Node(added).Address(), "--address", c.Node(1).Address())...)
		}
		for args, want := range map[string]string{"cluster bootstrap": "no cluster was created", "cluster leave --yes": "name the node to remove"} {
			if out, _ := runAt(c, nodes, strings.Fields(args)...); !strings.Contains(out, want) {
				t.Errorf("tumbler %s should say %q:\n%s", args, want, out)
			}
		}
		logWatch{c, c.Node(added), 0}.waitFor(t, 1, "next step: this node does not belong to a cluster yet")
	})
	c.Sub("TheFirstNodeIsFrozenAndThenDead", func(t *testing.T) {
		logs := []logWatch{watchLog(t, c, 2), watchLog(t, c, 3)}
		stopped := time.Now().Truncate(time.Second)
		c.Pause(1)
		for _, args := range []string{"kms key list", "cluster token create"} {
			if out, code := runAt(c, all, strings.Fields(args)...); code != 0 {
				t.Errorf("tumbler %s:\n%s", args, out)
			}
		}
		waitForStatus(c, all, degraded, "DEGRADED: node 1 is down", "node replace 1")
		c.Kill(1)
		start := "tumbler node run --config " + c.Node(1).Path("node.yaml") + "` on "
		waitForStatus(c, all, degraded, start, "node replace 1")
		c.WaitFor("the advice to start node 1", func() (bool, string) {
			out, err := c.Run("tke", "cryptounit-mk-clrcur", "--units", "1", "--address", c.Node(2).Address())
			if err == nil {
				t.Fatalf("it should fail:\n%s", out)
			}
			return strings.Contains(out, start), out
		})
		waitForStatus(c, all, degraded, start, "node replace 1")
		out, _ := runAt(c, all, "cluster", "status", "--output", "json")
		var status client.Status
		if err := json.Unmarshal([]byte(out), &status); err != nil || !strings.Contains(out, `"verdict": "degraded"`) {
			t.Fatalf("%v:\n%s", err, out)
		}
		if down := status.Members[0].Down; down == nil || down.OrLonger || down.Since.Before(stopped.Add(-3*time.Second)) || down.Since.After(time.Now()) {
			t.Errorf("node 1 was stopped at %v, but the status has %+v", stopped, down)
		}
		waitForStatus(c, []uint32{1}, failed, "does not answer")
		for _, log := range logs {
			log.waitFor(t, 3, attempt)
		}
		c.Start(1)
		for _, log := range logs {
			log.waitFor(t, 1, back)
			log.mustHaveOnly(t, gone, back)
		}
	})
	c.Sub("AMajorityIsDown", func(t *testing.T) {
		log := watchLog(t, c, 3)
		c.Kill(1, 2)
		out := waitForStatus(c, all, unavailable, "node 3 reaches no leader; nodes 1, 2 are down")
		if !strings.Contains(out, "node 2 has not answered since") {
			t.Errorf("the status should say since when a node is down:\n%s", out)
		}
		log.waitFor(t, 2, "failed to make requestVote RPC")
		log.waitFor(t, 2, gone)
		log.mustHaveOnly(t, gone, gone)
	})
	c.Sub("ANodeHasTheCertificateOfAnotherCA", func(t *testing.T) {
		log, other := watchLog(t, c, 3), t.TempDir()
		c.MustRun("pki", "init", "--dir", other)
		c.MustRun("pki", "node", "--dir", other, "--number", "1")
		config := c.ReadFile("node-1/node.yaml")
		c.ReplaceFile("node-1/node.yaml", strings.ReplaceAll(config, "../pki", other))
		c.StartWithoutWaiting(1)
		log.waitFor(t, 1, "cannot connect to a node")
		log.waitFor(t, 4, "rejected a connection")
		waitForStatus(c, all, unavailable, "nodes 1, 2 are down")
		shown := regexp.MustCompile(`\[(INFO|WARN|ERROR)\].*`).FindAllString(log.node.Log(t)[log.from:], -1)
		if len(shown) > 4 || !strings.Contains(strings.Join(shown, "\n"), "unknown authority") {
			t.Errorf("node 3 should log the new cause in a few lines:\n%s", strings.Join(shown, "\n"))
		}
		c.Kill(1)
		c.ReplaceFile("node-1/node.yaml", config)
	})
	c.Sub("ALogIsLost", func(t *testing.T) {
		c.StartWithUnitOnly(1)
		waitForStatus(c, all, unavailable, "node 1 runs without the log") // without a leader, nobody can remove it
		c.Start(2)
		waitForStatus(c, all, degraded, "LOG LOST", "node replace 1", "cluster leave --number 1")
		c.MustRun("cluster", "leave", "--number", "1", "--yes")
		c.Kill(1)
		waitForStatus(c, []uint32{2, 3}, degraded, "its node is not a member", "node replace 1", "tke unenroll --units 1")
		c.MustRun("tke", "unenroll", "--units", "1", "--yes")
	})
	c.Sub("ANodeIsAdded", func(t *testing.T) {
		log, nodes := watchLog(t, c, added), []uint32{added, 2, 3}
		c.JoinWithoutWaiting(added)
		waitForStatus(c, nodes, degraded, "node 4 is not ready", "tke enroll")
		log.waitFor(t, 1, "next step: the crypto unit is not enrolled")
		// The unit cannot decrypt the keys that a call needs. That must not be reported as damage.
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		if _, err := c.KMS(added).Create(ctx, client.CreateKeyRequest{Name: "too early"}); err == nil {
			t.Error("a node without the master key has created a key")
		}
		c.MustRun("tke", "enroll", "--yes")
		waitForStatus(c, nodes, degraded, "node 4 is not ready", "tke auto-recover")
		log.waitFor(t, 1, "next step: the crypto unit does not have the instance's master key")
		mustRecover(t, c)
		waitForStatus(c, nodes, healthy, "HEALTHY: 3 of 3 nodes are ready")
	})
}
