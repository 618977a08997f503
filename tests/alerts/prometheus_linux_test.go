package alerts_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

// prometheus is a Prometheus process that watches a cluster.
type prometheus struct {
	cluster *harness.Cluster
	address string
	fired   map[string]bool // names of the alerts that mustShow has waited for
}

// startPrometheus runs Prometheus with the shipped configuration and rules. It changes only the
// addresses of the nodes, and the durations: a rule waits for one second, and looks back for two.
func startPrometheus(t *testing.T, c *harness.Cluster) *prometheus {
	t.Helper()
	need.Programs(t, "prometheus")
	var targets []string
	for _, n := range c.Nodes {
		targets = append(targets, n.HealthAddress())
	}
	config := replace(t, readFile(t, shipped+"prometheus.yml"), `_interval: \w+`, "_interval: 400ms")
	c.ReplaceFile("prometheus.yml", replace(t, config, `targets: .*`, "targets: ["+strings.Join(targets, ", ")+"]"))
	rules := replace(t, readFile(t, shipped+"alerts.yml"), `lag_seconds > \d+`, "lag_seconds > 2")
	rules = replace(t, rules, `gaps_total\[\w+\]`, "gaps_total[4s]") // a gap happens once, and the test must not miss it
	c.ReplaceFile("alerts.yml", replace(t, replace(t, rules, ` for: \w+`, " for: 1s"), `\[\d+[mhd]\]`, "[2s]"))
	c.ReplaceFile("ca.pem", c.ReadFile("pki/ca.pem"))

	port, err := harness.FreeBasePort(1)
	if err != nil {
		t.Fatal(err)
	}
	p := &prometheus{cluster: c, address: fmt.Sprintf("127.0.0.1:%d", port+10), fired: map[string]bool{}}
	daemon.Start(t, exec.Command("prometheus", "--config.file", c.Path("prometheus.yml"), "--storage.tsdb.path", c.Path("prometheus"),
		"--web.listen-address", p.address, "--log.level", "warn"))
	return p
}

func replace(t *testing.T, text, pattern, with string) string {
	t.Helper()
	expression := regexp.MustCompile(pattern)
	if !expression.MatchString(text) {
		t.Fatalf("nothing matches %s in:\n%s", pattern, text)
	}
	return expression.ReplaceAllLiteralString(text, with)
}

// get decodes the data of an answer of Prometheus.
func (p *prometheus) get(path string, data any) error {
	answer, err := http.Get("http://" + p.address + "/api/v1/" + path)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", path, answer.Status)
	}
	return json.NewDecoder(answer.Body).Decode(&struct{ Data any }{data})
}

// mustFind waits until a query has a result. It calls meanwhile again and again.
func (p *prometheus) mustFind(meanwhile func(), query string) {
	p.cluster.WaitFor("a result of "+query, func() (bool, string) {
		meanwhile()
		var data struct{ Result []any }
		err := p.get("query?query="+url.QueryEscape(query), &data)
		return len(data.Result) > 0, fmt.Sprint("no result, error: ", err)
	})
}

// alerts returns the alerts that fire or are pending. Each is its name, and the node, unit, site,
// webhook or state that it is about.
func (p *prometheus) alerts() (all []string, err error) {
	var data struct {
		Alerts []struct {
			Labels, Annotations map[string]string
			State               string
		}
	}
	err = p.get("alerts", &data)
	for _, a := range data.Alerts {
		text := a.Labels["alertname"] + " " + a.Labels["unit"] + a.Labels["webhook"] + a.Labels["state"] + a.Labels["site"]
		for _, n := range p.cluster.Nodes {
			if a.Labels["instance"] == n.HealthAddress() {
				text += fmt.Sprint(n.Number)
			}
		}
		if a.State != "firing" {
			text += " (" + a.State + ")"
		}
		if summary := a.Annotations["summary"]; summary != strings.Join(strings.Fields(summary), " ") || strings.Contains(summary, "<") {
			text += " (a label is missing in: " + summary + ")"
		}
		all = append(all, strings.TrimSpace(text))
	}
	slices.Sort(all)
	return all, err
}

// mustShow waits until exactly these alerts fire, and no other is pending. It calls meanwhile again
// and again.
func (p *prometheus) mustShow(meanwhile func(), want ...string) {
	want = slices.Sorted(slices.Values(want))
	p.cluster.WaitFor(fmt.Sprintf("the alerts %q", want), func() (bool, string) {
		meanwhile()
		got, err := p.alerts()
		return err == nil && slices.Equal(got, want), fmt.Sprintf("%q, error: %v", got, err)
	})
	for _, alert := range want {
		p.fired[strings.Fields(alert)[0]] = true
	}
}
