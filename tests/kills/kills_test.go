// Package kills_test kills nodes of a cluster in every state of a rotation. Afterwards the rotation
// must still complete, or the administrators must be able to cancel it. A cancelled rotation must
// leave every blob unchanged, and no key may be lost. `make test-kills` makes all kills, and
// `go test` only a few.
package kills_test

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var every = flag.Bool("every", level.IsLong(), "kill every role in every state. Without this flag the test makes only a few kills")

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(harness.Main(m))
}

// keyCount is the number of root keys. After the kills the test unwraps a data key with each.
const keyCount = 24

// Roles of the nodes that a test kills.
const (
	leader    = "raft leader"
	generator = "generator" // the recovery unit that generates the new master key
	owner     = "partition owner"
	verifier  = "verifier"
	allNodes  = "all nodes"
	follower  = "a follower"
)

// How a rotation ends after a kill.
const (
	complete  = "complete"
	cancelled = "cancelled"
)

// state is a state of a rotation in which the test kills nodes. The rotation stays in this state
// because some crypto units wait at a failpoint. In the state without a failpoint, the rotation
// waits for an approval.
type state struct {
	name      string
	failpoint string
	waiting   func(*harness.Cluster) []uint32 // returns the numbers of the units that wait at the failpoint
	roles     []string                        // roles that nodes have in this state
	short     map[string]string               // the only role that is killed without -every, by how the rotation ends
}

func secondUnit(c *harness.Cluster) []uint32 { return c.Operational()[1:2] }

// Partitions have owners and verifiers only when the rewrap has started.
var earlyRoles, lateRoles = []string{leader, generator, allNodes}, []string{leader, generator, owner, verifier, allNodes}

var states = []state{
	{client.StatePreparing, client.StatePreparing, secondUnit, earlyRoles, nil},
	{client.StateGenerating, client.StateGenerating, (*harness.Cluster).Recovery, earlyRoles, map[string]string{complete: generator}},
	{client.StateLoading, client.StateLoading, secondUnit, earlyRoles, map[string]string{cancelled: allNodes}},
	{client.StateCommitting, client.StateCommitting, secondUnit, earlyRoles, nil},
	{client.StateRewrapping, "rewrap", (*harness.Cluster).All, lateRoles, nil},
	{client.StateVerifying, "verify", (*harness.Cluster).All, lateRoles, map[string]string{complete: verifier}},
	{client.StateRewrapped, "", nil, lateRoles, map[string]string{cancelled: owner}},
	{client.StateActivating, client.StateActivating, secondUnit, lateRoles, map[string]string{complete: leader}},
	{client.StateCancelling, client.StateCancelling, secondUnit, lateRoles, nil},
}

// TestKills kills each role in each state of a rotation, and prints a line for each kill. It
// compares the blobs on all disks before and after the cancelled rotations of each state.
func TestKills(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t) // TestThrottledRotation, TestUnitsComeAndGo and TestHeldRotation kill nodes with the race detector
	c := harness.NewCluster(t, 3, 2)
	k := &killTest{c, c.MustCreateKeys(keyCount)}
	kills := 0
	for _, s := range states {
		for _, end := range []string{complete, cancelled} {
			roles := slices.DeleteFunc(slices.Clone(s.roles), func(role string) bool { return !*every && s.short[end] != role })
			if len(roles) == 0 || s.name == client.StateActivating && end == cancelled || s.name == client.StateCancelling && end == complete {
				continue
			}
			var before harness.BlobSummaries
			if end == cancelled {
				before = c.ReadBlobsFromDisks()
			}
			for _, role := range roles {
				c.Sub(fmt.Sprintf("%s/%s/%s", s.name, end, role), func(t *testing.T) { k.kill(t, role, s, end) })
				fmt.Printf("%-16s killed while %-12s: %s\n", role, s.name, end)
			}
			c.Sub(fmt.Sprintf("%s/%s/keys", s.name, end), func(t *testing.T) {
				if end == cancelled {
					if after := c.ReadBlobsFromDisks(); !maps.Equal(after, before) {
						t.Errorf("cancelled rotations should not change the blobs on the disks. They are %+v, and were %+v", after, before)
					}
				}
				k.keys.MustUnwrapAll()
				c.MustHaveEqualDigests()
			})
			kills += len(roles)
		}
	}
	fmt.Printf("%d kills, no key lost\n", kills)
}

type killTest struct {
	cluster *harness.Cluster
	keys    *harness.Keys
}

