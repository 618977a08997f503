//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/tests/fixtures/manykeys"
)

// The goals of the benchmark. Those of calls are for the median, in round trips of at least
// goalRoundTrip: with shorter ones, disks and processors decide.
const (
	goalRoundTrip  = 80 * time.Millisecond
	wrapGoal       = 0.5
	nearCreateGoal = 2.5
	farCreateGoal  = 3.5
	rotationGoal   = 2  // times as long as with the shortest round trip
	failoverGoal   = 5  // seconds
	takeoverGoal   = 30 // seconds
)

// figure is one result of the benchmark.
type figure struct {
	Name      string        `json:"name"`
	RoundTrip time.Duration `json:"round_trip_ns"`
	Unit      string        `json:"unit"`
	Value     float64       `json:"value"` // of several calls: the median
	P90       float64       `json:"p90,omitempty"`
	Goal      float64       `json:"goal,omitempty"` // the highest value that meets it
}

func (f figure) String() string {
	text := fmt.Sprintf("%5v  %-50s %6.2f %s", f.RoundTrip, f.Name, f.Value, f.Unit)
	if f.P90 > 0 {
		text += fmt.Sprintf(" (%.1f ms), p90 %.2f", f.Value*f.RoundTrip.Seconds()*1000, f.P90)
	}
	if f.Goal > 0 {
		text += fmt.Sprintf("; goal %v", f.Goal)
	}
	return text
}

func missedGoals(figures []figure) (err error) {
	for _, f := range figures {
		if f.Goal > 0 && f.Value > f.Goal {
			err = errors.Join(err, fmt.Errorf("missed: %v", f))
		}
	}
	return err
}

func (r *run) report(f figure) {
	r.out.Figures = append(r.out.Figures, f)
	fmt.Println(f)
}

// runBenchmark measures the parts that the flag -bench names.
func (r *run) runBenchmark(ctx context.Context) error {
	r.out.History = "not recorded"
	slices.Sort(r.plan.roundTrips)
	err := r.setSitePolicy(ctx, linkRequired)
	wants := func(part string) bool { return err == nil && slices.Contains(r.plan.parts, part) }
	for _, roundTrip := range r.plan.roundTrips {
		if wants("calls") {
			err = r.measureCalls(ctx, roundTrip)
		}
	}
	if wants("rotation") || wants("loss") {
		err = r.fill(ctx)
	}
	if wants("rotation") {
		err = r.measureRotations(ctx)
	}
	if wants("loss") {
		err = r.measureLoss(ctx, slices.Max(r.plan.roundTrips))
	}
	return err
}

// settle sets the round trip, and gives the nodes time to measure it.
func (r *run) settle(ctx context.Context, roundTrip time.Duration) (canary, error) {
	if err := r.setRoundTrip(ctx, roundTrip); err != nil {
		return canary{}, err
	}
	sleep(ctx, min(r.plan.pause, 10*time.Second))
	if err := r.waitForMainSite(ctx); err != nil {
		return canary{}, err
	}
	return r.newCanary(ctx)
}

// measureCalls measures one caller at each operational node in turn.
func (r *run) measureCalls(ctx context.Context, roundTrip time.Duration) error {
	c, err := r.settle(ctx, roundTrip)
	leader := r.cluster.leader(ctx)
	wrap := func(n *node) error {
		_, err := n.kms.Wrap(ctx, c.key, nil)
		return err
	}
	create := func(n *node) error {
		_, err := n.kms.Create(ctx, client.CreateKeyRequest{Name: "measured"})
		return err
	}
	measure := func(what string, call func(*node) error, count int, nearGoal, farGoal float64) {
		for i := 0; i < operational && err == nil; i++ {
			n := r.cluster.nodes[i]
			site := r.sites.of(n.Number)
			f := figure{Name: fmt.Sprintf("%s, site %s, node %d", what, site, n.Number), RoundTrip: roundTrip, Unit: "round trips", Goal: farGoal}
			if n == leader {
				f.Name += " (leader)"
			}
			if roundTrip < goalRoundTrip {
				f.Goal = 0
			} else if site == mainSite {
				f.Goal = nearGoal
			}
			err = r.timeCalls(ctx, f, count, func() error { return call(n) })
		}
	}
	measure("wrap", wrap, r.plan.calls, wrapGoal, wrapGoal)
	measure("create", create, r.plan.calls, nearCreateGoal, farCreateGoal)

	writing, stop := context.WithCancel(ctx)
	var writer errgroup.Group
	writer.Go(func() (err error) {
		for err == nil && writing.Err() == nil {
			err = create(r.cluster.nodes[0])
		}
		return err
	})
	measure("wrap beside a writer", wrap, r.plan.calls, 0, 0)
	stop()
	if err = errors.Join(err, writer.Wait()); err == nil && roundTrip == slices.Max(r.plan.roundTrips) {
		sleep(ctx, r.plan.pause)
		measure(fmt.Sprint("first wrap after ", r.plan.pause), wrap, 1, wrapGoal, wrapGoal)
	}
	return err
}

