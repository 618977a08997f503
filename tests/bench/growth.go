package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
)

// The goals of -growth.
const (
	growthFactor  = 10   // the large cluster has so many times the keys of the small one
	listGoal      = 1.5  // processor time of a list, large / small
	allKeysGoal   = 12   // processor time of work on all keys, large / small
	limitGoal     = 1.25 // processor time of a call, at the limits / in an empty cluster
	fairnessGoal  = 2    // 99th percentile of wrap, beside lists / quiet
	clientGoalMiB = 100
	nodeGoalMiB   = 512
)

// growth measures whether a call costs more in a larger cluster, or beside the calls of others.
type growth struct {
	binary        string
	port          int
	keys, records int // of the large cluster: root keys, and objects of each other service
	hugeKeys      int
	hugePatience  time.Duration // see subject.patience
	keep          string        // the directory in which filled clusters stay, or ""
	limitShare    float64       // to which the part "limits" fills each limit
	turns         int
	duration      time.Duration // of a measurement of wrap. A call is repeated for a tenth of it
	judges        bool          // a missed ratio or size is an error, like a wrong answer

	small, large *subject // nil until a part needs them
	part         string   // that runs
	rows         []growthRow
}

type growthPart struct {
	name, legend string
	measure      func(*growth, context.Context) error
}

// growthParts are in an order in which the first three can share their clusters.
var growthParts = []growthPart{
	{"fairness", "99th percentile of wrap, quiet and while 16 callers of another team list and search", (*growth).measureFairness},
	{"lists", "processor time of all nodes for a call, in the small and in the large cluster", (*growth).measureLists},
	{"all-keys", "processor time of all nodes and the client, small and large. The commands change one key in 1,000", (*growth).measureAllKeys},
	{"limits", "processor time of all nodes for a call, in an empty cluster and at the limits", (*growth).measureLimits},
	{"huge", "processor time of all nodes for each command and page, measured once", (*growth).measureHuge},
}

// growthRow is one line of a table. Times and the ratio are each their own median of all turns.
type growthRow struct {
	Part      string  `json:"part"`
	Name      string  `json:"name"`
	Base      float64 `json:"base_ms,omitempty"`
	Grown     float64 `json:"grown_ms"`
	Ratio     float64 `json:"ratio,omitempty"`
	Goal      float64 `json:"goal,omitempty"`       // the highest ratio that meets it; 0: none
	ClientMiB int     `json:"client_mib,omitempty"` // peak of the command line
	NodeMiB   int     `json:"node_mib"`             // highest peak of a node since its start
	Note      string  `json:"note,omitempty"`
	Failure   string  `json:"failure,omitempty"` // a call has failed, or its answer was wrong

	base, grown, ratios []float64
}

// growthOutcome is the last line of the output with -growth.
type growthOutcome struct {
	Keys int         `json:"keys"`
	Rows []growthRow `json:"rows"`
}

// note adds the result of a turn. base is 0 if there is nothing to compare with.
func (r *growthRow) note(base, grown time.Duration, err error) {
	if err != nil {
		r.Failure = fmt.Sprintf("%.600s", err)
		return
	}
	r.base, r.grown = append(r.base, base.Seconds()*1000), append(r.grown, grown.Seconds()*1000)
	r.Base, r.Grown = median(r.base), median(r.grown)
	if base > 0 {
		r.ratios = append(r.ratios, float64(grown)/float64(base))
		r.Ratio = median(r.ratios)
	}
}

// miss says which goal a row misses, or returns "".
func (r *growthRow) miss(judges bool) string {
	switch {
	case r.Failure != "" || !judges:
		return r.Failure
	case r.Goal > 0 && r.Ratio > r.Goal:
		return fmt.Sprintf("the ratio is %.2f, and the goal at most %v", r.Ratio, r.Goal)
	case r.ClientMiB >= clientGoalMiB:
		return fmt.Sprintf("the client has %d MiB, and the goal is below %d", r.ClientMiB, clientGoalMiB)
	case r.NodeMiB >= nodeGoalMiB:
		return fmt.Sprintf("a node has %d MiB, and the goal is below %d", r.NodeMiB, nodeGoalMiB)
	}
	return ""
}

// run measures the named parts, and prints their tables and the outcome. It goes on after a missed
// goal or a failed part, and returns all of them at its end.
func (g *growth) run(ctx context.Context, names []string) (err error) {
	if err := g.check(names); err != nil {
		return err
	}
	for _, p := range growthParts {
		if !slices.Contains(names, p.name) || ctx.Err() != nil {
			continue
		}
		g.part = p.name
		first, began := len(g.rows), time.Now()
		if failed := p.measure(g, ctx); failed != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", p.name, failed), g.endClusters())
		}
		fmt.Printf("\n%s (%.0f s): %s\n", p.name, time.Since(began).Seconds(), p.legend)
		err = errors.Join(err, g.report(g.rows[first:]))
	}
	return errors.Join(err, ctx.Err(), g.endClusters(), printOutcome(growthOutcome{g.keys, g.rows}, nil))
}

