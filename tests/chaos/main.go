//go:build linux

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"tumbler/api/client"
)

func main() {
	if os.Getenv(namespaceEnv) == "" {
		code, err := reexecInNamespaces()
		if err != nil {
			fmt.Fprintln(os.Stderr, "chaos:", err)
		}
		os.Exit(code)
	}
	if err := runInNamespaces(); err != nil {
		fmt.Fprintln(os.Stderr, "chaos:", err)
		os.Exit(1)
	}
}

// outcome is the last line of the output, one JSON object.
type outcome struct {
	Seed        uint64  `json:"seed"`
	Rounds      int     `json:"rounds"`
	Faults      int     `json:"faults"`
	Kills       int     `json:"kills"`
	Failpoints  int     `json:"points"` // different failpoints at which nodes killed themselves
	Stops       int     `json:"stops"`
	Partitions  int     `json:"partitions"`
	Disk        int     `json:"disk"`
	Replaced    int     `json:"replaced"` // nodes that were replaced by new ones with an empty disk
	Emptied     int     `json:"emptied"`  // voters that lost their Raft log
	Moves       int     `json:"moves"`    // how often moveNodes moved nodes to other addresses
	Clocks      int     `json:"clocks"`   // clocks that were set to a wrong time
	Restored    int     `json:"restored"` // deleted keys that were restored while clocks were wrong
	Unread      int     `json:"unread"`   // logs that nobody read for a while
	Rotations   int64   `json:"rotations"`
	Standing    uint64  `json:"standing_rotations"`
	Keys        int     `json:"keys"`
	Rotated     int64   `json:"keys_rotated"`
	Disabled    int64   `json:"keys_disabled"`
	Calls       int     `json:"calls"`
	Unanswered  int     `json:"unanswered"`
	Lost        int     `json:"lost"`
	History     string  `json:"history"`
	LeaderKills int     `json:"leader_kills"`
	Median      float64 `json:"resume_median_s"` // from the kill of a leader to the next successful write
	Worst       float64 `json:"resume_worst_s"`
	PauseMedian float64 `json:"pause_median_s"` // from the suspension of a follower to the next successful write
	PauseWorst  float64 `json:"pause_worst_s"`
	Seconds     float64 `json:"seconds"`

	ManagedKeys     int `json:"managed_keys"` // at the last check
	ManagedVersions int `json:"managed_versions"`
	Objects         int `json:"kmip_objects"`
	RootVersions    int `json:"kmip_root_versions"` // of the root key of the KMIP adapter

	Disasters int `json:"disasters"`
	Taken     int `json:"keys_taken"` // by restores, from unconfirmed commands and other histories

	SiteFaults []siteOutcome `json:"site_faults,omitempty"`
	Figures    []figure      `json:"figures,omitempty"`

	Collector *collectorOutcome `json:"rsyslog,omitempty"`
}

// run is the state of one run of the command.
type run struct {
	clusterOptions
	plan          sitePlan
	cluster       *cluster
	workload      *workload
	rotator       *rotator
	wan           *wan
	collector     *collector // nil without -rsyslog
	perRound      int        // the flag -faults
	random        *rand.Rand
	resumeTimes   []time.Duration // see outcome.Median
	pauseTimes    []time.Duration // see outcome.PauseMedian
	deleted       deletedKey
	keystore      client.Keystore // see storeCredentials
	isLong        bool            // see longRun
	failpointHits map[string]int  // how often nodes killed themselves, by failpoint
	damageCount   int             // calls of damageFile
	selfExits     int             // how often a node ended by itself because of a disk fault
	out           outcome
}

