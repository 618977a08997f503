package pki

import (
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/durable"
	"tumbler/internal/textfile"
)

// replacedDir is the directory, inside that of the CA, with the certificates that were renewed or
// replaced.
const replacedDir = "replaced"

// PracticeDir is the directory, inside that of the CA, for a cluster that was restored for
// practice. It has the certificates of its nodes, and links to others.
const PracticeDir = "practice"

// CAName is the name of the CA's own certificate in a list.
const CAName = "ca"

// State says whether a certificate needs attention.
type State string

// The states of a certificate.
const (
	Valid    State = "valid"
	Due      State = "due" // it expires within 30 days, or within a third of its validity if that is shorter
	Expired  State = "expired"
	Replaced State = "replaced" // there is a newer one, but nodes accept this one too until it expires
	Practice State = "practice" // it is for a node that was restored for practice
)

// Certificate describes a certificate in the directory of a CA.
type Certificate struct {
	Name    string    `json:"name"` // ca, node-NUMBER or client-NAME
	File    string    `json:"file"`
	URI     string    `json:"uri,omitempty"`   // the SAN URI that identifies the owner; "" for the CA
	Hosts   []string  `json:"hosts,omitempty"` // DNS names and IP addresses
	Serial  string    `json:"serial"`          // hex
	Expires time.Time `json:"expires"`
	State   State     `json:"state"`

	Fingerprint string `json:"fingerprint"` // SHA-256 of the public key, in hex

	parsed *x509.Certificate
}

// List returns the certificate of the CA in dir, and then those that it has issued, sorted by name.
// It leaves out expired ones that were replaced or for practice. It does not need the CA's private
// key.
func List(dir string, now time.Time) ([]Certificate, error) {
	path := filepath.Join(dir, CAFile)
	ca, err := readCertificate(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, noCAError(dir)
	}
	if err != nil {
		return nil, err
	}
	var issued []Certificate
	for _, sub := range []string{"", replacedDir, PracticeDir, filepath.Join(PracticeDir, replacedDir)} {
		entries, err := os.ReadDir(filepath.Join(dir, sub))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, e := range entries {
			name, isPEM := strings.CutSuffix(e.Name(), ".pem")
			if isLink := e.Type() == fs.ModeSymlink; !isPEM || isLink && sub != "" || !strings.HasPrefix(name, "node-") && !strings.HasPrefix(name, "client-") {
				continue
			}
			file := filepath.Join(dir, sub, e.Name())
			parsed, err := readLeaf(file)
			if err != nil {
				return nil, err
			}
			c := describe(name, file, parsed, now)
			switch c.Name = strings.TrimSuffix(name, "."+c.Serial); {
			case sub == "":
			case c.State == Expired:
				continue
			case sub == replacedDir:
				c.State = Replaced
			default:
				c.State = Practice
			}
			issued = append(issued, c)
		}
	}
	slices.SortStableFunc(issued, func(a, b Certificate) int { return cmp.Compare(a.Name, b.Name) })
	return append([]Certificate{describe(CAName, path, ca, now)}, issued...), nil
}

func describe(name, file string, parsed *x509.Certificate, now time.Time) Certificate {
	c := Certificate{Name: name, File: file, Hosts: slices.Clone(parsed.DNSNames), Serial: parsed.SerialNumber.Text(16), Expires: parsed.NotAfter, State: Valid, parsed: parsed,
		Fingerprint: fmt.Sprintf("%x", certificate.Fingerprint(parsed))}
	for _, ip := range parsed.IPAddresses {
		c.Hosts = append(c.Hosts, ip.String())
	}
	if len(parsed.URIs) > 0 {
		c.URI = parsed.URIs[0].String()
	}
	switch left := parsed.NotAfter.Sub(now); {
	case left <= 0:
		c.State = Expired
	case left <= min(certificate.Notice, parsed.NotAfter.Sub(parsed.NotBefore)/3):
		c.State = Due
	}
	return c
}

