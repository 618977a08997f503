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
	"sync/atomic"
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

	Collector *collectorOutcome `json:"rsyslog,omitempty"`
}

// run is the state of one run of the command.
type run struct {
	cluster       *cluster
	workload      *workload
	rotator       *rotator
	hasSinks      bool       // the flag -rsyslog
	collector     *collector // nil without it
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
	flag.Parse()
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
	r := &run{random: rand.New(rand.NewPCG(*seed, 0)), failpointHits: map[string]int{}, out: outcome{Seed: *seed, History: "linearizable"}}
	r.isLong, r.hasSinks, r.perRound = *kills >= longRun && *only == "", *hasSinks, *perRound
	roundKills := *kills
	if *only == "disaster" {
		roundKills = 1
	}
	err = r.runRounds(ctx, dir, program, roundKills)
	if err == nil && r.hasSinks { // before the disasters: a disk that is set back writes other lines under the same numbers
		err = r.checkCollector(ctx)
	}
	if count := cmp.Or(*disasters, max(2, *kills/16)); err == nil && *only == "" {
		err = r.runDisasters(ctx, count)
	} else if err == nil && *only == "disaster" {
		err = r.runDisasters(ctx, *kills)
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
	return errors.Join(json.NewEncoder(os.Stdout).Encode(r.out), err)
}

var startTime = time.Now()

func logf(format string, args ...any) {
	fmt.Printf("%7.1f s  %s\n", time.Since(startTime).Seconds(), fmt.Sprintf(format, args...))
}

// runRounds starts the cluster, and runs rounds until enough nodes were killed. At least a tenth of
// the kills must be kills of the leader.
func (r *run) runRounds(ctx context.Context, dir, program string, kills int) (err error) {
	if err := createNetwork(ctx, operational+recovery); err != nil {
		return err
	}
	logf("five nodes, each in a network namespace of its own")
	if r.cluster, err = newCluster(ctx, dir, program, r.hasSinks); err != nil {
		return err
	}
	if r.hasSinks {
		if r.collector, err = startCollector(ctx, r.cluster); err != nil {
			return err
		}
	}
	if r.workload, err = newWorkload(ctx, r.cluster, newHistory()); err != nil {
		return err
	}
	if err := startRelay(ctx, r.cluster.nodes); err != nil {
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
	group.Go(func() { r.rotator.run(ctx) })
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
	for r.out.Kills < kills || r.out.LeaderKills < kills/10 || r.isLong && len(r.missedFailpoints()) > 0 {
		if err := r.round(ctx); err != nil {
			return errors.Join(err, context.Cause(ctx))
		}
	}
	for more := extraRounds; more > 0 && r.unchecked() != nil; more-- {
		if err := r.round(ctx); err != nil {
			return errors.Join(err, context.Cause(ctx))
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

// rotator rotates the master key again and again. If its command fails because nodes are down, it
// runs the command again, which continues the rotation.
type rotator struct {
	cluster    *cluster
	inProgress sync.Mutex // locked during a rotation
	completed  atomic.Int64
	workload   *workload

	wantsBreakIn atomic.Bool       // the next rotation is to have --after-break-in
	standing     atomic.Uint64     // rotations under standing orders
	counted      map[uint64]uint64 // the same, by the number of the standing order
}

// rotationTimeout is how long one rotation command may take. It is long because nodes end and start
// meanwhile.
const rotationTimeout = time.Minute

func (r *rotator) run(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		r.inProgress.Lock()
		err := r.rotate(ctx, []string{"", "restricted", "online"}[n%3])
		r.inProgress.Unlock()
		if err != nil && ctx.Err() == nil {
			r.workload.fail("%w", err)
			return
		}
		sleep(ctx, 100*time.Millisecond) // so that check and others can lock inProgress
	}
}

// rotate orders a rotation with a policy. Without a policy it waits for the standing order.
func (r *rotator) rotate(ctx context.Context, policy string) error {
	switch policy {
	case "":
		return r.awaitStandingRotation(ctx)
	case "restricted":
		r.workload.restrictions.changes.Add(1)
		defer r.workload.restrictions.changes.Add(1)
	}
	args := []string{"tke", "auto-mk-rotate", "--policy", policy}
	if r.wantsBreakIn.Swap(false) {
		args = append(args, "--after-break-in")
		r.workload.paused.Lock()
		defer r.workload.paused.Unlock()
		if err := r.workload.signIn(r.cluster); err != nil { // they get tokens with their next calls
			return err
		}
	}
	return retry(ctx, "no rotation was completed", func(ctx context.Context) error {
		_, err := r.cluster.Run(ctx, args...)
		if err == nil {
			r.completed.Add(1)
		}
		return err
	})
}

// retry calls do until it succeeds. failure begins the error if that takes too long.
func retry(ctx context.Context, failure string, do func(context.Context) error) (err error) {
	for deadline := time.Now().Add(2 * recoveryTimeout); time.Now().Before(deadline) && ctx.Err() == nil; {
		call, cancel := context.WithTimeout(ctx, rotationTimeout)
		err = do(call)
		cancel()
		if err == nil {
			return nil
		}
		sleep(ctx, 200*time.Millisecond)
	}
	return fmt.Errorf("%s within %v: %w", failure, 2*recoveryTimeout, errors.Join(err, ctx.Err()))
}

// sleep waits for d, or until the context ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
