package cluster

import (
	"context"
	"fmt"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/internal/bucketflags"
	"tumbler/internal/remote/bucket"
	"tumbler/node"
)

func checkBucketCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "check-bucket",
		Usage:     "Try whether a bucket can keep backups",
		ArgsUsage: "[URL]",
		Description: "The command writes, lists, reads and deletes two small objects, and aborts an upload. It changes no backup, and needs no cluster. " +
			"Give the configuration of a node, or s3://BUCKET/PREFIX and the flags for the bucket.\n\n" +
			"Examples:\n   sudo -u tumbler tumbler cluster backup check-bucket --config /etc/tumbler/node.yaml\n" +
			"   tumbler cluster backup check-bucket s3://backups/tumbler --bucket-endpoint https://s3.example.com --bucket-credentials bucket.credentials",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag("config", "try the bucket in this configuration `FILE` of a node [$TUMBLER_CONFIG]"),
		}, bucketflags.ForWriting(), command.OutputFlags()),
		Action: command.Action(s, checkBucket),
	}
}

// checkedBucket is the result of `cluster backup check-bucket`.
type checkedBucket struct {
	URL      string   `json:"url"`
	Warnings []string `json:"warnings,omitempty"`
}

func checkBucket(ctx context.Context, i *command.Invocation) error {
	config, prefix, err := bucketToCheck(i)
	if err != nil {
		return err
	}
	warnings, err := bucketflags.Try(ctx, i, config, prefix)
	if err != nil {
		return err
	}
	return i.PrintOK(checkedBucket{config.URL(prefix), warnings}, config.URL(prefix)+" can keep backups.")
}

func bucketToCheck(i *command.Invocation) (config bucket.Config, prefix string, err error) {
	url, path := i.Args[0], i.String("config", "TUMBLER_CONFIG")
	if url == "" && path == "" || url != "" && i.Has("config") {
		return config, "", i.UsageErrorf("give either --config or s3://BUCKET/PREFIX")
	}
	if url != "" {
		return bucketflags.Read(i, url)
	}
	if err := bucketflags.CheckUnused(i, "s3://BUCKET/PREFIX"); err != nil {
		return config, "", err
	}
	c, err := node.LoadConfig(path)
	if err != nil {
		return config, "", err
	}
	if c.Backup == nil || c.Backup.Bucket == nil {
		return config, "", fmt.Errorf("%s has no backup.bucket: add one with `tumbler setup --bucket`", path)
	}
	config, prefix = bucketflags.FromNode(*c.Backup.Bucket)
	return config, prefix, nil
}
