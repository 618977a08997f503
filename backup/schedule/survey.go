package schedule

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"tumbler/backup"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
)

// A chainVerdict is the result of the last look at a chain. It is zero if that look is still due.
type chainVerdict struct {
	verdict
	location  string // of its backup, or of the folder if the backup is gone
	index     uint64 // how far the chain reaches
	isForeign bool   // another crypto unit has written it
}

// mayDelete reports whether the newest backup and its chain have all that the chain of a backup
// has.
func (k *chainKeeper) mayDelete(name string) bool {
	if k == nil {
		return true
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	folder := increment.FolderOf(name)
	v, hasChain := k.chains[folder]
	if k.surveys == 0 || k.isActive(folder) && (hasChain || k.config.NewKeysWithin > 0) {
		return false
	}
	return !hasChain || !v.at.IsZero() && v.err == nil && !v.isForeign && v.index <= k.shown.index()
}

func (k *chainKeeper) isActive(folder string) bool {
	return folder == k.claimed || folder == increment.FolderOf(k.shown.base.name)
}

// hasSurveyed reports whether a survey has ended since the last call with this counter. More
// backups may be free to delete then.
func (k *chainKeeper) hasSurveyed(seen *int) (isNews bool) {
	if k != nil {
		k.mu.Lock()
		defer k.mu.Unlock()
		isNews, *seen = *seen != k.surveys, k.surveys
	}
	return isNews
}

// noteDeleted makes the keeper look for chains that have lost their backups.
func (k *chainKeeper) noteDeleted(backups int) {
	if k != nil && backups > 0 {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.surveyAt = time.Time{}
	}
}

// findings returns the chains that need a person, and why the last survey has failed.
func (k *chainKeeper) findings() (all []Finding, problem string) {
	if k == nil {
		return nil, ""
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, v := range k.chains {
		if v.err != nil {
			all = append(all, Finding{v.location, v.err})
		}
	}
	if c := k.shown; c.flaw != nil {
		all = append(all, Finding{c.location, c.flaw})
	}
	return append(all, k.rivals...), k.problem
}

// watch surveys the place from time to time, until ctx ends.
func (k *chainKeeper) watch(ctx context.Context, recheck time.Duration) {
	readAt, rivalsAt := time.Now(), time.Time{}
	for retry.Sleep(ctx, pollInterval) {
		interval := min(reviewRetry, recheck)
		if found, _ := k.findings(); k.isBucket && !slices.ContainsFunc(found, Finding.isWarning) {
			interval = min(tidyInterval, recheck)
		}
		k.mu.Lock()
		c, isDue := k.shown, k.shown.base.name != "" && time.Since(k.surveyAt) > interval
		if isDue {
			k.surveyAt = time.Now()
		}
		k.mu.Unlock()
		if !isDue {
			continue
		}
		place, err := k.open()
		if err == nil {
			isThorough := time.Since(readAt) > recheck
			if err = k.checkActive(ctx, place, c, isThorough); err == nil && isThorough {
				readAt = time.Now()
			}
			err = cmp.Or(err, k.survey(ctx, place, c.base.unit, recheck))
			if isDue := !k.isBucket || time.Since(rivalsAt) > tidyInterval/2 || k.hasLostRival(ctx, place); isDue && k.findRivals(ctx, place, c.base.unit) {
				rivalsAt = time.Now()
			}
			place.Close()
		}
		k.mu.Lock()
		if k.problem = ""; err != nil && ctx.Err() == nil {
			k.problem = err.Error()
			k.config.Logger.Warn("cannot check or delete increments, will try again", "error", err)
			if retryAt := time.Now().Add(reviewRetry - interval); !errors.Is(err, bucket.ErrDenied) && retryAt.Before(k.surveyAt) {
				k.surveyAt = retryAt
			}
		}
		k.mu.Unlock()
	}
}

// checkActive ends the newest chain if it lacks an increment, or on a thorough look if one is
// damaged.
func (k *chainKeeper) checkActive(ctx context.Context, place increment.Place, c chain, isThorough bool) error {
	if c.end.Number == 0 {
		return nil
	}
	active := k.chainOf(place, c.base)
	numbers, err := active.Numbers(ctx)
	if unbroken := increment.Unbroken(numbers); err == nil && unbroken < c.end.Number {
		err = active.Blame(unbroken+1, increment.ErrMissing)
	} else if err == nil && isThorough && !c.isEnded {
		_, err = k.read(ctx, place, c.base)
	}
	if !isFlaw(err) {
		return err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.shown.base.name == c.base.name {
		k.shown.end = increment.End{}
		k.noteResult(ctx, &k.shown, err)
	}
	return nil
}

// survey compares the other chains with the cluster, and deletes those whose backups are gone.
func (k *chainKeeper) survey(ctx context.Context, place increment.Place, unit string, recheck time.Duration) error {
	k.mu.Lock()
	earlier := maps.Clone(k.chains)
	k.mu.Unlock()
	names, err := place.Names(ctx, k.folder(unit))
	if err != nil {
		return err
	}
	slices.Sort(names)
	var orphans []string
	for _, folder := range slices.Backward(names) {
		stem, isChain := strings.CutSuffix(folder, increment.FolderSuffix)
		if name := stem + suffix; isChain && ownName.MatchString(name) {
			_, hasBackup := slices.BinarySearch(names, name)
			if delete(earlier, folder); !hasBackup {
				orphans = append(orphans, name)
			}
			k.review(ctx, k.chainOf(place, entry{unit: unit, name: name}), unit, hasBackup, recheck)
		}
	}
	k.mu.Lock()
	for gone := range earlier {
		delete(k.chains, gone)
	}
	k.surveys++
	k.mu.Unlock()
	for _, name := range orphans {
		if err == nil && k.mayDelete(name) {
			err = k.chainOf(place, entry{unit: unit, name: name}).Delete(ctx)
		}
	}
	return err
}

// review looks at a chain that the keeper does not write, unless it is known to be good.
func (k *chainKeeper) review(ctx context.Context, c increment.Chain, unit string, hasBackup bool, recheck time.Duration) {
	folder := path.Base(c.Folder)
	k.mu.Lock()
	v, isActive := k.chains[folder], k.isActive(folder)
	k.chains[folder] = v
	k.mu.Unlock()
	if isActive || !v.at.IsZero() && v.err == nil && (k.isBucket || time.Since(v.at) < recheck) {
		return
	}
	v = chainVerdict{verdict: verdict{at: time.Now()}, location: c.Place.URL(c.Folder)}
	if hasBackup {
		v.location = strings.TrimSuffix(v.location, increment.FolderSuffix) + suffix
	}
	numbers, err := c.Numbers(ctx)
	var last increment.Increment
	if err == nil && len(numbers) > 0 {
		if last, err = c.Read(ctx, numbers[len(numbers)-1]); err == nil && last.Unit == unit {
			v.index, err = last.Changed, remember(ctx, c, k.config.Increments.CheckHistory(last.Header))
		}
		v.isForeign = last.Number > 0 && last.Unit != unit
	}
	if unbroken := increment.Unbroken(numbers); err == nil && hasBackup && !v.isForeign {
		if int(unbroken) < len(numbers) {
			err = c.Blame(unbroken+1, increment.ErrMissing)
		} else if !k.isBucket {
			_, err = c.Walk(ctx, last.Backup, time.Time{}, func(increment.Increment) error { return nil })
		}
	}
	v.err = err
	k.mu.Lock()
	defer k.mu.Unlock()
	k.chains[folder] = v
}

// otherHistoryFile marks the folder of a chain.
const otherHistoryFile = "other-history.txt"

// remember makes the verdict ErrOtherHistory last. Machines that were set back with their memory
// keep their term, and thousands of commands later nothing else would show it.
func remember(ctx context.Context, c increment.Chain, verdict error) error {
	mark := path.Join(c.Folder, otherHistoryFile)
	_, err := c.Place.Read(ctx, mark)
	switch {
	case err == nil:
		return cmp.Or(verdict, ErrOtherHistory)
	case !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, bucket.ErrDenied):
		return cmp.Or(verdict, err)
	case errors.Is(verdict, ErrOtherHistory):
		_ = c.Place.Write(ctx, mark, []byte(verdict.Error()+"\n")) // the next look tries again
	}
	return verdict
}

// findRivals looks for scheduled backups of other incarnations that have what the cluster lacks. It
// reports whether it could read the place.
func (k *chainKeeper) findRivals(ctx context.Context, place increment.Place, unit string) bool {
	isCandidate := func(key string) bool { return ownName.MatchString(path.Base(key)) }
	var all []bucket.Backup
	var err error
	if b, isBucket := place.(*bucket.Bucket); isBucket {
		all, err = b.Recent(ctx, k.config.Bucket.Prefix, func(key string) bool { return isCandidate(key) && path.Dir(key) != k.folder(unit) })
	} else {
		all, err = bucket.InDirectory(k.config.Dir, isCandidate)
	}
	if err != nil {
		return false
	}
	var rivals []Finding
	for _, b := range all {
		far := b.Manifest
		if far.Index = 1 << 62; b.Err != nil || k.config.Increments.CheckIncarnation(far) == nil { // no increment could change that
			continue
		}
		last, _ := increment.Chain{Place: place, Folder: increment.FolderOf(b.Key)}.Highest(ctx) // the next look tries again
		last.Index = last.Changed
		err := k.config.Increments.CheckIncarnation(last.Extend(b.Manifest))
		if err == nil && last.Number > 0 {
			err = k.config.Increments.CheckHistory(last)
		}
		if err != nil {
			rivals = append(rivals, Finding{place.URL(b.Key), err})
		}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rivals = rivals
	return true
}

// hasLostRival reports whether somebody has removed the newest result of findRivals.
func (k *chainKeeper) hasLostRival(ctx context.Context, place increment.Place) bool {
	if len(k.rivals) == 0 { // only this goroutine changes them
		return false
	}
	key := strings.TrimPrefix(k.rivals[0].Location, strings.TrimSuffix(place.URL(""), "/")+"/")
	names, err := place.Names(ctx, path.Dir(key))
	return err == nil && !slices.Contains(names, path.Base(key))
}

func (f Finding) isWarning() bool {
	return errors.Is(f.Err, ErrOtherHistory) || errors.Is(f.Err, backup.ErrDamaged)
}
