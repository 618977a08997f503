package setup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"

	"tumbler/cli/command"
	"tumbler/cli/internal/bucketflags"
	"tumbler/durable"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/textfile"
	"tumbler/node"
)

const (
	flagBucket = "bucket"

	// Files in the directory of the configuration.
	bucketCredentialsFile = "bucket.credentials"
	bucketCAFile          = "bucket-ca.pem"
)

// bucketChoice is the bucket that the flags ask for. With nil, its methods do nothing.
type bucketChoice struct {
	bucket.Config
	prefix string

	// prepare sets the content of the files.
	credentials, ca []byte
	configuration   []byte // nil: the configuration has this bucket already
}

// chooseBucket reads the flags. It returns nil without --bucket.
func chooseBucket(i *command.Invocation) (*bucketChoice, error) {
	if !i.Has(flagBucket) {
		return nil, bucketflags.CheckUnused(i, "--"+flagBucket)
	}
	config, prefix, err := bucketflags.Read(i, i.String(flagBucket, ""))
	return &bucketChoice{Config: config, prefix: prefix}, err
}

// isNew reports whether the bucket changes the configuration.
func (c *bucketChoice) isNew() bool { return c != nil && c.configuration != nil }

// prepare checks that the bucket fits the machine's configuration, or else that of the invitation,
// and tries the bucket. It writes no file.
func (c *bucketChoice) prepare(ctx context.Context, i *command.Invocation, m machine, v invitation) (err error) {
	if c == nil {
		return nil
	}
	var text []byte
	if !exists(m.file(configFile)) {
		text = v.configuration(m.places, m.sealing)
	} else if text, err = textfile.Read(m.file(configFile)); err != nil {
		return err
	}
	if c.configuration, err = c.addTo(text); err != nil {
		return fmt.Errorf("cannot add the bucket to %s: %w", m.file(configFile), err)
	}
	// The files are read before the trial. A pipe, which is empty the second time, then fails it.
	if c.credentials, err = textfile.Read(c.CredentialsFile); err == nil && c.CAFile != "" {
		c.ca, err = textfile.ReadPEM(c.CAFile)
	}
	if err == nil {
		_, err = bucketflags.Try(ctx, i, c.Config, c.prefix)
	}
	return err
}

// backupSection matches the line "backup:" up to its first key. The group is that key's
// indentation.
var backupSection = regexp.MustCompile(`(?m)^backup: *(?:#.*)?\n(?: *(?:#.*)?\n)*( +)\w`)

// addTo returns a configuration with the bucket, and with all its lines and comments. It returns
// nil if the configuration has this bucket already, so that a script can repeat its command.
func (c *bucketChoice) addTo(text []byte) ([]byte, error) {
	want := c.Config
	if want.CredentialsFile = bucketCredentialsFile; want.CAFile != "" {
		want.CAFile = bucketCAFile
	}
	config, err := node.ParseConfig(text)
	at := backupSection.FindSubmatchIndex(text)
	switch {
	case err != nil:
		return nil, err
	case config.Backup == nil:
		return nil, errors.New("this node writes no backups: give --bucket on a recovery node")
	case config.Backup.Bucket != nil:
		if has, prefix := bucketflags.FromNode(*config.Backup.Bucket); has != want || prefix != c.prefix {
			return nil, errors.New("it has a bucket with other settings: edit backup.bucket, or remove it and run the command again")
		}
		return nil, nil
	case at == nil:
		return nil, errors.New("give each key of the section backup its own line, or add backup.bucket yourself")
	}
	indent := text[at[2]:at[3]]
	section := fmt.Appendf(nil, "%sbucket:\n", indent)
	for _, setting := range [][2]string{
		{"endpoint", want.Endpoint}, {"region", want.Region}, {"name", want.Name}, {"prefix", c.prefix},
		{"credentials_file", want.CredentialsFile}, {"ca", want.CAFile}, {"encryption", want.Encryption}, {"kms_key", want.KMSKey},
	} {
		if setting[1] != "" {
			section = fmt.Appendf(section, "%s  %s: %q\n", indent, setting[0], setting[1])
		}
	}
	if want.NameInHost {
		section = fmt.Appendf(section, "%s  name_in_host: true\n", indent)
	}
	secondLine := at[0] + slices.Index(text[at[0]:], '\n') + 1
	text = slices.Concat(text[:secondLine], section, text[secondLine:])
	_, err = node.ParseConfig(text)
	return text, err
}

// install writes the files that prepare has made. The configuration keeps its owner and mode.
func (c *bucketChoice) install(m machine) error {
	if c == nil {
		return nil
	}
	err := m.writeSecret(m.file(bucketCredentialsFile), c.credentials)
	if err == nil && c.ca != nil {
		err = m.writeSecret(m.file(bucketCAFile), c.ca) // a file of PEM can have a private key too
	}
	if err != nil || !c.isNew() {
		return err
	}
	path, err := filepath.EvalSymlinks(m.file(configFile))
	if err != nil {
		return err
	}
	old, err := os.Stat(path)
	if err != nil {
		return err
	}
	return durable.ReplaceWith(path, c.configuration, func(file *os.File) error {
		owner := old.Sys().(*syscall.Stat_t)
		return errors.Join(file.Chown(int(owner.Uid), int(owner.Gid)), file.Chmod(old.Mode()))
	})
}
