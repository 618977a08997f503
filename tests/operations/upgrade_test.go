package operations_test

import (
	"fmt"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestUpgradeIsFinalOnlyWhenAnOperatorSaysSo runs a cluster with two builds of the program.
func TestUpgradeIsFinalOnlyWhenAnOperatorSaysSo(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1)
	const former = ""
	next := c.NextRelease("99.0.0")
	nextLevel := fmt.Sprint("feature level ", fsm.FeatureLevel+1)
	keys := c.MustCreateKeys(5)
	restart := func(program string, numbers ...uint32) {
		for _, number := range numbers {
			c.Stop(number)
			c.Node(number).Program = program
			c.Start(number)
		}
	}
	waitForUpgrade := func(text string) {
		c.WaitFor("the status to say "+text, func() (bool, string) {
			out, _ := c.Run("cluster", "status")
			return strings.Contains(out, text) && strings.Contains(out, "99.0.0"), out
		})
	}
	finalize := []string{"cluster", "upgrade", "finalize", "--yes"}

	c.Sub("NotWhileANodeHasTheFormerRelease", func(t *testing.T) {
		restart(next, 1, 2)
		waitForUpgrade("in progress")
		mustFail(t, c, fmt.Sprintf("node 3 runs a release that supports feature level %d, not %d", fsm.FeatureLevel, fsm.FeatureLevel+1), finalize...)
	})
	c.Sub("NotWhileANodeIsDown", func(t *testing.T) {
		c.Stop(3)
		mustFail(t, c, "node 3 does not answer", finalize...)
		c.Node(3).Program = next
		c.Start(3)
	})
	c.Sub("NotByAnAuditor", func(t *testing.T) {
		waitForUpgrade("awaits finalize")
		c.MustRun("pki", "client", "--dir", c.Path("pki"), "--name", "eve", "--role", "auditor")
		mustFail(t, c, "is read-only", append(finalize, "--cert", c.Path("pki/client-eve.pem"), "--key", c.Path("pki/client-eve.key"))...)
	})
	c.Sub("TheFormerReleaseStartsAgainOnEveryNode", func(t *testing.T) {
		c.MustRun("tke", "auto-mk-rotate") // so that the new release has written the log, the store and the files of the units
		restart(former, c.All()...)
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
		restart(next, c.All()...)
	})
	c.Sub("Finalize", func(t *testing.T) {
		waitForUpgrade("awaits finalize")
		follower := c.Node(c.Leader()%3 + 1)
		for _, want := range []string{"The upgrade is final", "nothing was changed"} {
			if out := c.MustRun(append(finalize, "--address", follower.Address())...); !strings.Contains(out, want) {
				t.Errorf("the command should say %q:\n%s", want, out)
			}
		}
		if out := c.MustRun("audit", "show", follower.Path("data/audit"), "--output", "json"); !strings.Contains(out, nextLevel) {
			t.Errorf("the audit log has no entry about the upgrade:\n%s", out)
		}
	})
	c.Sub("ThenTheFormerReleaseRefusesToStart", func(t *testing.T) {
		// After a kill, only the log has the new level, and the store does not.
		for _, end := range []func(...uint32){c.Kill, c.Stop} {
			c.MustHaveEqualDigests()
			end(2)
			c.Node(2).Program = former
			c.StartWithoutWaiting(2)
			if code, log := c.WaitExit(2), c.Node(2).LogTail(3); code != command.ExitNeedsOperator || !strings.Contains(log, "the cluster was upgraded to a newer release") {
				t.Errorf("the node ended with %d:\n%s", code, log)
			}
			c.Node(2).Program = next
			c.Start(2)
		}
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
	c.Sub("AndCannotJoin", func(t *testing.T) {
		added := c.AddNode("operational")
		token, err := c.Admin(1).CreateToken(t.Context(), client.CreateTokenRequest{})
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.Admin(added).Join(t.Context(), fmt.Sprintf("localhost:%d", c.Node(1).Port+1), token.Secret)
		if err == nil || !strings.Contains(err.Error(), "the cluster is at "+nextLevel) {
			t.Errorf("a node with the former release should not join: %v", err)
		}
	})
}
