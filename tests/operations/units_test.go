package operations_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// removedMessage is what a node logs before it exits because its crypto unit was removed.
const removedMessage = "crypto unit was removed from its instance"

// TestUnitsComeAndGo removes and adds crypto units with their nodes, while nodes are lost and
// killed. No key may be lost.
func TestUnitsComeAndGo(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 3, 2)
	keys := c.MustCreateKeys(60)

	c.Sub("RecoveryUnitIsLost", func(t *testing.T) {
		c.Kill(5)
		mustFail(t, c, "on node 5: the node does not answer", "tke", "auto-mk-rotate")
		c.MustRun("tke", "unenroll", "--units", "5", "--yes")
		c.StartWithoutWaiting(5) // the node was not running when it was removed, so the other nodes must tell it
		c.MustExitWithMessage(5, removedMessage)
		c.MustRun("tke", "auto-mk-rotate") // the removed crypto unit must not get the new master key

		c.ReplaceNode(5)
		c.JoinWithoutWaiting(5)
		mustFail(t, c, "add it first (`tumbler tke enroll`)", "tke", "auto-recover", "--units", "5")
		c.MustRun("tke", "enroll", "--units", "5", "--yes")
		mustFail(t, c, "`tumbler tke auto-recover` gives the master key", "tke", "auto-mk-rotate")
		mustRecover(t, c)
		mustRotate(t, c, keys)
	})
	c.Sub("LeaderDiesWhileItRemoves", func(t *testing.T) {
		added := c.AddNode("operational")
		c.JoinWithoutWaiting(added)
		c.MustRun("tke", "enroll", "--yes")
		mustRecover(t, c)
		keys.MustUnwrapAll() // also uses the new node

		c.TransferLeadership(1)
		release := c.BlockAtFailpoint("remove-member", 1) // the cluster has accepted the order, but has not changed the membership yet
		ended := runInBackground(c, "tke", "unenroll", "--units", fmt.Sprint(added), "--yes")
		c.WaitFor("the removed node to stop serving", func() (bool, string) {
			status, err := c.Admin(added).Status(t.Context())
			return strings.Contains(status.Node.NotReady, "has removed the crypto unit"), fmt.Sprint(status.Node.NotReady, err)
		})
		if !isMember(t, c, added) {
			t.Fatal("the node should still be a member while the leader is blocked")
		}
		c.Kill(1)
		release()
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		c.MustExitWithMessage(added, removedMessage)
		c.Start(1)
		if isMember(t, c, added) {
			t.Errorf("node %d is still a member", added)
		}
		c.ForgetNode(added)
		mustRotate(t, c, keys)
	})
	c.Sub("LeaderIsRemovedAndReplaced", func(t *testing.T) {
		c.TransferLeadership(3)
		c.MustRun("tke", "unenroll", "--units", "3", "--yes")
		c.MustExitWithMessage(3, removedMessage)
		keys.MustUnwrapAll()
		c.ReplaceNode(3)
		c.JoinWithoutWaiting(3)
		c.MustRun("tke", "enroll", "--units", "3", "--yes")

		// Kill the unit that sends the master key and the unit that receives it. A second command
		// must then continue the same recovery, without new signatures.
		release := c.BlockAtFailpoint("loading", 3)
		c.MustRun("tke", "auto-recover", "--detach")
		c.WaitFor("the transfer to start", func() (bool, string) {
			state := c.Rotation().State
			return state == client.StateLoading, state
		})
		c.Kill(3, 4)
		if out := c.MustRun("tke", "auto-recover", "--detach"); !strings.Contains(out, "A recovery is already in progress (order") {
			t.Errorf("the second command should say that a recovery is already in progress:\n%s", out)
		}
		release()
		c.StartWithoutWaiting(3)
		c.Start(4)
		mustRecover(t, c)
		mustRotate(t, c, keys)
	})
	c.Sub("NoMajority", func(t *testing.T) {
		c.Kill(4, 5)
		mustFail(t, c, "only 2 of the remaining 4 members answer", "tke", "unenroll", "--units", "3", "--yes")
		c.Kill(2)
		mustFail(t, c, "start the nodes that are down, since more than half must run", "cluster", "digest") // it must not wait for a leader
	})
}

// mustFail runs a tumbler command. It fails the test unless the command fails and prints message.
func mustFail(t *testing.T, c *harness.Cluster, message string, args ...string) {
	t.Helper()
	if out, err := c.Run(args...); err == nil || !strings.Contains(out, message) {
		t.Fatalf("tumbler %s should fail with %q: %v\n%s", strings.Join(args, " "), message, err, out)
	}
}

