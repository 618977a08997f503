//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"tumbler/api/client"
	"tumbler/internal/operation/rescue"
)

// A disaster is a fault that a cluster does not survive. Disasters follow the rounds, and each ends
// with a cluster that was restored from the disks that are left. They have their own clients,
// because a restore takes back deletions, so that the history of calls is not linearizable.
type disasters struct {
	*run
	kms *client.KMS

	mu      sync.Mutex
	wrapped []wrappedData // under each key and version that a node has acknowledged
}

type wrappedData struct {
	key, ciphertext string
	data            []byte
}

// runDisasters begins with the keys of the rounds. Its kinds of disasters take turns.
func (r *run) runDisasters(ctx context.Context, count int) (err error) {
	d := &disasters{run: r}
	config := client.KMSConfig{Config: r.cluster.ClientConfig(r.cluster.Nodes[:operational]...), APIKey: r.cluster.APIKey, Instance: r.cluster.Instance}
	if d.kms, err = client.NewKMS(config); err != nil {
		return err
	}
	for _, k := range r.workload.keys.all() {
		if len(k.wraps) > 0 && !k.endSent {
			data, _ := base64.StdEncoding.DecodeString(string(k.wraps[0].data))
			d.wrapped = append(d.wrapped, wrappedData{k.id, string(k.wraps[0].ciphertext), data})
		}
	}
	for ; r.out.Disasters < count; r.out.Disasters++ {
		name, inject := "lose a majority", d.loseMajority
		if r.out.Disasters%2 == 1 {
			name, inject = "set back", d.setBack
		}
		if err := d.rotate(ctx); err != nil {
			return err
		}
		result, err := inject(ctx)
		if err == nil {
			err = d.verify(ctx)
		}
		if err != nil {
			return fmt.Errorf("disaster %d, %s: %w", r.out.Disasters+1, name, err)
		}
		logf("disaster %d, %s: %s; %d keys and versions, %d KMIP objects: nothing lost", r.out.Disasters+1, name, result, d.count(), r.out.Objects)
	}
	return nil
}

func (d *disasters) rotate(ctx context.Context) error {
	return d.runUntilSuccess(ctx, "tke", "auto-mk-rotate", "--policy", "online")
}

// load creates and rotates keys, and creates KMIP objects, until stop is called.
func (d *disasters) load(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var group sync.WaitGroup
	for range 4 {
		group.Go(func() {
			for id := ""; ctx.Err() == nil; {
				call, cancel := context.WithTimeout(ctx, callTimeout)
				id = d.addKeyOrVersion(call, id)
				cancel()
				sleep(ctx, 10*time.Millisecond)
			}
		})
	}
	for _, c := range d.workload.kmipCallers {
		group.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				_ = c.create(n%2 == 0) // checkObjects decides after the restore
				sleep(ctx, 100*time.Millisecond)
			}
		})
	}
	return func() { cancel(); group.Wait() }
}

// addKeyOrVersion rotates a key. If id is "", it creates one, and returns its id.
func (d *disasters) addKeyOrVersion(ctx context.Context, id string) (created string) {
	var err error
	if id == "" {
		var key client.Key
		key, err = d.kms.Create(ctx, client.CreateKeyRequest{Name: "disaster"})
		id, created = key.ID, key.ID
	} else {
		err = d.kms.Rotate(ctx, id, nil)
	}
	if err != nil {
		return ""
	}
	w, _ := d.kms.Wrap(ctx, id, nil) // without an answer, verify only looks for the key
	d.mu.Lock()
	defer d.mu.Unlock()
	d.wrapped = append(d.wrapped, wrappedData{id, w.Ciphertext, w.Plaintext})
	return created
}

func (d *disasters) count() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.wrapped)
}

// waitForKeys waits until the clients have got so many more keys or versions.
func (d *disasters) waitForKeys(ctx context.Context, more int) error {
	wanted := d.count() + more
	return waitUntil(ctx, "new keys", func() bool { return d.count() >= wanted })
}

