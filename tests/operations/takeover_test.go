package operations_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
	"tumbler/tests/harness"
)

// newTwoSites returns a cluster with the nodes 1, 2 and 4 at site a, and 3 and 5 at site b. Nodes 4
// and 5 are recovery nodes.
func newTwoSites(t *testing.T) *harness.Cluster {
	t.Helper()
	return newAtSites(t, "aabab")
}

// newAtSites returns a cluster with a node for each letter. The last two are recovery nodes.
func newAtSites(t *testing.T, sites string) *harness.Cluster {
	t.Helper()
	return harness.NewCluster(t, len(sites)-2, 2, func(c *harness.Cluster) {
		for i, site := range sites {
			name := fmt.Sprintf("node-%d/node.yaml", i+1)
			c.ReplaceFile(name, fmt.Sprintf("%s\nsite: %c\n", c.ReadFile(name), site))
		}
	})
}

func takeOver(flags ...string) []string {
	return append(strings.Fields("cluster takeover --site b --others-are-off --yes"), flags...)
}

// startWithoutMajority starts nodes that cannot become ready.
func startWithoutMajority(c *harness.Cluster, numbers ...uint32) {
	for _, n := range numbers {
		c.StartWithoutWaiting(n)
		c.WaitFor("the node to answer", func() (bool, string) { return c.Node(n).Healthy("/healthz"), "it does not" })
	}
}

func TestASiteTakesOverFromItsNewestNodeInARotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newTwoSites(t)
	c.MustRun("cluster", "sites", "set", "--second-site", "required")
	keys := c.MustCreateKeys(3)
	c.MustRun("kms", "key", "create", "--name", "leaked", "--alias", "leaked")
	c.StartRotation("--hold", "--policy", "online")
	c.WaitRotationState(client.StateRewrapped)
	require.NoError(t, os.CopyFS(c.Path("other-workstation"), os.DirFS(c.WorkstationDir())))
	c.Stop(3)
	require.NoError(t, keys.Add("only-on-node-5"))
	c.MustRun("kms", "key", "disable", "leaked")
	c.Kill(1, 2, 4)

	mustNotTake(t, c, "node 3 of the site does not answer", takeOver()...)
	startWithoutMajority(c, 3)
	mustNotTake(t, c, "give --others-are-off", "cluster", "takeover", "--site", "b", "--yes")
	file := c.Path("takeover.order")
	_, shown, _ := strings.Cut(c.MustRun(takeOver("--order", file, "--keynum", "Alice")...), "Submit until:")
	require.Contains(t, shown, "can be submitted until "+strings.Fields(shown)[0], "Alice sees the expiry that she signs")
	mustNotTake(t, c, "1 of 2 signatures", "tke", "order", "submit", file)
	sign := []string{"tke", "order", "sign", file, "--keynum", "Bob", "--yes"}
	mustNotTake(t, c, "give --others-are-off", sign...)
	require.Contains(t, c.MustRun(append(sign, "--others-are-off")...), "let one site take over")
	require.Contains(t, c.MustRun("tke", "order", "submit", file), "from node 5")
	require.Contains(t, c.MustRun("tke", "order", "submit", file), "incarnation 2")

	keys.MustUnwrapAll()
	mustNotTake(t, c, "KEY_ACTION_INVALID_STATE_ERR", "kms", "key", "wrap", "leaked", "--random", "--plaintext-out", c.Path("data.key"))
	require.Contains(t, c.MustRun("tke", "auto-mk-rotate", "--yes", "--files", c.Path("other-workstation")), "site b has taken over")
	keys.MustUnwrapAll()
	require.Equal(t, 2, strings.Count(c.MustRun("tke", "retired-key", "list", "--output", "json"), `"since"`), "the committed key, and the replaced one")
	status, err := c.Admin(3).Status(t.Context())
	require.NoError(t, err)
	require.Contains(t, strings.Join(status.Warnings, "\n"), filepath.Join(c.Node(5).DataDir(), "before-takeover-2"))
	require.Contains(t, c.MustRun("audit", "show", "--cluster", "--action", "takeover.apply"), "takeover.apply")
	c.MustRun("audit", "verify", filepath.Join(c.Node(3).DataDir(), "audit"), "--open", "--fingerprint", status.Node.Fingerprint)
	c.MustRun("cluster", "backup", "save", "--data-dir", filepath.Join(c.Node(5).DataDir(), "before-takeover-2"), c.Path("kept.tumbler"))
}

