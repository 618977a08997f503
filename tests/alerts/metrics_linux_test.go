package alerts_test

import (
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// testDocumentedMetrics compares the names and labels of the metrics of a node with the table in
// the document. Only a cluster with sites has the metrics about them, and only those are compared
// there.
func testDocumentedMetrics(t *testing.T, c *harness.Cluster, hasSites bool) {
	_, table, _ := strings.Cut(readFile(t, document), "\n## Metrics\n")
	documented, served := map[string]bool{}, map[string]bool{}
	for _, m := range regexp.MustCompile("`(tumbler_\\w+[a-z])(?:\\{(.*?)\\})?`").FindAllStringSubmatch(table, -1) {
		documented[m[1]+"{"+strings.Join(slices.Sorted(strings.SplitSeq(m[2], ",")), ",")+"}"] = true
	}
	text := c.Metrics(backupNode)
	for _, m := range regexp.MustCompile(`(?m)^(tumbler_\w+?)(?:_bucket|_sum|_count)?(?:\{(.*)\})? \S+$`).FindAllStringSubmatch(text, -1) {
		if !strings.HasPrefix(m[1], "tumbler_raft_") && !strings.HasPrefix(m[1], "tumbler_memberlist_") {
			served[m[1]+"{"+regexp.MustCompile(`,le=".*?"|=".*?"`).ReplaceAllString(m[2], "")+"}"] = true
		}
	}
	isOther := func(name string, _ bool) bool { return strings.HasPrefix(name, "tumbler_site_") != hasSites }
	if maps.DeleteFunc(documented, isOther); hasSites {
		maps.DeleteFunc(served, isOther)
	}
	for _, name := range slices.Sorted(maps.Keys(served)) {
		if !documented[name] {
			t.Errorf("%s does not list %s", document, name)
		}
		delete(documented, name)
	}
	for name := range documented {
		t.Errorf("%s lists %s, but the node does not serve it", document, name)
	}
}

// testRequestMetrics checks that requests are counted by call and status, and that no label has
// what a caller or the configuration says.
func testRequestMetrics(t *testing.T, c *harness.Cluster, keyID string) {
	const secret = "payroll"
	keys := c.KMS(backupNode)
	for i := range 3 { // the policy is on for the last two
		if err := keys.SetInstancePolicies(t.Context(), client.InstancePolicy{Type: "metrics", Data: client.PolicyData{Enabled: i > 0}}); err != nil {
			t.Fatal(err)
		}
		if _, err := keys.Wrap(t.Context(), keyID, nil); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := keys.Wrap(t.Context(), secret, nil); err == nil {
		t.Fatal("a key that does not exist wraps data")
	}
	if _, err := c.Admin(backupNode).Units(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.KeyProtectClient(backupNode) // makes http.DefaultClient trust the node
	answer, err := http.Get("https://" + c.Node(backupNode).Address() + "/api/v2/" + secret)
	if err != nil {
		t.Fatal(err)
	}
	answer.Body.Close()
	for _, line := range []string{
		`tumbler_requests_total{api="keys",call="keys.wrap",code="200"} 3`,
		`tumbler_requests_total{api="keys",call="keys.wrap",code="404"} 1`,
		`tumbler_requests_total{api="keys",call="token.issue",code="200"} 1`,
		`tumbler_requests_total{api="keys",call="unknown",code="404"} 1`,
		`tumbler_requests_total{api="admin",call="GET /units",code="200"} 1`,
		`tumbler_request_duration_seconds_count{api="keys",call="keys.wrap"} 4`,
		`tumbler_key_calls_total{call="keys.wrap",key_ring="default"} 2`,
	} {
		c.WaitFor("the metric "+line, func() (bool, string) { // a request is counted after its answer
			text := c.Metrics(backupNode)
			return strings.Contains(text, "\n"+line+"\n"), text
		})
	}
	for _, number := range c.All() {
		for _, private := range []string{secret, keyID, webhookPath, "127.0.0.1", "localhost", c.Dir, c.Instance} {
			if strings.Contains(c.Metrics(number), private) {
				t.Errorf("the metrics of node %d contain %q", number, private)
			}
		}
	}
}

func TestANodeWithoutAMasterKeyGetsNoRequestsFromABalancer(t *testing.T) {
	level.CI(t)
	c := harness.NewCluster(t, 1, 0, harness.Uninitialized)
	c.WaitReady()
	if c.Node(1).Healthy("/readyz/keys") {
		t.Error("/readyz/keys answers with 200")
	}
}
