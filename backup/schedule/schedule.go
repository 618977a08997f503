// Package schedule writes backups of a node to a directory at regular intervals, and copies them
// to a bucket. Soon after each change it adds an increment to the newest backup in both places, or
// writes an extra backup if it cannot.
//
//   - A backup gets its name only after it is on the disk, and was read from there and checked.
//     Until then it is in a hidden directory, which the next attempt removes. So every backup with
//     a time in its name was good, also after a crash.
//   - A backup in which some keys cannot be decrypted is not good. The newest one is kept
//     nevertheless, as damaged-….tumbler.
//   - Only a good backup makes the schedule delete old ones.
//   - The schedule deletes only its own files: those that contain the file of its crypto unit, and
//     have the name that it derives from their content. To keep a backup forever, rename it.
//   - A backup that this process has not written counts, and may be deleted, only after a Judge has
//     compared it with the cluster. Machines that were set back have lost what such a backup has.
//   - A backup counts only while the present quorum can restore it.
//   - A backup stays until a newer one and its increments have all that its own increments have.
//   - The directory is the schedule's only memory. After a restart, the newest backup in it says
//     when the next one is due.
//   - A copy in the bucket counts only after it was read back. No trouble of the bucket delays a
//     backup. The schedule overwrites no object, and deletes only its own, by the rules for files.
package schedule

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/backup"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
)

// Config configures a Schedule.
type Config struct {
	Every   time.Duration
	Keep    int    // how many regular backups stay, at least 1
	Dir     string // the schedule creates it if it does not exist
	MinFree uint64 // bytes that must stay free on the disk of Dir

	NewKeysWithin time.Duration // how soon changes must be saved; 0: there are no increments and no extra backups
	Bucket        *BucketConfig // nil: there are no further copies

	// HasNewKeys reports whether the log may have key material after an index. NewKeysWithin needs
	// it.
	HasNewKeys func(index uint64) bool
	// Increments may be nil. Unless it is enabled, only new keys are saved early, in extra backups.
	Increments increment.Source

	Node   Node
	Judge  Judge            // nil: every backup of the crypto unit is trusted
	Now    func() time.Time // the cluster's time, by which backups are dated
	Logger hclog.Logger
}