func TestASiteThatWasCutOffStopsAfterATakeoverAndIsRescued(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newTwoSites(t)
	keys, abandoned := c.MustCreateKeys(2), c.Path("abandoned.order")
	mustNotTake(t, c, "needs no takeover", takeOver()...)
	c.Kill(1, 2, 4)
	c.MustRun(takeOver("--order", abandoned, "--keynum", "Alice,Bob")...)
	c.Start(1, 2, 4)
	c.WaitReady()
	mustNotTake(t, c, "its cluster works", "tke", "order", "submit", abandoned)
	c.MustHaveEqualDigests()

	c.Stop(3, 5)
	meanwhile := c.MustCreateKeys(2)
	c.Kill(2)
	c.Pause(1, 4)
	startWithoutMajority(c, 3, 5)
	mustNotTake(t, c, "has gone on since the order was made", "tke", "order", "submit", abandoned)
	c.MustRun(takeOver()...)
	keys.MustUnwrapAll()

	c.Stop(3, 5)
	c.Start(3, 5)
	c.MayEnd(1, 4)
	c.Resume(1, 4)
	c.StartWithoutWaiting(2)
	for _, n := range []uint32{1, 2, 4} {
		c.MustExitWithMessage(n, "another site has taken over")
	}
	c.Stop(3, 5) // now only its own disk can stop an old node
	c.StartWithoutWaiting(1)
	c.MustExitWithMessage(1, "tumbler cluster backup take-keys")
	c.Start(3, 5)

	c.MustRun("cluster", "backup", "save", "--config", c.Node(1).Path("node.yaml"), c.Path("old.tumbler"))
	c.MustRun(takeKeysFrom(c.Path("old.tumbler"), "--yes")...)
	c.ReplaceNode(1)
	c.JoinWithoutWaiting(1)
	c.WaitForSuccess("tke", "enroll", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	meanwhile.MustUnwrapAll()
}

func TestATakeoverAfterACutoverSurvivesACrashAtEachStep(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newTwoSites(t)
	keys := c.MustCreateKeys(3)
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.Stop(3) // its unit stays behind
	c.MustRun("tke", "rotation", "activate", "--keynum", "1", "--order", c.Path("activate.order"))
	c.MustRun("tke", "order", "submit", c.Path("activate.order"))
	c.WaitRotation(5, "the cutover", func(s client.RotationStatus) bool { return s.State == client.StateActivating })
	c.Kill(1, 2, 4)
	startWithoutMajority(c, 3)

	// Each node dies at one of its points after the other.
	leave := strings.Fields("after-takeover-file after-takeover-unit-copy after-takeover-move after-takeover-move after-takeover-file after-takeover-file")
	points := map[uint32][]string{
		3: slices.Concat(leave, strings.Fields("after-takeover-file after-join-plan after-takeover-removal")),
		5: slices.Concat(leave, strings.Fields("takeover-restore after-takeover-log after-takeover-file after-takeover-removal "+
			"after-takeover-move after-takeover-join-plan after-takeover-file after-takeover-removal")),
	}
	arm := func(n uint32) {
		if c.MayEnd(n); len(points[n]) > 0 {
			c.ReplaceFile(fmt.Sprintf("node-%d/points/%s", n, points[n][0]), "kill 1")
		}
	}
	restartUntil := func(what string, holds func() bool) {
		c.WaitFor(what, func() (bool, string) {
			for n := range points {
				if !c.Node(n).Running() {
					require.False(t, c.Node(n).ExitState().Exited(), c.Node(n).LogTail(5))
					points[n] = points[n][1:]
					arm(n)
					c.StartWithoutWaiting(n)
				}
			}
			return holds(), fmt.Sprint("left: ", points)
		})
	}
	arm(3)
	arm(5)
	mustNotTake(t, c, "The takeover is not finished", takeOver()...)
	restartUntil("node 3 to leave", func() bool { return len(points[3]) == 3 && c.Node(3).Healthy("/healthz") })
	mustNotTake(t, c, "Continuing with order", "cluster", "takeover", "--site", "b")
	restartUntil("the new cluster", func() bool { return len(points[3])+len(points[5]) == 0 && c.Ready(3) && c.Ready(5) })
	keys.MustUnwrapAll()
	c.WaitForOutput(`"reconciled": true`, "cluster", "status", "--output", "json")
	c.MustRun("cluster", "digest")
}

func TestATakeoverIsRepeatedWithoutANodeThatFails(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newTwoSites(t)
	keys := c.MustCreateKeys(2)
	c.MustRun("pki", "client", "--dir", c.Path("pki"), "--name", "dave")
	c.MustRun("pki", "revoke", "dave", "--dir", c.Path("pki"), "--yes")
	c.MustHaveEqualDigests()
	c.Kill(1, 2, 4)
	c.ReplaceFile("node-5/points/after-takeover-file", "kill 1")
	mustNotTake(t, c, "The takeover is not finished", takeOver()...)
	c.WaitFor("node 3 to wait", func() (bool, string) {
		s, err := c.Admin(3).TakeoverStatus(t.Context())
		return strings.Contains(s.Progress, "waiting for node 5"), fmt.Sprint(s.Progress, err)
	})
	mustNotTake(t, c, "Either it is revoked", takeOver("--cert", c.Path("pki/client-dave.pem"), "--key", c.Path("pki/client-dave.key"))...)
	mustNotTake(t, c, "node 5 of the site does not answer", takeOver()...)
	require.Contains(t, c.MustRun(takeOver("--without", "5")...), "5: changes that only they have confirmed are LOST")
	keys.MustUnwrapAll()
	c.StartWithoutWaiting(5)
	c.MustExitWithMessage(5, "before-takeover-2")
}

// takeOverUntil lets a takeover run until the last node of the site dies at a failpoint.
func takeOverUntil(t *testing.T, c *harness.Cluster, last uint32, point string) {
	t.Helper()
	hasDied := func() (bool, string) { return !c.Node(last).Running(), "it runs" }
	c.MayEnd(last)
	c.ReplaceFile(fmt.Sprintf("node-%d/points/after-takeover-file", last), "kill 1")
	mustNotTake(t, c, "The takeover is not finished", takeOver()...)
	c.WaitFor("the node to die with the order", hasDied)
	c.ReplaceFile(fmt.Sprintf("node-%d/points/%s", last, point), "kill 1")
	c.StartWithoutWaiting(last)
	c.MayEnd(last)
	c.WaitFor("the node to die at "+point, hasDied)
}

func TestASecondTakeoverIncludesANodeThatHadNotJoined(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newAtSites(t, "aabbab")
	keys := c.MustCreateKeys(2)
	c.Stop(6)
	require.NoError(t, keys.Add("not-on-node-6"))
	c.Kill(1, 2, 5)
	startWithoutMajority(c, 6)
	takeOverUntil(t, c, 6, "before-join-plan")
	waitForTakeover := func(n uint32, holds func(client.TakeoverStatus) bool) {
		c.WaitFor("the next step of the takeover", func() (bool, string) {
			s, err := c.Admin(n).TakeoverStatus(t.Context())
			return err == nil && holds(s), fmt.Sprint(s.Progress, err)
		})
	}
	for _, n := range []uint32{3, 4} {
		waitForTakeover(n, func(s client.TakeoverStatus) bool { return s.Done != nil && s.Progress == "" })
	}
	c.Kill(3)
	waitForTakeover(4, func(s client.TakeoverStatus) bool { return s.Leader == 0 })
	startWithoutMajority(c, 6)
	waitForTakeover(6, func(s client.TakeoverStatus) bool { return s.Draft != nil })
	require.Contains(t, c.MustRun(takeOver("--without", "3")...), "incarnation 3")
	keys.MustUnwrapAll()
	c.MustRun("tke", "auto-mk-rotate", "--yes")
	for _, n := range []uint32{1, 3} {
		c.StartWithoutWaiting(n)
		c.MustExitWithMessage(n, "another site has taken over")
	}
}

func TestATakeoverThatLosesItsCutoverIsRestoredFromTheOldFiles(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newTwoSites(t)
	keys := c.MustCreateKeys(2)
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.Stop(3)
	c.MustRun("tke", "rotation", "activate", "--keynum", "1", "--order", c.Path("activate.order"))
	c.MustRun("tke", "order", "submit", c.Path("activate.order"))
	c.WaitRotation(5, "the cutover", func(s client.RotationStatus) bool { return s.State == client.StateActivating })
	c.Kill(1, 2, 4)
	startWithoutMajority(c, 3)
	takeOverUntil(t, c, 5, "takeover-restore")
	mustNotTake(t, c, "--unit-file before-takeover-N/unit/unit.sealed", takeOver("--without", "5")...)

	c.Stop(3)
	require.NoError(t, os.Rename(c.Node(3).DataDir(), c.Path("kept")))
	c.MustRun("cluster", "backup", "save", "--data-dir", c.Path("kept/before-takeover-2"), c.Path("kept.tumbler"))
	c.MustRun("cluster", "backup", "restore", c.Path("kept.tumbler"), "--config", c.Node(3).Path("node.yaml"), "--lost", "--yes",
		"--unit-file", c.Path("kept/before-takeover-2/unit/unit.sealed"))
	c.Start(3)
	keys.MustUnwrapAll()
}

func TestATakeoverBearsAMovedKeyAndHarmlessDamageAndIsBackedUp(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newAtSites(t, "baa")
	keys := c.MustCreateKeys(2)
	c.Stop(1)
	config := fmt.Sprintf("%s\nbackup: {every: 24h, keep: 1, to: %q}\n", c.ReadFile("node-1/node.yaml"), c.Path("backups"))
	c.ReplaceFile("node-1/node.yaml", config)
	c.Start(1)
	waitForOneBackup := func(incarnation int) {
		c.WaitFor("a backup, and none of another incarnation", func() (bool, string) {
			list := c.MustRun("cluster", "backup", "list", "--output", "json")
			count := strings.Count(list, fmt.Sprintf(`"incarnation": %d`, incarnation))
			return count > 0 && count == strings.Count(list, `"incarnation"`), list
		})
	}
	waitForOneBackup(1)
	c.Kill(2, 3)
	require.NoError(t, os.Rename(c.Node(1).Path("sealing.key"), c.Node(1).Path("moved.key")))
	mustNotTake(t, c, "could not start again", takeOver()...)
	c.ReplaceFile("node-1/node.yaml", strings.ReplaceAll(config, "sealing.key", "moved.key"))
	setAside := filepath.Join(c.Node(1).DataDir(), "raft", "set-aside")
	require.NoError(t, os.RemoveAll(setAside))
	require.NoError(t, os.WriteFile(setAside, nil, 0o600))
	require.Contains(t, c.MustRun(takeOver()...), "node 1 has damaged files")
	keys.MustUnwrapAll()
	waitForOneBackup(2)
}

func TestANodeThatMissedTheSitePolicyCannotChangeItsSite(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := newAtSites(t, "aab")
	c.Stop(2)
	c.WaitForSuccess("cluster", "sites", "set", "--second-site", "required")
	c.ReplaceFile("node-2/node.yaml", strings.Replace(c.ReadFile("node-2/node.yaml"), "site: a", "site: aa", 1))
	c.StartWithoutWaiting(2)
	c.MustExitWithMessage(2, "the cluster counts on node 2")
}

func TestHeldBlobsAndABucketOutlastATakeoverInARotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c, service := newAtSites(t, "baaab"), s3server.Start(t).Direct
	c.Stop(5)
	c.ReplaceFile("node-5/node.yaml", c.ReadFile("node-5/node.yaml")+scheduleWithBucket(time.Second, service))
	c.Start(5)
	c.MustRun("cluster", "sites", "set", "--second-site", "required")
	keys, held := c.MustCreateKeys(2), mustGenerateHeldKey(t, c)
	waitForUnsaved(t, c, 0, 0)
	c.StartRotation("--hold", "--policy", "online")
	c.WaitRotationState(client.StateRewrapped)
	moved, want := mustRewrapHeldKey(t, c, held), encryptWithHeldKey(t, c, held)
	c.Kill(2, 3, 4)
	c.MustRun(takeOver()...)
	require.Equal(t, want, encryptWithHeldKey(t, c, held))
	require.Equal(t, want, encryptWithHeldKey(t, c, moved))
	for _, name := range []string{"first", "second"} { // the second is in an increment
		require.NoError(t, keys.Add(name))
		waitForUnsaved(t, c, 0, 0)
	}

	c.Kill(1, 5)
	restored := c.NewDrill(t)
	c.MustRun(append([]string{"cluster", "backup", "restore", "s3://backups/test/one/", "--lost", "--yes",
		"--config", restored.Node(5).Path("node.yaml"), "--sealing-key", c.Node(5).Path("sealing.key")}, flagsOf(service)...)...)
	startRestored(restored, 5)
	keys.In(restored).MustUnwrapAll()
	require.Equal(t, want, encryptWithHeldKey(t, restored, moved))
}