func runInNamespaces() error {
	kills := flag.Int("kills", 200, "end after this number of killed nodes")
	seed := flag.Uint64("seed", 1, "seed of the faults")
	binary := flag.String("binary", "bin/tumbler-points", "path of the program tumbler, built with the tag failpoints")
	only := flag.String("only", "", "inject only the fault with this name, and kill the leader in each round. With disaster, -kills counts the disasters")
	keep := flag.Bool("keep", false, "do not delete the directory of the cluster")
	hasSinks := flag.Bool("rsyslog", false, "send the audit logs to an rsyslog that is stopped and killed too, and check its copy after the rounds")
	perRound := flag.Int("faults", 8, "how many faults a round injects before it checks the cluster")
	disasters := flag.Int("disasters", 0, "number of disasters after the rounds (default: one for 16 kills, and at least two)")
	var plan sitePlan
	plan.defineFlags()
	flag.Parse()
	options, err := plan.clusterOptions()
	if err != nil {
		return err
	}
	if options.sites == "" && *only == siteLoss {
		return errors.New("the nodes have no sites: add -sites 3")
	} else if options.sites == "" {
		faults = slices.DeleteFunc(faults, func(f fault) bool { return f.name == siteLoss })
	}
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	if *only != "" {
		faults = slices.DeleteFunc(faults, func(f fault) bool { return f.name != *only && f.name != leaderKill })
	}
	program, err := filepath.Abs(*binary)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "tumbler-chaos-")
	if err != nil {
		return err
	}
	r := &run{clusterOptions: options, plan: plan, random: rand.New(rand.NewPCG(*seed, 0)), failpointHits: map[string]int{}, out: outcome{Seed: *seed, History: "linearizable"}}
	r.isLong, r.hasSinks, r.perRound = *kills >= longRun && *only == "", *hasSinks, *perRound
	if err = r.start(ctx, dir, program); err == nil {
		switch r.mode {
		case randomFaults:
			err = r.runRandomFaults(ctx, *only, *kills, cmp.Or(*disasters, max(2, *kills/16)))
		case siteFaults:
			err = r.underLoad(ctx, r.runSiteFaults)
		case benchmark:
			err = r.runBenchmark(ctx)
		}
	}
	if err == nil {
		err = r.cluster.Stop() // a node that is killed writes no coverage
	}
	if r.cluster != nil {
		err = errors.Join(err, r.cluster.kill(r.cluster.nodes...))
	}
	if r.collector != nil {
		r.out.Collector, err = &r.collector.out, errors.Join(err, r.collector.Stop(syscall.SIGKILL))
	}
	if err != nil || *keep {
		fmt.Println("the directory of the cluster is", dir)
	} else {
		err = errors.Join(r.cluster.unmountSmallDisks(), os.RemoveAll(dir))
	}
	r.updateOutcome()
	return errors.Join(json.NewEncoder(os.Stdout).Encode(r.out), err, missedGoals(r.out.Figures))
}

var startTime = time.Now()

func logf(format string, args ...any) {
	fmt.Printf("%7.1f s  %s\n", time.Since(startTime).Seconds(), fmt.Sprintf(format, args...))
}

// start creates the network and the cluster.
func (r *run) start(ctx context.Context, dir, program string) (err error) {
	if err := createNetwork(ctx, operational+recovery); err != nil {
		return err
	}
	if r.wan, err = newWAN(ctx); err != nil {
		return err
	}
	logf("five nodes, each in a network namespace of its own")
	if r.cluster, err = newCluster(ctx, dir, program, r.clusterOptions); err == nil && r.hasSinks {
		r.collector, err = startCollector(ctx, r.cluster)
	}
	return err
}

// runRandomFaults runs the rounds, and then the disasters.
func (r *run) runRandomFaults(ctx context.Context, only string, kills, disasters int) error {
	if only == "disaster" {
		kills, disasters = 1, kills
	}
	err := r.underLoad(ctx, func(ctx context.Context) error { return r.runRounds(ctx, kills) })
	if err == nil && r.hasSinks { // before the disasters: a disk that is set back writes other lines under the same numbers
		err = r.checkCollector(ctx)
	}
	if err == nil && (only == "" || only == "disaster") {
		err = r.runDisasters(ctx, disasters)
	}
	return err
}

// underLoad calls do while the clients work. Its context ends if a client gets a wrong answer.
func (r *run) underLoad(ctx context.Context, do func(context.Context) error) (err error) {
	if r.workload, err = newWorkload(ctx, r.cluster, newHistory()); err != nil {
		return err
	}
	if err := r.storeCredentials(ctx); err != nil {
		return err
	}
	r.rotator = &rotator{cluster: r.cluster, workload: r.workload, counted: map[uint64]uint64{}}
	ctx, cancel := context.WithCancelCause(ctx)
	var group sync.WaitGroup
	defer func() {
		cancel(nil)
		group.Wait()
	}()
	group.Go(func() { r.workload.run(ctx, r.out.Seed) })
	if r.mode == randomFaults {
		group.Go(func() { r.rotator.run(ctx) })
	}
	if r.hasSinks {
		group.Go(func() {
			if err := r.collector.disturb(ctx, rand.New(rand.NewPCG(r.out.Seed, syslogPort))); err != nil {
				r.workload.fail("rsyslog: %w", err)
			}
		})
	}
	group.Go(func() {
		select {
		case wrong := <-r.workload.failures:
			cancel(wrong)
		case <-ctx.Done():
		}
	})
	return errors.Join(do(ctx), context.Cause(ctx))
}

