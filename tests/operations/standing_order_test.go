package operations_test

import (
	"fmt"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestStandingOrder lets real nodes rotate by themselves, and verifies the receipt.
func TestStandingOrder(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1)
	c.MustCreateKeys(10)
	c.MustRun("tke", "standing-order", "create", "--every", "1s", "--for-tests", "--until", "1d", "--keep", "1", "--yes")
	var last client.RotationStatus
	c.WaitFor("two rotations", func() (bool, string) {
		o, err := c.Admin().Overview(t.Context())
		if err != nil || o.StandingOrder == nil || o.StandingOrder.Rotations < 2 {
			return false, fmt.Sprint(o.StandingOrder, err)
		}
		last = o.History[0]
		return true, ""
	})
	c.MustRun("tke", "standing-order", "end", "--keynum", "2", "--yes")
	if kept := retiredKeys(t, c); len(kept) != 1 || last.Order.Policy != "online" {
		t.Errorf("the retired keys are %+v, after the order %+v", kept, last.Order)
	}
	file := t.TempDir() + "/receipt"
	c.MustRun("tke", "rotation", "receipt", last.Order.Digest, "--out", file)
	out := c.MustRun("tke", "rotation", "receipt", "--verify", file)
	if !strings.Contains(out, "2, every 1s until") || !strings.Contains(out, "standing-order, by Alice, Bob") {
		t.Errorf("the receipt does not name the standing order and its signers:\n%s", out)
	}
	c.WaitForOutput("started under standing order 2", "notifications", "list", "--output", "json")
	c.MustHaveEqualDigests()
}