// kill starts a rotation, kills the nodes with a role in state s, and starts them again. Then it
// completes or cancels the rotation, depending on end.
func (k *killTest) kill(t *testing.T, role string, s state, end string) {
	last := k.cluster.Rotation()
	pattern := last.PatternAfter
	if last.State == client.StateCancelled {
		pattern = last.PatternBefore
	}
	var releases []func()
	if s.failpoint != "" {
		for _, n := range s.waiting(k.cluster) {
			releases = append(releases, k.cluster.BlockAtFailpoint(s.failpoint, n))
		}
	}
	cancel := func() { k.cluster.MustRun("tke", "rotation", "cancel", "--keynum", "1", "--yes", "--detach") }
	switch s.name {
	case client.StateRewrapped:
		k.cluster.StartRotation("--hold")
	case client.StateCancelling:
		k.cluster.StartRotation("--hold")
		k.cluster.WaitRotationState(client.StateRewrapped)
		cancel()
	default:
		k.cluster.StartRotation()
	}
	status := k.cluster.WaitRotationState(s.name)
	victims := k.find(t, role, status)
	k.waitForState(s.name, victims...) // a node that is behind the leader may still be in an earlier state
	k.cluster.Kill(victims...)
	for _, v := range victims {
		if rotation, _ := k.cluster.StateOnDisk(v).Rotation(); rotation.State.String() != s.name {
			t.Fatalf("node %d was killed too early: its rotation was in state %v, not %s", v, rotation.State, s.name)
		}
	}
	k.cluster.Start(victims...)
	k.waitForState(s.name, victims[0])

	if end == cancelled && s.name != client.StateCancelling {
		cancel()
	}
	for _, release := range releases {
		release()
	}
	if end == cancelled {
		k.cluster.WaitRotationState(client.StateCancelled)
		k.cluster.MustHaveMasterKey(pattern)
		return
	}
	if s.name == client.StateRewrapped {
		k.cluster.MustRun("tke", "rotation", "activate", "--keynum", "1")
	}
	after := k.cluster.WaitRotationState(client.StateComplete)
	if after.Keys.Verified != after.Keys.Total || after.Keys.Total < keyCount {
		t.Fatalf("the rotation verified %d of %d keys", after.Keys.Verified, after.Keys.Total)
	}
	k.cluster.MustHaveMasterKey(after.PatternAfter)
}

// waitForState waits until the replicated state of each node has the rotation in the state name.
func (k *killTest) waitForState(name string, nodes ...uint32) {
	for _, n := range nodes {
		k.cluster.WaitRotation(n, "the rotation to be "+name, func(now client.RotationStatus) bool { return now.State == name })
	}
}

// find returns the numbers of the nodes that have a role now. For the roles owner and verifier it
// waits until the first partition has one.
func (k *killTest) find(t *testing.T, role string, s client.RotationStatus) []uint32 {
	switch role {
	case leader:
		return []uint32{k.cluster.Leader()}
	case follower:
		return []uint32{k.cluster.Leader()%uint32(len(k.cluster.Nodes)) + 1}
	case generator:
		return []uint32{s.Order.Generator}
	case allNodes:
		return k.cluster.All()
	}
	var unit uint32
	status := k.cluster.WaitRotation(k.cluster.Leader(), "the first partition to have its "+role, func(s client.RotationStatus) bool {
		if len(s.Partitions.List) == 0 {
			return false
		}
		if unit = s.Partitions.List[0].Owner; role == verifier {
			unit = s.Partitions.List[0].Verifier
		}
		return unit != 0
	})
	if status.State != s.State {
		t.Fatalf("the rotation is already in state %s, so the node would be killed too late", status.State)
	}
	return []uint32{unit}
}

// TestKillsInCeremonies kills nodes while a rotation waits for custodians. Then the custodians must
// be able to continue, without loading again the key parts that crypto units have already received.
func TestKillsInCeremonies(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 3, 1)
	k := &killTest{c, c.MustCreateKeys(keyCount)}
	for _, step := range []struct {
		state, short string // short is the only role that is killed without -every
		reach        func(parts []string)
	}{
		{client.StateLoading, leader, func(parts []string) { c.MustLoadParts(parts[:1], "--parts", "2", "--part", "1", "--keynum", "1,2") }},
		{client.StateCommitting, follower, func(parts []string) { c.MustLoadParts(parts, "--keynum", "1,2") }},
		{client.StateRewrapped, allNodes, func(parts []string) {
			c.MustLoadParts(parts, "--keynum", "1,2")
			c.MustCommitMasterKey()
		}},
	} {
		for _, role := range []string{leader, follower, allNodes} {
			if !*every && role != step.short {
				continue
			}
			c.Sub(step.state+"/"+role, func(t *testing.T) {
				parts := c.MustAddParts(2)
				step.reach(parts)
				victims := k.find(t, role, c.WaitRotationState(step.state))
				c.Kill(victims...)
				c.Start(victims...)
				c.WaitRotationState(step.state)

				if step.state == client.StateLoading {
					c.MustLoadParts(parts[1:], "--part", "2", "--keynum", "2")
				}
				if step.state != client.StateRewrapped {
					c.MustCommitMasterKey()
				}
				c.MustRun("tke", "cryptounit-mk-rotate", "--keynum", "2", "--yes")
				c.MustHaveMasterKey(c.WaitRotationState(client.StateComplete).PatternAfter)
				k.keys.MustUnwrapAll()
				c.MustHaveEqualDigests()
			})
			fmt.Printf("%-16s killed while the rotation waited for custodians (%s): the custodians could continue\n", role, step.state)
		}
	}
}
