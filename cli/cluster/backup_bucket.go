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
	"tumbler/internal/bucket"
)

const (
	flagBucketEndpoint    = "bucket-endpoint"
	flagBucketCA          = "bucket-ca"
	flagBucketCredentials = "bucket-credentials"
	flagBucketRegion      = "bucket-region"

	urlHelp = "A backup can be in a bucket: s3://BUCKET/KEY.tumbler is one object, and s3://BUCKET/PREFIX the newest backup below the prefix.\n" +
		"The command downloads it to $TMPDIR, and deletes it there at the end.\n"
)

func bucketFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag(flagBucketEndpoint, "`URL` of the S3 service, for a backup in a bucket"),
		command.StringFlag(flagBucketCredentials, "`FILE` with aws_access_key_id and aws_secret_access_key for the bucket"),
		command.StringFlag(flagBucketCA, "PEM `FILE` with the CA of the S3 service. Default: the CAs of the system"),
		command.StringFlag(flagBucketRegion, "`REGION` of the bucket. Default: "+bucket.DefaultRegion),
	}
}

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
	name, key := bucket.SplitURL(*location)
	config := bucket.Config{
		Name: name, Endpoint: i.String(flagBucketEndpoint, ""), Region: i.String(flagBucketRegion, ""),
		CAFile: i.String(flagBucketCA, ""), CredentialsFile: i.String(flagBucketCredentials, ""),
	}
	if config.Endpoint == "" || config.CredentialsFile == "" {
		return "", i.UsageErrorf("a backup in a bucket needs --%s and --%s", flagBucketEndpoint, flagBucketCredentials)
	}
	b, err := bucket.Open(config)
	if err != nil {
		return "", err
	}
	defer b.Close()
	if !strings.HasSuffix(key, backup.Suffix) {
		newest, invalid, err := b.Newest(ctx, key)
		for _, skipped := range invalid {
			command.PrintWarning(i.Streams.Err, "%s is left out, and may be newer: %v", b.URL(skipped.Key), skipped.Err)
		}
		if err != nil {
			return "", fmt.Errorf("%s: %w", *location, err)
		}
		key = newest.Key
		i.Infof("The newest backup is %s.", b.URL(key))
	}
	dir, err := os.MkdirTemp("", "tumbler-download-") // mode 0700
	if err != nil {
		return "", err
	}
	i.AtEnd(func() error { return os.RemoveAll(dir) })
	*location = filepath.Join(dir, path.Base(key))
	if err := downloadObject(ctx, i, b, key, *location); err != nil {
		return "", fmt.Errorf("downloading %s: %w", b.URL(key), err)
	}
	return b.URL(key), nil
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
