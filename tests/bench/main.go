// Command bench measures a rotation of a cluster with five nodes on one machine: how many keys per
// second it rotates, how much longer clients wait during the rotation, how much memory the nodes
// need, how long a restart takes, and how long web pages take.
//
// The command also measures the pipeline: five simple nodes that only replicate and store records
// of the same size, with the same Raft transport, log and store. The pipeline shows how fast a
// rotation could be if encryption and verification took no time.
//
// The last line of the output is one JSON object. To compare two runs, use the ratios in it,
// because the times depend on what else the machine does.
//
// With -beside or -raft-vault the command compares programs: see comparison.
// With -calls the command only measures the calls of programs: see measureCalls. With -vault it
// only measures a vault: see measureVault. With -crypto it only measures GREP11 and the PKCS
// #11 module: see measureCrypto. With -growth it compares the costs of calls in a small and a
// large cluster: see growth.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/manykeys"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// outcome is the last line of the output, one JSON object.
type outcome struct {
	Keys            int     `json:"keys"`
	Nodes           int     `json:"nodes"`
	RotationRate    float64 `json:"rotation_keys_per_second"` // measured from the acceptance of the order to the end of the rotation
	PipelineRate    float64 `json:"pipeline_keys_per_second"` // records that the pipeline replicates and stores
	Ratio           float64 `json:"ratio"`                    // RotationRate / PipelineRate
	RewrapRate      float64 `json:"rewrap_keys_per_second"`   // measured from the start of the rewrap to the cutover
	Cleanup         float64 `json:"cleanup_seconds"`          // from the end of the rotation until all nodes have cleaned up
	PeakMiB         []int   `json:"peak_rss_mib"`             // largest resident memory of each node
	ActivationStall float64 `json:"activation_stall_ms"`      // by how much the slowest call around the cutover is slower than the 99th percentile before it
	P99Ratio        float64 `json:"p99_ratio"`                // 99th percentile of the call duration during the rewrap / without a rotation
	QuietP99        float64 `json:"quiet_p99_ms"`             // 99th percentile of the call duration without a rotation
	Restart         float64 `json:"restart_seconds"`          // from the start of a node until it serves clients
	PagesRatio      float64 `json:"open_pages_ratio"`         // speed of a rotation with ten open web pages / without
	SlowestPage     float64 `json:"slowest_page_ms"`          // longest time in which a web page was loaded, without a rotation
	SlowestPath     string  `json:"slowest_page"`             // path of that page
}

// For ActivationStall the command looks at the calls from cutoverWindow before the cutover to
// cutoverWindow after it.
const cutoverWindow = time.Second

// These values say how long and how often the command measures. Each number of rounds is odd, so
// that it has a median.
var (
	quietPeriod   = 10 * time.Second // of calls at a constant rate, without a rotation
	warmUpRecords = 100_000          // that the pipeline stores before the measurement
	pageRounds    = 5                // rotations with open pages, and as many without
	rateRounds    = 25               // of each operation, with -calls
	vaultRounds   = 9                // a rotation of 10,000 keys takes less than a second, so its time varies much
	cryptoRounds  = 13
)

// measureOnce makes each measurement as short as possible.
func measureOnce() {
	quietPeriod, warmUpRecords = time.Second, 1000
	pageRounds, rateRounds, vaultRounds, cryptoRounds = 1, 1, 1, 1
}

