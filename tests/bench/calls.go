package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/manykeys"
)

// The rates are medians of rateRounds rounds, in which all operations take turns. So other programs
// on the machine slow down all of them equally.
const roundTime = 200 * time.Millisecond

type callOptions struct {
	binary, openBao string
	reads           string // the setting of the nodes; "": their default
	port, keys      int
	onlyWrap        bool // only the rate of wrap on a quiet cluster
	withSink        bool // see connectAndRevoke
}

// callsOutcome is the last line of the output with -calls.
type callsOutcome struct {
	Callers   int     `json:"callers"`
	Keys      int     `json:"keys"`
	WrapRatio float64 `json:"wrap_ratio"` // Quiet["wrap"] / Quiet["trivial"]

	Quiet       rates `json:"quiet_per_second"`
	InRotations rates `json:"in_rotations_per_second"`

	// The durations of 400 wraps a second on one node. Those of the trivial handler show what the
	// machine adds.
	QuietWrap       latency `json:"quiet_wrap"`
	QuietTrivial    latency `json:"quiet_trivial"`
	RotatingWrap    latency `json:"in_rotations_wrap"`
	RotatingTrivial latency `json:"in_rotations_trivial"`
	RotationSeconds float64 `json:"rotation_seconds_at_400_per_second"`
}

// rates has calls per second, by the names of the operations.
type rates map[string]float64

type latency struct {
	Median float64 `json:"median_ms"`
	P99    float64 `json:"p99_ms"`
}

// namedOperation is an operation with its name in the output.
type namedOperation struct {
	name string
	do   operation
}

// measureCalls measures how many calls a second the callers can make, and how long wraps take at a
// constant rate. It does so on a quiet cluster, and while one rotation follows the other. "One
// node" is an operational node that does not lead.
func measureCalls(ctx context.Context, o callOptions) (out callsOutcome, err error) {
	c, err := startCluster(ctx, o.binary, o.port, operational, recovery)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, c.Delete()) }()
	ctx, stopServers := context.WithCancel(ctx)
	var servers sync.WaitGroup
	defer servers.Wait()
	defer stopServers()
	if o.withSink {
		sink := startSink()
		defer sink.Close()
		if err := sink.connectAndRevoke(ctx, c); err != nil {
			return out, err
		}
		defer func() { fmt.Printf("the sink has received %d MiB\n", sink.bytes.Load()>>20) }()
	}
	operations, err := prepareCalls(ctx, c, o, &servers)
	if err != nil {
		return out, err
	}
	trivial, wrap := operations[0].do, operations[1].do
	out.Callers, out.Keys = callers, o.keys
	fmt.Println("on a quiet cluster:")
	if o.onlyWrap {
		out.Quiet, err = measureRates(ctx, slices.DeleteFunc(operations, func(o namedOperation) bool {
			return o.name != "trivial" && !strings.HasPrefix(o.name, "wrap")
		}))
		out.WrapRatio = out.Quiet["wrap"] / out.Quiet["trivial"]
		return out, err
	}
	out.QuietWrap, out.QuietTrivial, err = measureLatencies(ctx, wrap, trivial, func() error {
		select {
		case <-ctx.Done():
		case <-time.After(quietPeriod):
		}
		return ctx.Err()
	})
	if err != nil {
		return out, err
	}
	if out.Quiet, err = measureRates(ctx, operations); err != nil {
		return out, err
	}
	out.WrapRatio = out.Quiet["wrap"] / out.Quiet["trivial"]
	fmt.Println("in rotations:")
	out.RotatingWrap, out.RotatingTrivial, err = measureLatencies(ctx, wrap, trivial, func() error {
		r, err := manykeys.Rotate(ctx, c)
		out.RotationSeconds = r.Seconds
		return err
	})
	if err != nil {
		return out, err
	}
	err = whileRotating(ctx, c, func() (err error) {
		// Some wraps go on all the time. Otherwise the rotation would not give way while the
		// callers use another server.
		background := startCallers(ctx, func(ctx context.Context, caller int) error {
			if caller > 0 {
				return nil
			}
			return wrap(ctx, caller)
		})
		out.InRotations, err = measureRates(ctx, operations)
		_, failed := background.finish()
		return errors.Join(err, failed)
	})
	return out, err
}

