package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/internal/format/salvage"
	"tumbler/node/internal/sealing"
	"tumbler/overload"
)

// reserveFileName is a file in data_dir that the node deletes when the disk is nearly full.
const reserveFileName = "reserve"

// diskMonitor checks the free space on the disk of data_dir. If less than disk.min_free_mib is
// free, this node accepts no new keys, and no node rewraps. So there is space to finish a rotation,
// or to cancel it. If still less is free, diskMonitor deletes a reserve file to free space for
// that.
type diskMonitor struct {
	config  Config
	log     hclog.Logger
	onFatal func(error) // called if data_dir is gone

	mu            sync.Mutex
	free          uint64 // bytes
	low           bool   // less is free than disk.min_free_mib
	reserved      bool   // the reserve file exists
	reserveFailed bool   // the log says that the reserve file cannot be created
}

func newDiskMonitor(config Config, log hclog.Logger, fail func(error)) *diskMonitor {
	d := &diskMonitor{config: config, log: log, onFatal: fail}
	d.check()
	return d
}

func (d *diskMonitor) reservePath() string { return filepath.Join(d.config.DataDir, reserveFileName) }

// check measures the free space, and deletes or creates the reserve file.
func (d *diskMonitor) check() {
	if _, err := os.Stat(filepath.Join(d.config.DataDir, lockFileName)); errors.Is(err, fs.ErrNotExist) {
		d.onFatal(fmt.Errorf("%w: the directory %s is gone, or files in it are. Mount the disk again, or put the files back, before you start the node: "+
			"with an empty directory it would be a new node", ErrDisk, d.config.DataDir))
		return
	}
	free, err := diskFree(d.config.DataDir)
	if err != nil {
		d.log.Warn("cannot measure the free space for data_dir, will try again", "error", err)
		return
	}
	minFree, reserve := d.config.Disk.minFreeBytes(), d.config.Disk.reserveBytes()
	info, err := os.Stat(d.reservePath())
	reserved := err == nil && info.Size() == int64(reserve)
	switch {
	case reserved && free < reserve:
		if err := os.Remove(d.reservePath()); err != nil {
			d.log.Error("the disk is nearly full, and the reserve file cannot be deleted: delete it by hand", "file", d.reservePath(), "error", err)
			break
		}
		reserved, free = false, free+reserve
		d.log.Error("the disk is nearly full: free some space now. The node has deleted its reserve file, so that a rotation can still be finished or cancelled",
			"free_bytes", free)
	case !reserved && free >= minFree+reserve:
		reserved = d.createReserve(reserve)
		if reserved {
			free -= reserve
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	wasLow := d.low
	d.free, d.low, d.reserved = free, free < minFree, reserved
	if d.low != wasLow {
		if d.low {
			d.log.Warn("the disk is nearly full: until more space is free, this node accepts no new keys (no node does if this is the leader), and no node rewraps",
				"free_bytes", free, "min_free_bytes", minFree)
		} else {
			d.log.Info("the disk has enough free space again", "free_bytes", free)
		}
	}
}

// createReserve creates the reserve file, and reports whether that succeeded.
func (d *diskMonitor) createReserve(size uint64) bool {
	err := os.Remove(d.reservePath()) // it may have another size
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		err = createAllocated(d.reservePath(), int64(size))
	}
	if err != nil && !d.reserveFailed {
		d.log.Warn("cannot create the reserve file, will try again: without it, a full disk can keep a rotation from being finished or cancelled",
			"file", d.reservePath(), "error", err)
	}
	d.reserveFailed = err != nil
	return err == nil
}

// createAllocated creates a file that takes up its whole size on the disk.
func createAllocated(path string, size int64) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	if err = syscall.Fallocate(int(file.Fd()), 0, 0, size); errors.Is(err, syscall.EOPNOTSUPP) {
		err = writeZeros(file, size)
	}
	if err = errors.Join(err, failpoint.Step("reserve-sync", file.Sync), file.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}

func writeZeros(file *os.File, size int64) error {
	zeros := make([]byte, 1<<20)
	for size > 0 {
		n, err := file.Write(zeros[:min(size, int64(len(zeros)))])
		if err != nil {
			return err
		}
		size -= int64(n)
	}
	return nil
}

// diskFree returns how many bytes this process can still write to the disk of dir.
func diskFree(dir string) (uint64, error) {
	var stat syscall.Statfs_t
	if err := syscall.Statfs(dir, &stat); err != nil {
		return 0, err
	}
	return stat.Bavail * uint64(stat.Bsize), nil
}

func (d *diskMonitor) status() client.Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := client.Disk{Free: d.free, Low: d.low, MinFree: d.config.Disk.minFreeBytes()}
	if d.reserved {
		out.Reserved = d.config.Disk.reserveBytes()
	}
	return out
}

// ErrDisk stops a node that cannot write to data_dir, for instance because the disk is full.
var ErrDisk = errors.New("the disk of data_dir cannot be written")

// ErrDescriptors stops a node that cannot open more files.
var ErrDescriptors = errors.New("there are no file descriptors left")

