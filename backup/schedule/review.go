package schedule

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
)

// confirm lets the newest backups in the directory count that are intact and of this history, and
// that the present quorum can restore with the present sealing key.
func (s *Schedule) confirm(ctx context.Context, dir directory, present Quorum) {
	s.last, s.lastRegular, s.lastDamaged = entry{}, entry{}, entry{}
	_ = s.protectDamaged(ctx, dir) // the next attempt tries again, and says why
	own, _ := dir.list()           // if the directory cannot be read, the first attempt says why
	for _, e := range slices.Backward(own) {
		if e.kind == damaged || e.kind == extra && s.last.path != "" {
			continue
		}
		if v := s.review(ctx, dir, e); v.isOpen() {
			break
		} else if v.err != nil || s.readQuorum(&e) != nil || !present.canRestore(e) {
			continue
		}
		if s.last = cmp.Or(s.last, e); e.kind == regular {
			s.lastRegular = e
			break
		}
	}
	s.isConfirmed, s.mayPrune, s.mustPrune, s.reviewAt = true, false, false, time.Time{}
	s.publishLast()
}

// protectDamaged gives the backup with damaged keys a name of its own, unless it is of this
// history. The next attempt would replace or delete it.
func (s *Schedule) protectDamaged(ctx context.Context, dir directory) error {
	if file, err := backup.Open(dir.damagedPath()); err == nil {
		defer func() { _ = file.Close() }() // it was only read
		if e, isOwn := dir.entryOf(file, damaged); isOwn && !s.verdicts.isOfThisHistory(e) && s.config.compare(ctx, file, dir.workDir()) != nil {
			return dir.renameDamaged(dir.damagedPath(), e.path)
		}
	} else if _, gone := os.Lstat(dir.damagedPath()); gone == nil { // it cannot be read, so it gets any free name
		return dir.renameDamaged(dir.damagedPath(), dir.damagedPath()+rand.Text())
	}
	return nil
}

func (s *Schedule) present() (_ Quorum, sealedSince uint64) {
	if s.config.Judge == nil {
		return Quorum{}, 0
	}
	return s.config.Judge.Present()
}

// noteQuorum sets the quorum of a new backup. It asks for the sealing key only if the
// administrators are no longer those from before the attempt.
func (s *Schedule) noteQuorum(e *entry, before Quorum) error {
	if after, _ := s.present(); !after.equal(before) {
		return s.readQuorum(e)
	}
	e.quorum = &before
	return nil
}

// isSound reports whether a file is known to be intact and of this history, with its increments.
func (s *Schedule) isSound(e entry) bool {
	return s.verdicts.isOfThisHistory(e) && s.verdicts.at(e.path).err == nil && s.inDirectory.mayDelete(e.name)
}

func (s *Schedule) readQuorum(e *entry) error {
	if s.config.Judge == nil {
		return nil
	}
	file, err := backup.Open(e.path)
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }() // it was only read
	quorum, err := s.config.Judge.QuorumOf(file)
	if e.quorum = &quorum; err != nil {
		s.config.Logger.Warn("the present sealing key does not open a backup, so it does not count", "file", e.path, "error", err)
	}
	return err
}

// needsReview reports whether a file is due for a look.
func (s *Schedule) needsReview(e entry) bool {
	v := s.verdicts.at(e.path)
	return time.Since(v.at) > s.recheck || v.isOpen() && time.Since(v.at) > reviewRetry
}

// review reads a file if it is due, and compares it with the cluster if that has not been done.
func (s *Schedule) review(ctx context.Context, dir directory, e entry) verdict {
	if !s.needsReview(e) {
		return s.verdicts.at(e.path)
	}
	dropFromCache(e.path)
	file, err := backup.Open(e.path)
	if _, wasBackup := s.verdicts.ofName(e.name); wasBackup && errors.Is(err, backup.ErrFormat) { // otherwise a later release may have written it
		err = fmt.Errorf("%w: %w", backup.ErrDamaged, err)
	}
	if err == nil {
		defer func() { _ = file.Close() }() // it was only read
		if known, isKnown := s.verdicts.ofName(e.name); isKnown {
			err = cmp.Or(known.err, file.Verify(func(int64) error { return ctx.Err() }))
		} else {
			err = s.config.compare(ctx, file, dir.workDir())
		}
	}
	isNews := s.verdicts.at(e.path).err == nil
	if s.verdicts.note(e.name, e.path, err); isNews && err != nil && ctx.Err() == nil {
		s.config.Logger.Warn("a backup does not count", "file", e.path, "error", err)
	}
	return s.verdicts.at(e.path)
}

// dropFromCache makes the next read of a file get what is on the disk.
func dropFromCache(path string) {
	if file, err := os.Open(path); err == nil {
		_ = unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED) // a file system may ignore this advice anyway
		_ = file.Close()
	}
}

// reviewNext looks at one file, so that the next backup need not wait long.
func (s *Schedule) reviewNext(ctx context.Context, dir directory) {
	if time.Now().Before(s.reviewAt) {
		return
	}
	own, _ := dir.list() // the next attempt reports an error
	own = append(own, s.unreadable(dir)...)
	s.verdicts.forget(func(location string) bool {
		return !bucket.IsURL(location) && !slices.ContainsFunc(own, func(e entry) bool { return e.path == location })
	})
	for _, e := range slices.Backward(own) {
		if s.needsReview(e) {
			if s.review(ctx, dir, e).err != nil && (e.path == s.last.path || e.path == s.lastRegular.path) {
				s.isConfirmed = false
			}
			return
		}
	}
	if s.mustPrune && s.lastDamaged.path == "" { // the last attempt had to leave the unknown backups
		s.prune(dir)
	}
	s.mustPrune, s.reviewAt = false, time.Now().Add(min(reviewRetry, s.recheck))
}

