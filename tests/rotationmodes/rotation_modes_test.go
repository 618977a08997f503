// Package rotationmodes_test rotates the master key in every possible way. The new master key comes
// from a recovery unit, from key parts in files, or from key parts on smart cards. The clusters
// have recovery units or none. After each rotation the tests use every key. Run them with
// `make rotation-modes`, or with fewer keys with `go test ./tests/rotationmodes`.
package rotationmodes_test

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var keyCount = flag.Int("keys", 300, "number of root keys. The test wraps a data key with each, and unwraps it after every rotation")

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(harness.Main(m))
}

func TestRotationModesWithRecoveryUnits(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	c := harness.NewCluster(t, 3, 2, harness.Administrators("Alice", "Bob", "Carol"))
	i := newInstance(t, c, "3 operational, 2 recovery units")
	i.rotate("recovery units", func(*testing.T) { c.StartRotation() })
	i.rotate("2 key parts in files", i.loadPartsTogether(2))
	i.rotate("3 key parts in files", i.loadPartsTogether(3))
	i.rotateByCards(order.SuiteECDH, "dora", "erin")
	i.rotate("recovery units, again", func(*testing.T) { c.StartRotation("--policy", "online") })
}

// TestRotationModesWithoutRecoveryUnits rotates the master key of a cluster without recovery units.
// There even the first master key comes from key parts, because only recovery units can generate
// one.
func TestRotationModesWithoutRecoveryUnits(t *testing.T) {
	level.CI(t)
	c := harness.NewCluster(t, 5, 0, harness.Uninitialized)
	c.MustInstallAdministrators("Alice", "Bob", "Carol")
	c.MustLoadParts(c.MustAddParts(2), "--keynum", "1,2")
	c.MustCommitMasterKey()
	c.MustRun("tke", "cryptounit-mk-setimm", "--keynum", "3", "--yes")
	c.MustHaveMasterKey(c.Rotation().PatternAfter)
	c.MustVerifyReceipt()
	if out, err := c.Run("tke", "auto-mk-rotate"); err == nil || !strings.Contains(out, "recovery") {
		t.Errorf("auto-mk-rotate should fail because the cluster has no recovery units: %v\n%s", err, out)
	}

	i := newInstance(t, c, "5 operational units")
	i.rotate("2 key parts in files", i.loadPartsTogether(2))
	i.rotate("3 key parts, one by one", func(t *testing.T) {
		parts, before := c.MustAddParts(3), c.Rotation().PatternAfter
		// Administrators 1 and 3 sign the order, and administrator 1 also signs the key part.
		c.MustLoadParts(parts[2:], "--parts", "3", "--part", "3", "--keynum", "1,3")
		c.MustHaveMasterKey(before)
		c.MustLoadParts(parts[:1], "--part", "1", "--keynum", "3")
		c.MustHaveMasterKey(before)
		c.MustLoadParts(parts[1:2], "--part", "2", "--keynum", "2")
		i.commitAndRotate()
	})
	i.rotateByCards(order.SuiteRSA, "dora", "erin", "faye")
	c.Sub("KeysBetweenCommitAndRotate", func(*testing.T) {
		c.MustLoadParts(c.MustAddParts(2), "--keynum", "1,2,3")
		c.MustCommitMasterKey()
		c.WaitRotationState(client.StateRewrapped)
		keys := c.MustImportKeys(3)
		c.MustRun("tke", "cryptounit-mk-rotate", "--keynum", "3", "--yes")
		keys.MustUnwrapAll()
	})
}

// instance is a cluster with some keys.
type instance struct {
	t           *testing.T
	cluster     *harness.Cluster
	description string // description of the crypto units, for the output
	keys        *harness.Keys
}

func newInstance(t *testing.T, c *harness.Cluster, description string) *instance {
	t.Helper()
	began := time.Now()
	i := &instance{t, c, description, c.MustImportKeys(*keyCount)}
	fmt.Printf("%s: imported %d keys, and wrapped a data key with each, in %.1f s\n", description, *keyCount, time.Since(began).Seconds())
	return i
}

// rotate calls by, which starts a rotation and signs everything that it needs. Then rotate waits
// until the rotation is complete, and checks the result. way names the kind of rotation.
func (i *instance) rotate(way string, by func(t *testing.T)) {
	i.cluster.Sub(strings.ReplaceAll(way, " ", "-"), func(t *testing.T) {
		blobs := func() client.KeyCounts {
			i.cluster.MustHaveEqualDigests() // this also waits until every node has applied all log entries
			status, err := i.cluster.Admin().Status(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			return status.Cluster.Blobs
		}
		before, pattern := blobs(), i.cluster.Rotation().PatternAfter
		by(t)
		done := i.cluster.WaitRotationState(client.StateComplete)
		if done.PatternBefore != pattern || done.PatternAfter == pattern {
			t.Errorf("before the rotation the master key was %s, but the status says that it changed from %s to %s", pattern, done.PatternBefore, done.PatternAfter)
		}
		after := before
		after.SystemInternal++ // the old version of the token key stays for 12 hours
		i.cluster.WaitFor("the new version of the token key", func() (bool, string) {
			now := blobs()
			return now != before, fmt.Sprint(now)
		})
		if k, all := done.Keys, before.Total(); k.Total != all || k.Rewrapped != all || k.Verified != all || all < uint64(*keyCount) || blobs() != after {
			t.Errorf("the rotation has %d keys, rewrapped %d, and verified %d. The key counts were %+v before it, and are %+v now", k.Total, k.Rewrapped, k.Verified, before, blobs())
		}
		i.cluster.MustHaveMasterKey(done.PatternAfter)
		if receipt := i.cluster.MustVerifyReceipt(); !strings.Contains(receipt, done.PatternAfter) || !strings.Contains(receipt, done.Order.Digest) {
			t.Errorf("the receipt does not name the order and the new master key:\n%s", receipt)
		}
		i.keys.MustUnwrapAll()
		started, _ := harness.StateEnteredAt(done, client.StateRewrapping)
		rewrap := done.Times[len(done.Times)-1].At.Sub(started).Seconds()
		fmt.Printf("%-32s %-26s %6d keys in %5.1f s, %6.0f keys/s; each key still unwraps its data key\n", i.description, way, done.Keys.Total, rewrap, float64(done.Keys.Total)/rewrap)
	})
}

// loadPartsTogether returns a function for rotate. It loads count key parts with one command, as
// custodians do who are in the same room.
func (i *instance) loadPartsTogether(count int) func(*testing.T) {
	return func(*testing.T) {
		i.cluster.MustLoadParts(i.cluster.MustAddParts(count), "--keynum", "1,2,3")
		i.commitAndRotate()
	}
}

// commitAndRotate commits the master key that the loaded key parts form, and makes it the current
// one.
func (i *instance) commitAndRotate() {
	i.cluster.MustCommitMasterKey()
	i.cluster.MustRun("tke", "cryptounit-mk-rotate", "--keynum", "3", "--yes")
}
