// Package pki is a small certificate authority in a directory, and has the commands `tumbler pki`.
// Its private key is not encrypted, so the directory belongs on a workstation, and never on a node.
//
// Certificates are those that nodes need: the SAN URI tumbler://node/NUMBER identifies a node,
// tumbler://operator/NAME an operator and tumbler://auditor/NAME an auditor. Keys are ECDSA P-256.
// Private keys have file mode 0600. A certificate that is renewed or replaced is kept in the
// directory replaced/, because it stays valid until it expires.
package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"tumbler/durable"
	"tumbler/internal/textfile"
)

// Names of the CA's files in its directory.
const (
	CAFile    = "ca.pem"
	CAKeyFile = "ca.key"
)

// How long certificates are valid.
const (
	CAValidity = 10 * 365 * 24 * time.Hour
	// ClientValidity is the default for the certificates of people. It is short, because a
	// theft may stay unnoticed.
	ClientValidity = 30 * 24 * time.Hour
	LeafValidity   = 825 * 24 * time.Hour // validity of node certificates, and the maximum for client certificates. All current TLS clients accept it
)

// maxClockSkew is by how much the clocks of machines may differ.
const maxClockSkew = 5 * time.Minute

// CA is a certificate authority with its key.
type CA struct {
	certificate *x509.Certificate
	key         crypto.Signer
	now         func() time.Time
}

// Create creates a CA in a directory. It returns an error if the directory has one already.
func Create(dir string) (*CA, error) {
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	now := time.Now()
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{CommonName: "Tumbler CA", SerialNumber: serial.Text(16)},
		NotBefore:             now.Add(-maxClockSkew),
		NotAfter:              now.Add(CAValidity),
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		BasicConstraintsValid: true,
		IsCA:                  true,
		MaxPathLenZero:        true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, err
	}
	if _, err := os.Lstat(filepath.Join(dir, CAKeyFile)); err == nil {
		return nil, fmt.Errorf("%s exists already, and was not changed: if %s is missing, put it back from your copy. For a new CA, name another directory",
			filepath.Join(dir, CAKeyFile), CAFile)
	}
	if err := savePair(filepath.Join(dir, CAFile), filepath.Join(dir, CAKeyFile), encodeCertificate(der), key); err != nil {
		return nil, err
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, err
	}
	return &CA{certificate, key, time.Now}, nil
}

// ErrNoKey means that a directory has only the certificate of a CA. So another CA issues the
// certificates.
var ErrNoKey = errors.New("has the certificate of a CA, but not its private key")

