// Package schedule writes backups of a node to a directory at regular intervals.
//
//   - A backup gets its name only after it is on the disk, and was read from there and checked. Until then it is in a hidden directory, which the next attempt
//     removes. So every backup with a time in its name was good, also after a crash.
//   - A backup in which some keys cannot be decrypted is not good. The newest one is kept nevertheless, as damaged-….tumbler.
//   - Only a good backup makes the schedule delete old ones.
//   - The schedule deletes only its own files: those that contain the file of its crypto unit, and have the name that it derives from their content. To keep a
//     backup forever, rename it.
//   - The directory is the schedule's only memory. After a restart, the newest backup in it says when the next one is due.
package schedule

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/backup"
)

// Config configures a Schedule.
type Config struct {
	Every   time.Duration
	Keep    int    // how many backups stay, at least 1
	Dir     string // the schedule creates it if it does not exist
	MinFree uint64 // bytes that must stay free on the disk of Dir

	Node   Node
	Now    func() time.Time // the cluster's time, by which backups are dated
	Logger hclog.Logger
}

// Node is what a schedule needs from its node.
type Node interface {
	// Unit returns the identity of the crypto unit as manifests have it, and whether there is anything to back up with this unit.
	Unit() (identity string, ready bool)
	// Epoch returns the number of the current master key, or 0 while a rotation is open. A backup is due when it has grown.
	Epoch() uint64
	// NeededIndex returns an index of the log. A backup is due if the last one is from before that.
	NeededIndex() uint64
	// Open begins a backup.
	Open(ctx context.Context) (Source, error)
	// Check returns an error unless a restore could use the backup. It may fill the empty directory scratch with as much as the backup has.
	Check(ctx context.Context, file *backup.File, scratch string) error
	// Audit calls attempt, which returns the path of the new backup, and records that in the audit log.
	Audit(attempt func() (path string, err error)) error
}

// ErrDamagedKeys is in the error of Node.Check if a backup is usable, except for some keys.
var ErrDamagedKeys = errors.New("the backup has damaged keys")

// Source is a backup that is about to be written.
type Source struct {
	Size  int64 // bytes
	Write func(io.Writer) error
	Close func() error
}

// Status says how a schedule is doing.
type Status struct {
	Last  time.Time // when the last good backup was made; zero: there is none
	File  string    // its path
	Due   time.Time // when the next backup should be made, or should have been made; zero: there is nothing to back up yet
	Error string    // why the last attempt failed; "" if it did not
}

// Schedule makes the backups of one node. Its methods are safe for concurrent use.
type Schedule struct {
	config Config

	mu     sync.Mutex // is never held while the schedule uses the disk
	status Status
	last   entry // the last good backup; only the goroutine of Run uses it
}

// New returns a schedule, which does nothing before Run.
func New(config Config) *Schedule { return &Schedule{config: config} }

// Status returns at once, even if the disk hangs.
func (s *Schedule) Status() Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status
}

func (s *Schedule) change(change func(*Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.status)
}

const (
	// pollInterval is how often a schedule looks at the time. A timer would miss that the machine was suspended, or that the cluster's time was set.
	pollInterval = 250 * time.Millisecond
	// After a failure the schedule waits for firstRetry, and then twice as long each time: at most for lastRetry, or Config.Every.
	firstRetry, lastRetry = 2 * time.Second, 15 * time.Minute
	// stopTimeout is how long Run waits for an attempt after its context has ended.
	stopTimeout = 3 * time.Second
)

// Run makes backups until ctx ends. Then it returns within stopTimeout, even if the disk hangs.
func (s *Schedule) Run(ctx context.Context) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.loop(ctx)
	}()
	<-ctx.Done()
	select {
	case <-done:
	case <-time.After(stopTimeout):
	}
}

func (s *Schedule) loop(ctx context.Context) {
	var dir directory
	for pause, retry := time.Duration(0), firstRetry; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
		pause = pollInterval
		identity, ready := s.config.Node.Unit()
		if identity != dir.unit || s.lastIsGone() { // also at the start, and after the unit was zeroized
			dir = directory{path: s.config.Dir, unit: identity}
			s.resume(dir)
		}
		if !ready || !s.isDue() {
			continue
		}
		err := s.config.Node.Audit(func() (string, error) { return s.attempt(ctx, dir) })
		if err == nil || ctx.Err() != nil {
			retry = firstRetry
			continue
		}
		pause, retry = min(retry, s.config.Every), min(2*retry, lastRetry)
		s.change(func(status *Status) { status.Error = err.Error() })
		s.config.Logger.Error("the scheduled backup failed, will try again", "in", pause.String(), "error", err)
	}
}

// lastIsGone reports whether somebody has deleted or moved the last good backup. Then it must no longer count.
func (s *Schedule) lastIsGone() bool {
	last := s.Status().File
	_, err := os.Lstat(last)
	return last != "" && errors.Is(err, fs.ErrNotExist)
}

// resume continues after the newest backup in the directory.
func (s *Schedule) resume(dir directory) {
	s.change(func(status *Status) { *status = Status{} })
	if own, _ := dir.list(); len(own) > 0 { // if the directory cannot be read, the first attempt says why
		s.setLast(own[len(own)-1])
	}
}

func (s *Schedule) setLast(e entry) {
	s.last = e
	s.change(func(status *Status) { *status = Status{Last: e.made, File: e.path, Due: e.made.Add(s.config.Every)} })
}

// isDue reports whether a backup should be made now.
func (s *Schedule) isDue() (due bool) {
	now, outdated := s.config.Now(), s.config.Node.Epoch() > s.last.epoch || s.config.Node.NeededIndex() > s.last.index
	s.change(func(status *Status) {
		if outdated && status.Due.After(now) {
			status.Due = now
		}
		if status.Due.IsZero() || status.Due.Sub(now) > s.config.Every+time.Minute { // the first backup, or the last one was dated by a wrong clock
			status.Due = now
		}
		due = !now.Before(status.Due)
	})
	return due
}

// attempt writes and checks one backup, and then deletes old ones.
func (s *Schedule) attempt(ctx context.Context, dir directory) (path string, err error) {
	started := time.Now()
	made, err := dir.add(ctx, s.config.Node, s.config.MinFree)
	if err != nil {
		return "", err
	}
	s.setLast(made)
	deleted, err := dir.prune(s.config.Keep, s.config.Every, made)
	s.config.Logger.Info("wrote and checked a backup", "file", made.path, "took", time.Since(started).Round(time.Millisecond).String(), "old_ones_deleted", deleted)
	if err != nil { // the backup is good nevertheless
		s.config.Logger.Warn("cannot delete an old backup, will try again after the next one", "error", err)
	}
	return made.path, nil
}
