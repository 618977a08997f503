package operations_test

import (
	"encoding/json"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestAdministratorsAndRetiredKeys replaces an administrator who has lost a signature key, and
// destroys retired master keys. A crypto unit that is down during an order must apply the order
// when it starts again.
func TestAdministratorsAndRetiredKeys(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 2)
	keys := c.MustCreateKeys(30)
	first := t.TempDir() + "/first"

	c.Sub("AdministratorIsReplaced", func(t *testing.T) {
		c.MustRun("tke", "rotation", "receipt", "--out", first)
		c.MustRun("tke", "sigkey-add", "--name", "Carol")
		c.Kill(2)
		mustFail(t, c, "crypto unit 2 still has the previous administrators", "tke", "cryptounit-admin-add", "--administrator", "Carol", "--keynum", "Alice,Bob")
		c.Start(2)
		waitForAdministrators(t, c, "Alice", "Bob", "Carol")

		// Bob has lost his signature key, so Alice and Carol remove him.
		c.MustRun("tke", "cryptounit-admin-rm", "--administrator", "Bob", "--keynum", "1,3", "--yes")
		waitForAdministrators(t, c, "Alice", "Carol")
		mustFail(t, c, "is not an administrator", "tke", "auto-mk-rotate", "--keynum", "1,2")
		mustFail(t, c, "Reason code: 66", "tke", "cryptounit-admin-rm", "--administrator", "Carol", "--keynum", "1,3", "--yes")

		c.StartRotation("--hold", "--keynum", "1,3")
		mustFail(t, c, "is in progress", "tke", "cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--keynum", "1,3")
		c.MustCompleteRotation(keys)
		c.MustRun("tke", "rotation", "receipt", "--verify", first)
	})
	c.Sub("RetiredKeyIsDestroyed", func(t *testing.T) {
		kept := retiredKeys(t, c)
		if len(kept) != 1 || len(kept[0].Units) != 2 {
			t.Fatalf("after one rotation both recovery units should have one retired key, but the list is %+v", kept)
		}
		c.Kill(4)
		mustFail(t, c, "crypto unit 4 may still keep the retired master key", "tke", "retired-key", "destroy", kept[0].Pattern[:16], "--keynum", "1,3", "--yes")
		if left := retiredKeys(t, c); len(left) != 1 || len(left[0].Units) != 1 || left[0].DestroyedBy == 0 {
			t.Errorf("only crypto unit 4, which is down, should still have the retired key, but the list is %+v", left)
		}
		c.Start(4)
		c.WaitFor("unit 4 to destroy its copy", func() (bool, string) {
			left := retiredKeys(t, c)
			return len(left) == 0, strings.TrimSpace(c.MustRun("tke", "retired-key", "list"))
		})
		units, err := c.Admin().Units(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, u := range units.Units {
			if u.RetiredKeys != 0 {
				t.Errorf("crypto unit %d still has %d retired keys", u.Number, u.RetiredKeys)
			}
		}
		c.StartRotation("--hold", "--keynum", "1,3", "--retired-key", "destroy")
		c.MustCompleteRotation(keys)
		if left := retiredKeys(t, c); len(left) != 0 {
			t.Errorf("the rotation should destroy the retired key, but the list is %+v", left)
		}
	})
}

// waitForAdministrators waits until all crypto units have exactly these administrators.
func waitForAdministrators(t *testing.T, c *harness.Cluster, names ...string) {
	t.Helper()
	c.WaitFor("all units to have the administrators "+strings.Join(names, ", "), func() (bool, string) {
		units, err := c.Admin().Units(t.Context())
		if err != nil {
			return false, err.Error()
		}
		seen := ""
		all := len(units.Units) == len(c.Nodes)
		for _, u := range units.Units {
			var has []string
			for _, a := range u.Administrators.List {
				has = append(has, a.Name)
			}
			seen += strings.Join(has, ", ") + "; "
			all = all && strings.Join(has, " ") == strings.Join(names, " ") && u.Error == ""
		}
		return all, seen
	})
}

func retiredKeys(t *testing.T, c *harness.Cluster) []client.RetiredKey {
	t.Helper()
	var list struct {
		Retired []client.RetiredKey `json:"retired"`
	}
	if out := c.MustRun("tke", "retired-key", "list", "--output", "json"); json.Unmarshal([]byte(out), &list) != nil {
		t.Fatalf("the output is not a list of retired keys: %s", out)
	}
	return list.Retired
}