// unreadable returns the files with the name of a scheduled backup whose manifest it cannot read.
func (s *Schedule) unreadable(dir directory) (all []entry) {
	found, _ := os.ReadDir(dir.path)
	for _, f := range found {
		e := entry{path: filepath.Join(dir.path, f.Name()), name: f.Name()}
		if !f.Type().IsRegular() || !ownName.MatchString(e.name) {
			continue
		}
		if file, err := backup.Open(e.path); err == nil {
			_ = file.Close() // it was only read
		} else if errors.Is(err, backup.ErrDamaged) || errors.Is(err, backup.ErrFormat) || !s.verdicts.at(e.path).at.IsZero() {
			all = append(all, e)
		}
	}
	return all
}

// compare returns an error unless a backup is intact and of this history. It removes work, which
// needs half the space of a new backup.
func (c Config) compare(ctx context.Context, file *backup.File, work string) error {
	defer func() { _ = os.RemoveAll(work) }() // if that fails, its next use says why
	stop := func(int64) error { return ctx.Err() }
	if err := cmp.Or(file.Verify(stop), os.RemoveAll(work), os.MkdirAll(work, 0o700), checkSpace(work, file.Manifest.State.Size/2, c.MinFree)); err != nil {
		return err
	}
	return c.Judge.CheckHistory(ctx, backup.NewProgressReader(file.State(), stop), work)
}

// maxNeedlessDownloads is how many objects a copier compares with the cluster while it may not
// delete any. Such a bucket can have thousands, and each start would download them all.
const maxNeedlessDownloads = 20

// noteObjects gives each object the verdict of its name, and queues the others for reviewNext.
func (c *copier) noteObjects(b *bucket.Bucket, objects map[string]bucket.Object) {
	c.unknown = nil
	for name, o := range objects {
		known, isKnown := c.verdicts.ofName(name)
		switch v := c.verdicts.at(b.URL(o.Key)); {
		case !v.at.IsZero() && !v.isOpen():
		case isKnown:
			c.verdicts.note(name, b.URL(o.Key), known.err)
		case time.Since(v.at) > tidyInterval && !c.strangers[o]:
			c.unknown = append(c.unknown, o)
		}
	}
	slices.SortFunc(c.unknown, func(x, y bucket.Object) int { return strings.Compare(y.Key, x.Key) })
	c.verdicts.forget(func(location string) bool {
		return bucket.IsURL(location) && location != b.URL(objects[path.Base(location)].Key)
	})
}

func (c *copier) wantsReview() bool {
	return len(c.unknown) > 0 && (!c.isForbidden || c.downloads < maxNeedlessDownloads)
}

// reviewNext compares the newest unknown object with the cluster. It leaves one whose file is in
// the directory to the schedule, which needs no download.
func (c *copier) reviewNext(ctx context.Context, b *bucket.Bucket, unit string) {
	o := c.unknown[0]
	name := path.Base(o.Key)
	local := entry{path: filepath.Join(c.config.Dir, name)}
	_, isKnown := c.verdicts.ofName(name)
	if !isKnown && !isGone(local) && c.verdicts.at(local.path).at.IsZero() && time.Since(c.tidied) < reviewRetry {
		return
	}
	if c.unknown = c.unknown[1:]; !isKnown {
		c.downloads++
		c.review(ctx, b, unit, o)
	}
	if len(c.unknown) == 0 || !isKnown && c.downloads%maxNeedlessDownloads == 0 {
		c.tidyAt = time.Time{}
	}
}

func (c *copier) review(ctx context.Context, b *bucket.Bucket, unit string, o bucket.Object) {
	ctx, cancel := context.WithTimeout(ctx, copyTimeout(o.Size))
	defer cancel()
	name, found := path.Base(o.Key), b.Describe(ctx, o)[0]
	err := found.Err
	if err == nil && !isOwn(found.Manifest, found.Digest, unit, entry{name: name, kind: kind(ownName.FindStringSubmatch(name)[2])}) {
		c.strangers[o] = true
		return
	}
	if err == nil {
		err = c.downloadAndCompare(ctx, b, o, directory{c.config.Dir, path.Base(c.folder(unit))}.workDir())
	}
	if c.verdicts.note(name, b.URL(o.Key), err); err != nil {
		c.config.Logger.Warn("a backup in the bucket does not count, and stays", "object", b.URL(o.Key), "error", err)
	}
}

func (c *copier) downloadAndCompare(ctx context.Context, b *bucket.Bucket, o bucket.Object, work string) error {
	defer func() { _ = os.RemoveAll(work) }() // if that fails, its next use says why
	if err := cmp.Or(os.RemoveAll(work), os.MkdirAll(work, 0o700), checkSpace(work, o.Size, c.config.MinFree)); err != nil {
		return err
	}
	body, _, err := b.Get(ctx, o.Key)
	if err != nil {
		return err
	}
	defer body.Close()
	download, err := os.OpenFile(filepath.Join(work, "backup"), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.CopyN(download, body, o.Size)
	if err := errors.Join(err, download.Close()); err != nil {
		return err
	}
	file, err := backup.Open(download.Name())
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }() // it was only read
	return c.config.compare(ctx, file, filepath.Join(work, "check"))
}
