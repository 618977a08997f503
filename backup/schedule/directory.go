package schedule

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"tumbler/backup"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/internal/remote/bucket"
)

// directory has the backups of one crypto unit. Other nodes and people may use the same directory.
type directory struct {
	path string
	unit string // identity of the crypto unit. A unit that was restored from one of the backups has another one
}

// entry is a backup that the schedule wrote.
type entry struct {
	path   string
	name   string // see nameOf
	kind   kind
	digest backup.Digest
	made   time.Time
	index  uint64 // in the log
	epoch  uint64
	keys   uint64

	generation uint64  // of the unit's file
	quorum     *Quorum // nil: unknown
	unit       string  // see directory.unit
	size       int64   // bytes of the state
}

func (e entry) mark() Mark { return Mark{Last: e.made, Index: e.index, Keys: e.keys} }

const (
	suffix     = backup.Suffix
	timeInName = bucket.TimeInName
)

// nameOf returns the name of a backup with the file of a crypto unit. Names sort by time.
func nameOf(m backup.Manifest, digest backup.Digest, k kind) string {
	return fmt.Sprintf("%s-node-%d-%.8s%s", m.Time().Format(timeInName), m.Unit.Number, digest, string(k)+suffix)
}

// entryOf returns the entry that a backup has in the directory, and false if the backup is not one
// of this unit.
func (d directory) entryOf(file *backup.File, k kind) (entry, bool) {
	m := file.Manifest
	if m.Unit == nil || m.Unit.Identity != d.unit {
		return entry{}, false
	}
	name, keys := nameOf(m, file.Digest, k), m.KeyCounts.SystemInternal+m.KeyCounts.KMS+m.KeyCounts.EP11
	return entry{filepath.Join(d.path, name), name, k, file.Digest, m.Time(), m.Index, m.Epoch, keys, m.Unit.Generation, nil, d.unit, m.State.Size}, true
}

// list returns the backups that the schedule wrote, the oldest first. The log decides which is
// older, because a clock may have been wrong.
func (d directory) list() (own []entry, err error) {
	all, err := os.ReadDir(d.path)
	for _, found := range all {
		if !found.Type().IsRegular() || !strings.HasSuffix(found.Name(), suffix) {
			continue
		}
		path := filepath.Join(d.path, found.Name())
		file, err := backup.Open(path)
		if err != nil {
			continue // nothing shows that the schedule wrote it
		}
		for _, k := range []kind{regular, extra, damaged} {
			if e, ok := d.entryOf(file, k); ok && e.path == path {
				own = append(own, e)
			}
		}
		_ = file.Close() // it was only read
	}
	slices.SortFunc(own, func(a, b entry) int { return cmp.Or(cmp.Compare(a.index, b.index), a.made.Compare(b.made)) })
	return own, err
}

// prune deletes old backups, and one with damaged keys. See surplus for those that stay. It ignores
// backups that are not sound.
func (d directory) prune(keep int, every time.Duration, newest entry, isSound func(entry) bool) (deleted int, err error) {
	own, err := d.list()
	if failed := os.Remove(d.damagedPath()); !errors.Is(failed, fs.ErrNotExist) {
		err = errors.Join(err, failed)
	}
	own = slices.DeleteFunc(own, func(e entry) bool { return e.path == newest.path || !isSound(e) })
	for _, e := range surplus(append(own, newest), keep, every) {
		if failed := os.Remove(e.path); failed != nil {
			err = errors.Join(err, failed)
		} else {
			deleted++
		}
	}
	return deleted, err
}

