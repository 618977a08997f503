// Package cluster_test tests rotations while nodes are killed and while clients use keys. Each node
// is a process. Run it with `go test ./tests/cluster`.
package cluster_test

import (
	"maps"
	"os"
	"slices"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// TestARotationSurvivesAKilledLeader kills the leader before any key is rewrapped. The other nodes
// must rewrap all keys without it.
func TestARotationSurvivesAKilledLeader(t *testing.T) {
	t.Parallel()
	c := harness.NewCluster(t, 3, 1)
	keys := c.MustCreateKeys(50)
	var releases []func()
	for _, number := range c.All() {
		releases = append(releases, c.BlockAtFailpoint("rewrap", number))
	}
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapping)
	leader := c.Leader()
	c.Kill(leader)
	for _, release := range releases {
		release()
	}
	c.WaitRotationState(client.StateRewrapped)
	keys.MustUnwrapAll()
	c.Start(leader)
	c.MustCompleteRotation(keys)
}

// manyKeys is the number of keys that make three partitions, one for each operational unit.
const manyKeys = 2100

// startPartialRewrap starts a rotation, and pauses the node of one partition owner before this
// owner has rewrapped any key. It returns when other owners have rewrapped some keys.
func startPartialRewrap(t *testing.T, c *harness.Cluster, leader, owner uint32) client.RotationStatus {
	t.Helper()
	c.TransferLeadership(leader)
	release := c.BlockAtFailpoint("rewrap", owner)
	defer release()
	c.StartRotation("--hold")
	status := c.WaitRotation(leader, "the other owners to rewrap some keys", func(s client.RotationStatus) bool {
		return s.State == client.StateRewrapped || harness.PartlyRewrapped(s)
	})
	if status.State == client.StateRewrapped {
		t.Fatalf("the keys of crypto unit %d were rewrapped although it was blocked", owner)
	}
	for _, n := range c.All() { // the leader has needed only a majority so far
		c.WaitRotation(n, "the rewrap to begin", func(s client.RotationStatus) bool { return s.State == client.StateRewrapping })
	}
	c.Pause(owner)
	return status
}

// TestInterruptedRewrap kills nodes when some keys are rewrapped and some are not, and starts them
// again. The rotation must complete, and no key may be lost. If a rotation is cancelled in this
// state, it must change nothing.
func TestInterruptedRewrap(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	// The lease is long, because on a busy machine it can take long until a node is killed. Until
	// then no other unit may take over the partitions of the paused owner.
	c := harness.NewCluster(t, 3, 2, harness.Timeouts(45*time.Second, 15*time.Minute))
	keys := c.MustImportKeys(manyKeys)
	for _, test := range []struct {
		name    string
		paused  uint32
		victims func(client.RotationStatus) []uint32
	}{
		{"Leader", 2, func(client.RotationStatus) []uint32 { return []uint32{1} }},
		{"Generator", 2, func(s client.RotationStatus) []uint32 { return []uint32{s.Order.Generator} }},
		{"Owner", 3, func(client.RotationStatus) []uint32 { return []uint32{3} }}, // other units take over the partition of node 3
		{"All", 2, func(client.RotationStatus) []uint32 { return c.All() }},
	} {
		c.Sub(test.name, func(t *testing.T) {
			victims := test.victims(startPartialRewrap(t, c, 1, test.paused))
			c.Kill(victims...)
			for _, n := range victims {
				rotation, _ := c.StateOnDisk(n).Rotation()
				if done, all := rotation.Rewrapped.Total(), rotation.Rewrap.KeyCounts.Total(); rotation.State != fsm.StateRewrapping || done >= all {
					t.Fatalf("node %d should be killed during the rewrap, but its rotation was in state %s, with %d of %d keys rewrapped", n, rotation.State, done, all)
				}
			}
			if !slices.Contains(victims, test.paused) {
				c.Resume(test.paused)
			}
			if len(victims) == 1 { // the rewrap must complete without the killed node. Only the activation needs it
				c.WaitRotationState(client.StateRewrapped)
			}
			c.Start(victims...)
			c.MustCompleteRotation(keys)
		})
	}
	c.Sub("Cancelled", func(t *testing.T) {
		before, pattern := c.ReadBlobsFromDisks(), c.Rotation().PatternAfter
		startPartialRewrap(t, c, 1, 2)
		c.Resume(2)
		c.MustCancelRotation()
		c.MustHaveMasterKey(pattern)
		if after := c.ReadBlobsFromDisks(); !maps.Equal(after, before) || before[1] != before[2] || before[1].Count < manyKeys {
			t.Errorf("the cancelled rotation should not change the blobs on the disks. They were %+v, and are %+v", before, after)
		}
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
}

// TestHeldRotation checks what clients can do while a rotation waits for an approval, with the
// policies restricted and online. The rotation must still wait after all nodes have restarted.
func TestHeldRotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 3, 2)
	keys := c.MustCreateKeys(60)
	mustServe := func(t *testing.T) {
		t.Helper()
		keys.MustUnwrapAll()
		if _, err := c.KMS().Wrap(t.Context(), keys.ID(0), []byte("another data key")); err != nil {
			t.Errorf("wrapping data during the rotation: %v", err)
		}
		if listed, err := c.KMS().List(t.Context(), client.ListOptions{Limit: 1000}); err != nil || len(listed) < keys.Len() {
			t.Errorf("listing keys during the rotation returns %d keys, %v", len(listed), err)
		}
	}
	mustRejectNewKeys := func(t *testing.T) {
		t.Helper()
		for _, payload := range [][]byte{nil, make([]byte, 32)} {
			if _, err := c.KMS().Create(t.Context(), client.CreateKeyRequest{Name: "rejected", Payload: payload}); !client.HasReason(err, "MASTER_KEY_ROTATION_IN_PROGRESS") {
				t.Errorf("the restricted rotation should reject a new key with a payload of %d bytes, but the cluster returns: %v", len(payload), err)
			}
		}
	}

	c.Sub("Restricted", func(t *testing.T) {
		c.StartRotation("--hold", "--policy", "restricted")
		c.WaitRotationState(client.StateRewrapped)
		mustServe(t)
		mustRejectNewKeys(t)

		c.Stop(c.All()...)
		c.Start(c.All()...)
		c.WaitRotationState(client.StateRewrapped)
		mustServe(t)
		mustRejectNewKeys(t)

		c.Kill(c.All()...)
		c.Start(c.All()...)
		c.MustCompleteRotation(keys)
		if err := keys.Add("after a rotation"); err != nil {
			t.Fatal(err)
		}
	})
	c.Sub("Online", func(t *testing.T) {
		c.StartRotation("--hold", "--policy", "online")
		c.WaitRotationState(client.StateRewrapped)
		mustServe(t)
		for range 5 {
			if err := keys.Add("during a rotation"); err != nil {
				t.Fatal(err)
			}
		}
		c.MustRun("tke", "rotation", "activate", "--keynum", "2")
		c.MustHaveMasterKey(c.WaitRotationState(client.StateComplete).PatternAfter)
		keys.MustUnwrapAll()
	})
	c.Sub("OnlineCancelled", func(t *testing.T) {
		before := c.Rotation().PatternAfter
		c.StartRotation("--hold", "--policy", "online")
		c.WaitRotationState(client.StateRewrapped)
		if err := keys.Add("during a rotation that is cancelled"); err != nil {
			t.Fatal(err)
		}
		c.MustCancelRotation()
		c.MustHaveMasterKey(before)
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
	})
}
