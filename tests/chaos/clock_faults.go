//go:build linux

package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
)

// maxClockJump is the most by which jumpClocks sets a clock forward or back. It is longer than the
// tokens and orders of this run are valid, and longer than a deleted key must wait before it can be
// purged.
const maxClockJump = 3 * 24 * time.Hour

// jumpClocks sets the clocks of up to three of the five nodes to wrong times, and corrects them
// after a while. No node may start while clocks are wrong, because a node that starts does not know
// the time of the cluster yet.
func (r *run) jumpClocks(ctx context.Context) error {
	if err := r.cluster.waitHealthy(ctx, "/readyz"); err != nil {
		return err
	}
	victims := r.randomNodes(1 + r.random.IntN(3))
	for _, n := range victims {
		by := time.Duration(r.random.Int64N(int64(2*maxClockJump))) - maxClockJump
		if err := n.setClock(by); err != nil {
			return err
		}
		r.out.Clocks++
	}
	if err := r.checkDeletedKey(ctx); err != nil {
		return err
	}
	r.sleepUpTo(ctx, 4*time.Second)
	for _, n := range victims {
		if err := n.setClock(0); err != nil {
			return err
		}
	}
	return nil
}

// restoreDelay is longer than a deleted key must wait before it can be restored.
const restoreDelay = 35 * time.Second

// deletedKey is the key that checkDeletedKey uses. The clients of the workload do not know it.
type deletedKey struct {
	id string
	at time.Time // when it was deleted
}

// checkDeletedKey asks every node to purge a key that was deleted a short time ago. All nodes must
// reject that, although their clocks are wrong. Then it restores the key and deletes it again, so
// that the next call can use it.
func (r *run) checkDeletedKey(ctx context.Context) error {
	through := r.workload.clients[r.random.IntN(len(r.workload.clients))]
	switch k := &r.deleted; {
	case k.id == "":
		if err := r.callUntilAnswered(ctx, func(ctx context.Context) error {
			made, err := through.CreateRootKey(ctx, "deleted while clocks are wrong", nil)
			if err == nil {
				k.id = made.ID
			}
			return err
		}); err != nil {
			return fmt.Errorf("creating a key while clocks are wrong: %w", err)
		}
	case time.Since(k.at) < restoreDelay:
		return nil
	default:
		for i, client := range r.workload.clients {
			err := r.callUntilAnswered(ctx, func(ctx context.Context) error { _, err := client.PurgeKey(ctx, k.id, kp.ReturnMinimal); return err })
			if err == nil {
				return fmt.Errorf("node %d purged a key %v after it was deleted", i+1, time.Since(k.at).Round(time.Second))
			}
			if !strings.Contains(err.Error(), "REQ_TOO_EARLY_ERR") {
				return fmt.Errorf("node %d should answer REQ_TOO_EARLY_ERR to the purge of a key that was deleted %v ago, but answers: %w", i+1, time.Since(k.at).Round(time.Second), err)
			}
		}
		if err := r.callUntilAnswered(ctx, func(ctx context.Context) error { _, err := through.RestoreKey(ctx, k.id); return err }); err != nil {
			return fmt.Errorf("restoring a key that was deleted %v ago: %w", time.Since(k.at).Round(time.Second), err)
		}
		r.out.Restored++
	}
	err := r.callUntilAnswered(ctx, func(ctx context.Context) error {
		_, err := through.DeleteKey(ctx, r.deleted.id, kp.ReturnMinimal)
		return err
	})
	r.deleted.at = time.Now()
	if err != nil {
		return fmt.Errorf("deleting a key while clocks are wrong: %w", err)
	}
	return nil
}

// callUntilAnswered repeats a call until its outcome is certain. If an attempt got no answer, it
// may still have deleted the key. So after such an attempt the answer that the key is deleted is no
// error.
func (r *run) callUntilAnswered(ctx context.Context, call func(context.Context) error) error {
	c, again := &caller{}, false
	for deadline := time.Now().Add(recoveryTimeout); ; sleep(ctx, 50*time.Millisecond) {
		attempt, cancel := context.WithTimeout(ctx, callTimeout)
		err := call(attempt)
		cancel()
		result, wrong := c.classify(err)
		switch {
		case result == succeeded, again && result == keyIsDeleted:
			return nil
		case wrong != nil, result == keyIsDeleted, result == keyNotFound:
			return err
		case time.Now().After(deadline), ctx.Err() != nil:
			return fmt.Errorf("no answer within %v: %w", recoveryTimeout, err)
		}
		again = again || result == outcomeUnknown
	}
}

// setClock sets the clock of the node ahead of the real time by a duration, or behind it if the
// duration is negative. The node reads this duration from a file each time that it reads its clock.
func (n *node) setClock(by time.Duration) error {
	next := n.Path("clock.next")
	if err := os.WriteFile(next, []byte(by.String()), 0o600); err != nil {
		return fmt.Errorf("setting the clock of node %d: %w", n.Number, err)
	}
	return os.Rename(next, n.Path("clock"))
}
