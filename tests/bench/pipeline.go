package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"tumbler/cli/devcluster"
	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/rewrap"
)

// pipelineCluster has the nodes of the pipeline. Each node is a process of this program.
type pipelineCluster struct{ nodes []*pipelineProcess }

// pipelineProcess is the process of one node. It reads commands from its standard input: see
// pipelineNode.
type pipelineProcess struct {
	command *exec.Cmd
	in      io.WriteCloser
	out     *bufio.Scanner
}

// measurePipeline returns how many records per second five nodes replicate and store. Three nodes
// propose the records.
func measurePipeline(ctx context.Context, c *devcluster.Cluster, port, records int) (perSecond float64, err error) {
	p := &pipelineCluster{}
	defer func() { err = errors.Join(err, p.stop()) }()
	for n := 1; n <= operational+recovery; n++ {
		node, err := startPipeline(ctx, c.Dir, n, port)
		if err != nil {
			return 0, err
		}
		p.nodes = append(p.nodes, node)
	}
	if _, err := p.nodes[0].send("bootstrap"); err != nil {
		return 0, err
	}
	for _, node := range p.nodes[1:] {
		if _, err := node.send(fmt.Sprintf("join localhost:%d", port+11)); err != nil {
			return 0, err
		}
	}
	if err := p.propose(1, warmUpRecords); err != nil {
		return 0, err
	}
	start := time.Now()
	if err := p.propose(1+warmUpRecords, records); err != nil {
		return 0, err
	}
	return float64(records) / time.Since(start).Seconds(), nil
}

func startPipeline(ctx context.Context, dir string, number, port int) (*pipelineProcess, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	run := exec.CommandContext(ctx, self, "-pipeline-node", strconv.Itoa(number), "-pipeline-dir", dir, "-base-port", strconv.Itoa(port))
	run.Stderr = os.Stderr
	in, err := run.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := run.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := run.Start(); err != nil {
		return nil, err
	}
	node := &pipelineProcess{run, in, bufio.NewScanner(out)}
	if !node.out.Scan() || node.out.Text() != "ready" {
		return node, fmt.Errorf("node %d of the pipeline did not start", number)
	}
	return node, nil
}

// send sends a command to the process, waits for the answer, and returns the index of the last log
// entry that the node has applied.
func (p *pipelineProcess) send(line string) (uint64, error) {
	if _, err := fmt.Fprintln(p.in, line); err != nil {
		return 0, err
	}
	if !p.out.Scan() {
		return 0, fmt.Errorf("a node of the pipeline ended during the command %q", line)
	}
	return strconv.ParseUint(strings.TrimPrefix(p.out.Text(), "done "), 10, 64)
}

