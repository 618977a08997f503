package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/internal/retry"
	"tumbler/tests/fixtures/manykeys"
)

// manyCallers is the largest number of clients that create keys at the same time.
const manyCallers = 128

// program is a release of Tumbler in a comparison, with its cluster.
type program struct {
	comparison
	cluster *devcluster.Cluster
	clients []*client.KMS
	keyIDs  []string
	keptIn  string // the directory of a cluster that outlives the run, or ""
}

type turnPart struct {
	name    string
	measure func(*program, context.Context, figures) error
}

// turnParts are the measurements of a turn. New keys come last, since the stores are busy for some
// time after them.
var turnParts = []turnPart{
	{"wrap", (*program).measureWrap},
	{"rotation", (*program).measureRotation},
	{"clients", (*program).measureRotationWithClients},
	{"create", (*program).measureCreate},
}

func allParts() string {
	var names []string
	for _, p := range turnParts {
		names = append(names, p.name)
	}
	return strings.Join(names, ",")
}

// fill imports the keys, and stops the cluster.
func (p *program) fill(ctx context.Context, keys int) (err error) {
	if p.clients, err = newClients(p.cluster.Nodes[:operational], p.cluster); err != nil {
		return err
	}
	if !p.cluster.New { // an earlier run has kept it
		some, total, err := p.clients[0].ListAndCount(ctx, client.ListOptions{Limit: callers})
		if err != nil || total >= keys {
			for _, key := range some {
				p.keyIDs = append(p.keyIDs, key.ID)
			}
			return errors.Join(err, p.cluster.Stop())
		}
	}
	const few = 100_000 // keys, for which importKeys saves nothing
	if keys > few {
		if err := errors.Join(p.importKeys(ctx, keys-few), p.waitUntilReady(ctx)); err != nil {
			return err
		}
	}
	if p.keyIDs, err = manykeys.Import(ctx, p.clients, min(keys, few), callers); err != nil {
		return err
	}
	_, _, err = manykeys.RotateAndRetire(ctx, p.cluster) // meanwhile the stores finish their work on the import
	return errors.Join(err, p.cluster.Stop())
}

// start starts a new cluster, or the one that is kept in p.keptIn.
func (p *program) start(ctx context.Context, binary string, o devcluster.Options) (err error) {
	if p.keptIn == "" {
		p.cluster, err = startClusterWith(ctx, binary, o)
		return err
	}
	if o.Program, err = filepath.Abs(binary); err != nil {
		return err
	}
	if p.cluster, err = devcluster.Up(ctx, p.keptIn, o); err != nil {
		return err
	}
	return devcluster.WaitHealthy(ctx, "/readyz", p.cluster.Nodes[0])
}

// delete only stops a cluster that is kept.
func (p *program) delete() error {
	if p.keptIn != "" {
		return p.cluster.Stop()
	}
	return p.cluster.Delete()
}

func (p *program) turn(ctx context.Context) (f figures, err error) {
	if err := devcluster.Start(ctx, p.cluster.Nodes...); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, p.cluster.Stop()) }()
	if err := devcluster.WaitHealthy(ctx, "/readyz", p.cluster.Nodes...); err != nil {
		return nil, err
	}
	// Where the leader is changes the figures, so it is the same node in all turns.
	if out, err := p.cluster.Run(ctx, "cluster", "transfer-leader", "--to", "1"); err != nil {
		return nil, fmt.Errorf("%w\n%s", err, out)
	}
	if err := p.waitForStoreCheck(ctx); err != nil {
		return nil, err
	}
	f = figures{}
	began, stolen := time.Now(), stolenTime()
	for _, part := range turnParts {
		if !slices.Contains(p.parts, part.name) {
			continue
		}
		if err := errors.Join(p.waitUntilQuiet(ctx), part.measure(p, ctx, f)); err != nil {
			return nil, fmt.Errorf("%s: %w", part.name, err)
		}
	}
	f[stolenFigure] = (stolenTime() - stolen).Seconds() / time.Since(began).Seconds()
	peaks, err := peakMemory(p.cluster)
	f["peak_rss_mib"] = float64(slices.Max(append(peaks, 0)))
	return f, err
}

// waitUntilQuiet waits until the stores have no more work, but at most for
// manykeys.RetirementTimeout.
func (p *program) waitUntilQuiet(ctx context.Context) error {
	const quiet = 0.4 // processors. An idle cluster takes less, and a compaction more
	for began := time.Now(); time.Since(began) < manykeys.RetirementTimeout; {
		if used, err := p.processorsUsed(ctx, 300*time.Millisecond); used < quiet || err != nil {
			return err
		}
	}
	return fmt.Errorf("the cluster is still busy after %v without calls", manykeys.RetirementTimeout)
}

// waitForStoreCheck waits until the nodes read no more files. Five seconds after its start, a node
// begins to check its whole store, and then does so once an hour. The nodes start anew for each
// turn, so every turn would measure that check.
func (p *program) waitForStoreCheck(ctx context.Context) error {
	const window, idle = 6 * time.Second, 2 << 20 // bytes that idle nodes do not read in that time
	for began := time.Now(); time.Since(began) < manykeys.RetirementTimeout; {
		if before := p.bytesRead(); !retry.Sleep(ctx, window) || p.bytesRead()-before < idle {
			return ctx.Err()
		}
	}
	return fmt.Errorf("the nodes still read files after %v without calls", manykeys.RetirementTimeout)
}

