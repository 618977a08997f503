package compatibility_test

import (
	"go/ast"
	"go/types"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"tumbler/tests/compatibility/dryrun"
)

const prometheusPackage = "github.com/prometheus/client_golang/prometheus."

// readMetrics follows each function that makes metrics. A running node would not show those that
// exist only in some states.
func readMetrics(t testing.TB, s *dryrun.Source, f facts) {
	var run *jsonWatcher
	add := func(name dryrun.Value, kind string, variable, constant dryrun.Value) {
		text, known := dryrun.Known[string](name)
		var labels []string
		elements, _ := variable.Elements()
		for _, element := range elements {
			label, ok := dryrun.Known[string](element)
			labels, known = append(labels, label), known && ok
		}
		if o, ok := dryrun.Known[*dryrun.Object](constant); ok {
			labels = append(labels, o.Keys...)
		}
		if slices.Sort(labels); !known || kind == "" || slices.Contains(labels, dryrun.UnknownKey) {
			t.Errorf("%s makes a metric whose name, type or labels are unknown: teach readMetrics to follow it",
				run.Stack[0].Declared)
		}
		f.add("metric %s: %s with the labels %v", text, kind, labels)
	}
	run = watchJSON(s, core, func(name string, arguments []dryrun.Value) ([]dryrun.Value, bool) {
		switch name = strings.TrimPrefix(name, prometheusPackage); name {
		case "NewDesc":
			return []dryrun.Value{dryrun.Of(&arguments)}, true
		case "MustNewConstMetric", "NewConstMetric":
			description, ok := dryrun.Known[*[]dryrun.Value](arguments[0])
			if !ok {
				description = new(make([]dryrun.Value, 4))
			}
			kind, _ := dryrun.Known[int64](arguments[1])
			kinds := map[prometheus.ValueType]string{prometheus.CounterValue: "counter", prometheus.GaugeValue: "gauge"}
			add((*description)[0], kinds[prometheus.ValueType(kind)], (*description)[2], (*description)[3])
		case "NewCounter", "NewGauge", "NewHistogram", "NewCounterVec", "NewGaugeVec", "NewHistogramVec":
			kind := strings.ToLower(strings.TrimSuffix(strings.TrimPrefix(name, "New"), "Vec"))
			add(arguments[0].Field("Name"), kind, append(arguments, nil)[1], arguments[0].Field("ConstLabels"))
		}
		return nil, false
	})
	s.Calls(func(caller, called *types.Func, call *ast.CallExpr) {
		name, ours := strings.CutPrefix(called.FullName(), prometheusPackage)
		if ours && strings.Contains(name, "New") && name != "NewRegistry" && !run.Reached[call] {
			before := len(f)
			if run.Call(dryrun.FunctionValue(caller)); len(f) == before {
				t.Errorf("%s: found no metric here: teach readMetrics to read it", s.Positions.Position(call.Pos()))
			}
		}
	})
}
