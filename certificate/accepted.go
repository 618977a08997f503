package certificate

import (
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

// ErrRevoked means that the cluster has revoked the key of a certificate.
var ErrRevoked = errors.New("the certificate is revoked")

// Fingerprint returns the SHA-256 of a certificate's public key (SubjectPublicKeyInfo, RFC 5280).
// A revocation names it. So it also covers a renewed certificate for the same key, and one whose
// signature or encoding was changed.
func Fingerprint(c *x509.Certificate) [sha256.Size]byte {
	der, err := x509.MarshalPKIXPublicKey(c.PublicKey) // a CA may copy an unusual encoding from a request
	if err != nil {
		der = c.RawSubjectPublicKeyInfo
	}
	return sha256.Sum256(der)
}

// Accepted is the verified certificate chain at the other end of an open connection. Its methods
// are safe for concurrent use.
type Accepted struct {
	Chain       []*x509.Certificate // as the other end has sent it, with its own certificate first
	Fingerprint [sha256.Size]byte   // of Chain[0]

	usage x509.ExtKeyUsage
	roots atomic.Pointer[x509.CertPool] // the CAs that have last verified the chain
}

// NewAccepted returns the Accepted for a chain that VerifyChain has verified with roots and usage.
func NewAccepted(chain []*x509.Certificate, roots *x509.CertPool, usage x509.ExtKeyUsage) *Accepted {
	a := &Accepted{Chain: chain, Fingerprint: Fingerprint(chain[0]), usage: usage}
	a.roots.Store(roots)
	return a
}

// CheckRevoked returns ErrRevoked if isRevoked reports the key. isRevoked may be nil.
func (a *Accepted) CheckRevoked(isRevoked func([sha256.Size]byte) bool) error {
	if isRevoked != nil && isRevoked(a.Fingerprint) {
		return fmt.Errorf("%w: %v, fingerprint %x", ErrRevoked, a.Chain[0].URIs, a.Fingerprint)
	}
	return nil
}

// Recheck returns an error if the connection must be closed: the key is revoked, or the CAs have
// changed and no longer verify the chain. It verifies the chain only once for each change.
func (a *Accepted) Recheck(roots *x509.CertPool, isRevoked func([sha256.Size]byte) bool, now time.Time) error {
	if err := a.CheckRevoked(isRevoked); err != nil {
		return err
	}
	if before := a.roots.Load(); before != roots && !before.Equal(roots) {
		if err := VerifyChain(a.Chain, roots, a.usage, now); err != nil {
			return err
		}
	}
	a.roots.Store(roots)
	return nil
}