// Renew replaces a certificate from List with a new one for the same owner and the same key. So the
// owner needs only the new file, which is no secret. The new certificate of a node is also valid
// for moreHosts. If valid is 0, it gets the usual validity of its kind, or for a person that of the
// old certificate.
func (ca *CA) Renew(c Certificate, valid time.Duration, moreHosts []string) (Certificate, error) {
	return ca.renew(c, valid, moreHosts, false)
}

// renew is Renew. With withNewKey it also replaces the private key beside the certificate.
func (ca *CA) renew(c Certificate, valid time.Duration, moreHosts []string, withNewKey bool) (Certificate, error) {
	old := c.parsed
	if err := ca.checkIssued(c); err != nil {
		return c, err
	}
	var renewed, private []byte
	var err error
	if c.Name == CAName {
		renewed, err = ca.renewItself(c.File)
	} else {
		usual := LeafValidity
		if !c.IsNode() {
			usual = old.NotAfter.Sub(old.NotBefore) - maxClockSkew
		}
		template := x509.Certificate{RawSubject: old.RawSubject, ExtKeyUsage: old.ExtKeyUsage, URIs: old.URIs}
		if err := addHosts(&template, slices.Concat(c.Hosts, moreHosts)); err != nil {
			return c, err
		}
		public := old.PublicKey
		if withNewKey {
			if public, private, err = newEncodedKey(); err != nil {
				return c, err
			}
		}
		renewed, err = ca.sign(template, public, cmp.Or(valid, usual))
	}
	if err == nil && private != nil {
		err = durable.Replace(c.keyFile(), private)
	}
	if err != nil {
		return c, err
	}
	if err := replace(c.File, renewed); err != nil {
		return c, err
	}
	parsed, err := readLeaf(c.File)
	if err != nil {
		return c, err
	}
	if c.Name == CAName {
		ca.certificate = parsed
	}
	return describe(c.Name, c.File, parsed, ca.now()), nil
}

func (ca *CA) checkIssued(c Certificate) error {
	if err := c.parsed.CheckSignatureFrom(ca.certificate); err != nil {
		return fmt.Errorf("this CA has not issued %s, and does not renew it: remove the file", c.File)
	}
	return nil
}

// keyFile returns the path of the certificate's private key, if the directory has that.
func (c Certificate) keyFile() string { return strings.TrimSuffix(c.File, ".pem") + ".key" }

// IsNode reports whether the certificate is that of a node.
func (c Certificate) IsNode() bool { return strings.HasPrefix(c.URI, "tumbler://node/") }

// renewItself returns a new certificate of the CA in PEM. It has the same name and key, so the
// certificates that the CA has issued stay valid.
func (ca *CA) renewItself(path string) ([]byte, error) {
	text, err := textfile.ReadPEM(path)
	if err != nil {
		return nil, err
	}
	if strings.Count(string(text), "-----BEGIN") > 1 {
		return nil, fmt.Errorf("%s has several CAs, and only the first would be kept: finish the change of the CA first", path)
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	template := *ca.certificate
	template.SerialNumber, template.NotAfter = serial, ca.now().Add(CAValidity)
	der, err := x509.CreateCertificate(rand.Reader, &template, &template, ca.key.Public(), ca.key)
	return encodeCertificate(der), err
}

// replace writes a certificate to path. If the file has one already, it first keeps that one in
// replacedDir.
func replace(path string, certificate []byte) error {
	if target, err := filepath.EvalSymlinks(path); err == nil { // see PracticeDir
		path = target
	}
	old, err := readLeaf(path)
	if err == nil {
		dir := filepath.Join(filepath.Dir(path), replacedDir)
		if err = os.MkdirAll(dir, 0o755); err == nil {
			name := strings.TrimSuffix(filepath.Base(path), ".pem") + "." + old.SerialNumber.Text(16) + ".pem"
			err = durable.ReplacePublic(filepath.Join(dir, name), encodeCertificate(old.Raw))
		}
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return durable.ReplacePublic(path, certificate)
}

func noCAError(dir string) error {
	return fmt.Errorf("there is no CA in %s: name its directory with --dir, or create one with `tumbler pki init --dir %s`", dir, dir)
}
