package schedule

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"sync"
	"time"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
)

// BucketConfig says where the further copies go.
type BucketConfig struct {
	bucket.Config
	Prefix string // below it each crypto unit has a folder
}

// BucketStatus says how the copies in the bucket are doing.
type BucketStatus struct {
	Mark                  // of the newest good backup that was read back; zero: none since the start
	Object      string    // its URL
	Waiting     time.Time // since when a backup waits for its copy; zero: none does
	Error       string    // why the last attempt to copy failed
	DeleteError string    // why old copies could not be listed or deleted
	Increments  Increments
}

const (
	// tidyInterval is how often a copier lists its objects without a new backup, and how long it
	// waits after the bucket has refused a deletion.
	tidyInterval = 10 * time.Minute
	// minCopyRate is the slowest rate of an upload and of the download after it, in bytes a second.
	minCopyRate = 64 << 10
	// maxRefusals is how many deletions may fail before a copier leaves the others for later.
	maxRefusals = 3
)

// copier copies backups to the bucket in a goroutine of its own, so that the bucket cannot delay
// the next backup. It skips extra backups that a newer one has replaced meanwhile.
type copier struct {
	config   Config
	verdicts *verdicts
	chains   *chainKeeper // may be nil

	mu     sync.Mutex // is never held while the copier uses the disk or the network
	unit   string
	wanted []entry // the newest first
	status BucketStatus
	marked entry         // the backup of status.Mark
	quorum Quorum        // the present one
	cost   time.Duration // processor time of the last copy

	// Only the goroutine of run uses these.
	copied      []string // keys of the wanted backups that were read back
	tidyAt      time.Time
	isForbidden bool // the last tidy has failed, so only tidyAt starts the next one
	tidied      time.Time
	unknown     []bucket.Object        // that are yet to be compared with the cluster, the newest first
	strangers   map[bucket.Object]bool // only their names are like ours
	downloads   int
	surveys     int // see hasSurveyed

	aborted        time.Time
	uploadsProblem string
}

// setQuorum makes the copier count only backups that these administrators can restore.
func (c *copier) setQuorum(present Quorum) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.quorum = present; !present.canRestore(c.marked) {
		c.marked, c.status.Mark, c.status.Object = entry{}, Mark{}, ""
	}
}

// want sets the backups that the bucket should have. It ignores empty entries.
func (c *copier) want(unit string, entries ...entry) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if unit != c.unit {
		c.unit, c.status = unit, BucketStatus{}
	}
	entries = slices.Compact(slices.DeleteFunc(entries, func(e entry) bool { return e.path == "" }))
	if !slices.Equal(entries, c.wanted) && c.status.Waiting.IsZero() {
		c.status.Waiting = c.config.Now()
	}
	c.wanted = entries
}

// state returns the status, and the processor time of the last copy.
func (c *copier) state() (*BucketStatus, time.Duration) {
	if c == nil {
		return nil, 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return new(c.status), c.cost
}

// newest returns the backup that counts in the bucket, or an empty entry.
func (c *copier) newest() entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status.Object == "" {
		return entry{}
	}
	return c.marked
}

func (c *copier) change(change func(*BucketStatus)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.status)
}

func (c *copier) folder(unit string) string {
	return path.Join(c.config.Bucket.Prefix, fmt.Sprintf("unit-%.16s", unit))
}

func (c *copier) key(unit string, e entry) string { return c.folder(unit) + "/" + e.name }

func (c *copier) run(ctx context.Context, recheck time.Duration) {
	readAt := time.Now()
	backoff := retry.Backoff{First: firstRetry, Longest: min(lastRetry, cmp.Or(c.config.NewKeysWithin/2, c.config.Every))}
	for pause, failures := time.Duration(0), 0; retry.Sleep(ctx, pause); {
		pause = pollInterval
		if time.Since(readAt) > recheck { // the step reads the copies back once more
			c.copied, readAt = nil, time.Now()
		}
		if c.chains.hasSurveyed(&c.surveys) && !c.isForbidden {
			c.tidyAt = time.Time{}
		}
		err := c.step(ctx)
		if err == nil || ctx.Err() != nil {
			failures = 0
			continue
		}
		failures++
		pause = backoff.Pause(failures)
		c.change(func(s *BucketStatus) { s.Error = err.Error() })
		c.config.Logger.Error("cannot copy a backup to the bucket, will try again", "in", pause.String(), "error", err)
	}
}

