package schedule

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"io/fs"
	"path"
	"sync"
	"time"

	"tumbler/backup"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
)

// A chain is long when it has maxChainLength increments, or as many bytes as its backup and at
// least minChainSize. That limits the space of a chain, and the time of its restore.
const maxChainLength, minChainSize = 4096, 16 << 20

// chainKeeper writes the increments of the newest backup in one place, and looks after the other
// chains there. The directory and the bucket each have their own keeper and their own increments.
// So neither waits for the other, or for a whole backup.
type chainKeeper struct {
	config   Config
	newest   func() entry // the backup that counts in the place, which may be empty
	folder   func(unit string) string
	open     func() (increment.Place, error)
	isBucket bool

	mu       sync.Mutex // is never held while the keeper uses the place
	shown    chain
	claimed  string                  // folder of the backup whose chain is about to be shown
	chains   map[string]chainVerdict // by the name of the folder
	surveys  int                     // how many have ended
	surveyAt time.Time
	problem  string    // why the last survey has failed
	rivals   []Finding // see findRivals

	// Only the goroutine of write uses these.
	pending []byte    // an increment that the place may have got, although the write has failed
	nextAt  time.Time // of the next attempt
}

// chain is what a keeper knows about the increments of the newest backup.
type chain struct {
	base     entry
	location string        // its path or URL
	end      increment.End // only what was read back
	isRead   bool          // the keeper knows which increments the place had before
	isEnded  bool          // it gets no further increment
	flaw     error         // a restore would not end at end
	err      error         // why the last attempt has failed
}

func (c chain) index() uint64 { return max(c.base.index, c.end.Index) }

func (c chain) isLong() bool {
	return c.end.Number >= maxChainLength || c.end.Size >= max(c.base.size, minChainSize)
}

