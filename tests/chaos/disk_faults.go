//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// smallDiskMiB is the size of the disks that fillDisk can fill. Two nodes have one.
const (
	smallDiskMiB = 1024
	mebibyte     = 1 << 20
)

func (c *cluster) hasSmallDisk(number uint32) bool {
	return c.mode == randomFaults && (number == 2 || number == operational+1)
}

// mountSmallDisk mounts a small disk as the data directory of a node, before its first start.
func (n *node) mountSmallDisk() error {
	if err := os.Mkdir(n.Path("data"), 0o700); err != nil {
		return err
	}
	return unix.Mount("chaos", n.Path("data"), "tmpfs", 0, fmt.Sprintf("size=%dm,mode=700", smallDiskMiB))
}

// unmountSmallDisks removes the small disks with their data.
func (c *cluster) unmountSmallDisks() (errs error) {
	for _, n := range c.nodes {
		if c.hasSmallDisk(n.Number) {
			errs = errors.Join(errs, unix.Unmount(n.Path("data"), unix.MNT_DETACH))
		}
	}
	return errs
}

// diskFault injects a fault into the disk of a node. There are four kinds of faults, which take
// turns.
func (r *run) diskFault(ctx context.Context) error {
	kind := r.out.Disk % 4
	r.out.Disk++
	switch kind {
	case 0:
		return r.fillDisk(ctx)
	case 1:
		return r.injectSyncFault(ctx, "error=EIO:when=1+")
	case 2:
		return r.injectSyncFault(ctx, fmt.Sprintf("error=EIO:when=%d", 1+r.random.IntN(40)))
	}
	return r.injectSyncFault(ctx, "delay_enter=300000") // µs
}

// fillDisk fills a small disk almost completely for a while. The node must keep running, or end and
// log that the disk is full. Then fillDisk frees the space, and restarts the node.
func (r *run) fillDisk(ctx context.Context) error {
	n := r.cluster.nodes[[]int{2, operational + 1}[r.random.IntN(2)]-1]
	r.workload.fullDisks.filledAt[n.Number].Store(new(time.Now()))
	if err := fillDir(n.Path("data"), r.random.Int64N(6*mebibyte)); err != nil {
		return err
	}
	sleep(ctx, time.Second+time.Duration(r.random.Int64N(int64(4*time.Second))))
	if err := os.Remove(n.Path("data/ballast")); err != nil {
		return err
	}
	return r.restartAfterDiskFault(ctx, n, "it is full")
}

// fullDisks has when the test last filled the disk of each node, by its number.
type fullDisks struct {
	filledAt [operational + recovery + 1]atomic.Pointer[time.Time]
}

// explain reports whether a message is the correct refusal for a disk that was just filled.
func (d *fullDisks) explain(message string, now time.Time) bool {
	const lasts = 30 * time.Second // the fault, the node's restart, and its next report
	for number := range d.filledAt {
		refusal := fmt.Sprintf("the disk of node %d is nearly full: nothing was done", number)
		if at := d.filledAt[number].Load(); at != nil && now.Sub(*at) < lasts && strings.Contains(message, refusal) {
			return true
		}
	}
	return false
}

// fillDir fills the disk of a directory until about leave bytes are free.
func fillDir(dir string, leave int64) error {
	ballast, err := os.Create(dir + "/ballast")
	if err != nil {
		return err
	}
	defer ballast.Close()
	var stat unix.Statfs_t
	if err := unix.Fstatfs(int(ballast.Fd()), &stat); err != nil {
		return err
	}
	for left := int64(stat.Bavail)*stat.Bsize - leave; left > 0; left /= 2 { // if the node has used some of the space meanwhile, try half
		err := syscall.Fallocate(int(ballast.Fd()), 0, 0, left)
		if err == nil || !errors.Is(err, syscall.ENOSPC) {
			return err
		}
	}
	return nil
}

// injectSyncFault makes fsync and fdatasync of a node fail, or take long, for a while. what is the
// fault in the syntax of `strace -e inject`.
func (r *run) injectSyncFault(ctx context.Context, what string) error {
	n := r.randomNodes(1)[0]
	if !n.Running() {
		return nil
	}
	trace := exec.Command("strace", "-f", "-qq", "-o", "/dev/null", "-p", fmt.Sprint(n.PID()),
		"-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:"+what)
	var stderr strings.Builder
	trace.Stderr = &stderr
	if err := trace.Start(); err != nil {
		return err
	}
	sleep(ctx, 2*time.Second+time.Duration(r.random.Int64N(int64(2*time.Second))))
	if err := trace.Process.Signal(syscall.SIGINT); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	late := time.AfterFunc(5*time.Second, func() { _ = trace.Process.Kill() }) // strace may hang if the node has ended before it
	// strace always ends with an error here: by the signal, or because the node ended.
	_ = trace.Wait()
	late.Stop()
	if strings.Contains(stderr.String(), "attach") {
		return fmt.Errorf("strace cannot attach to node %d: %s", n.Number, stderr.String())
	}
	if strings.HasPrefix(what, "delay") {
		return nil
	}
	return r.restartAfterDiskFault(ctx, n, "the disk of data_dir cannot be written")
}

