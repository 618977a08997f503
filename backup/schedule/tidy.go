package schedule

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"regexp"
	"slices"
	"time"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
)

func (c *copier) tidyAndReport(ctx context.Context, b *bucket.Bucket, unit string, wanted []entry) {
	limited, cancel := context.WithTimeout(ctx, 20*time.Second) // the next copy may be waiting
	defer cancel()
	deleted, err := c.tidy(limited, b, unit, wanted)
	problem := ""
	if err != nil && ctx.Err() == nil && (deleted == 0 || limited.Err() == nil) {
		problem = err.Error()
		c.config.Logger.Warn("cannot delete old backups in the bucket, will try again", "error", err)
	}
	c.tidyAt, c.isForbidden = time.Now().Add(tidyInterval), errors.Is(err, bucket.ErrDenied)
	c.chains.noteDeleted(deleted)
	if c.tidied = time.Now(); slices.ContainsFunc(c.verdicts.findings(), Finding.isWarning) && !c.isForbidden { // so that a warning ends soon after its cause
		c.tidyAt = time.Now().Add(reviewRetry)
	}
	c.change(func(s *BucketStatus) { s.DeleteError = cmp.Or(problem, c.uploadsProblem) })
}

// abortUploads removes the parts that a crash has left, once in each tidyInterval. A bucket whose
// backups are small needs no right for that.
func (c *copier) abortUploads(ctx context.Context, b *bucket.Bucket, unit string, newest entry) {
	if time.Since(c.aborted) < tidyInterval {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second) // the next copy may be waiting
	defer cancel()
	_, err := b.AbortUploads(ctx, c.folder(unit))
	c.aborted, c.uploadsProblem = time.Now(), ""
	if info, gone := os.Stat(newest.path); err != nil && gone == nil && info.Size() > bucket.PartSize {
		c.uploadsProblem = err.Error()
	}
}

// ownName matches the result of nameOf.
var ownName = regexp.MustCompile(`^(\d{8}T\d{6}Z)-node-\d+-[0-9a-f]{8}(|-extra|-damaged)\.tumbler$`)

// tidy deletes the unit's surplus copies, and notices if a wanted one has disappeared. The bucket
// must have had all wanted backups.
func (c *copier) tidy(ctx context.Context, b *bucket.Bucket, unit string, wanted []entry) (deleted int, err error) {
	all, err := b.ListBackups(ctx, c.folder(unit))
	if err != nil {
		return 0, fmt.Errorf("listing %s: %w", b.URL(c.folder(unit)), err)
	}
	objects, own := map[string]bucket.Object{}, []entry(nil)
	for _, o := range all {
		if parts := ownName.FindStringSubmatch(path.Base(o.Key)); parts != nil && path.Dir(o.Key) == c.folder(unit) {
			made, _ := time.Parse(timeInName, parts[1]) // with an impossible time it is the oldest
			objects[parts[0]], own = o, append(own, entry{name: parts[0], made: made, kind: kind(parts[2])})
		}
	}
	c.noteObjects(b, objects)
	for _, e := range wanted {
		if _, found := objects[e.name]; !found {
			c.forget(c.key(unit, e))
			return 0, nil
		}
	}
	// The wanted backups are the newest, even if a wrong clock has given others later names.
	isWanted := func(e entry) bool {
		return slices.ContainsFunc(wanted, func(w entry) bool { return w.name == e.name })
	}
	own = slices.DeleteFunc(own, func(e entry) bool {
		return isWanted(e) || !c.chains.mayDelete(e.name) || !c.verdicts.isOfThisHistory(e) || errors.Is(c.verdicts.at(b.URL(objects[e.name].Key)).err, backup.ErrDamaged)
	})
	for _, e := range slices.Backward(wanted) {
		if e.kind != damaged {
			own = append(own, e)
		}
	}
	position := func(e entry) int64 {
		if !isWanted(e) && e.made.After(wanted[0].made) {
			return 0
		}
		return e.made.Unix()
	}
	slices.SortStableFunc(own, func(x, y entry) int { return cmp.Compare(position(x), position(y)) })
	refusals := 0
	for _, e := range slices.DeleteFunc(surplus(own, c.config.Keep, c.config.Every), isWanted) {
		found := b.Describe(ctx, objects[e.name])[0]
		if found.IsInvalid() || found.Err == nil && !isOwn(found.Manifest, found.Digest, unit, e) {
			continue // only its name is like ours
		}
		if found.Manifest.Index > wanted[0].index {
			continue // the directory has lost this backup, and no newer one is in the bucket yet
		}
		failed := found.Err
		if failed == nil || errors.Is(failed, bucket.ErrArchived) { // the verdict of its name shows that it is ours
			failed = b.Delete(ctx, found.Key)
		}
		if failed == nil || errors.Is(failed, bucket.ErrNotFound) {
			deleted++
			continue
		}
		err = cmp.Or(err, fmt.Errorf("deleting %s: %w", b.URL(found.Key), failed))
		if refusals++; refusals == maxRefusals {
			break
		}
	}
	return deleted, err
}

func isOwn(m backup.Manifest, digest backup.Digest, unit string, e entry) bool {
	return m.Unit != nil && m.Unit.Identity == unit && nameOf(m, digest, e.kind) == e.name
}

// forget makes the next step copy an object again, which somebody has deleted.
func (c *copier) forget(key string) {
	c.config.Logger.Warn("a backup has disappeared from the bucket, will copy it again", "object", c.config.Bucket.URL(key))
	c.copied = slices.DeleteFunc(c.copied, func(other string) bool { return other == key })
	c.unmark(key)
}

// unmark makes an object no longer count.
func (c *copier) unmark(key string) {
	c.change(func(s *BucketStatus) {
		if s.Object == c.config.Bucket.URL(key) {
			s.Mark, s.Object, s.Waiting = Mark{}, "", c.config.Now()
		}
	})
}