func waitUntil(ctx context.Context, what string, holds func() bool) error {
	for deadline := time.Now().Add(recoveryTimeout); !holds(); sleep(ctx, 10*time.Millisecond) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return errors.Join(fmt.Errorf("waited in vain for %s", what), ctx.Err())
		}
	}
	return nil
}

// loseMajority destroys three or four disks during a rotation. Two nodes fail first, so the
// survivors have every key that was acknowledged, although they may not know that it is committed.
func (d *disasters) loseMajority(ctx context.Context) (string, error) {
	stop := d.load(ctx)
	defer stop()
	rotating, endRotations := context.WithCancel(ctx)
	var rotations sync.WaitGroup
	defer rotations.Wait()
	defer endRotations()
	rotations.Go(func() {
		for d.rotate(rotating) == nil && rotating.Err() == nil {
			continue
		}
	})
	nodes := d.randomNodes(len(d.cluster.nodes))
	d.sleepUpTo(ctx, 3*time.Second)
	if err := errors.Join(d.cluster.kill(nodes[:2]...), d.waitForKeys(ctx, 10+d.random.IntN(30))); err != nil {
		return "", err
	}
	survivors, victims := nodes[3+d.random.IntN(2):], nodes[2:]
	if d.out.Disasters%4 == 2 { // the survivors go on running
		victims = victims[:len(victims)-len(survivors)]
	}
	if err := d.cluster.kill(victims...); err != nil {
		return "", err
	}
	stop()
	endRotations()
	for _, n := range nodes[:len(nodes)-len(survivors)] {
		if err := n.wipe(); err != nil {
			return "", err
		}
	}
	return d.restore(ctx, survivors)
}

// setBack sets one or two nodes back to snapshots of their disks. They then form a majority with
// two nodes that were down. A node that has the newer keys must stop, unless all keys are still
// served.
func (d *disasters) setBack(ctx context.Context) (string, error) {
	stop := d.load(ctx)
	defer stop()
	nodes := d.randomNodes(len(d.cluster.nodes))
	if nodes[0].Role == "recovery" { // both majorities need a node that serves keys
		nodes[0], nodes[4] = nodes[4], nodes[0]
	}
	split := 3 + d.random.IntN(2)
	behind, setBack, ahead := nodes[:2], nodes[2:split], nodes[split:]
	if err := errors.Join(d.cluster.kill(behind...), d.waitForKeys(ctx, 5)); err != nil {
		return "", err
	}
	for _, n := range setBack {
		if err := n.snapshotDisk(ctx); err != nil {
			return "", err
		}
	}
	if err := errors.Join(d.waitForKeys(ctx, 10+d.random.IntN(30)), d.cluster.kill(nodes[2:]...)); err != nil {
		return "", err
	}
	var err error
	for _, n := range setBack {
		err = errors.Join(err, n.wipe(), os.CopyFS(n.Path("data"), os.DirFS(n.Path("snapshot"))), os.RemoveAll(n.Path("snapshot")))
	}
	for _, n := range nodes[:split] {
		n.isSetBack = true
		err = errors.Join(err, n.start())
		n.isSetBack = false
	}
	// After some hundred entries, the leader sends a snapshot instead of its log.
	more := []int{2, 30, 300}[d.out.Disasters/2%3]
	hasStopped := func(n *node) bool { return !n.Running() }
	wanted := d.count() + more
	if err := errors.Join(err, waitUntil(ctx, "keys from the new majority", func() bool {
		return d.count() >= wanted || slices.ContainsFunc(setBack, hasStopped) // a member may know that the log is old
	})); err != nil {
		return "", err
	}
	stop()
	for _, n := range ahead {
		err = errors.Join(err, n.start())
	}
	if err := errors.Join(err, waitUntil(ctx, "the nodes with the newer keys to stop or serve", func() bool {
		return slices.ContainsFunc(nodes, hasStopped) || !slices.ContainsFunc(ahead, func(n *node) bool { return !n.Healthy("/readyz") })
	})); err != nil {
		return "", err
	}
	stopped := slices.IndexFunc(nodes, hasStopped)
	if stopped < 0 {
		return "all nodes serve", nil
	}
	if tail := nodes[stopped].LogTail(30); !strings.Contains(tail, "older copy") {
		return "", fmt.Errorf("node %d has stopped for another reason:\n%s", nodes[stopped].Number, tail)
	}
	if err := d.cluster.kill(nodes...); err != nil {
		return "", err
	}
	result, err := d.restore(ctx, nodes)
	return fmt.Sprintf("node %d stopped, %s", nodes[stopped].Number, result), err
}