// bytesRead adds up "rchar" of all nodes. See proc_pid_io(5).
func (p *program) bytesRead() (sum int64) {
	for _, n := range p.cluster.Nodes {
		var read int64
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", n.PID())) // a kernel may lack the file
		_, _ = fmt.Sscanf(string(text), "rchar: %d", &read)
		sum += read
	}
	return sum
}

// processorsUsed waits, and returns how many processors all nodes have used meanwhile.
func (p *program) processorsUsed(ctx context.Context, wait time.Duration) (float64, error) {
	before, began := p.processorTime(), time.Now()
	select {
	case <-ctx.Done():
	case <-time.After(wait):
	}
	return (p.processorTime() - before).Seconds() / time.Since(began).Seconds(), ctx.Err()
}

// processorTime adds up the running times of the threads of all nodes. The times in /proc/PID/stat
// are too coarse for short measurements.
func (p *program) processorTime() (sum time.Duration) {
	for _, n := range p.cluster.Nodes {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", n.PID())) // the pattern is valid
		for _, path := range threads {
			var ran time.Duration
			text, _ := os.ReadFile(path) // the thread may have ended
			_, _ = fmt.Sscan(string(text), &ran)
			sum += ran
		}
	}
	return sum
}

// stolenFigure describes the machine during a turn, and not the program.
const stolenFigure = "stolen_processors"

// stolenTime returns for how long the host of this virtual machine has kept its processors waiting,
// or 0 if that is unknown. See "steal" in proc_stat(5).
func stolenTime() time.Duration {
	var ticks time.Duration
	text, _ := os.ReadFile("/proc/stat")
	if fields := strings.Fields(string(text)); len(fields) > 8 {
		_, _ = fmt.Sscan(fields[8], &ticks)
	}
	return ticks * 10 * time.Millisecond
}

// measureWrap calls a follower, and takes the median of short rounds.
func (p *program) measureWrap(ctx context.Context, f figures) error {
	operations, err := p.operationsOn(ctx, p.cluster.Nodes[1:2])
	if err != nil {
		return err
	}
	rounds := make([]float64, p.duration/roundTime/2*2+1)
	for i := range rounds {
		if rounds[i], err = measureRate(ctx, callers, roundTime, operations[0].do); err != nil {
			return err
		}
	}
	f["wrap_per_second"] = median(rounds)
	return nil
}

func (p *program) operationsOn(ctx context.Context, nodes []*devcluster.Node) ([]namedOperation, error) {
	poster, err := posterWithToken(ctx, p.cluster)
	if err != nil {
		return nil, err
	}
	return tumblerOperations(ctx, poster, nodes, p.keyIDs, "")
}

func (p *program) measureRotation(ctx context.Context, f figures) error {
	r, cleanup, err := manykeys.RotateAndRetire(ctx, p.cluster)
	f["rotation_seconds"], f["rotation_keys_per_second"] = r.Seconds, float64(r.Keys.Total)/r.Seconds
	if r.Retirement != nil {
		f["cleanup_seconds"] = cleanup.Seconds()
	}
	return err
}

func (p *program) measureRotationWithClients(ctx context.Context, f figures) error {
	l := startCallers(ctx, wrapOnAllNodes(p.clients, p.keyIDs))
	_, err := p.processorsUsed(ctx, time.Second) // the clients connect
	began := time.Now()
	r, failed := manykeys.Rotate(ctx, p.cluster)
	calls, callErr := l.finish()
	if err := errors.Join(err, failed, callErr); err != nil {
		return err
	}
	f["rotation_with_clients_seconds"] = r.Seconds
	f["clients_p99_ms"] = p99(latenciesBetween(calls, began, time.Now())).Seconds() * 1000
	if alone := f["rotation_seconds"]; alone > 0 {
		f["slowdown_by_clients"] = r.Seconds / alone
	}
	_, err = manykeys.WaitForRetirement(ctx, p.cluster, r)
	return err
}

// measureCreate spreads the callers over the operational nodes. The lone caller uses the leader.
func (p *program) measureCreate(ctx context.Context, f figures) error {
	operations, err := p.operationsOn(ctx, p.cluster.Nodes[:operational])
	if err != nil {
		return err
	}
	create := func(ctx context.Context, caller int) error { return operations[2].do(ctx, caller%callers) }
	// The first new key makes each node read the ids of all keys, once after its start. The nodes
	// start anew for each turn, so that has a figure of its own.
	before := p.processorTime()
	if err := errors.Join(create(ctx, 0), p.waitUntilQuiet(ctx)); err != nil {
		return err
	}
	f["first_create_processor_seconds"] = (p.processorTime() - before).Seconds()
	before = p.processorTime()
	return p.measureCreates(ctx, f, create, func(count int, keys float64) {
		if count == 1 {
			f["create_1_processor_ms"] = (p.processorTime() - before).Seconds() * 1000 / keys
		}
	})
}

// measureCreates measures the rates of 1, 16 and 128 callers. After each it calls done with the
// number of callers, and the approximate number of their keys.
func (o comparison) measureCreates(ctx context.Context, f figures, create operation, done func(int, float64)) error {
	for _, count := range []int{1, callers, manyCallers} {
		first, firstErr := measureRate(ctx, count, roundTime, create) // the callers connect
		rate, err := measureRate(ctx, count, o.duration, create)
		if err := errors.Join(firstErr, err); err != nil {
			return err
		}
		f[fmt.Sprintf("create_%d_per_second", count)] = rate
		done(count, first*roundTime.Seconds()+rate*o.duration.Seconds())
	}
	return nil
}
