package client

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/internal/textfile"
)

// DefaultTimeout is the time limit for one attempt at one address, if Config.Timeout is 0. Calls
// that can take minutes, such as a dry run, are limited only by their context.
const DefaultTimeout = 30 * time.Second

// DialTimeout is the time limit for connecting to one address. It is short, so that the client soon
// tries the next address.
const DialTimeout = 3 * time.Second

// Config has the addresses of the nodes and the certificates.
type Config struct {
	// Addresses has at least one API address, as host:port or https://host:port. A call tries one
	// after the other: near nodes first, and among those the one that answered last. It comes back
	// to nodes that connect slowly or have no leader only after it has tried the others. Calls
	// about one node (Bootstrap, Join, Leave, StatusOfFirstAddress, Log) use the first address
	// only.
	Addresses []string

	CAFile   string // PEM file of the CA that signed the nodes' certificates
	CertFile string // PEM file of this client's certificate, with SAN URI tumbler://operator/<name> or tumbler://auditor/<name>
	KeyFile  string // PEM file of its private key

	Timeout time.Duration // for one attempt; 0: DefaultTimeout
}

// ConfigError says which field of a configuration is wrong, and how to correct it.
type ConfigError struct {
	Field string
	Err   error
}

func (e *ConfigError) Error() string { return fmt.Sprintf("%s: %v", e.Field, e.Err) }
func (e *ConfigError) Unwrap() error { return e.Err }

// Check returns the addresses as host:port, or the error with which a client would reject them or
// the certificates.
func (c Config) Check() ([]string, error) {
	addresses, err := c.hostPorts()
	if err == nil {
		_, err = c.tlsConfig()
	}
	return addresses, err
}

// hostPorts returns the addresses as host:port.
func (c Config) hostPorts() ([]string, error) {
	if len(c.Addresses) == 0 {
		return nil, &ConfigError{"addresses", errors.New("none given: name the API address of at least one node, such as localhost:8443")}
	}
	addresses := make([]string, 0, len(c.Addresses))
	for _, address := range c.Addresses {
		text := strings.TrimSuffix(address, "/")
		if !strings.Contains(text, "://") {
			text = "https://" + text
		}
		u, err := url.Parse(text)
		if err != nil {
			return nil, &ConfigError{"addresses", fmt.Errorf("%q is not an address: want host:port", address)}
		}
		if u.Scheme != "https" {
			return nil, &ConfigError{"addresses", fmt.Errorf("%q does not begin with https://: nodes accept only TLS 1.3", address)}
		}
		if _, port, err := net.SplitHostPort(u.Host); err != nil || port == "" || u.Path != "" || u.RawQuery != "" || u.User != nil {
			return nil, &ConfigError{"addresses", fmt.Errorf("%q is not an address: want host:port", address)}
		}
		addresses = append(addresses, u.Host)
	}
	return addresses, nil
}

// renewAdvice says how people get a new client certificate.
const renewAdvice = "get a new one with `tumbler pki renew`, where the CA's key is, or from your own CA"

// certificateNotice is how long before a client certificate expires its user is warned, but at most
// a quarter of the certificate's life.
const certificateNotice = 7 * 24 * time.Hour

// CertificateWarning returns text for the user if the client certificate expires soon, and
// otherwise "". New and NewKMS report all other problems.
func (c Config) CertificateWarning() string {
	pair, err := textfile.ReadKeyPair(c.CertFile, c.KeyFile)
	if err != nil || time.Until(pair.Leaf.NotAfter) > min(certificateNotice, pair.Leaf.NotAfter.Sub(pair.Leaf.NotBefore)/4) {
		return ""
	}
	return fmt.Sprintf("your certificate %s expires at %s: %s", c.CertFile, pair.Leaf.NotAfter.UTC().Format(time.RFC3339), renewAdvice)
}

// tlsConfig reads the certificates. A client without a certificate can use only the key interface.
func (c Config) tlsConfig() (*tls.Config, error) {
	if c.CAFile == "" {
		return nil, &ConfigError{"CA file", errors.New("not given: name the PEM file of the CA that signed the nodes' certificates")}
	}
	pem, err := textfile.ReadPEM(c.CAFile)
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%w: make a CA with `tumbler pki init`, or name another file", err)
	}
	if err != nil {
		return nil, &ConfigError{"CA file", err}
	}
	roots, err := certificate.ParseAuthorities(pem)
	if err != nil {
		return nil, &ConfigError{"CA file", fmt.Errorf("%s: %w", c.CAFile, err)}
	}
	config := &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: roots}
	if c.CertFile == "" && c.KeyFile == "" {
		return config, nil
	}
	if c.CertFile == "" || c.KeyFile == "" {
		return nil, &ConfigError{"client certificate", errors.New("the certificate and its key go together: name both files")}
	}
	pair, err := textfile.ReadKeyPair(c.CertFile, c.KeyFile)
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%s with %s: %w: make one with `tumbler pki client`, or let your own CA sign the request (.csr) beside it", c.CertFile, c.KeyFile, err)
	}
	if err != nil {
		return nil, &ConfigError{"client certificate", err}
	}
	if time.Now().After(pair.Leaf.NotAfter) { // the node would only say that it does not accept the certificate
		return nil, &ConfigError{"client certificate", fmt.Errorf("%s expired at %s: %s", c.CertFile, pair.Leaf.NotAfter.UTC().Format(time.RFC3339), renewAdvice)}
	}
	// Always send the certificate. By default, Go sends none if the server does not accept the
	// certificate's CA. The server's error would then say that there is no certificate.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		if renewed, err := textfile.ReadKeyPair(c.CertFile, c.KeyFile); err == nil { // a workload's certificate may last an hour
			return &renewed, nil
		}
		return &pair, nil
	}
	return config, nil
}