// Node is what a schedule needs from its node.
type Node interface {
	// Unit returns the identity of the crypto unit as manifests have it, and whether there is
	// anything to back up with this unit.
	Unit() (identity string, ready bool)
	// Epoch returns the number of the current master key, or 0 while a rotation is open. A backup
	// is due when it has grown.
	Epoch() uint64
	// NeededIndex returns an index of the log. A backup is due if the last one is from before that.
	NeededIndex() uint64
	// Open begins a backup.
	Open(ctx context.Context) (Source, error)
	// Check returns an error unless a restore could use the backup. It may fill the empty directory
	// scratch with as much as the backup has.
	Check(ctx context.Context, file *backup.File, scratch string) error
	// Audit calls attempt, which returns the path of the new backup, and records that in the audit
	// log.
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

// Mark says how far a backup reaches.
type Mark struct {
	Last  time.Time // when it was made
	Index uint64    // in the log
	Keys  uint64    // how many blobs it has
}

// Increments describes the increments that count. The index and the keys beside it include them.
type Increments struct {
	Count uint32
	Last  time.Time // when the last one was made
}

// Status says how a schedule is doing.
type Status struct {
	Last  time.Time // when the last good backup was made; zero: there is none
	Index uint64    // its index in the log; 0: the schedule has yet to compare it with the cluster
	Keys  uint64    // how many blobs it has
	File  string    // its path
	Due   time.Time // when the next regular backup should be made, or should have been made; zero: there is nothing to back up yet
	Error string    // why the last attempt failed; "" if it did not

	// NewKeysWithin is Config.NewKeysWithin, or the longer time that a large store needs.
	NewKeysWithin time.Duration
	Bucket        *BucketStatus // nil: there is no bucket
	Increments    Increments
}

// Schedule makes the backups of one node. Its methods are safe for concurrent use.
type Schedule struct {
	config                Config
	copier                *copier // nil: there is no bucket
	verdicts              *verdicts
	inDirectory, inBucket *chainKeeper  // nil: there is no such place, or no Config.Increments
	recheck               time.Duration // recheckInterval, except in tests

	mu       sync.Mutex // is never held while the schedule uses the disk
	status   Status
	counted  entry         // the backup of status, once it is confirmed
	quorum   Quorum        // the present one
	interval time.Duration // the last result of extraInterval

	// Only the goroutine of loop uses these. An entry is empty if there is no such backup.
	last        entry // the last good backup
	lastRegular entry
	lastDamaged entry // only if it is newer than last
	isConfirmed bool  // otherwise last and lastRegular are only the newest files
	mayPrune    bool  // this process has written last
	mustPrune   bool  // once more, when all files were reviewed
	reviewAt    time.Time
	surveys     int // see hasSurveyed
}

// New returns a schedule, which does nothing before Run.
func New(config Config) *Schedule {
	s := &Schedule{config: config, verdicts: newVerdicts(config.Judge), recheck: recheckInterval}
	if config.Bucket != nil {
		s.copier = &copier{config: config, verdicts: s.verdicts, strangers: map[bucket.Object]bool{}}
	}
	if config.Increments == nil {
		return s
	}
	s.inDirectory = &chainKeeper{
		config: config, newest: s.newest, folder: func(string) string { return config.Dir }, chains: map[string]chainVerdict{},
		open: func() (increment.Place, error) { return increment.Files{}, nil },
	}
	if c := s.copier; c != nil {
		s.inBucket = &chainKeeper{
			config: config, newest: c.newest, folder: c.folder, chains: map[string]chainVerdict{}, isBucket: true,
			open: func() (increment.Place, error) { return bucket.Open(config.Bucket.Config) },
		}
		c.chains = s.inBucket
	}
	return s
}

func (s *Schedule) newest() entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counted
}

func (s *Schedule) hasIncrements() bool {
	return s.config.Increments != nil && s.config.Increments.IsEnabled()
}

// Status returns at once, even if the disk or the bucket hangs.
func (s *Schedule) Status() Status {
	local, remote, hasIncrements := s.inDirectory.state(), s.inBucket.state(), s.hasIncrements()
	_, deleteError := s.inBucket.findings()
	s.mu.Lock()
	defer s.mu.Unlock()
	status := s.status
	if status.NewKeysWithin = s.config.NewKeysWithin; !hasIncrements || local.isEnded || remote.isEnded {
		status.NewKeysWithin = max(s.config.NewKeysWithin, 2*s.interval)
	}
	mark := Mark{Index: status.Index, Keys: status.Keys}
	status.Increments = local.extend(&mark, s.quorum)
	status.Index, status.Keys, status.Error = mark.Index, mark.Keys, cmp.Or(status.Error, local.problem())
	if b, _ := s.copier.state(); b != nil {
		b.Increments, b.Error, b.DeleteError = remote.extend(&b.Mark, s.quorum), cmp.Or(b.Error, remote.problem()), cmp.Or(b.DeleteError, deleteError)
		status.Bucket = b
	}
	return status
}

func (s *Schedule) change(change func(*Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.status)
}

const (
	// pollInterval is how often a schedule looks at the time. A timer would miss that the machine
	// was suspended, or that the cluster's time was set.
	pollInterval = 400 * time.Millisecond
	// After a failure the schedule waits for firstRetry, and then twice as long each time: at most
	// for lastRetry, or Config.Every.
	firstRetry, lastRetry = 2 * time.Second, 15 * time.Minute
	// stopTimeout is how long Run waits for an attempt after its context has ended.
	stopTimeout = 3 * time.Second
)

