package client

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc/credentials"

	"tumbler/internal/textfile"
)

// caOrigin has the absolute paths from which Config.CA was read. Both are empty if it was not read
// from a file.
type caOrigin struct {
	config string // the configuration
	file   string // the file that its key ca names; "" if it has the PEM text itself
}

func originOf(configPath, ca string) caOrigin {
	path, err := filepath.Abs(configPath) // the application may change its directory
	switch {
	case err != nil || ca == "":
		return caOrigin{}
	case strings.Contains(ca, "-----BEGIN"):
		return caOrigin{path, ""}
	case filepath.IsAbs(ca):
		return caOrigin{path, ca}
	}
	return caOrigin{path, filepath.Join(filepath.Dir(path), ca)}
}

// originComment begins the last line of an encoded configuration that has a caOrigin. So a child
// process gets that too.
const originComment = "\n# ca was read from "

func (o caOrigin) appendTo(text []byte) []byte {
	if o == (caOrigin{}) {
		return text
	}
	return fmt.Appendf(text, "%s%q %q\n", originComment, o.config, o.file)
}

func originIn(text []byte) (o caOrigin) {
	if at := bytes.LastIndex(text, []byte(originComment)); at >= 0 {
		if _, err := fmt.Sscanf(string(text[at+len(originComment):]), "%q %q", &o.config, &o.file); err == nil {
			return o
		}
	}
	return caOrigin{}
}

// read returns the CAs that the files have now, or nil if it cannot read them. A child with fewer
// rights may be unable to read the configuration, and still read the file of the CA.
func (o caOrigin) read() *x509.CertPool {
	if o.config == "" {
		return nil
	}
	var c Config
	if text, err := textfile.Read(o.config); err == nil {
		if c, err = decodeConfig(text); err == nil {
			o = originOf(o.config, c.CA)
		}
	}
	if o.file != "" {
		text, err := textfile.ReadPEM(o.file)
		if err != nil {
			return nil
		}
		c.CA = string(text)
	}
	roots, _ := c.authorities() // the file may be half written
	return roots
}

// freshCredentials reads the CAs again for each new connection, so that an application survives a
// change of the CA. If it cannot read them, it uses the last ones.
type freshCredentials struct {
	credentials.TransportCredentials
	origin caOrigin
	roots  atomic.Pointer[x509.CertPool] // nil: the CAs of this machine
}

func tlsCredentials(roots *x509.CertPool) credentials.TransportCredentials {
	return credentials.NewTLS(&tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13})
}

func newCredentials(config Config) (*freshCredentials, error) {
	roots, err := config.authorities()
	c := &freshCredentials{TransportCredentials: tlsCredentials(roots), origin: config.caOrigin}
	c.roots.Store(roots)
	return c, err
}

func (c *freshCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if roots := c.origin.read(); roots != nil {
		c.roots.Store(roots)
	}
	return tlsCredentials(c.roots.Load()).ClientHandshake(ctx, authority, raw)
}

func (c *freshCredentials) Clone() credentials.TransportCredentials { return c }
