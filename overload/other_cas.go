package overload

import (
	"crypto/x509"
	"slices"
	"sync"
	"time"

	"tumbler/certificate"
	"tumbler/internal/signers"
)

// maxOtherNames limits the bytes of the names of other CAs in a handshake, since TLS has little
// room.
const maxOtherNames = 16 << 10

// otherCAs is what handshakes need of one result of ListenerConfig.OtherClientCAs.
type otherCAs struct {
	own   *x509.CertPool
	all   []*x509.Certificate
	index *signers.Index
	// names tell clients which certificate to send. Many clients send nothing if the names lack
	// their issuer. So if they do not all fit, names is nil, which asks for any certificate.
	names *x509.CertPool
}

// otherCACache saves each handshake from building an otherCAs.
type otherCACache struct {
	mu   sync.Mutex
	last *otherCAs
}

// get returns nil if there are no other CAs.
func (c *otherCACache) get(own *x509.CertPool, others []*x509.Certificate) *otherCAs {
	if len(others) == 0 {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last == nil || !slices.Equal(c.last.all, others) || !c.last.own.Equal(own) {
		c.last = &otherCAs{own.Clone(), slices.Clone(others), signers.New(others), namesOf(own, others)}
	}
	return c.last
}

func namesOf(own *x509.CertPool, others []*x509.Certificate) *x509.CertPool {
	names, size, seen := own.Clone(), 0, map[string]bool{}
	for _, c := range others {
		name := c.RawSubject
		if !c.IsCA { // the client's own certificate
			name = c.RawIssuer
		}
		if seen[string(name)] {
			continue
		}
		if size += len(name); size > maxOtherNames {
			return nil
		}
		seen[string(name)] = true
		names.AddCert(&x509.Certificate{Raw: name, RawSubject: name})
	}
	return names
}

// verify reports whether one of the CAs verifies a client's chain.
func (o *otherCAs) verify(chain []*x509.Certificate, now time.Time) bool {
	roots := x509.NewCertPool()
	for _, c := range o.index.Candidates(chain) {
		roots.AddCert(c)
	}
	return certificate.VerifyChain(chain, roots, x509.ExtKeyUsageClientAuth, now) == nil
}