// runRounds runs rounds until enough nodes were killed. At least a tenth of the kills must be kills
// of the leader.
func (r *run) runRounds(ctx context.Context, kills int) error {
	for r.out.Kills < kills || r.out.LeaderKills < kills/10 || r.isLong && len(r.missedFailpoints()) > 0 {
		if err := r.round(ctx); err != nil {
			return err
		}
	}
	for more := extraRounds; more > 0 && r.unchecked() != nil; more-- {
		if err := r.round(ctx); err != nil {
			return err
		}
	}
	return r.unchecked()
}

// extraRounds is how many rounds a run may add because it has not checked everything yet. A short
// run on a slow machine needs them.
const extraRounds = 5

// unchecked returns an error if the rounds so far have not checked a part of the cluster.
func (r *run) unchecked() error {
	switch {
	case r.out.Standing == 0:
		return errors.New("the master key never rotated under the standing order")
	case r.out.ManagedKeys == 0:
		return errors.New("no client could create a managed key, so the vaults were not checked")
	case r.out.Objects == 0:
		return errors.New("no client could create a KMIP object, so KMIP was not checked")
	case r.hasSinks && !r.collector.wasStopped.Load():
		return errors.New("rsyslog was not frozen and stopped, so the audit sinks were not checked")
	}
	return nil
}

func (r *run) round(ctx context.Context) error {
	r.out.Rounds++
	var names []string
	for n := range r.perRound {
		f := r.chooseFault()
		if n == 0 {
			f = faults[0] // so that enough leaders are killed
		} else if (n == 1 || r.isLong && n%3 == 1) && len(r.missedFailpoints()) > 0 {
			f = fault{name: "crash in retirement", inject: (*run).crashInRetirement}
		} else if n == 4 && r.hasSinks && r.out.Replaced == 0 { // so that one node never returns
			f = fault{name: "empty disk", inject: (*run).loseVoterDisk}
		} else if i := slices.IndexFunc(faults, func(f fault) bool { return f.name == siteLoss }); n == 2 && i >= 0 && len(r.out.SiteFaults) == 0 {
			f = faults[i] // so that each run loses one
		}
		names = append(names, f.name)
		r.out.Faults++
		if err := f.inject(r, ctx); err != nil {
			return fmt.Errorf("round %d, %v: %w", r.out.Rounds, names, err)
		}
		r.sleepUpTo(ctx, time.Second)
	}
	if err := r.check(ctx); err != nil {
		return fmt.Errorf("round %d, after %v: %w", r.out.Rounds, names, err)
	}
	r.updateOutcome()
	logf("round %d: %v; %d kills, %d rotation commands, %d standing rotations, %d keys, %d managed keys, %d KMIP objects, %d calls: nothing lost",
		r.out.Rounds, names, r.out.Kills, r.out.Rotations, r.out.Standing, r.out.Keys, r.out.ManagedKeys, r.out.Objects, r.out.Calls)
	return nil
}

// updateOutcome updates the fields of the outcome that other parts of the run count.
func (r *run) updateOutcome() {
	r.out.Seconds, r.out.Failpoints = time.Since(startTime).Seconds(), len(r.failpointHits)
	if r.rotator != nil {
		r.out.Rotations, r.out.Standing = r.rotator.completed.Load(), r.rotator.standing.Load()
		r.out.Keys = r.workload.keys.total()
		r.out.Rotated, r.out.Disabled = r.workload.rotated.Load(), r.workload.disabled.Load()
		r.out.Calls, r.out.Unanswered = r.workload.history.size()
	}
	r.out.Median, r.out.Worst = medianAndWorst(r.resumeTimes)
	r.out.PauseMedian, r.out.PauseWorst = medianAndWorst(r.pauseTimes)
}

// medianAndWorst returns seconds, or zeros if there are no times.
func medianAndWorst(times []time.Duration) (median, worst float64) {
	if slices.Sort(times); len(times) == 0 {
		return 0, 0
	}
	return times[len(times)/2].Seconds(), times[len(times)-1].Seconds()
}