func run() error {
	keys := flag.Int("keys", 1_000_000, "number of root keys")
	binary := flag.String("binary", "bin/tumbler", "path of the program tumbler")
	port := flag.Int("base-port", devcluster.DefaultBasePort, "node N has its API at this port + 10 N")
	node := flag.Uint("pipeline-node", 0, "run the node of the pipeline with this number (only bench itself uses this flag)")
	dir := flag.String("pipeline-dir", "", "directory of the cluster, for -pipeline-node")
	onlyRotation := flag.Bool("rotation", false, "only measure a rotation without clients, to compare two programs")
	calls := flag.Bool("calls", false, "only measure wrap, unwrap and create, beside a trivial handler")
	reads := flag.String("reads", "", "with -calls, the setting \"reads\" of the nodes: lease or quorum")
	onlyWrap := flag.Bool("wrap", false, "with -calls, only measure wrap on a quiet cluster")
	sink := flag.Bool("sink", false, "with -calls, give the nodes an audit sink, and revoke 1,000 other tokens of the callers' API key")
	bao := flag.String("openbao", "", "with -calls, the path of the program bao: also measure its transit engine")
	trivial := flag.String("trivial-handler", "", "serve the trivial handler with the certificate of the cluster in this directory (only bench itself uses this flag)")
	vault := flag.Bool("vault", false, "only measure a vault with this many managed keys")
	module := flag.String("crypto", "", "only measure GREP11, and the PKCS #11 module at this path")
	signers := flag.String("signers", "bin/signers", "with -crypto, the path of the compiled testdata/signers.c")
	echo := flag.String("echo", "", "serve a gRPC echo with the certificate of the cluster in this directory (only bench itself uses this flag)")
	released := flag.String("beside", "", "only measure this program in turns with the released one at this path")
	releasedKeys := flag.Int("beside-keys", 0, "with -beside, the number of keys of that program, if it differs from -keys")
	parts := flag.String("only", allParts(), "with -beside, the parts of a turn")
	backups := flag.Bool("backups", false, "with -beside, the recovery nodes save new keys within 10 s, and those of the released program within a minute")
	turns := flag.Int("turns", 5, "with -beside and -growth, how often everything is measured")
	duration := flag.Duration("duration", 3*time.Second, "with -beside and -growth, the time of each measurement of a rate or a percentile")
	atLeast := flag.Float64("at-least", 0, "with -beside, fail if a rate is below this share of the released program's")
	raftVault := flag.String("raft-vault", "", "take turns, as with -beside, with five nodes of HashiCorp's vault at this path, which create keys")
	grow := flag.String("growth", "", "only measure how calls grow with the cluster, in these parts: fairness,lists,all-keys,limits,huge")
	records := flag.Int("records", 10_000, "with -growth, the number of managed keys, of KMIP objects, and of PKCS #11 objects")
	hugeKeys := flag.Int("huge-keys", 10_000_000, "with -growth, the number of root keys in the part huge")
	hugePatience := flag.Duration("huge-patience", 0, "with -growth, interrupt a command of the part huge after this time; 0: never")
	keep := flag.String("keep", "", "with -beside and -growth, keep the filled clusters in this directory, and continue with those that it has")
	limitShare := flag.Float64("limits", 1, "with -growth, the share of each limit that the part limits fills")
	once := flag.Bool("once", false, "measure everything once and briefly: this tests the command, but its figures mean little")
	flag.Parse()
	if *once {
		measureOnce()
	}
	if *echo != "" {
		return serveEcho(*echo, *port)
	}
	if *node != 0 {
		return runPipelineNode(*node, *dir, *port)
	}
	if *trivial != "" {
		return serveTrivialHandler(*trivial, *port)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	switch {
	case *grow != "":
		g := &growth{
			binary: *binary, port: *port, keys: *keys, records: *records, hugeKeys: *hugeKeys, limitShare: *limitShare,
			turns: *turns, duration: *duration, judges: !*once, hugePatience: *hugePatience, keep: *keep,
		}
		if *once {
			g.turns, g.duration = 1, 100*time.Millisecond
		}
		return g.run(ctx, strings.Split(*grow, ","))
	case *released != "" || *raftVault != "":
		return printOutcome(comparison{
			binary: *binary, released: *released, vault: *raftVault, port: *port, keys: *keys, releasedKeys: cmp.Or(*releasedKeys, *keys),
			turns: *turns, parts: strings.Split(*parts, ","), duration: *duration, atLeast: *atLeast, backups: *backups, keep: *keep,
		}.compare(ctx))
	case *vault:
		return printOutcome(measureVault(ctx, *binary, *port, *keys))
	case *calls:
		return printOutcome(measureCalls(ctx, callOptions{*binary, *bao, *reads, *port, *keys, *onlyWrap, *sink}))
	case *module != "":
		return printOutcome(measureCrypto(ctx, *binary, *module, *signers, *port))
	}
	c, err := startCluster(ctx, *binary, *port, operational, recovery)
	if err != nil {
		return err
	}
	out, err := measure(ctx, c, *port, *keys, *onlyRotation)
	return printOutcome(out, errors.Join(err, c.Stop(), os.RemoveAll(c.Dir)))
}

// printOutcome prints the last line of the output, unless there is an error.
func printOutcome[T any](out T, err error) error {
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(out)
}

// Number of nodes of each role.
const (
	operational = 3
	recovery    = 2
)

// startCluster starts a cluster in a new directory. Its nodes run the program at the path binary.
func startCluster(ctx context.Context, binary string, port, operational, recovery int) (*devcluster.Cluster, error) {
	return startClusterWith(ctx, binary, devcluster.Options{Operational: operational, Recovery: recovery, BasePort: port})
}

func startClusterWith(ctx context.Context, binary string, o devcluster.Options) (_ *devcluster.Cluster, err error) {
	if o.Program, err = filepath.Abs(binary); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "tumbler-bench-")
	if err != nil {
		return nil, err
	}
	return devcluster.Up(ctx, dir, o)
}