// Run makes backups until ctx ends. Then it returns within stopTimeout, even if the disk hangs.
func (s *Schedule) Run(ctx context.Context) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		var loops sync.WaitGroup
		if s.copier != nil {
			loops.Go(func() { s.copier.run(ctx, s.recheck) })
		}
		for _, k := range []*chainKeeper{s.inDirectory, s.inBucket} {
			if k != nil {
				loops.Go(func() { k.write(ctx) })
				loops.Go(func() { k.watch(ctx, s.recheck) })
			}
		}
		s.loop(ctx)
		loops.Wait()
	}()
	<-ctx.Done()
	select {
	case <-done:
	case <-time.After(stopTimeout):
	}
}

func (s *Schedule) loop(ctx context.Context) {
	var dir directory
	var retryAt, extraAt time.Time // retryAt is zero unless the last attempt has failed
	backoff := retry.Backoff{First: firstRetry, Longest: min(lastRetry, s.config.Every)}
	for pause, failures := time.Duration(0), 0; retry.Sleep(ctx, pause); pause = pollInterval {
		identity, ready := s.config.Node.Unit()
		if identity != dir.unit || isGone(s.last) || isGone(s.lastRegular) || isGone(s.lastDamaged) { // also at the start, and after the unit was zeroized
			dir = directory{path: s.config.Dir, unit: identity}
			s.resume(dir)
		}
		if !ready {
			continue
		}
		isOutdated := s.followQuorum(ctx, dir)
		s.wantCopies(dir)
		if s.inDirectory.hasSurveyed(&s.surveys) && s.mayPrune && s.lastDamaged.path == "" {
			s.prune(dir)
		}
		started, k := time.Now(), extra
		if s.isDue(isOutdated || s.copier.hasBadCopy(dir.unit, s.lastRegular) || s.copier.hasBadCopy(dir.unit, s.last)) {
			k = regular
		}
		mustTry := (k == regular || !retryAt.IsZero() && s.config.NewKeysWithin > 0) && started.After(retryAt)
		if !mustTry && (started.Before(extraAt) || !s.needsExtra()) {
			s.reviewNext(ctx, dir)
			continue
		}
		var err error
		cost := processorTime(func() {
			err = s.config.Node.Audit(func() (string, error) { return s.attempt(ctx, dir, k) })
		})
		s.wantCopies(dir)
		extraAt = started.Add(s.pace(cost))
		s.reviewNext(ctx, dir) // also if one attempt follows the other
		if err == nil || ctx.Err() != nil {
			retryAt, failures = time.Time{}, 0
			continue
		}
		failures++
		wait := backoff.Pause(failures)
		retryAt = time.Now().Add(wait)
		s.change(func(status *Status) { status.Error = err.Error() })
		s.config.Logger.Error("the scheduled backup failed, will try again", "in", wait.String(), "error", err)
	}
}

// followQuorum lets no backup count that the present quorum cannot restore. It reports whether the
// last regular one has other administrators or sealing keys than the crypto unit.
func (s *Schedule) followQuorum(ctx context.Context, dir directory) (isOutdated bool) {
	present, sealedSince := s.present()
	s.copier.setQuorum(present)
	s.change(func(*Status) { s.quorum = present })
	if !s.isConfirmed || !present.canRestore(s.last) || !present.canRestore(s.lastRegular) {
		s.confirm(ctx, dir, present)
	}
	q := s.lastRegular.quorum
	return q != nil && !q.equal(present) || s.lastRegular.generation < sealedSince
}

// needsExtra reports whether a chain of increments cannot go on. Without increments it reports
// whether there are new keys that no backup has, not even a damaged one.
func (s *Schedule) needsExtra() bool {
	if s.last.path != "" && s.hasIncrements() {
		return s.inDirectory.needsBackup(s.last, s.lastDamaged.index) || s.inBucket.needsBackup(s.last, s.lastDamaged.index)
	}
	return s.config.NewKeysWithin > 0 && s.config.HasNewKeys(max(s.last.index, s.lastDamaged.index))
}