// restartAfterDiskFault restarts a node. If the node has ended by itself, its log must contain the
// text why. If it is still running, restartAfterDiskFault kills it first.
func (r *run) restartAfterDiskFault(ctx context.Context, n *node, why string) error {
	if !n.Running() {
		r.selfExits++
		if tail := n.LogTail(60); !strings.Contains(tail, why) {
			return fmt.Errorf("node %d has ended (%v). Its log does not contain %q:\n%s", n.Number, n.ExitState(), why, tail)
		}
	} else {
		if err := r.cluster.kill(n); err != nil {
			return err
		}
		r.out.Kills++
	}
	return r.cluster.startStopped()
}

// rollingRestart restarts one node after the other, as an upgrade does. It waits until all nodes
// serve clients before it stops the next one.
func (r *run) rollingRestart(ctx context.Context) error {
	for _, n := range r.cluster.nodes {
		if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
			return err
		}
		if err := r.stopNode(ctx, n); err != nil {
			return err
		}
		if err := n.start(); err != nil {
			return err
		}
	}
	return nil
}

// stopNode stops a node, which must end without an error.
func (r *run) stopNode(ctx context.Context, n *node) error {
	if err := n.Signal(syscall.SIGTERM); err != nil {
		return err
	}
	for deadline := time.Now().Add(recoveryTimeout); n.Running(); sleep(ctx, 20*time.Millisecond) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return fmt.Errorf("node %d is still running after SIGTERM: %w", n.Number, ctx.Err())
		}
	}
	if state := n.ExitState(); !state.Success() {
		return fmt.Errorf("node %d ended with %v after SIGTERM:\n%s", n.Number, state, n.LogTail(30))
	}
	return nil
}

// fileDamages are the ways in which damageFile damages a file of a stopped node. Afterwards the
// node must not start, and its log must name the file. With a damaged table it may start, if it
// does not need this table any more.
var fileDamages = []struct {
	file string // glob pattern below the data directory. The last file that matches is damaged
	do   func(r *run, path string) error
	says string // text that the log must contain
}{
	{"unit/unit.sealed", (*run).truncate, "unit.sealed"},
	{"unit/unit.sealed", (*run).flipBit, "unit.sealed"},
	{"raft/log.bolt", (*run).truncate, "log.bolt"},
	{"raft/snapshots/*/meta", (*run).flipBit, "snapshots"},
	{"raft/snapshots/*/meta", (*run).truncate, "snapshots"},
	{"raft/tables/*.table", (*run).flipBit, ".table"},
}

// truncate removes the second half of a file.
func (r *run) truncate(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	return os.Truncate(path, info.Size()/2)
}

// flipBit changes one bit of a file.
func (r *run) flipBit(path string) error {
	content, err := os.ReadFile(path)
	if err != nil || len(content) == 0 {
		return err
	}
	content[r.random.IntN(len(content))] ^= 1 << r.random.IntN(8)
	return os.WriteFile(path, content, 0o600)
}

// damageFile kills a node, damages one of its files, and checks that the node does what fileDamages
// says. If the node does not start, damageFile replaces it.
func (r *run) damageFile(ctx context.Context) error {
	d := fileDamages[r.damageCount%len(fileDamages)]
	r.damageCount++
	r.out.Disk++
	r.rotator.inProgress.Lock() // crypto units can be added and removed only while no order is open
	defer r.rotator.inProgress.Unlock()
	if err := r.rotator.endStandingOrder(ctx); err != nil {
		return err
	}
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	n := r.randomNodes(1)[0]
	if err := r.cluster.kill(n); err != nil {
		return err
	}
	r.out.Kills++
	files, err := filepath.Glob(n.Path("data/" + d.file))
	if err != nil {
		return err
	}
	files = slices.DeleteFunc(files, func(path string) bool { return strings.Contains(path, ".unfinished-") })
	if len(files) == 0 { // there is no snapshot yet, or a clean-up has removed the tables
		return r.replaceNodes(ctx, n)
	}
	if err := d.do(r, files[len(files)-1]); err != nil {
		return err
	}
	if err := n.start(); err != nil {
		return err
	}
	for deadline := time.Now().Add(recoveryTimeout); n.Running(); sleep(ctx, 20*time.Millisecond) {
		if n.Healthy("/readyz") && strings.HasPrefix(d.file, "raft/tables") {
			return nil // the node does not need this table any more
		}
		if n.Healthy("/readyz") || time.Now().After(deadline) {
			return fmt.Errorf("node %d should not start, because %s is damaged, but it is running", n.Number, files[len(files)-1])
		}
	}
	if tail := n.LogTail(40); !strings.Contains(tail, d.says) {
		return fmt.Errorf("the log of node %d does not name the damaged file %s:\n%s", n.Number, d.file, tail)
	}
	return r.replaceNodes(ctx, n)
}

