package operations_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestThrottledRotation limits the rate of a rewrap, and pauses it. All nodes must respect the
// limit and the pause, also after the leader was killed and after all nodes have restarted. No
// crypto unit may lose its partitions.
func TestThrottledRotation(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 3, 1)
	keys := c.MustCreateKeys(200)

	c.Sub("PausedThroughRestarts", func(t *testing.T) {
		const leader = 4 // the recovery unit, which owns no partition
		c.TransferLeadership(leader)
		paused := startPausedRewrap(t, c)
		c.Kill(leader)
		for _, p := range mustStayPaused(t, c, paused).Partitions.List {
			if was := paused.Partitions.List[p.Number]; p.Lease != was.Lease || p.Owner != was.Owner || p.Cursor != was.Cursor {
				t.Errorf("partition %d should not change while the rotation is paused. It was %+v, and is %+v", p.Number, was, p)
			}
		}
		c.Start(leader)
		c.Stop(c.All()...)
		c.Start(c.All()...)
		mustStayPaused(t, c, paused)
		if out := c.MustRun("tke", "rotation", "status"); !strings.Contains(out, "paused by admin") {
			t.Errorf("the status does not say who paused the rotation:\n%s", out)
		}
		c.MustRun("tke", "rotation", "throttle", "off")
		c.MustRun("tke", "rotation", "resume")
		c.MustCompleteRotation(keys)
	})
	c.Sub("CancelledWhilePaused", func(t *testing.T) {
		before := c.Rotation().PatternAfter
		startPausedRewrap(t, c)
		c.MustCancelRotation()
		c.MustHaveMasterKey(before)
		keys.MustUnwrapAll()
	})
}

// throttledRate is the limit for a rewrap, in keys per second. It is low, so that a test can run
// its next command before the rewrap ends, even on a busy machine.
const throttledRate = 2

// startThrottledRewrap starts a rotation that is limited to throttledRate. It returns when some
// keys are rewrapped.
func startThrottledRewrap(t *testing.T, c *harness.Cluster) {
	t.Helper()
	var release []func()
	for _, number := range c.All() { // block all nodes, because recovery units take over partitions of operational units that make no progress
		release = append(release, c.BlockAtFailpoint("before-partition-note", number))
	}
	c.StartRotation("--hold")
	c.MustRun("tke", "rotation", "throttle", fmt.Sprint(throttledRate))
	for _, f := range release {
		f()
	}
	c.WaitRotation(1, "some keys to be rewrapped", harness.PartlyRewrapped)
}

// startPausedRewrap starts a rotation, and pauses it when some keys are rewrapped and some are not.
func startPausedRewrap(t *testing.T, c *harness.Cluster) client.RotationStatus {
	t.Helper()
	startThrottledRewrap(t, c)
	c.MustRun("tke", "rotation", "pause")
	// The cluster still accepts batches that units sent before the pause.
	last, changed := c.Rotation(), time.Now()
	c.WaitFor("the units to rewrap nothing for two seconds", func() (bool, string) {
		now := c.Rotation()
		if now.Keys.Rewrapped != last.Keys.Rewrapped {
			changed = time.Now()
		}
		last = now
		return time.Since(changed) > 2*time.Second, now.WaitingFor
	})
	if last.State != client.StateRewrapping || last.Throttle == nil || !last.Throttle.Paused || last.Throttle.KeysPerSecond != throttledRate || !harness.PartlyRewrapped(last) {
		t.Fatalf("the rotation should be paused with some keys rewrapped. It is in state %s, with the throttle %+v, and %d of %d keys", last.State, last.Throttle, last.Keys.Rewrapped, last.Keys.Total)
	}
	return last
}

// mustStayPaused waits for a leader, and checks that the rotation is still paused, with no more
// keys rewrapped than in the status paused.
func mustStayPaused(t *testing.T, c *harness.Cluster, paused client.RotationStatus) client.RotationStatus {
	t.Helper()
	c.Leader()
	status := c.Rotation()
	if status.State != client.StateRewrapping || status.Throttle == nil || !status.Throttle.Paused || status.Keys.Rewrapped != paused.Keys.Rewrapped {
		t.Fatalf("the rotation should still be paused with %d keys rewrapped. It is in state %s, with %d keys and the throttle %+v", paused.Keys.Rewrapped, status.State, status.Keys.Rewrapped, status.Throttle)
	}
	return status
}
