package schedule

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"path"
	"slices"
	"sync"
	"time"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
)

// A Judge tells a schedule whether a backup of its crypto unit can be trusted.
type Judge interface {
	// CheckHistory returns ErrOtherHistory unless the cluster's present state has come from the
	// state of a backup. It may fill the empty directory scratch with as much as the backup has.
	CheckHistory(ctx context.Context, state io.Reader, scratch string) error
	// QuorumOf returns who can restore a backup. It returns an error unless the present sealing key
	// opens the file of the crypto unit in it.
	QuorumOf(*backup.File) (Quorum, error)
	// Present returns the present quorum. sealedSince is the first generation of the unit's file
	// with the present sealing keys, or 0 if they have not changed since the start.
	Present() (_ Quorum, sealedSince uint64)
}

// ErrOtherHistory says that a backup has changes that the cluster lacks.
var ErrOtherHistory = errors.New("the backup has changes that the cluster lacks")

// ErrUndecided says that a Judge cannot tell that, and that another try would not help.
var ErrUndecided = errors.New("the backup is too old for a full comparison")

// Quorum says who must sign a restore.
type Quorum struct {
	Keys      []string // of the administrators
	Threshold int
}

func (q Quorum) equal(other Quorum) bool {
	return q.Threshold == other.Threshold && slices.Equal(q.Keys, other.Keys)
}

// canRestore reports whether enough of these administrators can sign the restore of a backup.
func (q Quorum) canRestore(e entry) bool {
	if e.quorum == nil {
		return true
	}
	hasLeft := func(key string) bool { return !slices.Contains(q.Keys, key) }
	return len(slices.DeleteFunc(slices.Clone(e.quorum.Keys), hasLeft)) >= e.quorum.Threshold
}

// Finding is a backup that the schedule neither counts nor deletes.
type Finding struct {
	Location string // path, or URL
	Err      error  // has ErrOtherHistory or backup.ErrDamaged, or says why the schedule cannot tell
}

// A verdict is the result of the last look at a file or an object.
type verdict struct {
	err error
	at  time.Time
}

// isOpen reports whether the look has failed for a reason that may pass.
func (v verdict) isOpen() bool {
	return !v.isAboutHistory() && !errors.Is(v.err, backup.ErrDamaged) && !errors.Is(v.err, bucket.ErrArchived)
}

// isAboutHistory reports whether the verdict applies to every copy of the backup.
func (v verdict) isAboutHistory() bool {
	return v.err == nil || errors.Is(v.err, ErrOtherHistory) || errors.Is(v.err, ErrUndecided)
}

const (
	// recheckInterval is how often a schedule reads its files, and its newest copies, for damage.
	recheckInterval = 24 * time.Hour
	// reviewRetry is the pause after a look that has failed, or after an object had a finding.
	reviewRetry = 30 * time.Second
)

// verdicts has what this process has found out about backups. It is only in memory: a machine that
// is set back must not remember a backup from after its snapshot, and after a start nothing shows
// whether it was.
type verdicts struct {
	trustsAll bool // there is no Judge

	mu      sync.Mutex
	history map[string]verdict // by the name of a backup, which has its digest
	places  map[string]verdict // by path or URL
}

func newVerdicts(judge Judge) *verdicts {
	return &verdicts{trustsAll: judge == nil, history: map[string]verdict{}, places: map[string]verdict{}}
}

// note stores the result of a look at a backup with this name.
func (v *verdicts) note(name, location string, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.places[location] = verdict{err, time.Now()}
	if v.places[location].isAboutHistory() {
		v.history[name] = v.places[location]
	}
}

// ofName returns what is known about the history of a backup, wherever it is.
func (v *verdicts) ofName(name string) (_ verdict, isKnown bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	found, isKnown := v.history[name]
	return found, isKnown || v.trustsAll
}

// isOfThisHistory reports whether the cluster has had all that a backup has. Only such a backup may
// be deleted.
func (v *verdicts) isOfThisHistory(e entry) bool {
	found, isKnown := v.ofName(e.name)
	return isKnown && found.err == nil
}

// at returns the verdict for a path or URL, which is zero if there was no look.
func (v *verdicts) at(location string) verdict {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.places[location]
}

// forget drops the verdicts about places that no longer have a backup, and about the history of
// backups that are in no place any more.
func (v *verdicts) forget(isGone func(location string) bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	maps.DeleteFunc(v.places, func(location string, _ verdict) bool { return isGone(location) })
	names := map[string]bool{}
	for location := range v.places {
		names[path.Base(location)] = true
	}
	maps.DeleteFunc(v.history, func(name string, found verdict) bool { // its copy may still be on the way
		return !names[name] && time.Since(found.at) > recheckInterval
	})
}

// Findings returns the backups that need a person, by their names with the newest first. It returns
// at once.
func (s *Schedule) Findings() []Finding {
	local, _ := s.inDirectory.findings()
	remote, _ := s.inBucket.findings()
	all := slices.Concat(s.verdicts.findings(), local, remote)
	slices.SortStableFunc(all, func(a, b Finding) int {
		return cmp.Or(cmp.Compare(path.Base(b.Location), path.Base(a.Location)), cmp.Compare(a.Location, b.Location))
	})
	return slices.CompactFunc(all, func(a, b Finding) bool { return a.Location == b.Location && a.isWarning() == b.isWarning() })
}

func (v *verdicts) findings() (all []Finding) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for location, found := range v.places {
		if found.err != nil {
			all = append(all, Finding{location, found.err})
		}
	}
	return all
}