func (g *growth) check(names []string) error {
	var known []string
	for _, p := range growthParts {
		known = append(known, p.name)
	}
	for _, name := range names {
		if !slices.Contains(known, name) {
			return fmt.Errorf("-growth has the unknown part %q: choose from %s", name, strings.Join(known, ","))
		}
	}
	switch least := growthFactor * shortPage; {
	case g.turns%2 != 1:
		return fmt.Errorf("-turns is %d: a median needs an odd number", g.turns)
	case min(g.keys, g.hugeKeys, g.records) < least:
		return fmt.Errorf("-keys, -huge-keys and -records must be at least %d", least)
	case g.limitShare <= 0 || g.limitShare > 1:
		return errors.New("-limits must be above 0, and at most 1")
	}
	return nil
}

// report prints a table, and returns an error for each row that misses its goal.
func (g *growth) report(rows []growthRow) (err error) {
	figure := func(format string, value float64) string {
		if value == 0 {
			return "-"
		}
		return fmt.Sprintf(format, value)
	}
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "\tms\tms\tratio\tgoal\tclient MiB\tnode MiB\t")
	for _, r := range rows {
		if miss := r.miss(g.judges); miss != "" {
			r.Note, err = "MISSED "+r.Note, errors.Join(err, fmt.Errorf("%s: %s: %s", r.Part, r.Name, miss))
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\t%s\t%s\t%d\t%s\n", r.Name, figure("%.2f", r.Base), figure("%.2f", r.Grown),
			figure("%.2f", r.Ratio), figure("%v", r.Goal), figure("%v", float64(r.ClientMiB)), r.NodeMiB, r.Note)
	}
	return errors.Join(err, table.Flush())
}

// A probe is a call whose cost is measured. It returns an error if the answer is wrong.
type probe struct {
	name string
	do   func(context.Context) error
}

// compare measures the same probes in the small and in the large cluster, in turns.
func (g *growth) compare(ctx context.Context, goal float64, probes func(*subject) []probe) error {
	if err := errors.Join(g.small.settle(ctx), g.large.settle(ctx)); err != nil {
		return err
	}
	small, large := probes(g.small), probes(g.large)
	for i := range large {
		row := growthRow{Name: large[i].name, Goal: goal}
		if err := errors.Join(small[i].do(ctx), large[i].do(ctx)); err != nil { // this also fills the caches
			row.note(0, 0, err)
		}
		for turn := 0; turn < g.turns && row.Failure == ""; turn++ {
			base, err := g.small.cost(ctx, small[i], g.duration/10)
			grown, failed := g.large.cost(ctx, large[i], g.duration/10)
			row.note(base, grown, errors.Join(err, failed))
			row.ClientMiB = max(row.ClientMiB, g.large.clientMiB)
		}
		if err := errors.Join(ctx.Err(), g.add(row)); err != nil {
			return err
		}
	}
	return nil
}

// add completes rows, and adds them to the outcome.
func (g *growth) add(rows ...growthRow) error {
	peaks, err := peakMemory(g.large.cluster)
	for _, r := range rows {
		r.Part, r.NodeMiB = g.part, slices.Max(append(peaks, 0))
		g.rows = append(g.rows, r)
	}
	return err
}

func (g *growth) newSubject(name string, keys, records int) *subject {
	s := &subject{keys: keys, records: records}
	if g.keep != "" && keys > 0 {
		s.keptIn = filepath.Join(g.keep, fmt.Sprint(name, "-", keys, "-", records))
	}
	return s
}

// needLarge starts and fills the large cluster, unless it runs.
func (g *growth) needLarge(ctx context.Context, keys, records int) error {
	if g.large != nil {
		return nil
	}
	g.large = g.newSubject("large", keys, records)
	return g.large.start(ctx, g.binary, g.port)
}

// needBoth is like needLarge, for the small cluster too.
func (g *growth) needBoth(ctx context.Context, keys, records int) error {
	if err := g.needLarge(ctx, keys, records); err != nil || g.small != nil {
		return err
	}
	g.small = g.newSubject("small", keys/growthFactor, records/growthFactor)
	return g.small.start(ctx, g.binary, g.port+10*(servingNodes+1))
}

func (g *growth) endClusters() (err error) {
	for _, s := range []*subject{g.small, g.large} {
		if s != nil && s.cluster != nil {
			s.signOut()
			err = errors.Join(err, s.delete())
		}
	}
	g.small, g.large = nil, nil
	return err
}