// timeCalls completes and reports a figure. Random pauses keep the calls out of step with leases
// and other callers.
func (r *run) timeCalls(ctx context.Context, f figure, count int, call func() error) error {
	trips := make([]float64, count)
	for i := range trips {
		r.sleepUpTo(ctx, f.RoundTrip)
		began := time.Now()
		if err := call(); err != nil {
			return fmt.Errorf("%s: %w", f.Name, err)
		}
		trips[i] = float64(time.Since(began)) / float64(f.RoundTrip)
	}
	slices.Sort(trips)
	f.Value, f.P90 = trips[count/2], trips[count*9/10]
	r.report(f)
	return nil
}

// fill imports the keys, and rotates once. Meanwhile the stores finish their work on the import.
func (r *run) fill(ctx context.Context) error {
	if err := r.setRoundTrip(ctx, r.plan.roundTrips[0]); err != nil {
		return err
	}
	r.out.Keys = r.plan.keys
	if _, err := manykeys.Import(ctx, []*client.KMS{r.cluster.nodes[0].kms, r.cluster.nodes[1].kms}, r.plan.keys, 0); err != nil {
		return err
	}
	_, _, err := manykeys.RotateAndRetire(ctx, r.cluster.Cluster)
	return err
}

// measureRotations compares a rotation at each round trip with that at the shortest.
func (r *run) measureRotations(ctx context.Context) error {
	var nearest float64
	for i, roundTrip := range r.plan.roundTrips {
		if _, err := r.settle(ctx, roundTrip); err != nil {
			return err
		}
		status, _, err := manykeys.RotateAndRetire(ctx, r.cluster.Cluster)
		if err != nil {
			return err
		}
		for j, next := range status.Times[1:] {
			fmt.Printf("  %s %.1f", status.Times[j].State, next.At.Sub(status.Times[j].At).Seconds())
		}
		fmt.Println()
		f := figure{Name: fmt.Sprintf("rotation of %d keys", r.plan.keys), RoundTrip: roundTrip, Unit: "s", Value: status.Seconds}
		if r.report(f); i == 0 {
			nearest = f.Value
			continue
		}
		f.Value, f.Unit = f.Value/nearest, fmt.Sprint("times that at ", r.plan.roundTrips[0])
		if r.plan.keys >= 1_000_000 { // with few keys, the round trips of the ceremony decide
			f.Goal = rotationGoal
		}
		r.report(f)
	}
	return nil
}

// measureLoss measures how soon unwrap works again. It cuts off each of three sites, which the
// others cannot tell from its destruction. Of two sites it destroys the larger one.
func (r *run) measureLoss(ctx context.Context, roundTrip time.Duration) error {
	if r.sites == twoSites {
		return r.measureTakeover(ctx, roundTrip)
	}
	for _, site := range r.plan.at {
		c, err := r.settle(ctx, roundTrip)
		if err != nil {
			return err
		}
		silence, err := r.failOver(ctx, scenario{cutOff, site, client.StateNone, roundTrip}, c)
		if err != nil {
			return err
		}
		r.report(figure{Name: "no unwrap after the loss of site " + site, RoundTrip: roundTrip, Unit: "s", Value: silence.Seconds(), Goal: failoverGoal})
		r.wan.mend()
	}
	return nil
}

// measureTakeover measures the whole command, so also its work before the last signature.
func (r *run) measureTakeover(ctx context.Context, roundTrip time.Duration) error {
	c, err := r.settle(ctx, roundTrip)
	if err != nil {
		return err
	}
	kms := r.cluster.at(secondSite)[0].kms
	before, err := kms.Count(ctx, client.ListOptions{})
	if err := errors.Join(err, r.hit(scenario{Fault: destroy, Site: mainSite})); err != nil {
		return err
	}
	took, err := r.takeOver(ctx, c)
	if err != nil {
		return err
	}
	if after, err := kms.Count(ctx, client.ListOptions{}); err != nil || after != before || after < r.plan.keys {
		return errors.Join(err, fmt.Errorf("site %s has %d keys, and had %d before the takeover", secondSite, after, before))
	}
	r.report(figure{Name: fmt.Sprintf("takeover with %d keys", r.plan.keys), RoundTrip: roundTrip, Unit: "s", Value: took.Seconds(), Goal: takeoverGoal})
	return nil
}
