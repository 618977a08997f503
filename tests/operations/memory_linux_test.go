package operations_test

import (
	"flag"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var rotations = flag.Int("rotations", 10, "how many rotations TestRotationsLeaveMemoryFlat makes")

// TestRotationsLeaveMemoryFlat rotates the master key again and again, and compares the resident
// memory of each node in the first tenth of the rotations with that in every later tenth.
func TestRotationsLeaveMemoryFlat(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const maxGrowthMiB = 40 // the garbage collector alone causes differences of about 20
	c := harness.NewCluster(t, 1, 1)
	keys := c.MustImportKeys(1000) // enough for a table that the store ingests
	first, each := map[uint32]int{}, max(*rotations/10, 1)
	for done := each; done <= *rotations; done += each {
		samples, start := map[uint32][]int{}, time.Now()
		for range each {
			c.MustRun("tke", "auto-mk-rotate")
			for _, n := range c.All() {
				samples[n] = append(samples[n], residentMiB(t, c, n))
			}
		}
		for _, n := range c.All() {
			slices.Sort(samples[n])
			median := samples[n][each/2]
			if done == each {
				first[n] = median
			}
			t.Logf("up to rotation %d, node %d: median %d MiB, most %d MiB, %v for a rotation", done, n,
				median, samples[n][each-1], (time.Since(start) / time.Duration(each)).Round(time.Millisecond))
			if median > first[n]+maxGrowthMiB {
				t.Errorf("the memory of node %d has grown from %d to %d MiB", n, first[n], median)
			}
		}
	}
	keys.MustUnwrapAll()
}

var residentBytes = regexp.MustCompile(`\nprocess_resident_memory_bytes (.*)`)

func residentMiB(t *testing.T, c *harness.Cluster, node uint32) int {
	t.Helper()
	found := residentBytes.FindStringSubmatch(c.Metrics(node))
	if found == nil {
		t.Fatalf("node %d has no metric for its resident memory", node)
	}
	size, err := strconv.ParseFloat(found[1], 64)
	if err != nil {
		t.Fatal(err)
	}
	return int(size) >> 20
}