// runInBackground starts a tumbler command, and returns at once. The channel gets the command's
// error when the command has ended.
func runInBackground(c *harness.Cluster, args ...string) <-chan error {
	ended := make(chan error, 1)
	go func() {
		out, err := c.Run(args...)
		if err != nil {
			err = fmt.Errorf("%w: %s", err, out)
		}
		ended <- err
	}()
	return ended
}

func isMember(t *testing.T, c *harness.Cluster, number uint32) bool {
	t.Helper()
	members, err := c.Admin().Members(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return slices.ContainsFunc(members.Members, func(m client.Member) bool { return m.Number == number })
}

// mustRecover gives the master key to all crypto units that lack it. Afterwards all nodes must
// serve clients, the receipt must be valid, and a second command must have nothing to do.
func mustRecover(t *testing.T, c *harness.Cluster) {
	t.Helper()
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	if receipt := c.MustVerifyReceipt(); !strings.Contains(receipt, "(recover)") {
		t.Errorf("the receipt should say that the order was a recovery:\n%s", receipt)
	}
	if out := c.MustRun("tke", "auto-recover"); !strings.Contains(out, "there is nothing to recover") {
		t.Errorf("after the recovery the same command should have nothing to do:\n%s", out)
	}
}

// mustRotate rotates the master key with all crypto units, and checks the result.
func mustRotate(t *testing.T, c *harness.Cluster, keys *harness.Keys) {
	t.Helper()
	c.StartRotation("--hold")
	c.MustCompleteRotation(keys)
}

// TestUnitsAreZeroizedInARotation zeroizes a crypto unit right before the cutover, and in a second
// rotation right after it. The cluster must fence the unit, and lose no key. When the unit is
// enrolled again, it must get the new master key.
func TestUnitsAreZeroizedInARotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	// The fence timeout is long, so that the cluster does not fence another unit only because the
	// machine is busy.
	c := harness.NewCluster(t, 2, 1, harness.Timeouts(8*time.Second, 30*time.Second))
	keys := c.MustCreateKeys(20)
	const victim = 2
	c.TransferLeadership(1)

	c.Sub("BeforeTheCutover", func(t *testing.T) {
		c.StartRotation("--hold")
		c.WaitRotationState(client.StateRewrapped)
		c.MustRun("tke", "cryptounit-zeroize", "--units", fmt.Sprint(victim), "--yes")
		c.MustRun("tke", "rotation", "activate", "--keynum", "1")
		mustBeFenced(t, c, victim)
		mustReenroll(t, c, victim, keys)
	})
	c.Sub("AfterTheCutover", func(t *testing.T) {
		release := c.BlockAtFailpoint("activating", victim)
		c.StartRotation("--hold")
		c.WaitRotationState(client.StateRewrapped)
		activated := runInBackground(c, "tke", "rotation", "activate", "--keynum", "1")
		pattern := c.WaitRotationState(client.StateActivating, client.StateComplete).PatternAfter
		c.WaitFor("another unit to activate the new master key", func() (bool, string) {
			held := holders(t, c, pattern)
			return len(held) > 0, fmt.Sprint(held)
		})
		c.MustRun("tke", "cryptounit-zeroize", "--units", fmt.Sprint(victim), "--yes")
		release()
		if err := <-activated; err != nil {
			t.Error(err)
		}
		mustBeFenced(t, c, victim)
		mustReenroll(t, c, victim, keys)
	})
}

