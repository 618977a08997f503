// Package bucketflags has the flags that describe a bucket of an S3 service, and tries that bucket.
package bucketflags

import (
	"context"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/internal/remote/bucket"
	"tumbler/node"
)

const (
	flagEndpoint    = "bucket-endpoint"
	flagCA          = "bucket-ca"
	flagCredentials = "bucket-credentials"
	flagRegion      = "bucket-region"
	flagNameInHost  = "bucket-name-in-host"
	flagEncryption  = "bucket-encryption"
	flagKMSKey      = "bucket-kms-key"
)

// ForReading returns the flags of a command that reads from a bucket.
func ForReading() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag(flagEndpoint, "`URL` of the S3 service, for a backup in a bucket"),
		command.StringFlag(flagCredentials, "`FILE` with aws_access_key_id and aws_secret_access_key for the bucket"),
		command.StringFlag(flagCA, "PEM `FILE` with the CA of the S3 service. Default: the CAs of the system"),
		command.StringFlag(flagRegion, "`REGION` of the bucket. Default: "+bucket.DefaultRegion),
		command.BoolFlag(flagNameInHost, "send requests to BUCKET.ENDPOINT instead of ENDPOINT/BUCKET"),
	}
}

// ForWriting returns the flags of a command that also writes to a bucket.
func ForWriting() []urfave.Flag {
	return append(ForReading(),
		command.StringFlag(flagEncryption, "ask the S3 service for this `ENCRYPTION`: AES256, aws:kms or aws:kms:dsse"),
		command.StringFlag(flagKMSKey, "`ID` or ARN of the service's key for aws:kms"),
	)
}

// CheckUnused returns an error if one of the flags was given. missing names what they need.
func CheckUnused(i *command.Invocation, missing string) error {
	for _, flag := range ForWriting() {
		if name := flag.Names()[0]; i.Has(name) {
			return i.UsageErrorf("--%s needs %s", name, missing)
		}
	}
	return nil
}

// Read returns the bucket of a URL and of the flags, and the key or prefix in the URL.
func Read(i *command.Invocation, url string) (config bucket.Config, key string, err error) {
	if !bucket.IsURL(url) {
		return config, "", i.UsageErrorf("give the bucket as s3://BUCKET/PREFIX, and its service with --%s", flagEndpoint)
	}
	config = bucket.Config{
		Endpoint: i.String(flagEndpoint, ""), Region: i.String(flagRegion, ""), NameInHost: i.Bool(flagNameInHost),
		CAFile: i.String(flagCA, ""), CredentialsFile: i.String(flagCredentials, ""),
		Encryption: i.String(flagEncryption, ""), KMSKey: i.String(flagKMSKey, ""),
	}
	if config.Endpoint == "" || config.CredentialsFile == "" {
		return config, "", i.UsageErrorf("a backup in a bucket needs --%s and --%s", flagEndpoint, flagCredentials)
	}
	config.Name, key = bucket.SplitURL(url)
	return config, key, nil
}

// FromNode is like Read, for the bucket in the configuration of a node.
func FromNode(b node.BackupBucket) (config bucket.Config, prefix string) {
	return bucket.Config{
		Endpoint: b.Endpoint, Region: b.Region, Name: b.Name, CAFile: b.CA, CredentialsFile: b.CredentialsFile,
		NameInHost: b.NameInHost, Encryption: b.Encryption, KMSKey: b.KMSKey,
	}, b.Prefix
}

// Try checks that a bucket can keep backups below a prefix. It prints and returns the warnings.
func Try(ctx context.Context, i *command.Invocation, config bucket.Config, prefix string) ([]string, error) {
	if err := bucket.CheckPrefix(prefix); err != nil {
		return nil, err
	}
	b, err := bucket.Open(config)
	if err != nil {
		return nil, err
	}
	defer b.Close()
	done := i.Busy("Trying the bucket")
	warnings, err := b.Check(ctx, prefix)
	done()
	for _, warning := range warnings {
		command.PrintWarning(i.Streams.Err, "%s", warning)
	}
	return warnings, err
}
