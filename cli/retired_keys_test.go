package cli

import (
	"net/http"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
)

// newRetiringCluster returns a cluster whose recovery units 2 and 3 have a retired key.
func newRetiringCluster(t *testing.T) *fakeCluster {
	f := newFakeCluster(t, 1, 2)
	f.mustInit()
	pattern := masterkey.PatternOf([]byte("retired")).String()
	f.retired = []client.RetiredKey{{Pattern: pattern, Since: time.Now(), Units: []uint32{2, 3}}}
	return f
}

func TestTheLastCopyOfARetiredKeyIsNamed(t *testing.T) {
	parallel(t)
	f := newRetiringCluster(t)
	f.answer("GET /cluster/backups", func(*http.Request) any {
		needs := client.KeptBackup{Node: 2, Location: "/backups/old", Needs: []string{f.retired[0].Pattern}}
		return client.KeptBackups{Backups: []client.KeptBackup{needs}, Problems: []string{"node 3 is down"}}
	})
	f.units[2].alive = false
	for _, want := range []string{"node 2: /backups/old (has no copy", "may be incomplete: node 3 is down"} {
		f.mustPrint(want, "", "tke", "unenroll", "--units", "2", "--yes", "--order", t.TempDir()+"/order")
	}
}

// Nodes of release 0.2.0 cannot list backups, and must not get an order with retired keys.
func TestRetiredKeysInAClusterOfAnEarlierRelease(t *testing.T) {
	parallel(t)
	f := newRetiringCluster(t)
	f.retired[0].Units, f.units[2].registers = []uint32{2}, masterkey.Empty()
	f.rotation = completedStatus("recover")
	f.mustPrint("Crypto unit 3 is left without 1 retired master key", "", "tke", "auto-recover")
	if o := f.orders[len(f.orders)-1]; len(o.Retired) > 0 {
		t.Errorf("the order moves %v", o.Retired)
	}
	f.mustPrint("could not be listed", "", "tke", "retired-key", "destroy", f.retired[0].Pattern, "--yes")
}