// replaceNodes removes lost nodes and their crypto units from the cluster, and adds new ones with
// the same numbers and empty disks.
func (r *run) replaceNodes(ctx context.Context, lost ...*node) error {
	if anyRunning(lost) {
		return fmt.Errorf("one of the nodes %s is running: stop it before it is replaced", numbers(lost))
	}
	if err := r.runUntilSuccess(ctx, "tke", "unenroll", "--units", numbers(lost), "--yes"); err != nil {
		return err
	}
	for i := 0; r.hasSinks && i < len(lost); i++ {
		if err := r.collector.readDisk(lost[i], &r.collector.onLostDisks); err != nil {
			return err
		}
	}
	r.out.Replaced += len(lost)
	return r.addAsNew(ctx, lost)
}

// addAsNew starts stopped nodes with empty disks, makes them members, and gives them the master
// key.
func (r *run) addAsNew(ctx context.Context, added []*node) (err error) {
	c := r.cluster
	for _, n := range added {
		err = errors.Join(err, n.wipe())
	}
	if err := errors.Join(err, c.startStopped(), c.waitHealthy(ctx, "/healthz")); err != nil {
		return err
	}
	members := c.except(added...)
	for _, n := range added {
		member := members[int(n.Number)%len(members)]
		if err := retry(ctx, "no node has joined", func(ctx context.Context) error { return c.Join(ctx, n.Node, member.Node) }); err != nil {
			return err
		}
	}
	if err := r.runUntilSuccess(ctx, "tke", "enroll", "--units", numbers(added), "--yes"); err != nil {
		return err
	}
	return r.runUntilSuccess(ctx, "tke", "auto-recover")
}

// runUntilSuccess repeats a tumbler command until it succeeds, because a command can fail while the
// leader changes.
func (r *run) runUntilSuccess(ctx context.Context, args ...string) (err error) {
	for deadline := time.Now().Add(recoveryTimeout); time.Now().Before(deadline) && ctx.Err() == nil; sleep(ctx, 500*time.Millisecond) {
		if _, err = r.cluster.Run(ctx, args...); err == nil {
			return nil
		}
	}
	return err
}

// loseVoterDisk checks that a voter that has lost its Raft log does not vote. For instance, nodes 4
// and 5 are down while nodes 1, 2 and 3 answer clients. Then node 3 loses its disk, and starts
// together with nodes 4 and 5. If node 3 voted, these three nodes would elect a leader that lacks
// the newest entries, and the next check would find lost keys.
func (r *run) loseVoterDisk(ctx context.Context) error {
	r.rotator.inProgress.Lock() // crypto units can be added and removed only while no order is open
	defer r.rotator.inProgress.Unlock()
	if err := r.rotator.endStandingOrder(ctx); err != nil {
		return err
	}
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	nodes := r.randomNodes(len(r.cluster.nodes))
	behind, ahead, loser := nodes[:2], nodes[2:], nodes[4]
	if err := r.cluster.kill(behind...); err != nil {
		return err
	}
	r.workload.writesOnly.Store(true)
	defer r.workload.writesOnly.Store(false)
	for range 3 {
		if !r.waitForWrite(ctx, time.Now()) {
			return fmt.Errorf("no write succeeded within %v, although three of five nodes are running", recoveryTimeout)
		}
	}
	if err := r.cluster.kill(ahead...); err != nil {
		return err
	}
	r.out.Kills += len(nodes)
	gone := [][]string{{"raft", "state"}, {"raft", "state", "unit", "lock", "reserve"}}[r.out.Emptied%2]
	r.out.Emptied++
	for _, name := range gone {
		if err := os.RemoveAll(loser.Path("data/" + name)); err != nil {
			return err
		}
	}
	if err := errors.Join(loser.start(), behind[0].start(), behind[1].start()); err != nil {
		return err
	}
	for deadline := time.Now().Add(recoveryTimeout); !strings.Contains(loser.LogTail(100), "does not have the log with which it became a member"); sleep(ctx, 20*time.Millisecond) {
		if !loser.Running() || time.Now().After(deadline) {
			return fmt.Errorf("node %d has lost its Raft log, but its log messages do not say so:\n%s", loser.Number, loser.LogTail(30))
		}
	}
	r.sleepUpTo(ctx, 2*time.Second) // long enough for an election, which must not happen
	if err := r.cluster.startStopped(); err != nil {
		return err
	}
	if !r.waitForWrite(ctx, time.Now()) {
		return fmt.Errorf("no write succeeded within %v, although four of five nodes have their log", recoveryTimeout)
	}
	if err := r.cluster.kill(loser); err != nil {
		return err
	}
	return r.replaceNodes(ctx, loser)
}
