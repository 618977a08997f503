package schedule

import (
	"context"
	"errors"
	"fmt"

	"tumbler/backup"
	"tumbler/internal/remote/bucket"
)

// Kept is a backup in the directory or in the bucket, whoever has put it there.
type Kept struct {
	Location string // path, or URL
	Digest   backup.Digest
	Manifest backup.Manifest
}

// InDirectory returns the readable backups in the directory, also renamed ones. It blocks if the
// disk hangs.
func (s *Schedule) InDirectory() (kept []Kept, err error) {
	all, err := bucket.InDirectory(s.config.Dir, func(string) bool { return true })
	for _, found := range all {
		if found.Err == nil {
			kept = append(kept, Kept{found.Key, found.Digest, found.Manifest})
		}
	}
	return kept, err
}

// maxDescribed is how many objects InBucket examines. Each takes three requests.
const maxDescribed = 500

// InBucket returns the readable backups below the prefix of the bucket. With an error it returns
// those that it has found.
func (s *Schedule) InBucket(ctx context.Context) (kept []Kept, err error) {
	if s.config.Bucket == nil {
		return nil, nil
	}
	b, err := bucket.Open(s.config.Bucket.Config)
	if err != nil {
		return nil, err
	}
	defer b.Close()
	all, err := b.ListBackups(ctx, s.config.Bucket.Prefix)
	if len(all) > maxDescribed {
		err = fmt.Errorf("%s has %d backups, and only the first %d are listed", b.URL(s.config.Bucket.Prefix), len(all), maxDescribed)
		all = all[:maxDescribed]
	}
	for _, found := range b.Describe(ctx, all...) {
		if found.Err == nil {
			kept = append(kept, Kept{b.URL(found.Key), found.Digest, found.Manifest})
		} else if err == nil && !found.IsInvalid() && !errors.Is(found.Err, bucket.ErrNotFound) {
			err = fmt.Errorf("reading %s: %w", b.URL(found.Key), found.Err)
		}
	}
	return kept, err
}

// CountEarlier returns how many backups of a node are in the directory that are from before an
// epoch, or from before a restore, which sets the epoch back. Renamed backups count too, and
// unreadable ones do not. It blocks if the disk hangs.
func (s *Schedule) CountEarlier(instance string, node uint32, epoch uint64) (count int) {
	var own []backup.Manifest
	var incarnation uint32    // the present one: a restored node writes a backup at once
	all, _ := s.InDirectory() // the next attempt of the schedule reports an error
	for _, found := range all {
		if m := found.Manifest; m.Instance == instance && m.Unit != nil && m.Unit.Number == node {
			own, incarnation = append(own, m), max(incarnation, m.Incarnation)
		}
	}
	for _, m := range own {
		if m.Epoch < epoch || m.Incarnation < incarnation {
			count++
		}
	}
	return count
}
