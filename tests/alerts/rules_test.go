// Package alerts_test tests the alert rules in configs/prometheus, and the metrics that they use.
// promtool checks the times and limits of the rules with invented values. A real Prometheus watches
// a real cluster, in which the test causes and repairs each trouble.
package alerts_test

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/goccy/go-yaml"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

const (
	shipped  = "../../configs/prometheus/"
	document = "../../docs/operate/monitoring.md"
)

type rule struct {
	Alert, For          string
	Labels, Annotations map[string]string
}

func shippedRules(t *testing.T) (rules []rule) {
	t.Helper()
	var file struct{ Groups []struct{ Rules []rule } }
	if err := yaml.Unmarshal([]byte(readFile(t, shipped+"alerts.yml")), &file); err != nil {
		t.Fatal(err)
	}
	for _, group := range file.Groups {
		rules = append(rules, group.Rules...)
	}
	if len(rules) == 0 {
		t.Fatal("found no rules")
	}
	return rules
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestRulesWithPromtool(t *testing.T) {
	level.CI(t)
	need.Programs(t, "promtool")
	for _, args := range [][]string{{"check", "config", shipped + "prometheus.yml", "--syntax-only"}, {"test", "rules", "testdata/rules.yml"}} {
		if out, err := exec.CommandContext(t.Context(), "promtool", args...).CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", strings.Join(args, " "), err, out)
		}
	}
}

func TestEveryRuleIsFilledInDocumentedAndTested(t *testing.T) {
	rules, text, tests := shippedRules(t), readFile(t, document), readFile(t, "testdata/rules.yml")
	for _, r := range rules {
		if r.Annotations["summary"] == "" || r.Annotations["description"] == "" {
			t.Errorf("%s needs a summary, and a description that says what to do", r.Alert)
		}
		_, rest, found := strings.Cut(text, fmt.Sprintf("\n| `%s` | %s |", r.Alert, r.Labels["severity"]))
		if row, _, _ := strings.Cut(rest, "\n"); !found || !strings.HasSuffix(row, strings.Replace("| "+r.For+" |", "  ", " ", 1)) {
			t.Errorf("%s has no row for %s with the severity %q and the duration %q", document, r.Alert, r.Labels["severity"], r.For)
		}
		if !strings.Contains(tests, `alertname="`+r.Alert+`"`) {
			t.Errorf("testdata/rules.yml does not test %s", r.Alert)
		}
	}
	if rows := strings.Count(text, "\n| `Tumbler"); rows != len(rules) {
		t.Errorf("%s lists %d alerts, but there are %d", document, rows, len(rules))
	}
}
