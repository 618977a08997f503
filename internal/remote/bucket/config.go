package bucket

import (
	"crypto/fips140"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"

	"tumbler/certificate"
	"tumbler/internal/outbound"
	"tumbler/internal/textfile"
)

// DefaultRegion is the region that services without regions expect in a signature.
const DefaultRegion = "us-east-1"

// Config says where a bucket is.
type Config struct {
	Endpoint        string // see ParseEndpoint
	Region          string // "": DefaultRegion
	Name            string
	CAFile          string // "": the CAs of the system
	CredentialsFile string // with one access key, see textfile.ParseAccessKey
	NameInHost      bool   // requests go to NAME.ENDPOINT, and not to ENDPOINT/NAME
	Encryption      string // the header x-amz-server-side-encryption; "": none
	KMSKey          string // the service's key for that encryption; "": its default
}

// CheckNameInHost returns an error if the name of the bucket cannot be put before the endpoint.
func (c Config) CheckNameInHost() error {
	if u, err := url.Parse(c.Endpoint); c.NameInHost && err == nil && net.ParseIP(u.Hostname()) != nil {
		return errors.New("the name of the bucket cannot be put before an IP address: give an endpoint with a host name")
	}
	return nil
}

// CheckEncryption returns an error unless Encryption is empty, or a method that S3 knows.
func (c Config) CheckEncryption() error {
	if !slices.Contains([]string{"", "AES256", "aws:kms", "aws:kms:dsse"}, c.Encryption) {
		return fmt.Errorf("%q is not an encryption of S3: give AES256, aws:kms or aws:kms:dsse", c.Encryption)
	}
	return nil
}

// CheckKMSKey returns an error unless KMSKey is empty, or names a key for Encryption.
func (c Config) CheckKMSKey() error {
	switch {
	case c.KMSKey == "":
	case !strings.HasPrefix(c.Encryption, "aws:kms"):
		return errors.New("a KMS key needs the encryption aws:kms or aws:kms:dsse")
	case !validKMSKey.MatchString(c.KMSKey):
		return errors.New("the KMS key is not an id, an alias or an ARN: use only letters, digits and . _ - / :, without spaces")
	}
	return nil
}

const scheme = "s3://"

// URL returns s3://BUCKET/KEY.
func (c Config) URL(key string) string { return scheme + c.Name + "/" + key }

// IsURL reports whether text begins like the result of Config.URL.
func IsURL(text string) bool { return strings.HasPrefix(text, scheme) }

// SplitURL returns the name of the bucket in a URL, and the key or prefix after it.
func SplitURL(text string) (name, key string) {
	name, key, _ = strings.Cut(strings.TrimPrefix(text, scheme), "/")
	return name, key
}

// ParseEndpoint returns the URL of a service. Only one on this machine may be without TLS.
func ParseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.User != nil || strings.Trim(u.Path, "/") != "" || strings.ContainsAny(text, "?#") {
		return nil, errors.New("the endpoint is not a URL such as https://s3.example.com, without user, password, path and query")
	}
	address, _ := netip.ParseAddr(u.Hostname())
	if outbound.IsForbidden(address) {
		return nil, errForbidden
	}
	if u.Scheme != "https" && (u.Scheme != "http" || !address.IsLoopback() && u.Hostname() != "localhost") {
		return nil, errors.New("the endpoint must begin with https://, unless the service is on this machine")
	}
	return u, nil
}

var (
	validName   = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$`)
	validKMSKey = regexp.MustCompile(`^[\w./:-]{1,1000}$`)
	validPrefix = regexp.MustCompile(`^([\w-][\w.-]*(/|$))*$`)
)

// CheckName returns an error unless a bucket can have this name.
func CheckName(name string) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("%q is not the name of a bucket: that has 3 to 63 small letters, digits, dots and hyphens", name)
	}
	return nil
}

// CheckPrefix returns an error unless prefix is empty, or a folder that every service accepts.
func CheckPrefix(prefix string) error {
	if len(prefix) > 512 || !validPrefix.MatchString(prefix) {
		return fmt.Errorf("%q is not a prefix such as tumbler/production: use at most 512 letters, digits and . _ - /, and begin no part with / or a dot", prefix)
	}
	return nil
}

func readAuthorities(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	pem, err := textfile.ReadPEM(path)
	if err != nil {
		return nil, fmt.Errorf("reading the CA of the bucket: %w", err)
	}
	pool, err := certificate.ParseAuthorities(pem)
	if err != nil {
		return nil, fmt.Errorf("the CA of the bucket in %s: %w", path, err)
	}
	return pool, nil
}

// readCredentials reads an access key. Its errors show nothing of the file's content.
func readCredentials(path string) (c aws.Credentials, err error) {
	text, err := textfile.Read(path)
	if err != nil {
		return c, fmt.Errorf("reading the credentials of the bucket: %w", err)
	}
	if info, err := os.Stat(path); err == nil {
		if err := textfile.CheckPrivate(path, info.Mode()); err != nil {
			return c, fmt.Errorf("the credentials of the bucket: %w", err)
		}
	}
	key, err := textfile.ParseAccessKey(text, "")
	if errors.Is(err, textfile.ErrSeveralAccessKeys) {
		err = fmt.Errorf("%w: leave only that of the bucket", err)
	}
	if err != nil {
		return c, fmt.Errorf("%s %w", path, err)
	}
	if fips140.Enforced() && len(key.Secret) < 14 { // package hmac panics with a short key
		return c, fmt.Errorf("%s: in strict FIPS mode the secret of an access key needs at least 14 characters: create another access key", path)
	}
	return aws.Credentials{AccessKeyID: key.ID, SecretAccessKey: key.Secret, SessionToken: key.SessionToken}, nil
}
