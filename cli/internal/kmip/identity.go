package kmip

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/durable"
	"tumbler/internal/textfile"
)

const (
	nameRule     = "2 to 40 letters, digits, dots, hyphens and underscores"
	identityRule = "an RSA key of 3072 bits, and a self-signed certificate for 10 years. It never overwrites a file: if the directory has the client's key without a certificate, as after an interruption, it uses that key."

	keyBits = 3072 // of RSA, because not all appliances can import other keys
	// validYears is long, because a database with an expired certificate cannot start. Deleting the
	// client ends its access at once.
	validYears = 10
)

var namePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]{1,39}$`)

// checkName applies the cluster's rule for names, before a file or a root key gets the name.
func checkName(i *command.Invocation, name string) error {
	if !namePattern.MatchString(name) || isID(name) {
		return i.UsageErrorf("the name %.64q must have %s, begin with no dot or hyphen, and be no UUID", name, nameRule)
	}
	return nil
}

func isID(word string) bool { return len(word) == len(uuid.Nil.String()) && uuid.Validate(word) == nil }

// files has the absolute paths of a client's files.
type files struct {
	CA          string `json:"ca,omitempty"`
	Certificate string `json:"certificate"`
	Key         string `json:"key"`
	Combined    string `json:"combined,omitempty"` // the certificate and the key
}

// filesOf returns the paths of a client's certificate and key in the directory of --dir.
func filesOf(i *command.Invocation, name string) (files, error) {
	if err := checkName(i, name); err != nil {
		return files{}, err
	}
	if strings.EqualFold(name, "ca") {
		return files{}, i.UsageErrorf("the files of a client with the name %s would be those of a CA: choose another name", name)
	}
	base, err := filepath.Abs(filepath.Join(i.String("dir", ""), name))
	return files{Certificate: base + ".pem", Key: base + ".key"}, err
}

// enroll gives a client a key and a registered certificate, unless it has them.
//
// It writes the key, registers the certificate, and writes that last. So it can continue after an
// interruption, and still never registers a certificate again that somebody has deleted, perhaps
// because its key was stolen.
func enroll(ctx context.Context, kms *client.KMS, a client.KMIPAdapter, name string, f files) (registered client.KMIPCertificate, err error) {
	all, err := kms.KMIPCertificates(ctx, a.ID)
	if err != nil {
		return registered, err
	}
	if n := slices.IndexFunc(all, func(c client.KMIPCertificate) bool { return c.Name == name }); n >= 0 {
		registered, err = all[n], checkOwner(all[n], f.Key)
	} else {
		registered, err = register(ctx, kms, a, name, f)
	}
	if err != nil {
		return registered, err
	}
	return registered, writeOnce(f.Certificate, []byte(registered.Certificate), durable.ReplacePublic)
}

// checkOwner returns an error unless the file has the private key of a certificate.
func checkOwner(c client.KMIPCertificate, keyFile string) error {
	key, err := textfile.ReadPEM(keyFile)
	defer clear(key)
	if err == nil {
		_, err = textfile.KeyPair([]byte(c.Certificate), key)
	}
	if err != nil {
		return fmt.Errorf("the adapter has a client %s already, and %s is not its key (%w). Give this client another name: `tumbler kmip setup` takes --client", c.Name, keyFile, err)
	}
	return nil
}

func register(ctx context.Context, kms *client.KMS, a client.KMIPAdapter, name string, f files) (none client.KMIPCertificate, err error) {
	if _, err := os.Lstat(f.Certificate); err == nil {
		return none, fmt.Errorf("%s exists, but the adapter %s has no client %s: it may have been deleted, or the file belongs to something else. "+
			"For a new key, choose another name for the client, or another --dir. "+
			"To register this certificate, give it to `tumbler kmip client add` with --certificate", f.Certificate, a.Name, name)
	}
	key, err := readOrCreateKey(f.Key)
	if err != nil {
		return none, err
	}
	now := time.Now()
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-24 * time.Hour), NotAfter: now.AddDate(validYears, 0, 0), // this machine's clock may be ahead
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return none, err
	}
	return kms.AddKMIPCertificate(ctx, a.ID, name, string(encodeCertificate(der)))
}

func readOrCreateKey(path string) (crypto.Signer, error) {
	text, err := textfile.ReadPEM(path)
	if errors.Is(err, fs.ErrNotExist) {
		if text, err = newKey(); err == nil {
			err = writeOnce(path, text, durable.Create)
		}
	}
	defer clear(text)
	if err != nil {
		return nil, err
	}
	key, err := textfile.PrivateKey(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return key, nil
}

// newKey returns a new private key in PEM.
func newKey() ([]byte, error) {
	key, err := rsa.GenerateKey(rand.Reader, keyBits)
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

func encodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// writeOnce writes a PEM file and its directory, unless the file has this content already. It
// returns an error if the file has other content.
func writeOnce(path string, content []byte, write func(path string, content []byte) error) error {
	old, err := textfile.ReadPEM(path)
	defer clear(old)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			return err
		}
		return write(path, content)
	case err == nil && !bytes.Equal(old, content):
		return fmt.Errorf("%s exists with other content, and was not changed: move it away, or name another directory with --dir", path)
	}
	return err
}
