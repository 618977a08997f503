package bucket

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"tumbler/backup"
	"tumbler/internal/format/increment"
)

// UnitFolder is how the name of the folder of a crypto unit begins.
const UnitFolder = "unit-"

// recentChains is how many chains RecentChains examines. A node usually keeps fewer.
const recentChains = 20

// unreachable returns the chains that have later changes than the newest state, behind a gap or
// without their backup. It looks beside all backups, and in the folders of the other crypto units.
func unreachable(ctx context.Context, place increment.Place, all []Backup, newest Backup, before time.Time) (found []Backup) {
	folders := map[string]bool{}
	for _, b := range all {
		folder := path.Dir(b.Key)
		if _, isBucket := place.(*Bucket); isBucket && !folders[folder] && strings.HasPrefix(path.Base(folder), UnitFolder) {
			siblings, _ := place.Names(ctx, path.Dir(folder)) // the access key may be only for this folder
			for _, name := range slices.DeleteFunc(siblings, func(name string) bool { return !strings.HasPrefix(name, UnitFolder) }) {
				folders[path.Join(path.Dir(folder), name)] = true
			}
		}
		folders[folder] = true
	}
	for _, folder := range slices.Sorted(maps.Keys(folders)) {
		ends := RecentChains(ctx, place, folder, before)
		for _, key := range slices.Sorted(maps.Keys(ends)) {
			if last, m := ends[key], newest.Manifest; key != newest.Key && last.Changed > m.Index && last.CreatedAt >= m.CreatedAt {
				found = append(found, Backup{Object: Object{Key: increment.FolderOf(key)}, Err: fmt.Errorf(
					"it has changes until %s. Restore its backup instead, if you can get that and all its increments", last.Time().Format(time.RFC3339))})
			}
		}
	}
	return found
}

// RecentChains returns the highest increment of the last chains in a folder, by the keys of their
// backups. It leaves out those that it cannot read, or that are not from before a time.
func RecentChains(ctx context.Context, place increment.Place, folder string, before time.Time) map[string]increment.Header {
	ends := map[string]increment.Header{}
	names, _ := place.Names(ctx, folder)
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasSuffix(name, increment.FolderSuffix) })
	for _, name := range names[max(0, len(names)-recentChains):] {
		chain := increment.Chain{Place: place, Folder: path.Join(folder, name)}
		if last, _ := chain.Highest(ctx); last.Number > 0 && increment.IsBefore(last.CreatedAt, before) {
			ends[strings.TrimSuffix(chain.Folder, increment.FolderSuffix)+backup.Suffix] = last
		}
	}
	return ends
}

// ErrMarkersUnknown is the error of a folder among the objects that Newest has left out.
var ErrMarkersUnknown = errors.New("cannot check whether delete markers hide newer backups")

// hiddenAfter returns the last backup that a delete marker hides, if it was uploaded after newest,
// and such an increment of each other crypto unit. Earlier ones are normal: the nodes have deleted
// them.
func (b *Bucket) hiddenAfter(ctx context.Context, folder string, visible []Backup, newest Backup) (found []Backup) {
	hidden, err := b.ListHidden(ctx, asPrefix(folder))
	hidden = slices.DeleteFunc(hidden, func(o Object) bool { return !strings.HasSuffix(o.Key, backup.Suffix) })
	if len(hidden) > 0 && byUpload(slices.MaxFunc(hidden, byUpload), newest.Object) > 0 {
		return []Backup{{Object: slices.MaxFunc(hidden, byUpload), Err: ErrHidden}}
	} else if err != nil {
		return []Backup{{Object: Object{Key: asPrefix(folder)}, Err: fmt.Errorf("%w: %w", ErrMarkersUnknown, err)}}
	}
	latest := map[string]string{} // by folder
	for _, v := range visible {
		hidden = append(hidden, v.Object)
	}
	for _, o := range hidden {
		latest[path.Dir(o.Key)] = max(latest[path.Dir(o.Key)], o.Key)
	}
	for _, key := range slices.Sorted(maps.Values(latest)) {
		if o, ok := b.HiddenIncrement(ctx, key); ok && key != newest.Key && o.LastModified.After(newest.Manifest.Time()) {
			found = append(found, Backup{Object: o, Err: ErrHidden})
		}
	}
	return found
}

// HiddenIncrement returns the last increment of a backup that a delete marker hides, as far as the
// service tells.
func (b *Bucket) HiddenIncrement(ctx context.Context, key string) (_ Object, isFound bool) {
	hidden, _ := b.ListHidden(ctx, increment.FolderOf(key)+"/")
	if len(hidden) == 0 {
		return Object{}, false
	}
	return slices.MaxFunc(hidden, byName), true
}
