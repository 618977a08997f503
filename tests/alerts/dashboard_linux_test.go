package alerts_test

import (
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// dashboard has what the test needs of a dashboard of Grafana.
type dashboard struct {
	Templating struct {
		List []struct{ Name, Query string }
	}
	Panels []struct {
		Type, Title, Description string
		Datasource               struct{ UID string }
		Targets                  []struct{ Expr, LegendFormat string }
		Panels                   []any // of a row that is collapsed
	}
}

var (
	metricName  = regexp.MustCompile(`(\w+)\{job="\$job"`)
	legendLabel = regexp.MustCompile(`\{\{(\w+)\}\}`)
	jobVariable = regexp.MustCompile(`^label_values\((\w+), job\)$`)
)

// testDashboard runs every query of the dashboard over all that Prometheus has seen. It must come
// after the troubles, since some queries find nothing in a healthy cluster.
func (p *prometheus) testDashboard(t *testing.T) {
	var d dashboard
	must(t, json.Unmarshal([]byte(readFile(t, "../../configs/grafana/tumbler.json")), &d))
	var served []string
	must(t, p.get("label/__name__/values", &served))
	variables := strings.NewReplacer("$job", p.onlyJob(t, d), "$__rate_interval", "4s")
	if len(d.Panels) == 0 {
		t.Fatal("the dashboard has no panels")
	}
	for _, panel := range d.Panels {
		if panel.Type == "row" && len(panel.Panels) == 0 {
			continue
		}
		if len(panel.Targets) == 0 || panel.Description == "" || panel.Datasource.UID != "${datasource}" {
			t.Errorf("%s needs a query, a description, and the variable for its data source", panel.Title)
		}
		for _, target := range panel.Targets {
			for _, name := range metricName.FindAllStringSubmatch(target.Expr, -1) { // "or" could hide a wrong name
				if !slices.Contains(served, name[1]) {
					t.Errorf("%s: there is no metric %s", panel.Title, name[1])
				}
			}
			if strings.Contains(metricName.ReplaceAllString(target.Expr, ""), "tumbler_") {
				t.Errorf(`%s mixes clusters: each metric needs {job="$job" in %s`, panel.Title, target.Expr)
			}
			if err := p.checkQuery(variables.Replace(target.Expr), target.LegendFormat); err != nil {
				t.Errorf("%s: %s: %v", panel.Title, target.Expr, err)
			}
		}
	}
}

// onlyJob returns the only choice that the dashboard offers for its variable job.
func (p *prometheus) onlyJob(t *testing.T, d dashboard) string {
	t.Helper()
	var jobs []string
	for _, v := range d.Templating.List {
		if metric := jobVariable.FindStringSubmatch(v.Query); v.Name == "job" && metric != nil {
			must(t, p.get("label/job/values?match[]="+metric[1], &jobs))
		}
	}
	if len(jobs) != 1 {
		t.Fatalf("the dashboard offers the clusters %q", jobs)
	}
	return jobs[0]
}

// checkQuery returns an error unless a query had a number as its result in the last 20 minutes, and
// each of its series has the labels that the legend shows.
func (p *prometheus) checkQuery(query, legend string) error {
	var data struct {
		Result []struct {
			Metric map[string]string
			Values [][2]any // time and value
		}
	}
	now := time.Now().Unix()
	err := p.get(fmt.Sprintf("query_range?start=%d&end=%d&step=0.5&query=%s", now-20*60, now, url.QueryEscape(query)), &data)
	if err != nil {
		return err
	}
	hasNumber := false
	for _, series := range data.Result {
		hasNumber = hasNumber || slices.ContainsFunc(series.Values, func(v [2]any) bool { return v[1] != "NaN" })
		for _, label := range legendLabel.FindAllStringSubmatch(legend, -1) {
			if series.Metric[label[1]] == "" {
				return fmt.Errorf("the legend shows the label %s, which %v lacks", label[1], series.Metric)
			}
		}
	}
	if !hasNumber {
		return fmt.Errorf("none of its %d series has a number", len(data.Result))
	}
	return nil
}
