package certificate

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"time"
)

// Limits for the certificate chains of clients. Without them crypto/tls would verify a dozen
// certificates with large RSA keys and exponents, and try each key on each certificate. That can
// take a hundred times as long as the rest of a handshake.
const (
	maxChain    = 4     // certificates in a chain
	maxRSABits  = 4096  // bits of an RSA key
	maxExponent = 65537 // exponent of an RSA key
)

// ErrCostlyChain means that a certificate chain was rejected because its verification would take
// too much time.
var ErrCostlyChain = errors.New("verifying the certificates would take too much time")

// ParseAuthorities reads CA certificates in PEM. It returns an error if some part of the data
// cannot be read. x509.CertPool.AppendCertsFromPEM would ignore that part.
func ParseAuthorities(data []byte) (*x509.CertPool, error) {
	authorities, read := x509.NewCertPool(), 0
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil || block.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("PEM block %d has the type %.40q, and is not a valid certificate", read+1, block.Type)
		}
		authorities.AddCert(certificate)
		read++
	}
	blocks := max(bytes.Count(data, []byte("-----BEGIN ")), bytes.Count(data, []byte("-----END ")))
	switch {
	case blocks == 0:
		return nil, errors.New("the file has no certificate in PEM format")
	case read < blocks:
		return nil, fmt.Errorf("%[2]d of %[1]d PEM blocks cannot be read: the file may be incomplete", blocks, blocks-read)
	}
	return authorities, nil
}

// VerifyChain verifies the certificate chain that the other end of a connection has sent: first its
// own certificate, then those of CAs. The chain must have at least one certificate.
func VerifyChain(chain []*x509.Certificate, roots *x509.CertPool, usage x509.ExtKeyUsage, now time.Time) error {
	if len(chain) > maxChain {
		return fmt.Errorf("%w: the chain has %d certificates, and at most %d are allowed", ErrCostlyChain, len(chain), maxChain)
	}
	intermediates := x509.NewCertPool()
	for i, c := range chain {
		if key, isRSA := c.PublicKey.(*rsa.PublicKey); isRSA && (key.N.BitLen() > maxRSABits || key.E > maxExponent) {
			return fmt.Errorf("%w: an RSA key has %d bits and exponent %d, and at most %d bits and exponent %d are allowed",
				ErrCostlyChain, key.N.BitLen(), key.E, maxRSABits, maxExponent)
		}
		if i > 0 {
			intermediates.AddCert(c)
		}
	}
	_, err := chain[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{usage}})
	return err
}
