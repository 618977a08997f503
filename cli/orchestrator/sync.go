package orchestrator

import (
	"fmt"
	"io"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/retry"
)

// The filter for keys that a keystore does not have as it should.
const filterSync, outOfSync = "keystore_sync_flag", "out_of_sync"

func sync(c *call) error {
	if err := c.CheckRequires("patience", "all"); err != nil {
		return err
	}
	switch hasKey := c.Args[0] != ""; {
	case hasKey == c.Bool("all"):
		return c.UsageErrorf("give either KEY or --all")
	case !hasKey:
		return syncAll(c)
	}
	k, err := keys.find(c)
	if err == nil {
		k.Copies, err = c.kms.SyncManagedKey(c.ctx, k.ID)
	}
	if err == nil && k.PendingVersion != 0 { // the sync may have ended the rotation
		k, err = c.kms.ManagedKeys().Get(c.ctx, k.ID)
	}
	if err != nil {
		return err
	}
	if isOutOfSync(k) {
		return stillOutOfSync([]client.ManagedKey{k}, 1)
	}
	for _, held := range k.Copies {
		if held.Pending { // so its status is from before the sync
			return fmt.Errorf("%w: the keystore %q has not answered yet. The cluster continues: see `tumbler key show KEY`", command.ErrIncomplete, held.Keystore.Name)
		}
	}
	return c.PrintResult(map[string]any{"status_in_keystores": k.Copies}, func(w io.Writer) {
		command.PrintLine(w, "OK\nThe key is in sync.")
		printCopies(w, k)
	})
}

func syncAll(c *call) error {
	patience, err := c.Duration("patience", 30*time.Second)
	if err != nil {
		return err
	}
	v, err := c.vault("")
	if err == nil {
		v, err = c.kms.SyncVault(c.ctx, v.ID)
	}
	if err != nil {
		return err
	}
	isDone, err := c.waitForSync(v, patience)
	if c.ctx.Err() != nil {
		return fmt.Errorf("%w: the cluster continues with the sync. `tumbler key list --out-of-sync` shows what is left", command.ErrInterrupted)
	}
	if err != nil {
		return err
	}
	const shown = 10
	first, left, err := c.kms.ManagedKeys().First(c.ctx, inVault(v.ID, filterSync, outOfSync), shown)
	switch {
	case err != nil:
		return err
	case left > 0:
		return stillOutOfSync(first, left)
	case !isDone:
		return fmt.Errorf("%w: no key has finished for %s. `tumbler keystore status KEYSTORE` shows whether a keystore answers. The cluster continues: "+
			"`tumbler key list --out-of-sync` shows what is left. Next time, --patience lets this command wait longer", command.ErrIncomplete, patience)
	}
	return c.PrintOK(map[string]int{"in_sync": v.Keys}, "Everything is in sync: "+command.Plural(v.Keys, "key")+".")
}

// waitForSync shows the progress of a sync of all keys. The cluster never gives up on a keystore,
// so waitForSync returns false if nothing happens for too long.
func (c *call) waitForSync(v client.Vault, patience time.Duration) (isDone bool, err error) {
	progress := c.NewProgress()
	defer progress.Stop()
	for last, lastChange := -1, time.Now(); ; {
		began := time.Now()
		if v, err = c.kms.Vaults().Get(c.ctx, v.ID); err != nil {
			return false, err
		}
		left, pending := v.Keys-v.SyncedKeys, 0
		if v.SyncedKeys == 0 { // before the sync, the cluster works on the keys that were pending already. After it, those that have failed are pending
			if pending, err = c.kms.ManagedKeys().Count(c.ctx, inVault(v.ID, "pending", "true")); err != nil {
				return false, err
			}
		}
		if !v.Syncing {
			left = pending
		}
		if done := min(max(v.Keys-left, 0), v.Keys); v.Keys > 0 {
			progress.Show(100*float64(done)/float64(v.Keys), "%s of %s", command.FormatCount(uint64(done)), command.Plural(v.Keys, "key"))
		}
		if left+pending != last {
			last, lastChange = left+pending, time.Now()
		}
		if isDone = !v.Syncing && left == 0; isDone || time.Since(lastChange) > patience {
			return isDone, nil
		}
		if !retry.Sleep(c.ctx, max(200*time.Millisecond, 3*time.Since(began))) { // for a count an older node reads all keys, so leave it time for the sync
			return false, c.ctx.Err()
		}
	}
}

// stillOutOfSync returns the error that says which keystores do not have these keys as they should,
// and why. They are the first of total such keys.
func stillOutOfSync(first []client.ManagedKey, total int) error {
	var text strings.Builder
	for _, k := range first {
		for _, held := range k.Copies {
			if !held.InSync() {
				text.WriteString(command.Sprintf("\n%s in %s: %s", k.Label, held.Keystore.Name, held.Detail))
			}
		}
	}
	if total > len(first) {
		fmt.Fprintf(&text, "\nand %d more: `tumbler key list --out-of-sync` lists all", total-len(first))
	}
	return fmt.Errorf("%w: %s still out of sync:%s\n`tumbler keystore status KEYSTORE` shows whether a keystore works", command.ErrIncomplete,
		command.Plural(total, "key"), text.String())
}