// explainError adds to an error what the operator can do about it, if its cause is the disk or a
// limit of the machine.
func (c Config) explainError(err error) error {
	if err == nil || errors.Is(err, ErrDisk) || errors.Is(err, ErrDescriptors) {
		return err
	}
	if sealing.IsTemporary(err) && !c.isInDataDir(err) { // EIO from a TPM says nothing about the disk
		return err
	}
	switch {
	case errors.Is(err, salvage.ErrDamaged) && !errors.Is(err, errMayBeLastCopy):
		return c.damagedStoreError(err)
	case errors.Is(err, syscall.EMFILE):
		return fmt.Errorf("%w: this process may open %d files. Raise its limit (LimitNOFILE in a systemd unit, `ulimit -n` in a shell) to at least %d, "+
			"then start the node again. Nothing is wrong with the disk: %w",
			ErrDescriptors, overload.MaxDescriptors(), minDescriptors, err)
	case errors.Is(err, syscall.ENFILE):
		return fmt.Errorf("%w: this machine has too many open files. Find the process that opened them, or raise fs.file-max (sysctl), then start the node again. "+
			"Nothing is wrong with the disk: %w", ErrDescriptors, err)
	case errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf("%w: it is full. Free some space on the disk of %s, then start the node again: it continues where it stopped. "+
			"The cluster works without it while a majority of the nodes runs: %w", ErrDisk, c.DataDir, err)
	case errors.Is(err, syscall.EROFS) || errors.Is(err, syscall.EIO) || (errors.Is(err, syscall.EACCES) || errors.Is(err, syscall.EPERM)) && c.isInDataDir(err):
		return c.unwritableError(err)
	case strings.Contains(err.Error(), "raft/ and state/") && !errors.Is(err, errMayBeLastCopy):
		return fmt.Errorf("%w. But %w", err, errMayBeLastCopy)
	}
	return err
}

// errMayBeLastCopy follows every advice to replace the log and the state.
var errMayBeLastCopy = errors.New("if the other nodes do not serve, or if a machine was set back, this disk may have the only copy " +
	"of some keys: then delete nothing, and see docs/operate/disasters.md")

// isInDataDir reports whether an error is about a file in data_dir, and not for instance about a
// port.
func (c Config) isInDataDir(err error) bool {
	var path *fs.PathError
	var link *os.LinkError
	return errors.As(err, &path) && strings.HasPrefix(path.Path, c.DataDir) || errors.As(err, &link) && strings.HasPrefix(link.New, c.DataDir)
}

// handleUnitError stops the node if err means that the crypto unit cannot write its file. Such a
// unit can sign no statement.
func (n *Node) handleUnitError(err error) {
	explained := n.config.explainError(err)
	if !errors.Is(explained, ErrDisk) && !isTemporary(err) && n.config.isInDataDir(err) {
		explained = n.config.unwritableError(err)
	}
	if errors.Is(explained, ErrDisk) {
		n.fail(explained)
	}
}

// isTemporary reports whether the next attempt may succeed. Then the error says nothing about the
// disk.
func isTemporary(err error) bool {
	return errors.Is(err, ErrDescriptors) || slices.ContainsFunc([]error{syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM, syscall.EINTR, syscall.EAGAIN},
		func(temporary error) bool { return errors.Is(err, temporary) })
}

func (c Config) unwritableError(err error) error {
	return fmt.Errorf("%w: check the disk and the owner of %s, then start the node again: %w", ErrDisk, c.DataDir, err)
}

// minDescriptors is the number of file descriptors that a node needs for all its connections.
const minDescriptors = 4096

// checkDescriptors logs a warning if this process may open fewer than minDescriptors files.
func (n *Node) checkDescriptors() {
	if limit := overload.MaxDescriptors(); limit < minDescriptors {
		n.log.Warn("the limit of open files is low, so the node accepts fewer connections: raise it (LimitNOFILE in a systemd unit)",
			"limit", limit, "recommended", minDescriptors)
	}
}

// lockFileName is a file in data_dir that a running node keeps locked.
const lockFileName = "lock"

// ErrDataDirInUse means that another process has locked data_dir.
var ErrDataDirInUse = errors.New("another process uses data_dir")

// lockDataDir locks a data directory for this process. The lock ends with the process.
func lockDataDir(dir string) (*os.File, error) {
	path := filepath.Join(dir, lockFileName)
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|syscall.O_NOFOLLOW, 0o600) // root may restore into the directory of another user
	if err != nil {
		return nil, fmt.Errorf("data_dir: %w", err)
	}
	err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		by, _ := os.ReadFile(path) // only for the error message
		return nil, errors.Join(fmt.Errorf("%w: process %[3]s has locked %[2]s: stop it, or give this node its own directory",
			ErrDataDirInUse, dir, strings.TrimSpace(string(by))), file.Close())
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("data_dir: locking %s: %w", path, err), file.Close())
	}
	if err := file.Truncate(0); err == nil { // on a full disk the number is missing
		_, _ = file.WriteString(strconv.Itoa(os.Getpid()) + "\n")
	}
	return file, nil
}

// syncDir makes the names in a directory durable.
func syncDir(path string) error {
	return failpoint.Step("data-dir-sync", func() error { return durable.SyncDir(path) })
}
