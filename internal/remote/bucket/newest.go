package bucket

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"
	"time"

	"tumbler/backup"
	"tumbler/internal/format/increment"
)

const (
	// candidates is how many objects of each folder Newest examines, by name and again by the time
	// of the upload. The two orders come from different clocks, and one of them may have been
	// wrong. A node usually keeps fewer, so Newest also sees a backup from before the node was set
	// back.
	candidates = 100
	// clockSlack is by how many seconds the backups of two nodes may be out of order in one
	// history.
	clockSlack = 60
)

// Newest is NewestOf for the backups below a folder. Among the objects that it has left out
// is also a later backup or increment that a delete marker hides.
func (b *Bucket) Newest(ctx context.Context, folder string, before time.Time) (newest Backup, skipped []Backup, err error) {
	all, err := b.Recent(ctx, folder, func(key string) bool {
		named, _, _ := strings.Cut(path.Base(key), "-")
		made, err := time.Parse(TimeInName, named)
		return err != nil || increment.IsBefore(made.Unix(), before)
	})
	if err != nil {
		return newest, nil, err
	}
	if newest, skipped, err = NewestOf(ctx, b, all, before); before.IsZero() && (err == nil || errors.Is(err, errNoBackup)) {
		skipped = append(skipped, b.hiddenAfter(ctx, folder, all, newest)...)
	}
	if errors.Is(err, errNoBackup) {
		err = fmt.Errorf("%w below this prefix: check the URL, and whether the backups are archived or behind delete markers (docs/operate/buckets.md)", err)
	}
	return newest, skipped, err
}

// TimeInName is the layout of the time with which the name of a scheduled backup begins.
const TimeInName = "20060102T150405Z"

var errNoBackup = errors.New("there is no readable backup (*" + backup.Suffix + ")")

// NewestOf returns the backup that reaches furthest in the log of the latest incarnation, with its
// increments. It ignores all from a time on, unless that is zero. It also returns the damaged and
// archived backups that it has left out. It returns a *HistoriesError if another history has later
// backups. It also fails if a backup could not be read, or if there are several instances.
func NewestOf(ctx context.Context, place increment.Place, all []Backup, before time.Time) (newest Backup, skipped []Backup, err error) {
	var states []Backup // each backup, and the end of each chain
	ends := map[string]increment.Header{}
	for _, found := range all {
		switch {
		case found.IsInvalid() || errors.Is(found.Err, ErrArchived):
			skipped = append(skipped, found)
		case errors.Is(found.Err, ErrNotFound) || errors.Is(found.Err, fs.ErrNotExist): // its node has just deleted it
		case found.Err != nil:
			return Backup{}, nil, fmt.Errorf("reading %s: %w", place.URL(found.Key), found.Err)
		case len(states) > 0 && found.Manifest.Instance != states[0].Manifest.Instance:
			return Backup{}, nil, fmt.Errorf("there are backups of several instances, such as %s and %s: give a longer prefix, or one object",
				place.URL(states[0].Key), place.URL(found.Key))
		case increment.IsBefore(found.Manifest.CreatedAt, before):
			last, err := increment.Chain{Place: place, Folder: increment.FolderOf(found.Key)}.Last(ctx, found.Digest, before)
			if errors.Is(err, ErrArchived) || errors.Is(err, backup.ErrFormat) {
				skipped = append(skipped, Backup{Object: Object{Key: increment.FolderOf(found.Key), LastModified: found.LastModified}, Err: err})
			} else if err != nil {
				return Backup{}, nil, err
			}
			if states = append(states, found); last.Number > 0 {
				found.base, found.Manifest = new(found.Manifest), last.Extend(found.Manifest)
				states, ends[place.URL(found.Key)] = append(states, found), last
			}
		}
	}
	if len(states) == 0 && before.IsZero() {
		return newest, skipped, errNoBackup
	} else if len(states) == 0 {
		return newest, skipped, fmt.Errorf("%w from before %s", errNoBackup, before.UTC().Format(time.RFC3339))
	}
	states, damaged := withoutNeedlessDamage(states)
	newest, broken := furthest(ctx, place, states, before)
	skipped = slices.Concat(skipped, broken, slices.DeleteFunc(damaged, func(b Backup) bool { return b.Manifest.Index <= newest.Manifest.Index }))
	if rivals := rivalsOf(newest, states); len(rivals) > 0 {
		return Backup{}, skipped, &HistoriesError{append(rivals, newest), place.URL}
	}
	delete(ends, place.URL(newest.Key))
	newest.OtherChains = ends
	for _, later := range unreachable(ctx, place, all, newest, before) {
		if !slices.ContainsFunc(skipped, func(b Backup) bool { return b.Key == later.Key }) {
			skipped = append(skipped, later)
		}
	}
	return newest, skipped, nil
}

// withoutNeedlessDamage sets apart the backups with damaged keys that have as many blobs as a good
// chain. That chain is what the status has counted.
func withoutNeedlessDamage(states []Backup) (others, damaged []Backup) {
	for _, b := range states {
		if strings.Contains(path.Base(b.Key), "damaged") && b.base == nil && slices.ContainsFunc(states, func(good Backup) bool {
			return good.base != nil && writerOf(good) == writerOf(b) && good.Manifest.Epoch == b.Manifest.Epoch && good.Manifest.KeyCounts == b.Manifest.KeyCounts
		}) {
			b.Err = errors.New("some of its keys are damaged. Give it as --keys-from, or name it to restore its deletions too")
			damaged = append(damaged, b)
		} else {
			others = append(others, b)
		}
	}
	return others, damaged
}