func measure(ctx context.Context, c *devcluster.Cluster, port, keys int, onlyRotation bool) (*outcome, error) {
	out := &outcome{Keys: keys, Nodes: operational + recovery}
	clients, err := newClients(c.Nodes[:operational], c)
	if err != nil {
		return out, err
	}
	some, err := manykeys.Import(ctx, clients, keys, callers)
	if err != nil {
		return out, err
	}
	if err := out.measureRotation(ctx, c); err != nil || onlyRotation {
		return out, err
	}
	for _, step := range []func() error{
		func() error { return out.measurePages(ctx, c) },
		func() error { return out.measureSlowestPage(ctx, c, some[0]) },
		func() error { return out.measureService(ctx, c, clients, some) },
		func() (err error) { out.PeakMiB, err = peakMemory(c); return err },
		func() error {
			took, err := restart(ctx, c.Nodes[0])
			out.Restart = took.Seconds()
			return err
		},
		c.Stop, // the pipeline must have the machine for itself, like the rotation
		func() (err error) { out.PipelineRate, err = measurePipeline(ctx, c, port, keys); return err },
	} {
		if err := step(); err != nil {
			return out, err
		}
	}
	out.Ratio = out.RotationRate / out.PipelineRate
	return out, nil
}

// measureRotation measures a rotation without clients. Before that, another rotation warms up the
// cluster.
func (o *outcome) measureRotation(ctx context.Context, c *devcluster.Cluster) error {
	if _, _, err := manykeys.RotateAndRetire(ctx, c); err != nil {
		return err
	}
	r, cleanup, err := manykeys.RotateAndRetire(ctx, c)
	if err != nil {
		return err
	}
	o.Cleanup = cleanup.Seconds()
	started, err := stateEnteredAt(r, client.StateRewrapping)
	if err != nil {
		return err
	}
	cutoverAt, err := stateEnteredAt(r, client.StateActivating)
	if err != nil {
		return err
	}
	o.RotationRate = float64(o.Keys) / r.Seconds
	o.RewrapRate = float64(o.Keys) / cutoverAt.Sub(started).Seconds()
	return nil
}

// measureService measures the duration of calls, first without a rotation and then during one.
func (o *outcome) measureService(ctx context.Context, c *devcluster.Cluster, clients []*client.KMS, keys []string) error {
	l := startCallers(ctx, wrapOnAllNodes(clients, keys))
	select {
	case <-ctx.Done():
	case <-time.After(quietPeriod):
	}
	began := time.Now()
	r, failed := manykeys.Rotate(ctx, c)
	calls, err := l.finish()
	if err := errors.Join(failed, err); err != nil {
		return err
	}
	started, err := stateEnteredAt(r, client.StateRewrapping)
	if err != nil {
		return err
	}
	cutoverAt, err := stateEnteredAt(r, client.StateActivating)
	if err != nil {
		return err
	}
	quietP99 := p99(latenciesBetween(calls, began.Add(-quietPeriod), began))
	o.QuietP99 = float64(quietP99.Microseconds()) / 1000
	o.P99Ratio = float64(p99(latenciesBetween(calls, started, cutoverAt))) / float64(quietP99)
	around := latenciesBetween(calls, cutoverAt.Add(-cutoverWindow), cutoverAt.Add(cutoverWindow))
	if len(around) == 0 {
		return errors.New("no call was in progress around the cutover, so its effect on clients is unknown")
	}
	before := p99(latenciesBetween(calls, cutoverAt.Add(-cutoverWindow-quietPeriod), cutoverAt.Add(-cutoverWindow)))
	o.ActivationStall = float64(max(around[len(around)-1]-before, 0).Microseconds()) / 1000
	return nil
}