// step copies the wanted backups that the bucket lacks, and then deletes old copies.
func (c *copier) step(ctx context.Context) error {
	c.mu.Lock()
	unit, wanted := c.unit, c.wanted
	missing := slices.DeleteFunc(slices.Clone(wanted), func(e entry) bool { return slices.Contains(c.copied, c.key(unit, e)) })
	if len(missing) == 0 {
		c.status.Waiting, c.status.Error = time.Time{}, ""
	}
	c.mu.Unlock()
	if len(wanted) == 0 || len(missing) == 0 && time.Now().Before(c.tidyAt) && !c.wantsReview() {
		return nil
	}
	b, err := bucket.Open(c.config.Bucket.Config) // each time, so that new credentials need no restart
	if err != nil {
		return err
	}
	defer b.Close()
	c.abortUploads(ctx, b, unit, wanted[0]) // first, since the parts may fill the bucket
	files := make([]*os.File, len(missing))
	for i, e := range missing { // all at once: the schedule may delete one during the first upload
		if files[i], err = os.Open(e.path); errors.Is(err, fs.ErrNotExist) {
			return nil // the schedule notices that too, and wants another one
		} else if err != nil {
			return err
		}
		defer files[i].Close()
	}
	c.copied = slices.DeleteFunc(c.copied, func(key string) bool {
		return !slices.ContainsFunc(wanted, func(e entry) bool { return c.key(unit, e) == key })
	})
	for i, e := range missing {
		key := c.key(unit, e)
		cost := processorTime(func() { err = copyFile(ctx, b, key, files[i], e.digest) })
		if err != nil {
			c.noteFailure(e, key, err)
			return fmt.Errorf("%s: %w", b.URL(key), err)
		}
		c.copied = append(c.copied, key)
		c.verdicts.note(e.name, b.URL(key), nil)
		c.noteCopied(unit, e, b.URL(key), cost)
	}
	if c.wantsReview() {
		c.reviewNext(ctx, b, unit)
	}
	if len(missing) > 0 && !c.isForbidden || !time.Now().Before(c.tidyAt) {
		c.tidyAndReport(ctx, b, unit, wanted)
	}
	return nil
}

// noteFailure makes an object no longer count if the failure of its copy shows that it is useless.
func (c *copier) noteFailure(e entry, key string, err error) {
	if errors.Is(err, errDiffers) {
		err = backup.ErrDamaged
	} else if !errors.Is(err, bucket.ErrArchived) {
		return
	}
	c.unmark(key)
	c.verdicts.note(e.name, c.config.Bucket.URL(key), err)
}

// hasBadCopy reports whether only a new backup can replace the copy of a backup. A bucket that
// spoils every copy causes at most one backup an hour.
func (c *copier) hasBadCopy(unit string, e entry) bool {
	return c != nil && c.verdicts.at(c.config.Bucket.URL(c.key(unit, e))).err != nil && c.config.Now().Sub(e.made) > time.Hour
}

func (c *copier) noteCopied(unit string, e entry, url string, cost time.Duration) {
	c.config.Logger.Info("copied a backup to the bucket, and read it back", "object", url, "processor_time", cost.Round(time.Millisecond).String())
	c.mu.Lock()
	defer c.mu.Unlock()
	if unit != c.unit {
		return
	}
	c.cost, c.status.Error, c.status.Waiting = cost, "", time.Time{}
	if len(c.wanted) > 0 && c.wanted[0].index > e.index {
		c.status.Waiting = c.config.Now()
	}
	isNewest := cmp.Or(cmp.Compare(e.index, c.status.Index), e.made.Compare(c.status.Last)) >= 0
	if e.kind != damaged && isNewest && c.quorum.canRestore(e) {
		c.marked, c.status.Mark, c.status.Object = e, e.mark(), url
	}
}

var errDiffers = errors.New("the object is not the backup that the node has written")

func copyTimeout(size int64) time.Duration {
	return 2*time.Minute + 2*time.Duration(size/minCopyRate)*time.Second
}

// copyFile makes sure that an object has the content of a backup.
func copyFile(ctx context.Context, b *bucket.Bucket, key string, file *os.File, digest backup.Digest) error {
	info, err := file.Stat()
	if err != nil {
		return err
	}
	size := info.Size()
	ctx, cancel := context.WithTimeout(ctx, copyTimeout(size))
	defer cancel()
	if _, found, err := backup.ReadManifest(file, size); err != nil || found != digest {
		return cmp.Or(err, fmt.Errorf("%s was replaced before it was copied", file.Name()))
	}
	sum, err := sumOf(io.NewSectionReader(file, 0, size))
	if err := cmp.Or(err, checkIntact(file.Name())); err != nil {
		return err
	}
	readBack := func() error {
		body, _, err := b.Get(ctx, key)
		if err != nil {
			return err
		}
		defer body.Close()
		if found, err := sumOf(io.LimitReader(body, size+1)); err != nil || found != sum {
			return cmp.Or(err, errDiffers)
		}
		return nil
	}
	// The object exists after a restart. And not every service knows conditional writes. S3 denies
	// the read of a missing object to callers who may not list the bucket.
	if err := readBack(); errors.Is(err, errDiffers) {
		return fmt.Errorf("%w, and the node overwrites nothing: delete the object, or wait for the next backup", err)
	} else if !errors.Is(err, bucket.ErrNotFound) && !errors.Is(err, bucket.ErrDenied) {
		return err
	}
	created := b.Create(ctx, key, io.NewSectionReader(file, 0, size), sum)
	if created != nil && !errors.Is(created, bucket.ErrExists) {
		return created
	}
	if err = readBack(); errors.Is(err, errDiffers) && created == nil {
		err = errors.Join(err, b.Delete(ctx, key)) // a restore would take it for the newest backup
	}
	if err != nil {
		return fmt.Errorf("reading the copy back: %w", err)
	}
	return nil
}

// checkIntact keeps a file that was damaged after its check from being copied, and a good copy from
// being blamed for the difference. A file that is gone was replaced by a newer one.
func checkIntact(path string) error {
	file, err := backup.Open(path)
	if err == nil {
		err = errors.Join(file.Verify(nil), file.Close())
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("reading the node's own file: %w", err)
	}
	return nil
}

func sumOf(r io.Reader) (sum [sha256.Size]byte, err error) {
	h := sha256.New()
	_, err = io.Copy(h, r)
	h.Sum(sum[:0])
	return sum, err
}