// pace returns the time from the start of an attempt with this cost to the next extra backup.
func (s *Schedule) pace(cost time.Duration) time.Duration {
	if s.config.NewKeysWithin == 0 {
		return reviewRetry // only a flaw in earlier increments causes an extra backup
	}
	_, copyCost := s.copier.state()
	interval := extraInterval(s.config.NewKeysWithin, cost+copyCost, max(s.last.keys, s.lastDamaged.keys))
	s.config.Logger.Debug("measured a backup and the last copy", "processor_time", (cost + copyCost).String(), "interval", interval.String())
	s.mu.Lock()
	defer s.mu.Unlock()
	s.interval = interval
	return interval
}

func (s *Schedule) wantCopies(dir directory) {
	s.copier.want(dir.unit, s.lastDamaged, s.last, s.lastRegular)
}

// isGone reports whether somebody has deleted or moved a backup. Then it must no longer count.
func isGone(e entry) bool {
	_, err := os.Lstat(e.path)
	return e.path != "" && errors.Is(err, fs.ErrNotExist)
}

// resume shows the newest backups in the directory, until confirm has looked at them.
func (s *Schedule) resume(dir directory) {
	s.last, s.lastRegular, s.lastDamaged = entry{}, entry{}, entry{}
	own, _ := dir.list() // if the directory cannot be read, the first attempt says why
	for _, e := range own {
		if e.kind != damaged {
			s.setLast(e)
		}
	}
	s.isConfirmed = false
	s.publishLast()
}

func (s *Schedule) setLast(e entry) {
	s.last, s.lastDamaged = e, entry{}
	if e.kind == regular {
		s.lastRegular = e
	}
}

func (s *Schedule) publishLast() {
	status := Status{Last: s.last.made, Index: s.last.index, Keys: s.last.keys, File: s.last.path}
	counted := s.last
	if !s.isConfirmed {
		status.Index, status.Keys, counted = 0, 0, entry{}
	}
	if s.lastRegular.path != "" {
		status.Due = s.lastRegular.made.Add(s.config.Every)
	}
	s.change(func(shown *Status) { *shown, s.counted = status, counted })
}

// isDue reports whether a regular backup should be made now.
func (s *Schedule) isDue(outdated bool) (due bool) {
	now := s.config.Now()
	outdated = outdated || s.config.Node.Epoch() > s.lastRegular.epoch || s.config.Node.NeededIndex() > s.lastRegular.index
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
func (s *Schedule) attempt(ctx context.Context, dir directory, k kind) (path string, err error) {
	started := time.Now()
	if err := s.protectDamaged(ctx, dir); err != nil {
		return "", err
	}
	before, _ := s.present()
	made, err := dir.add(ctx, s.config.Node, s.config.MinFree, k)
	if made.path != "" {
		s.verdicts.note(made.name, made.path, nil)
	}
	if made.kind == damaged {
		s.lastDamaged = made
	}
	if err == nil {
		err = s.noteQuorum(&made, before)
	}
	if err != nil {
		return "", err
	}
	s.setLast(made)
	s.publishLast()
	s.mayPrune, s.mustPrune = true, true
	deleted := s.prune(dir)
	s.config.Logger.Info("wrote and checked a backup", "file", made.path, "took", time.Since(started).Round(time.Millisecond).String(), "old_ones_deleted", deleted)
	return made.path, nil
}

func (s *Schedule) prune(dir directory) (deleted int) {
	deleted, err := dir.prune(s.config.Keep, s.config.Every, s.last, s.isSound)
	s.inDirectory.noteDeleted(deleted)
	if err != nil { // the last backup is good nevertheless
		s.config.Logger.Warn("cannot delete an old backup, will try again after the next one", "error", err)
	}
	return deleted
}