// add writes a backup, checks it, and then gives it its name. With ErrDamagedKeys it returns the
// entry of the damaged backup, if it could keep that.
func (d directory) add(ctx context.Context, node Node, minFree uint64, k kind) (entry, error) {
	work := d.workDir()
	path, scratch := filepath.Join(work, "backup"), filepath.Join(work, "check")
	if err := cmp.Or(os.RemoveAll(work), os.MkdirAll(scratch, 0o700)); err != nil {
		return entry{}, fmt.Errorf("the user of the node must be able to write to the directory in backup.to: %w", err)
	}
	defer func() { _ = os.RemoveAll(work) }() // if that fails, the next attempt says why
	if err := write(ctx, node, path, minFree); err != nil {
		return entry{}, err
	}
	file, err := backup.Open(path)
	if err != nil {
		return entry{}, err
	}
	defer func() { _ = file.Close() }() // it was only read
	if err := node.Check(ctx, file, scratch); errors.Is(err, ErrDamagedKeys) {
		return d.keepDamaged(path, file, err)
	} else if err != nil {
		return entry{}, fmt.Errorf("checking the new backup: %w", err)
	}
	e, ok := d.entryOf(file, k)
	if !ok {
		return entry{}, errors.New("the crypto unit was zeroized during the backup")
	}
	if err := failpoint.Step("backup-rename", func() error { return os.Rename(path, e.path) }); err != nil {
		return entry{}, err
	}
	return e, failpoint.Step("backup-dir-sync", func() error { return durable.SyncDir(d.path) })
}

func (d directory) workDir() string {
	return filepath.Join(d.path, fmt.Sprintf(".unfinished-%.16s", d.unit))
}

func (d directory) damagedPath() string {
	return filepath.Join(d.path, fmt.Sprintf("damaged-%.8s%s", d.unit, suffix))
}

func (d directory) renameDamaged(from, to string) error {
	return failpoint.Step("damaged-backup-rename", func() error { return cmp.Or(os.Rename(from, to), durable.SyncDir(d.path)) })
}

// keepDamaged keeps a backup in which some keys are damaged, in place of the last such backup.
// Otherwise one damaged key would leave all newer keys without a backup. It returns damage, with
// the path.
func (d directory) keepDamaged(path string, file *backup.File, damage error) (entry, error) {
	kept := d.damagedPath()
	if err := d.renameDamaged(path, kept); err != nil {
		return entry{}, errors.Join(damage, err)
	}
	e, ok := d.entryOf(file, damaged)
	if ok {
		e.path = kept
	}
	return e, fmt.Errorf("%w. All other keys are in %s", damage, kept)
}

// write writes a backup to a new file, if the disk has space for it and for its check.
func write(ctx context.Context, node Node, path string, minFree uint64) (err error) {
	source, err := node.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, source.Close()) }()
	if err := checkSpace(filepath.Dir(path), source.Size, minFree); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	w := &steadyWriter{ctx: ctx, file: file}
	if err = source.Write(w); err == nil {
		err = w.sync()
	}
	return errors.Join(err, file.Close())
}

// checkSpace returns an error unless a disk has space for a backup of this size and for its check.
func checkSpace(dir string, size int64, minFree uint64) error {
	var disk unix.Statfs_t
	if err := unix.Statfs(dir, &disk); err != nil {
		return fmt.Errorf("measuring the free space for backup.to: %w", err)
	}
	if free, needed := disk.Bavail*uint64(disk.Bsize), 2*uint64(size)+minFree; free < needed {
		return fmt.Errorf("the disk of backup.to has %d MiB free, and needs %d MiB: twice the size of a backup, and disk.min_free_mib and disk.reserve_mib. "+
			"Free some space, or use another disk", free>>20, needed>>20+1)
	}
	return nil
}

// syncBytes is how much a steadyWriter writes between two syncs.
const syncBytes = 4 << 20

// steadyWriter syncs a file in small steps. The Raft log may be on the same disk, and would have to
// wait for one large sync.
type steadyWriter struct {
	ctx      context.Context
	file     *os.File
	unsynced int // bytes
}

func (w *steadyWriter) Write(b []byte) (int, error) {
	n, err := w.file.Write(b)
	if w.unsynced += n; err == nil && w.unsynced >= syncBytes {
		err = w.sync()
	}
	return n, cmp.Or(err, w.ctx.Err())
}

// sync also removes the file from the kernel's cache, so that the check reads what is on the disk.
func (w *steadyWriter) sync() error {
	w.unsynced = 0
	err := failpoint.Step("backup-sync", w.file.Sync)
	_ = unix.Fadvise(int(w.file.Fd()), 0, 0, unix.FADV_DONTNEED) // a file system may ignore this advice anyway
	return err
}