func (k *chainKeeper) state() chain {
	if k == nil {
		return chain{}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.shown
}

// needsBackup reports whether a whole backup must follow the last one. A backup with damaged keys
// has all up to the index damaged.
func (k *chainKeeper) needsBackup(last entry, damaged uint64) bool {
	c := k.state()
	if k == nil || c.base.digest != last.digest {
		return false
	}
	if damaged == 0 && (c.flaw != nil || c.isLong()) {
		return true
	}
	return c.isEnded && k.config.NewKeysWithin > 0 && k.config.Increments.HasChanges(max(c.index(), damaged))
}

// extend adds the increments to the mark of the backup that counts. Those of an earlier backup
// count until the keeper has moved on, since nobody deletes them before.
func (c chain) extend(m *Mark, present Quorum) (n Increments) {
	if c.end.Index > m.Index && m.Index >= c.base.index && present.canRestore(c.base) {
		counts := c.end.KeyCounts
		m.Index, m.Keys, n = c.end.Index, counts.SystemInternal+counts.KMS+counts.EP11, Increments{c.end.Number, c.end.Time()}
	}
	return n
}

func (c chain) problem() string {
	if c.err == nil {
		return ""
	}
	return "saving an increment: " + c.err.Error()
}

func (k *chainKeeper) chainOf(place increment.Place, e entry) increment.Chain {
	return increment.Chain{Place: place, Folder: path.Join(k.folder(e.unit), increment.FolderOf(e.name))}
}

// write saves the changes until ctx ends. It waits half of Config.NewKeysWithin between two
// increments: a change that just misses one waits that long, and the other half is for writing.
func (k *chainKeeper) write(ctx context.Context) {
	for retry.Sleep(ctx, pollInterval) {
		k.mu.Lock()
		before, base := k.shown, k.newest()
		k.claimed = increment.FolderOf(base.name)
		k.mu.Unlock()
		c := before
		if base.name != c.base.name {
			c, k.pending, k.nextAt = chain{base: base}, nil, time.Time{}
		}
		if base.name != "" && !c.isEnded && !time.Now().Before(k.nextAt) {
			k.noteResult(ctx, &c, k.step(ctx, &c, before.index()))
		}
		k.mu.Lock()
		if c.base.name != before.base.name {
			k.chains[increment.FolderOf(before.base.name)], k.surveyAt = chainVerdict{}, time.Time{}
			k.shown = c
		} else if k.shown.flaw == nil { // a survey may have found one meanwhile
			k.shown = c
		}
		k.mu.Unlock()
	}
}

func (k *chainKeeper) noteResult(ctx context.Context, c *chain, err error) {
	switch failedBefore := c.err != nil; {
	case err == nil || ctx.Err() != nil:
		c.err = nil
	case errors.Is(err, increment.ErrEnded) || errors.Is(err, bucket.ErrDenied) && c.end.Number == 0: // a policy may allow only whole backups
		c.isEnded, c.err = true, nil
		k.config.Logger.Info("a chain of increments ends", "backup", c.base.name, "reason", err)
	case isFlaw(err):
		c.isEnded, c.flaw, c.err = true, err, nil
		k.config.Logger.Warn("increments do not count, will write a whole backup", "backup", c.base.name, "error", err)
	default:
		if c.err, k.nextAt = err, time.Now().Add(firstRetry); !failedBefore {
			k.config.Logger.Error("cannot save an increment, will try again", "backup", c.base.name, "error", err)
		}
	}
}

func isFlaw(err error) bool {
	return errors.Is(err, backup.ErrDamaged) || errors.Is(err, ErrOtherHistory) || errors.Is(err, backup.ErrFormat) || errors.Is(err, bucket.ErrArchived)
}

// step reads the chain if it is new to the keeper, and adds an increment if one is due. The place
// has had all up to the index saved, so the chain must get that far in any case.
func (k *chainKeeper) step(ctx context.Context, c *chain, saved uint64) error {
	source := k.config.Increments
	isDue := func() bool {
		return k.config.NewKeysWithin > 0 && (k.pending != nil || saved > c.index() || source.HasChanges(c.index())) && source.IsEnabled()
	}
	if c.isRead && !isDue() {
		return nil
	}
	place, err := k.open()
	if err != nil {
		return err
	}
	defer place.Close()
	if !c.isRead {
		c.location = place.URL(path.Join(k.folder(c.base.unit), c.base.name))
		c.end, err = k.read(ctx, place, c.base)
		if c.isRead = err == nil; err != nil || !isDue() {
			return err
		}
	}
	if k.pending == nil {
		k.nextAt = time.Now().Add(k.config.NewKeysWithin / 2)
		h, changes, err := source.Changes(c.index())
		if err != nil {
			return err
		}
		h.Unit, h.Backup, h.Number, h.Previous = c.base.unit, c.base.digest, c.end.Number+1, c.end.Digest
		if k.pending, err = increment.Encode(h, changes, func(sum [sha256.Size]byte) ([]byte, error) { return source.Tag(c.base.epoch, sum) }); err != nil {
			return err
		}
	}
	to := k.chainOf(place, c.base)
	stored, err := k.store(ctx, place, to.Path(c.end.Number+1))
	if err == nil {
		c.end, k.pending = c.end.Add(stored), nil
	}
	return to.Blame(c.end.Number+1, err)
}

// read checks the chain of a backup as a restore would, and compares it with the cluster.
func (k *chainKeeper) read(ctx context.Context, place increment.Place, base entry) (increment.End, error) {
	return k.chainOf(place, base).Walk(ctx, base.digest, time.Time{}, func(i increment.Increment) error {
		tag, err := k.config.Increments.Tag(base.epoch, i.Sum)
		if err == nil && !hmac.Equal(tag, i.Tag) {
			err = increment.ErrNotAuthentic
		}
		return cmp.Or(err, k.config.Increments.CheckHistory(i.Header))
	})
}

// store makes sure that a file has the pending increment. It looks first, because not every service
// knows conditional writes.
func (k *chainKeeper) store(ctx context.Context, place increment.Place, path string) (none increment.Increment, _ error) {
	ctx, cancel := context.WithTimeout(ctx, copyTimeout(int64(len(k.pending))))
	defer cancel()
	found, err := place.Read(ctx, path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, bucket.ErrDenied) {
		if !k.isBucket {
			if err := checkSpace(k.config.Dir, int64(len(k.pending)), k.config.MinFree); err != nil {
				return none, err
			}
		}
		if err := place.Write(ctx, path, k.pending); err != nil {
			return none, err
		}
		if found, err = place.Read(ctx, path); err == nil && !bytes.Equal(found, k.pending) {
			return none, errors.Join(errors.New("it was read back with other bytes"), place.Delete(ctx, path))
		}
	}
	if err != nil {
		return none, err
	}
	if !bytes.Equal(found, k.pending) {
		return none, increment.Broken("it is not the increment that the node has made")
	}
	return increment.Decode(found)
}
