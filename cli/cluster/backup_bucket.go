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

	urfave "github.com/urfave/cli/v2"

	"tumbler/backup"
	"tumbler/cli/command"
	"tumbler/cli/internal/bucketflags"
	"tumbler/internal/bucket"
)

const urlHelp = "A backup can be in a bucket: s3://BUCKET/KEY.tumbler is one object, and s3://BUCKET/PREFIX the newest backup below the prefix.\n" +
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

// fetch downloads a backup if its location is the URL of a bucket, and replaces the location with
// the path of a temporary file. It returns the URL of the object, or else the unchanged location.
func fetch(ctx context.Context, i *command.Invocation, location *string) (source string, err error) {
	if !bucket.IsURL(*location) {
		return *location, nil
	}
	config, key, err := bucketflags.Read(i, *location)
	if err != nil {
		return "", err
	}
	b, err := bucket.Open(config)
	if err != nil {
		return "", err
	}
	defer b.Close()
	if !strings.HasSuffix(key, backup.Suffix) {
		newest, skipped, err := b.Newest(ctx, key)
		warnAboutSkipped(i, b, newest, skipped)
		if err != nil {
			return "", fmt.Errorf("%s: %w", *location, err)
		}
		key = newest.Key
		i.Infof("The newest backup is %s.", b.URL(key))
	}
	dir, err := os.MkdirTemp("", "tumbler-download-") // mode 0700
	if err != nil {
		return "", fmt.Errorf("cannot download the backup: %w: set TMPDIR to a directory that has space for it", err)
	}
	i.AtEnd(func() error { return os.RemoveAll(dir) })
	*location = filepath.Join(dir, path.Base(key))
	if err := downloadObject(ctx, i, b, key, *location); err != nil {
		return "", fmt.Errorf("downloading %s: %w", b.URL(key), err)
	}
	return b.URL(key), nil
}

// warnAboutSkipped names the objects that could not be read. It only counts older archived ones,
// because a lifecycle rule makes many.
func warnAboutSkipped(i *command.Invocation, b *bucket.Bucket, newest bucket.Backup, skipped []bucket.Backup) {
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