// propose makes the operational nodes propose the records from first to first+count-1, each an
// equal share. It waits until every node has applied them.
func (p *pipelineCluster) propose(first, count int) error {
	var group errgroup.Group
	share := (count + operational - 1) / operational
	indexes := make([]uint64, operational)
	for i := range operational {
		from := first + i*share
		group.Go(func() (err error) {
			indexes[i], err = p.nodes[i].send(fmt.Sprintf("propose %d %d", from, min(share, first+count-from)))
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	// A node can answer before it has applied its own last entry, but the leader has already
	// applied it. So the largest index is that of the last entry.
	last := max(indexes[0], indexes[1], indexes[2])
	for _, node := range p.nodes {
		group.Go(func() error {
			_, err := node.send(fmt.Sprintf("wait %d", last))
			return err
		})
	}
	return group.Wait()
}

func (p *pipelineCluster) stop() error {
	var failed error
	for _, node := range p.nodes {
		_ = node.in.Close() // the process ends when its standard input ends
	}
	for _, node := range p.nodes {
		failed = errors.Join(failed, node.command.Wait())
	}
	return failed
}

// A record has the size of the blob of a 32-byte key, in bytes. Records have the same keys in the
// store, and the same order, as blobs in a rotation.
const (
	recordSize = 147
	batchSize  = fsm.MaxTableCount
)

// pipelineNode is a node of the pipeline. It reads one command from each line of its standard
// input, and answers each with one line. The commands are `bootstrap`, `join ADDRESS`,
// `propose FIRST COUNT` and `wait INDEX`.
type pipelineNode struct {
	db      *pebble.DB
	dir     string
	cluster *cluster.Cluster

	mu       sync.Mutex
	applied  uint64        // index of the last log entry that was applied
	advanced chan struct{} // closed when applied changes
}

func runPipelineNode(number uint, dir string, port int) (err error) {
	n := &pipelineNode{dir: filepath.Join(dir, fmt.Sprintf("pipeline-%d", number)), advanced: make(chan struct{})}
	cache := pebble.NewCache(64 << 20)
	defer cache.Unref()
	options := fsm.PebbleOptions(cache)
	options.Logger = quietLogger{pebble.DefaultLogger}
	if n.db, err = pebble.Open(filepath.Join(n.dir, "store"), options); err != nil {
		return err
	}
	defer func() { _ = n.db.Close() }() // an error does not matter after the measurement
	address := func(offset int) string { return fmt.Sprintf("localhost:%d", port+10*int(number)+offset) }
	pki := func(name string) string { return filepath.Join(dir, "pki", name) }
	n.cluster, err = cluster.Open(cluster.Config{
		Number: uint32(number), Dir: filepath.Join(n.dir, "raft"), Address: address(1), FSM: n,
		Admit:            func(context.Context, uint32, string) error { return nil },
		TLS:              cluster.TLSFiles{Certificate: pki(fmt.Sprintf("node-%d.pem", number)), Key: pki(fmt.Sprintf("node-%d.key", number)), CA: pki("ca.pem")},
		HeartbeatTimeout: 500 * time.Millisecond, ElectionTimeout: 500 * time.Millisecond, // the defaults of a node
	})
	if err != nil {
		return err
	}
	defer func() { _ = n.cluster.Close() }()
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); err == nil && lines.Scan(); {
		if err = n.runCommand(lines.Text()); err == nil {
			fmt.Println("done", n.AppliedIndex())
		}
	}
	return err
}

func (n *pipelineNode) runCommand(line string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	word, rest, _ := strings.Cut(line, " ")
	var first, count, index uint64
	switch word {
	case "bootstrap":
		return n.cluster.Bootstrap(ctx)
	case "join":
		return n.cluster.Join(ctx, rest, "")
	case "propose":
		if _, err := fmt.Sscan(rest, &first, &count); err != nil {
			return err
		}
		return n.propose(ctx, first, count)
	case "wait":
		if _, err := fmt.Sscan(rest, &index); err != nil {
			return err
		}
		return n.WaitApplied(ctx, index)
	}
	return fmt.Errorf("unknown command %q", word)
}

// propose proposes the records from first to first+count-1. It proposes as many batches at the same
// time as a unit in a rotation.
func (n *pipelineNode) propose(ctx context.Context, first, count uint64) error {
	var group errgroup.Group
	group.SetLimit(rewrap.MaxConcurrentPartitions)
	for from := first; from < first+count; from += batchSize {
		size := min(batchSize, first+count-from)
		group.Go(func() error {
			data := make([]byte, 0, size*recordSize)
			for i := range size {
				data = binary.BigEndian.AppendUint64(data, from+i)
				data = append(data, make([]byte, recordSize-8)...)
			}
			_, err := n.cluster.Propose(ctx, data, nil)
			return err
		})
	}
	return group.Wait()
}

// ApplyBatch writes the records of all entries in one Pebble batch.
func (n *pipelineNode) ApplyBatch(entries []*raft.Log) []any {
	answers := make([]any, len(entries))
	b := n.db.NewBatch()
	last := uint64(0)
	for i, entry := range entries {
		if entry.Type != raft.LogCommand {
			continue
		}
		for data := entry.Data; len(data) >= recordSize; data = data[recordSize:] {
			key := append([]byte("b\x00\x00\x00\x00\x00\x00\x00\x01"), data[:8]...)
			if err := b.Set(key, data[:recordSize], nil); err != nil {
				answers[i] = err
				return answers
			}
		}
		last, answers[i] = entry.Index, []byte{1}
	}
	if err := b.Commit(pebble.NoSync); err != nil {
		answers[0] = err
		return answers
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if last > 0 {
		n.applied = last
		close(n.advanced)
		n.advanced = make(chan struct{})
	}
	return answers
}

func (n *pipelineNode) Apply(entry *raft.Log) any { return n.ApplyBatch([]*raft.Log{entry})[0] }

// VisibleIndex is 0, since the pipeline has no readers.
func (n *pipelineNode) VisibleIndex() uint64 { return 0 }

func (n *pipelineNode) AppliedIndex() uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.applied
}

func (n *pipelineNode) WaitApplied(ctx context.Context, index uint64) error {
	for {
		n.mu.Lock()
		now, advanced := n.applied, n.advanced
		n.mu.Unlock()
		if now >= index {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (n *pipelineNode) Flush() error { return n.db.Flush() }

// Snapshot makes a snapshot of hard links to the files of the store, like fsm.Store.Snapshot.
func (n *pipelineNode) Snapshot() (raft.FSMSnapshot, error) {
	if err := n.db.Flush(); err != nil {
		return nil, err
	}
	path := filepath.Join(n.dir, fmt.Sprintf("checkpoint-%d", n.AppliedIndex()))
	return checkpoint(path), n.db.Checkpoint(path)
}

func (n *pipelineNode) Restore(io.ReadCloser) error {
	return errors.New("nodes of the pipeline cannot restore snapshots")
}

// quietLogger is a Pebble logger that prints only errors.
type quietLogger struct{ pebble.Logger }

func (quietLogger) Infof(string, ...any) {}

type checkpoint string

func (c checkpoint) Persist(sink raft.SnapshotSink) error {
	if err := sink.(interface{ AdoptDir(string) error }).AdoptDir(string(c)); err != nil {
		return err
	}
	return sink.Close()
}

func (c checkpoint) Release() { _ = os.RemoveAll(string(c)) }