// furthest returns the latest state that a restore would reach. It reads the chains that it would
// choose, shortens the broken ones, and returns those that it has passed over for that reason.
func furthest(ctx context.Context, place increment.Place, states []Backup, before time.Time) (_ Backup, broken []Backup) {
	for {
		slices.SortStableFunc(states, func(x, y Backup) int { return byLog(y, x) })
		best := &states[0]
		chain := increment.Chain{Place: place, Folder: increment.FolderOf(best.Key)}
		if at := slices.IndexFunc(broken, func(b Backup) bool { return b.Key == chain.Folder }); at >= 0 {
			return *best, slices.Delete(broken, at, at+1)
		} else if best.base == nil {
			return *best, broken
		}
		end, err := chain.Walk(ctx, best.Digest, before, func(increment.Increment) error { return nil })
		if !errors.Is(err, backup.ErrDamaged) { // whoever reads the chain next reports other errors
			return *best, broken
		}
		best.Manifest, broken = end.Extend(*best.base), append(broken, Backup{Object: Object{Key: chain.Folder}, Err: err})
	}
}

func byName(x, y Object) int   { return cmp.Compare(path.Base(x.Key), path.Base(y.Key)) }
func byUpload(x, y Object) int { return cmp.Or(x.LastModified.Compare(y.LastModified), byName(x, y)) }

func byLog(x, y Backup) int {
	m, n := x.Manifest, y.Manifest
	return cmp.Or(cmp.Compare(m.Incarnation, n.Incarnation), cmp.Compare(m.Index, n.Index),
		cmp.Compare(cmp.Or(x.base, &m).Index, cmp.Or(y.base, &n).Index), cmp.Compare(m.CreatedAt, n.CreatedAt))
}

func candidatesAmong(all []Object) (chosen []Object) {
	for _, order := range []func(x, y Object) int{byName, byUpload} {
		slices.SortFunc(all, order)
		seen := map[string]int{}
		for _, o := range slices.Backward(all) {
			if seen[path.Dir(o.Key)]++; seen[path.Dir(o.Key)] <= candidates && !slices.Contains(chosen, o) {
				chosen = append(chosen, o)
			}
		}
	}
	return chosen
}

// writer identifies a crypto unit in one incarnation of a cluster.
type writer struct {
	cluster     string
	incarnation uint32
	unit        string
}

func writerOf(b Backup) writer {
	w := writer{cluster: b.Manifest.Cluster, incarnation: b.Manifest.Incarnation}
	if b.Manifest.Unit != nil {
		w.unit = b.Manifest.Unit.Identity
	}
	return w
}

// rivalsOf returns the backups that come before newest in the log, but were made too late to be
// its ancestors: the last one of each writer, with the latest first. Then follow the backups after
// which a writer has gone back in the log.
func rivalsOf(newest Backup, all []Backup) (rivals []Backup) {
	slices.SortFunc(all, func(x, y Backup) int {
		return cmp.Or(cmp.Compare(y.Manifest.CreatedAt, x.Manifest.CreatedAt), byLog(y, x))
	})
	own, first, seen := writerOf(newest), newest, map[writer]bool{}
	for _, b := range all {
		if writerOf(b) == own {
			first = b
		}
	}
	for _, b := range all {
		w, limit := writerOf(b), newest.Manifest.CreatedAt
		switch {
		case w.cluster != own.cluster || w.incarnation != own.incarnation:
			limit = first.Manifest.CreatedAt // a cluster that was really lost has written nothing since
		case w != own:
			limit += clockSlack
		}
		isSameState := b.base != nil && w.incarnation == own.incarnation && b.Manifest.Index == newest.Manifest.Index && b.Manifest.KeyCounts == newest.Manifest.KeyCounts
		if b.Manifest.CreatedAt > limit && !seen[w] && !isSameState {
			rivals, seen[w] = append(rivals, b), true
		}
	}
	later := map[writer]Backup{} // the next backup of each writer
	for _, b := range all {
		w := writerOf(b)
		isCandidate := w.incarnation == own.incarnation || slices.ContainsFunc(rivals, func(other Backup) bool { return other.Manifest.Incarnation == w.incarnation })
		isNamed := b.Key == newest.Key || slices.ContainsFunc(rivals, func(other Backup) bool { return other.Key == b.Key })
		if next, ok := later[w]; ok && next.Manifest.Index < b.Manifest.Index && isCandidate && !isNamed {
			rivals = append(rivals, b)
		}
		later[w] = b
	}
	return rivals
}

// HistoriesError means that the backups below a prefix are from several histories of an instance,
// so that a person must choose.
type HistoriesError struct {
	Candidates []Backup // the last one has the highest incarnation and index
	url        func(key string) string
}

func (e *HistoriesError) Error() string {
	var text strings.Builder
	text.WriteString("the backups are from several histories, and each of these may have keys that the others lack:\n")
	for _, b := range e.Candidates {
		m := b.Manifest
		fmt.Fprintf(&text, "    %s\n      made %s, incarnation %d, index %d, %d keys\n", e.url(b.Key),
			m.Time().UTC().Format(time.RFC3339), m.Incarnation, m.Index, m.KeyCounts.SystemInternal+m.KeyCounts.KMS+m.KeyCounts.EP11)
	}
	fmt.Fprintf(&text, "The cause is a practice with --lost, machines that were set back to a snapshot, or a wrong clock. "+
		"In place of the prefix, give the URL of the backup from the cluster that your programs have used last. "+
		"Restore it with --incarnation %d or higher, and with --keys-from URL for each other one of its incarnation. See docs/operate/buckets.md",
		uint64(e.Candidates[len(e.Candidates)-1].Manifest.Incarnation)+1)
	return text.String()
}