// snapshotDisk copies the data of a running node as it is at one moment.
func (n *node) snapshotDisk(ctx context.Context) error {
	if err := n.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	sleep(ctx, 100*time.Millisecond) // a thread stops only after its system call
	out, err := exec.CommandContext(ctx, "cp", "-a", n.Path("data"), n.Path("snapshot")).CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return errors.Join(err, n.Signal(syscall.SIGCONT))
}

// restore does what docs/operate/disasters.md says, and returns what it has found.
func (d *disasters) restore(ctx context.Context, survivors []*node) (string, error) {
	c, compare := d.cluster, []string{"cluster", "backup", "compare"}
	for _, n := range survivors {
		file, from := n.Path(fmt.Sprint("rescue-", d.out.Disasters)), []string{"--config", n.Path("node.yaml")}
		if n.Running() {
			from = []string{"--rescue", "--address", n.Address()}
		}
		if _, err := c.Run(ctx, append([]string{"cluster", "backup", "save", file}, from...)...); err != nil {
			return "", err
		}
		compare = append(compare, file)
	}
	var best rescue.Comparison
	if err := errors.Join(c.RunJSON(ctx, &best, compare...), c.kill(c.nodes...)); err != nil || best.Unit == 0 {
		return "", errors.Join(err, fmt.Errorf("no survivor can be restored: %+v", best))
	}
	first := c.nodes[best.Unit-1]
	restore := []string{"cluster", "backup", "restore", best.Restore, "--config", first.Path("node.yaml"), "--lost", "--yes"}
	for _, file := range best.KeysFrom {
		restore = append(restore, "--keys-from", file)
	}
	if best.UnitFile != "" {
		restore = append(restore, "--unit-file", best.UnitFile)
	}
	var err error
	for _, n := range c.nodes {
		err = errors.Join(err, n.wipe())
	}
	var restored struct{ Rescued rescue.Report }
	if err := errors.Join(err, c.RunJSON(ctx, &restored, restore...)); err != nil {
		return "", err
	}
	if err := d.addAsNew(ctx, c.except(first)); err != nil {
		return "", err
	}
	d.out.Taken += len(restored.Rescued.Taken)
	return fmt.Sprintf("%d rescued, diverged %v, %d keys taken, %d not", len(survivors), best.Diverged,
		len(restored.Rescued.Taken), len(restored.Rescued.NotTaken)), c.waitHealthy(ctx, "/readyz")
}

// verify checks that the cluster has every key, version and KMIP object that was acknowledged.
func (d *disasters) verify(ctx context.Context) error {
	for _, w := range d.wrapped {
		err := d.retryUnanswered(ctx, func(ctx context.Context) error {
			var err error
			if w.ciphertext == "" {
				_, err = d.kms.Get(ctx, w.key)
			} else if opened, unwrapErr := d.kms.Unwrap(ctx, w.key, w.ciphertext); unwrapErr != nil {
				err = unwrapErr
			} else if !bytes.Equal(opened.Plaintext, w.data) {
				err = fmt.Errorf("%w: it unwraps other data", errInvariant)
			}
			if answer, ok := errors.AsType[*client.KMSError](err); ok && answer.Status < 500 && answer.Status != 401 {
				err = fmt.Errorf("%w: %w", errInvariant, err)
			}
			return err
		})
		if err != nil {
			d.out.Lost++
			return fmt.Errorf("key %s is lost: %w", w.key, err)
		}
	}
	if err := d.checkObjects(ctx); err != nil {
		return err
	}
	return d.retryUnanswered(ctx, d.checkDigests)
}
