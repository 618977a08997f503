package cluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cli/internal/bucketflags"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
)

const urlHelp = "A backup NAME.tumbler includes its increments in the folder NAME.increments beside it. A directory means the newest backup in it.\n" +
	"A backup can be in a bucket: s3://BUCKET/KEY.tumbler is one object, and s3://BUCKET/PREFIX the newest backup below the prefix.\n" +
	"The command downloads it to $TMPDIR, and deletes it there at the end.\n"

func bucketFlags() []urfave.Flag { return bucketflags.ForReading() }

// download calls fetch for each location.
func download(ctx context.Context, i *command.Invocation, locations ...*string) error {
	for _, location := range locations {
		if _, err := fetch(ctx, i, location); err != nil {
			return err
		}
	}
	return nil
}

// choose returns the path or URL of the newest backup from before a time, if a location is a
// directory or a prefix. Otherwise it returns the location. The zero time is no limit.
func choose(ctx context.Context, i *command.Invocation, location string, before time.Time) (_ string, otherChains map[string]increment.Header, _ error) {
	var place increment.Place = increment.Files{}
	var newest bucket.Backup
	var all, skipped []bucket.Backup
	info, err := os.Stat(location)
	switch {
	case bucket.IsURL(location) && !strings.HasSuffix(location, backup.Suffix):
		b, key, failed := openBucket(i, location)
		if failed != nil {
			return "", nil, failed
		}
		defer b.Close()
		place = b
		newest, skipped, err = b.Newest(ctx, key, before)
	case err == nil && info.IsDir():
		if all, err = backupsIn(location); err == nil {
			newest, skipped, err = bucket.NewestOf(ctx, place, all, before)
		}
	default:
		return location, nil, nil
	}
	if warnAboutSkipped(i, place, newest, skipped); err != nil {
		return "", nil, fmt.Errorf("%s: %w", location, err)
	}
	if before.IsZero() {
		i.Infof("The newest backup is %s.", place.URL(newest.Key))
	} else {
		i.Infof("The backup for that time is %s.", place.URL(newest.Key))
	}
	return place.URL(newest.Key), newest.OtherChains, nil
}

// backupsIn describes the backups in a directory, which may be the copy of a prefix.
func backupsIn(dir string) ([]bucket.Backup, error) {
	all, err := bucket.InDirectory(dir, func(path string) bool { return strings.HasSuffix(path, backup.Suffix) })
	entries, _ := os.ReadDir(dir) // err has its error
	for _, e := range entries {
		if e.IsDir() && strings.HasPrefix(e.Name(), bucket.UnitFolder) {
			more, failed := backupsIn(filepath.Join(dir, e.Name()))
			all, err = append(all, more...), errors.Join(err, failed)
		}
	}
	return all, err
}

func openBucket(i *command.Invocation, url string) (_ *bucket.Bucket, key string, _ error) {
	config, key, err := bucketflags.Read(i, url)
	if err != nil {
		return nil, "", err
	}
	b, err := bucket.Open(config)
	return b, key, err
}

// fetch replaces a location with the path of the backup that it means. It downloads a backup in a
// bucket with its increments. It returns the URL of the object, or else that path.
func fetch(ctx context.Context, i *command.Invocation, location *string) (source string, err error) {
	if *location, _, err = choose(ctx, i, *location, time.Time{}); err != nil || !bucket.IsURL(*location) {
		return *location, err
	}
	b, key, err := openBucket(i, *location)
	if err != nil {
		return "", err
	}
	defer b.Close()
	dir, err := os.MkdirTemp("", "tumbler-download-") // mode 0700
	if err != nil {
		return "", fmt.Errorf("cannot download the backup: %w: set TMPDIR to a directory that has space for it", err)
	}
	i.AtEnd(func() error { return os.RemoveAll(dir) })
	*location = filepath.Join(dir, path.Base(key))
	if err := downloadObject(ctx, i, b, key, *location); err != nil {
		return "", fmt.Errorf("downloading %s: %w", b.URL(key), err)
	}
	if o, isFound := b.HiddenIncrement(ctx, key); isFound {
		warnAboutSkipped(i, b, bucket.Backup{}, []bucket.Backup{{Object: o, Err: bucket.ErrHidden}})
	}
	done := i.Busy("Downloading the increments")
	err = increment.Chain{Place: b, Folder: increment.FolderOf(key)}.CopyTo(ctx, increment.Beside(*location))
	if done(); errors.Is(err, bucket.ErrDenied) || errors.Is(err, bucket.ErrArchived) {
		command.PrintWarning(i.Streams.Err, "increments may be left out, with the newest changes: %v", err)
		err = nil
	}
	return b.URL(key), err
}

// warnAboutSkipped names the objects that could not be read. It only counts older archived ones,
// because a lifecycle rule makes many.
func warnAboutSkipped(i *command.Invocation, b increment.Place, newest bucket.Backup, skipped []bucket.Backup) {
	older := 0
	for _, s := range skipped {
		switch {
		case errors.Is(s.Err, bucket.ErrArchived) && s.LastModified.Before(newest.LastModified):
			older++
		case errors.Is(s.Err, bucket.ErrMarkersUnknown):
			command.PrintWarning(i.Streams.Err, "%v", s.Err)
		default:
			command.PrintWarning(i.Streams.Err, "%s is left out, and may be newer: %v", b.URL(s.Key), s.Err)
		}
	}
	if older > 0 {
		command.PrintWarning(i.Streams.Err, "the search has left out %s that the service has archived", command.Plural(older, "older backup"))
	}
}

func downloadObject(ctx context.Context, i *command.Invocation, b *bucket.Bucket, key, to string) error {
	body, size, err := b.Get(ctx, key)
	if err != nil {
		return err
	}
	defer body.Close()
	file, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	progress := i.NewProgress()
	defer progress.Stop()
	_, err = io.Copy(file, backup.NewProgressReader(body, func(done int64) error {
		progress.ShowBytes("Downloading", done, max(size, done))
		return nil
	}))
	return errors.Join(err, file.Close())
}