// prepareCalls fills the cluster with keys, and starts the other servers. The first two operations
// are the trivial handler and wrap on one node.
func prepareCalls(ctx context.Context, c *devcluster.Cluster, o callOptions, servers *sync.WaitGroup) (operations []namedOperation, err error) {
	if o.reads != "" {
		if err := configure(ctx, c, fmt.Sprintf("reads: %q", o.reads)); err != nil {
			return nil, err
		}
	}
	clients, err := newClients(c.Nodes[:operational], c)
	if err != nil {
		return nil, err
	}
	keys, err := manykeys.Import(ctx, clients, o.keys, callers)
	if err != nil {
		return nil, err
	}
	if _, _, err := manykeys.RotateAndRetire(ctx, c); err != nil { // meanwhile the stores finish their work on the import
		return nil, err
	}
	admin, err := client.New(c.ClientConfig(c.Nodes[0]))
	if err != nil {
		return nil, err
	}
	status, err := admin.Status(ctx)
	if err != nil {
		return nil, err
	}
	follower := c.Nodes[slices.IndexFunc(c.Nodes, func(n *devcluster.Node) bool { return n.Number != status.Cluster.Leader })]
	p, err := posterWithToken(ctx, c)
	if err != nil {
		return nil, err
	}
	trivial, err := startTrivialHandler(ctx, p, c.Dir, o.port, servers)
	if err != nil {
		return nil, err
	}
	one, err := tumblerOperations(ctx, p, []*devcluster.Node{follower}, keys, "")
	if err != nil {
		return nil, err
	}
	all, err := tumblerOperations(ctx, p, c.Nodes[:operational], keys, "_on_all_nodes")
	if operations = slices.Concat([]namedOperation{trivial}, one, all); err != nil || o.openBao == "" {
		return operations, err
	}
	transit, err := startOpenBao(ctx, o.openBao, o.port, servers)
	return append(operations, transit...), err
}

// configure restarts the operational nodes with one more line in their configuration.
func configure(ctx context.Context, c *devcluster.Cluster, line string) error {
	for _, n := range c.Nodes[:operational] {
		err := addSetting(n, line)
		if err == nil {
			_, err = restart(ctx, n)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// addSetting adds a line to the configuration of a node, for its next start.
func addSetting(n *devcluster.Node, line string) error {
	config, err := os.ReadFile(n.Path("node.yaml"))
	if err != nil {
		return err
	}
	return os.WriteFile(n.Path("node.yaml"), fmt.Appendf(config, "\n%s\n", line), 0o600)
}

// whileRotating rotates the master key again and again while measure runs.
func whileRotating(ctx context.Context, c *devcluster.Cluster, measure func() error) error {
	var isDone atomic.Bool
	var rotations errgroup.Group
	rotations.Go(func() (err error) {
		for err == nil && !isDone.Load() {
			_, err = manykeys.Rotate(ctx, c)
		}
		return err
	})
	err := measure()
	isDone.Store(true)
	return errors.Join(err, rotations.Wait())
}

// measureLatencies makes calls of both operations until during returns, each at the constant rate
// of a workload.
func measureLatencies(ctx context.Context, wrap, trivial operation, during func() error) (ofWrap, ofTrivial latency, err error) {
	began := time.Now()
	wraps, trivials := startCallers(ctx, wrap), startCallers(ctx, trivial)
	err = during()
	finish := func(name string, l *workload) latency {
		calls, failed := l.finish()
		took := latenciesBetween(calls, began, time.Now())
		if err = errors.Join(err, failed); len(took) == 0 {
			err = errors.Join(err, errors.New("no call has ended"))
			return latency{}
		}
		out := latency{took[len(took)/2].Seconds() * 1000, p99(took).Seconds() * 1000}
		fmt.Printf("  %-20s at %3.0f a second: median %.2f ms, 99th percentile %.2f ms\n", name, float64(len(took))/time.Since(began).Seconds(), out.Median, out.P99)
		return out
	}
	ofWrap, ofTrivial = finish("wrap", wraps), finish("trivial", trivials)
	return ofWrap, ofTrivial, err
}

// measureRates returns how many calls a second each operation completes, if every caller makes them
// as fast as it can.
func measureRates(ctx context.Context, operations []namedOperation) (rates, error) {
	measured := map[string][]float64{}
	for _, creates := range []bool{false, true} { // new keys come last, since the stores are busy for some time after them
		for range rateRounds {
			for _, o := range operations {
				if strings.HasPrefix(o.name, "create") != creates {
					continue
				}
				rate, err := measureRate(ctx, callers, roundTime, o.do)
				if err != nil {
					return nil, fmt.Errorf("%s: %w", o.name, err)
				}
				measured[o.name] = append(measured[o.name], rate)
			}
		}
	}
	out := rates{}
	for _, o := range operations {
		out[o.name] = median(measured[o.name])
		fmt.Printf("  %-20s %6.0f a second, %.2f of the trivial handler\n", o.name, out[o.name], out[o.name]/out["trivial"])
	}
	return out, nil
}

func measureRate(ctx context.Context, callers int, roundTime time.Duration, do operation) (perSecond float64, err error) {
	var calls atomic.Int64
	var group errgroup.Group
	began := time.Now()
	for caller := range callers {
		group.Go(func() (err error) {
			for ; err == nil && time.Since(began) < roundTime; calls.Add(1) {
				err = do(ctx, caller)
			}
			return err
		})
	}
	err = group.Wait()
	return float64(calls.Load()) / time.Since(began).Seconds(), err
}