// Open reads the CA in a directory.
func Open(dir string) (*CA, error) {
	certificate, err := readCertificate(filepath.Join(dir, CAFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, noCAError(dir)
	}
	if err != nil {
		return nil, err
	}
	text, err := textfile.ReadPEM(filepath.Join(dir, CAKeyFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s %w: run this where the key is, or ask your own CA", dir, ErrNoKey)
	}
	if err != nil {
		return nil, fmt.Errorf("reading the private key of the CA in %s: %w", dir, err)
	}
	defer clear(text)
	parsed, err := textfile.PrivateKey(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", filepath.Join(dir, CAKeyFile), err)
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok || !key.PublicKey.Equal(certificate.PublicKey) {
		return nil, fmt.Errorf("%s is not the private key of %s: restore both files from the same backup", filepath.Join(dir, CAKeyFile), CAFile)
	}
	return &CA{certificate, key, time.Now}, nil
}

func serialNumber() (*big.Int, error) {
	return rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
}

// readChain returns the certificates in a file. There is at least one.
func readChain(path string) ([]*x509.Certificate, error) {
	text, err := textfile.ReadPEM(path)
	if err != nil {
		return nil, err
	}
	chain, err := textfile.Certificates(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return chain, nil
}

// readCertificate returns the first certificate in a file.
func readCertificate(path string) (*x509.Certificate, error) {
	chain, err := readChain(path)
	if err != nil {
		return nil, err
	}
	return chain[0], nil
}

// readLeaf returns the certificate of a node or client from a file that may have CAs before it.
func readLeaf(path string) (*x509.Certificate, error) {
	chain, err := readChain(path)
	if err != nil {
		return nil, err
	}
	return chain[max(0, slices.IndexFunc(chain, func(c *x509.Certificate) bool { return len(c.URIs) > 0 && !c.IsCA }))], nil
}

func encodeCertificate(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func encodeKey(key crypto.Signer) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

func newKey() (crypto.Signer, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// newEncodedKey returns a new public key, and its private key in PEM.
func newEncodedKey() (public crypto.PublicKey, private []byte, err error) {
	key, err := newKey()
	if err != nil {
		return nil, nil, err
	}
	private, err = encodeKey(key)
	return key.Public(), private, err
}

// savePair writes a certificate in PEM and its private key. Neither file may exist.
func savePair(certPath, keyPath string, certificate []byte, key crypto.Signer) error {
	private, err := encodeKey(key)
	if err != nil {
		return err
	}
	for _, path := range []string{certPath, keyPath} {
		if _, err := os.Lstat(path); err == nil {
			return fmt.Errorf("%s exists already, and was not changed: renew it with `tumbler pki renew`, or remove it first", path)
		}
	}
	if err := durable.Create(keyPath, private); err != nil {
		return err
	}
	return durable.ReplacePublic(certPath, certificate)
}

// Issued names the files of a new certificate.
type Issued struct {
	CA   string `json:"ca"`
	Cert string `json:"cert"`
	Key  string `json:"key"`
	URI  string `json:"uri"` // the SAN URI that identifies the owner

	Unchanged bool `json:"unchanged,omitempty"` // the files existed already, with a certificate for the same owner and hosts
}

// Owner is a node or a person who gets a certificate.
type Owner struct {
	name     string // of the files, without .pem and .key
	template x509.Certificate
	hosts    []string // without those of the loopback interface, which another CA would not sign
}

// Node returns a node as an Owner. Its certificate is for its servers and its connections to other
// nodes. It is valid for localhost, 127.0.0.1, ::1 and the given hosts. The files are
// node-NUMBER.pem and .key.
func Node(number uint32, hosts ...string) (Owner, error) {
	if number == 0 {
		return Owner{}, errors.New("the number of a node is at least 1")
	}
	o := Owner{fmt.Sprintf("node-%d", number), x509.Certificate{
		Subject:     pkix.Name{CommonName: fmt.Sprintf("tumbler node %d", number)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		URIs:        []*url.URL{{Scheme: "tumbler", Host: "node", Path: fmt.Sprintf("/%d", number)}},
	}, hosts}
	return o, addHosts(&o.template, slices.Concat(hosts, []string{"localhost", "127.0.0.1", "::1"}))
}

var hostNameRegexp = regexp.MustCompile(`^(\*\.)?[A-Za-z0-9_]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?$`)

// addHosts adds the DNS names and IP addresses that a certificate does not have yet.
func addHosts(c *x509.Certificate, hosts []string) error {
	for _, host := range hosts {
		switch ip := net.ParseIP(host); {
		case ip == nil && !hostNameRegexp.MatchString(host):
			return fmt.Errorf("%q is not a host name or IP address: do not give a port", host)
		case ip == nil && !slices.Contains(c.DNSNames, host):
			c.DNSNames = append(c.DNSNames, host)
		case ip != nil && !slices.ContainsFunc(c.IPAddresses, ip.Equal):
			c.IPAddresses = append(c.IPAddresses, ip)
		}
	}
	return nil
}

var clientNameRegexp = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// Client returns a person as an Owner. The certificate is for the administration interface. The
// role is operator or auditor. The files are client-NAME.pem and .key.
func Client(role, name string) (Owner, error) {
	if !clientNameRegexp.MatchString(name) {
		return Owner{}, fmt.Errorf("%q is not a valid name: use 1 to 64 letters, digits, dots, dashes and underscores, and begin with a letter or digit", name)
	}
	return Owner{"client-" + name, x509.Certificate{
		Subject:     pkix.Name{CommonName: "tumbler " + role + " " + name},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		URIs:        []*url.URL{{Scheme: "tumbler", Host: role, Path: "/" + name}},
	}, nil}, nil
}

// Files returns the paths of the owner's files in the directory of a CA.
func (o Owner) Files(dir string) Issued {
	return Issued{CA: filepath.Join(dir, CAFile), Cert: filepath.Join(dir, o.name+".pem"), Key: filepath.Join(dir, o.name+".key"), URI: o.template.URIs[0].String()}
}

// The extension for the usages of a certificate, and two of them (RFC 5280, section 4.2.1.12).
var (
	oidExtendedKeyUsage = asn1.ObjectIdentifier{2, 5, 29, 37}
	oidServerAuth       = asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 3, 1}
	oidClientAuth       = asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 3, 2}
)

// Request creates a private key, and a certificate request (PKCS #10) for another CA. Both are in
// PEM.
func (o Owner) Request() (request, private []byte, err error) {
	key, err := newKey()
	if err != nil {
		return nil, nil, err
	}
	usages := []asn1.ObjectIdentifier{oidClientAuth}
	if len(o.hosts) > 0 {
		usages = append(usages, oidServerAuth)
	}
	var names x509.Certificate
	value, err := asn1.Marshal(usages)
	if err := errors.Join(err, addHosts(&names, o.hosts)); err != nil {
		return nil, nil, err
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{
		Subject: o.template.Subject, DNSNames: names.DNSNames, IPAddresses: names.IPAddresses, URIs: o.template.URIs,
		ExtraExtensions: []pkix.Extension{{Id: oidExtendedKeyUsage, Value: value}},
	}, key)
	if err != nil {
		return nil, nil, err
	}
	private, err = encodeKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der}), private, err
}

// IssueNode creates the certificate and the key of a node in dir: see Node.
func (ca *CA) IssueNode(dir string, number uint32, hosts ...string) (Issued, error) {
	owner, err := Node(number, hosts...)
	if err != nil {
		return Issued{}, err
	}
	return ca.issue(dir, owner, LeafValidity)
}

// IssueClient creates the certificate and the key of a person in dir: see Client.
func (ca *CA) IssueClient(dir, role, name string, valid time.Duration) (Issued, error) {
	owner, err := Client(role, name)
	if err != nil {
		return Issued{}, err
	}
	return ca.issue(dir, owner, valid)
}

// IssueForInvitation creates a certificate and its private key, and returns both in PEM. It keeps
// only the certificate in dir, to list and renew it. That replaces an earlier certificate of the
// owner.
func (ca *CA) IssueForInvitation(dir string, owner Owner, valid time.Duration) (certificate, private []byte, err error) {
	public, private, err := newEncodedKey()
	if err != nil {
		return nil, nil, err
	}
	if certificate, err = ca.sign(owner.template, public, valid); err != nil {
		return nil, nil, err
	}
	return certificate, private, replace(owner.Files(dir).Cert, certificate)
}

func (ca *CA) issue(dir string, owner Owner, valid time.Duration) (Issued, error) {
	issued := owner.Files(dir)
	if existing := ca.existingCertificate(issued, &owner.template); existing != nil {
		if until := ca.now().Add(valid); existing.NotAfter.After(until.Add(maxClockSkew)) {
			const minute = "2006-01-02 15:04 MST"
			return Issued{}, fmt.Errorf("%s has a certificate until %s, and the new one would expire at %s: remove it and %s first",
				issued.Cert, existing.NotAfter.Format(minute), until.UTC().Format(minute), issued.Key)
		}
		issued.Unchanged = true
		return issued, nil
	}
	key, err := newKey()
	if err != nil {
		return Issued{}, err
	}
	certificate, err := ca.sign(owner.template, key.Public(), valid)
	if err != nil {
		return Issued{}, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return Issued{}, err
	}
	return issued, savePair(issued.Cert, issued.Key, certificate, key)
}

// sign returns a certificate in PEM for the owner and hosts in template. It expires after valid, or
// with the CA.
func (ca *CA) sign(template x509.Certificate, key crypto.PublicKey, valid time.Duration) ([]byte, error) {
	now := ca.now()
	until := now.Add(valid)
	if until.After(ca.certificate.NotAfter) {
		until = ca.certificate.NotAfter
	}
	if !now.Before(until) {
		return nil, fmt.Errorf("the CA's certificate expired on %s: renew it first, with `tumbler pki renew ca`", until.Format(time.DateOnly))
	}
	serial, err := serialNumber()
	if err != nil {
		return nil, err
	}
	template.SerialNumber, template.KeyUsage, template.BasicConstraintsValid = serial, x509.KeyUsageDigitalSignature, true
	template.NotBefore, template.NotAfter = now.Add(-maxClockSkew), until
	der, err := x509.CreateCertificate(rand.Reader, &template, ca.certificate, key, ca.key)
	return encodeCertificate(der), err
}

// existingCertificate returns the certificate in the files if this CA signed it, it has not
// expired, and it is valid for the same owner and hosts. Otherwise it returns nil.
func (ca *CA) existingCertificate(files Issued, template *x509.Certificate) *x509.Certificate {
	pair, err := textfile.ReadKeyPair(files.Cert, files.Key)
	if err != nil || pair.Leaf.CheckSignatureFrom(ca.certificate) != nil || !ca.now().Before(pair.Leaf.NotAfter) ||
		len(pair.Leaf.URIs) != 1 || pair.Leaf.URIs[0].String() != files.URI {
		return nil
	}
	for _, name := range template.DNSNames {
		if pair.Leaf.VerifyHostname(name) != nil {
			return nil
		}
	}
	for _, ip := range template.IPAddresses {
		if pair.Leaf.VerifyHostname(ip.String()) != nil {
			return nil
		}
	}
	return pair.Leaf
}