// holders returns the numbers of the crypto units that have the master key with this verification
// pattern in their current register.
func holders(t *testing.T, c *harness.Cluster, pattern string) (numbers []uint32) {
	t.Helper()
	units, err := c.Admin().Units(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, u := range units.Units {
		if u.Registers.Current.State == masterkey.CurrentRegisterValid.String() && u.Registers.Current.Pattern == pattern {
			numbers = append(numbers, u.Number)
		}
	}
	return numbers
}

// mustBeFenced checks that the rotation completes with the unit victim fenced, and that all other
// units have the new master key.
func mustBeFenced(t *testing.T, c *harness.Cluster, victim uint32) {
	t.Helper()
	status := c.WaitRotationState(client.StateComplete)
	if held := holders(t, c, status.PatternAfter); len(held) != len(c.Nodes)-1 {
		t.Errorf("all units except one should have the new master key, but only units %v have it", held)
	}
	if !slices.Equal(status.Fenced, []uint32{victim}) {
		t.Errorf("only the zeroized unit should be fenced, but units %v are", status.Fenced)
	}
}

// mustReenroll removes a zeroized crypto unit from the instance, and adds it again.
func mustReenroll(t *testing.T, c *harness.Cluster, number uint32, keys *harness.Keys) {
	t.Helper()
	c.MustRun("tke", "unenroll", "--units", fmt.Sprint(number), "--yes")
	c.MustExitWithMessage(number, removedMessage)
	c.StartWithUnitOnly(number)
	c.JoinWithoutWaiting(number)
	c.MustRun("tke", "enroll", "--units", fmt.Sprint(number), "--yes")
	mustRecover(t, c)
	keys.MustUnwrapAll()
	mustRotate(t, c, keys)
}

// unitFile is the encrypted file of crypto unit 2, below the directory of the cluster.
const unitFile = "node-2/data/unit/unit.sealed"

// TestAUnitIsRolledBack replaces the file of a crypto unit by an older copy. The node must stop.
// After a quorum has zeroized the unit, it can join the cluster again as a new unit.
func TestAUnitIsRolledBack(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(20)
	older := c.ReadFile(unitFile)

	mustRotate(t, c, keys)

	c.Sub("ItsNodeEnds", func(t *testing.T) {
		c.Stop(2)
		newer := c.ReadFile(unitFile)
		c.ReplaceFile(unitFile, older)
		c.StartWithoutWaiting(2)
		c.MustExitWithMessage(2, "was rolled back")
		c.ReplaceFile(unitFile, newer)
		c.Start(2)
		keys.MustUnwrapAll()
	})
	c.Sub("ItJoinsAgain", func(t *testing.T) {
		c.Stop(2)
		c.ReplaceFile(unitFile, older)
		c.Node(2).Flags = []string{"--maintenance"}
		c.StartWithoutWaiting(2)
		c.WaitFor("node 2 to be in maintenance mode", func() (bool, string) {
			status, err := c.Admin(2).Status(t.Context())
			return err == nil && strings.Contains(status.Node.NotReady, "maintenance mode"), fmt.Sprint(err)
		})
		out := c.MustRun("tke", "cryptounit-zeroize", "--units", "2", "--yes", "--output", "json")
		var zeroized struct {
			Units []struct{ Former_identity, Identity string }
		}
		if err := json.Unmarshal([]byte(out), &zeroized); err != nil || len(zeroized.Units) != 1 {
			t.Fatalf("the output should have one zeroized unit: %v\n%s", err, out)
		}
		if out := c.MustRun("tke", "cryptounit-zeroize", "--units", "2", "--yes"); !strings.Contains(out, "were zeroized before") {
			t.Errorf("the second command should say that the unit was already zeroized:\n%s", out)
		}
		c.MustRun("tke", "unenroll", "--units", "2", "--yes")
		c.MustExitWithMessage(2, removedMessage)

		c.Node(2).Flags = nil
		c.StartWithUnitOnly(2)
		c.JoinWithoutWaiting(2)
		if out := c.MustRun("tke", "enroll", "--units", "2", "--yes"); !strings.Contains(out, zeroized.Units[0].Identity) {
			t.Errorf("the command should enroll the unit with the new identity %s:\n%s", zeroized.Units[0].Identity, out)
		}
		mustRecover(t, c)
		keys.MustUnwrapAll()
	})
}

// TestCurrentRegisterIsClearedAndRecovered orders a crypto unit to clear its current register, and
// kills its node before the unit can do so. After the restart the unit must clear the register, and
// can then get the master key again.
func TestCurrentRegisterIsClearedAndRecovered(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(20)
	c.TransferLeadership(1)

	const victim = 2
	release := c.BlockAtFailpoint("clear-current", victim)
	ended := runInBackground(c, "tke", "cryptounit-mk-clrcur", "--units", fmt.Sprint(victim), "--yes")
	c.WaitFor("the cluster to accept the order", func() (bool, string) {
		log, err := c.Admin().Log(t.Context(), 0, 1000)
		return slices.ContainsFunc(log.Entries, func(e client.LogEntry) bool { return e.Kind == "ClearCurrent" }), fmt.Sprint(err)
	})
	// No rotation can start before the unit has cleared its register.
	mustFail(t, c, fmt.Sprintf("crypto unit %d", victim), "tke", "auto-mk-rotate", "--detach", "--address", c.Node(1).Address())
	c.Kill(victim)
	release()
	c.StartWithoutWaiting(victim) // it does not serve without the master key
	if err := <-ended; err != nil {
		t.Logf("the command may fail, because its node was killed: %v", err)
	}
	c.WaitFor("the register to be empty", func() (bool, string) {
		units, err := c.Admin().Units(t.Context())
		return err == nil && units.Units[victim-1].Error == "" && units.Units[victim-1].Registers.Current.State == client.RegisterEmpty, fmt.Sprintf("%+v %v", units, err)
	})
	c.WaitFor("the cluster to have the unit's new report", func() (bool, string) {
		status, err := c.Admin(victim).Status(t.Context())
		return err == nil && status.Node.Reconciled, fmt.Sprintf("%+v %v", status.Node, err)
	})
	mustRecover(t, c)
	keys.MustUnwrapAll()
	c.MustHaveEqualDigests()
}
