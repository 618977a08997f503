// Command sim rotates master keys in simulated clusters with faults. Each seed gives one cluster of
// three to five nodes. All of them run in one process. The replicated state, the crypto units,
// reconciliation and rewrapping are the real code. Time, disks, network and Raft are simulated:
// testcluster.go has a simple model of Raft's log, elections and members.
//
// Where the real code waits for the log, it gives control back to the simulation (worker.go). The
// simulation then chooses the next event (schedule.go): a node applies log entries, a proposal
// reaches the leader, a crypto unit takes its next step, or a fault occurs (faults.go,
// compromised_hosts.go). After each event, invariants.go checks what must always be true. It
// compares the cluster with what clients wrote (clients.go, vaults.go) and what crypto units signed
// (history.go). In the end all faults stop, and every order must end (fault_free.go).
//
// From seed 1,000,000,000 on, clusters have two sites whose link fails (sites.go). At random
// moments a site takes over, on copies of its disks (site_loss.go).
//
// The seed and the list of events determine the whole run. If a check fails, the program removes
// the events that the failure does not need, and writes the others to a file (replay.go). The flag
// -replay repeats them. testdata has such files of bugs that were fixed.
//
// model_trace.go records runs for the Promela model of a rotation (tests/model). The model must
// allow each of them.
//
// The tests do not run with the race detector, because a cluster runs one goroutine at a time.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"sync"
	"time"
)

func main() {
	seeds := flag.Uint64("seeds", 10000, "number of seeds to run")
	first := flag.Uint64("seed", 1, "first seed")
	storm := flag.Bool("storm", false, "run three times as many events for each seed, with three times the share of faults")
	repeat := flag.String("replay", "", "only repeat the events in this `file`, which an earlier run wrote after a failure")
	dir := flag.String("failures", "bin", "`directory` for the files with the events of the first failures")
	flag.Parse()
	if *repeat != "" {
		f, err := readFailure(*repeat)
		if err == nil {
			_, err = replay(f.Seed, f.Trace)
		}
		if err != nil {
			fmt.Println(err)
			os.Exit(1)
		}
		fmt.Println("no violation")
		return
	}
	out, failures, err := run(*first, *seeds, *storm)
	if err != nil {
		fmt.Fprintln(os.Stderr, "sim:", err)
	}
	for _, f := range failures {
		f = shrink(f)
		path := filepath.Join(*dir, fmt.Sprintf("sim-seed-%d.json", f.Seed))
		if err := f.save(path); err != nil {
			fmt.Fprintln(os.Stderr, "sim:", err)
		}
		fmt.Fprintf(os.Stderr, "seed %d fails with %d events: %s. To repeat it: -replay %s\n", f.Seed, len(f.Trace), f.Rule, path)
	}
	line, _ := json.Marshal(out) // cannot fail: out has only numbers
	fmt.Println(string(line))
	if err != nil || out.Violations > 0 {
		os.Exit(1)
	}
}

// counts says what happened in the runs of one or more seeds.
type counts struct {
	Events       int            `json:"events"`
	Faults       int            `json:"faults"`
	FaultsByKind map[string]int `json:"faults_by_kind"`
	Entries      int            `json:"log_entries"`
	Rotations    int            `json:"rotations"`              // number of finished rotations
	ByKeyParts   int            `json:"rotations_by_key_parts"` // those whose master key came from custodians in parts
	Cancelled    int            `json:"cancelled"`
	ManagedKeys  int            `json:"managed_keys"` // number of managed keys that were created
	Proposals    map[string]int `json:"proposals"`    // see countProposals
}

// outcome is the result of the program. Its last line of output has it as JSON.
type outcome struct {
	First       uint64 `json:"first_seed"`
	Seeds       uint64 `json:"seeds"`
	Compromised uint64 `json:"seeds_with_compromised_hosts"`
	Storm       bool   `json:"storm,omitempty"`
	counts
	Violations int      `json:"violations"`
	Failed     []uint64 `json:"failed_seeds,omitempty"`
	Seconds    float64  `json:"seconds"`
	done       uint64   // number of seeds that have run
}

const (
	progressInterval = 15 * time.Second
	maxFailures      = 3 // number of failures whose events are shortened and saved
)

// run runs the seeds from first on, one on each processor at a time. Meanwhile it prints its
// progress and all violations to standard error.
func run(first, seeds uint64, storm bool) (out outcome, failures []failure, err error) {
	debug.SetGCPercent(400)
	began := time.Now()
	printed := began
	out = outcome{First: first, Seeds: seeds, Storm: storm, counts: counts{FaultsByKind: map[string]int{}, Proposals: map[string]int{}}}
	next := make(chan uint64)
	var group sync.WaitGroup
	var mu sync.Mutex // guards all variables above but next
	for range runtime.NumCPU() {
		group.Go(func() {
			for seed := range next {
				result, failed := runSeed(seed, storm)
				mu.Lock()
				out.add(result.counts)
				if hasCompromisedHosts(seed) {
					out.Compromised++
				}
				if v, ok := errors.AsType[*Violation](failed); ok {
					out.Violations++
					out.Failed = append(out.Failed, seed)
					if len(failures) < maxFailures {
						failures = append(failures, failure{seed, *v, result.trace})
					}
					fmt.Fprintf(os.Stderr, "seed %d, event %d: %v\n", seed, len(result.trace), failed)
				} else if failed != nil {
					err = errors.Join(err, fmt.Errorf("seed %d: %w", seed, failed))
				}
				if time.Since(printed) >= progressInterval {
					printed = time.Now()
					fmt.Fprintln(os.Stderr, out.progress(time.Since(began)))
				}
				mu.Unlock()
			}
		})
	}
	for i := range seeds {
		next <- first + i
	}
	close(next)
	group.Wait()
	out.Seconds = time.Since(began).Seconds()
	return out, failures, err
}

// add adds the counts of one more seed.
func (o *outcome) add(c counts) {
	o.done++
	o.Events += c.Events
	o.Faults += c.Faults
	o.Entries += c.Entries
	o.Rotations += c.Rotations
	o.ByKeyParts += c.ByKeyParts
	o.Cancelled += c.Cancelled
	o.ManagedKeys += c.ManagedKeys
	for end, n := range c.Proposals {
		o.Proposals[end] += n
	}
	for kind, n := range c.FaultsByKind {
		o.FaultsByKind[kind] += n
	}
}

// progress describes the progress of a run that has taken the given time. At least one seed must be
// done.
func (o *outcome) progress(elapsed time.Duration) string {
	left := elapsed * time.Duration(o.Seeds-o.done) / time.Duration(o.done)
	return fmt.Sprintf("%d of %d seeds, %.1f per second, %v left, %d faults, %d violations",
		o.done, o.Seeds, float64(o.done)/elapsed.Seconds(), left.Round(time.Second), o.Faults, o.Violations)
}
