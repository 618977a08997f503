package alerts_test

import (
	"fmt"
	"strings"
	"testing"
)

// testSites puts node 2 at site b and the others at site a, makes node 2 slow, and kills it. At the
// end the cluster has no sites again.
func (w *watched) testSites(t *testing.T) {
	restartAll := func(edit func(config, site string) string) {
		w.Kill(w.All()...)
		for i, site := range []string{"a", "b", "a"} {
			file := fmt.Sprintf("node-%d/node.yaml", i+1)
			w.ReplaceFile(file, edit(w.ReadFile(file), "site: "+site+"\n"))
		}
		w.Start(w.All()...)
	}
	env := w.Node(2).Env
	w.Node(2).Env = append(w.Node(2).Env, "TUMBLER_REPORT_DELAY=300ms")
	restartAll(func(config, site string) string { return config + site })
	w.mustShow(w.use, "TumblerSiteAtRisk a", "TumblerSitesTooFarApart")
	w.WaitForSuccess("cluster", "sites", "set", "--second-site", "required")
	w.mustShow(w.use, "TumblerSitesTooFarApart")
	w.WaitForOutput("a round trip to another site takes", "cluster", "sites", "--address", w.Node(2).Address())
	testDocumentedMetrics(t, w.Cluster, true)

	w.Kill(2)
	w.mustShow(w.use, "TumblerSiteLinkDown", "TumblerSiteAtRisk a", "TumblerSitesTooFarApart",
		"TumblerNodeDown 2", "TumblerUnitMissing 2", "TumblerQuorumAtRisk", "TumblerLastServingNode", "TumblerNoBackupSchedule")
	w.WaitForOutput("the link to a second site is down. The cluster serves keys, but refuses changes", "cluster", "status")
	w.MustRun("cluster", "sites", "set", "--second-site", "off")

	w.Node(2).Env = env
	w.Start(2)
	restartAll(strings.TrimSuffix)
	w.WaitForOutput("No node has a site", "cluster", "sites")
	w.mustShow(w.use)
}
