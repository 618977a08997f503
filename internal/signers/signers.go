// Package signers finds the few among many trusted certificates that may have signed a chain. It
// verifies nothing. Package x509 alone tries every certificate with the right name, and many CAs
// have the same name, such as CN=kubernetes.
package signers

import "crypto/x509"

// maxChain is more than certificate.VerifyChain accepts.
const maxChain = 8

// Index has trusted certificates. It is safe for concurrent use.
type Index struct {
	byName  map[string][]*x509.Certificate
	byKeyID map[[2]string][]*x509.Certificate // by name and subject key identifier
	byKey   map[[2]string][]*x509.Certificate // by name and public key
}

func pair(a, b []byte) [2]string { return [2]string{string(a), string(b)} }

// New returns an index of certificates.
func New(trusted []*x509.Certificate) *Index {
	x := &Index{map[string][]*x509.Certificate{}, map[[2]string][]*x509.Certificate{}, map[[2]string][]*x509.Certificate{}}
	for _, c := range trusted {
		name, id, key := string(c.RawSubject), pair(c.RawSubject, c.SubjectKeyId), pair(c.RawSubject, c.RawSubjectPublicKeyInfo)
		x.byName[name], x.byKey[key] = append(x.byName[name], c), append(x.byKey[key], c)
		if len(c.SubjectKeyId) > 0 {
			x.byKeyID[id] = append(x.byKeyID[id], c)
		}
	}
	return x
}

// Candidates returns the trusted certificates that may be the first of a chain, or may have signed
// one of its certificates. The chain must not be empty.
func (x *Index) Candidates(chain []*x509.Certificate) (found []*x509.Certificate) {
	seen := map[[2]string]bool{}
	addAllWithKeyOf := func(c *x509.Certificate) {
		if key := pair(c.RawSubject, c.RawSubjectPublicKeyInfo); !seen[key] {
			seen[key], found = true, append(found, x.byKey[key]...)
		}
	}
	addAllWithKeyOf(chain[0])
	for i, c := range chain[:min(len(chain), maxChain)] {
		id := c.AuthorityKeyId
		if len(id) == 0 && string(c.RawIssuer) == string(c.RawSubject) && (i > 0 || len(found) > 0) {
			id = c.SubjectKeyId // a self-signed certificate needs no other (RFC 5280, section 4.2.1.1)
		}
		signers := x.byKeyID[pair(c.RawIssuer, id)]
		if signers == nil {
			signers = x.byName[string(c.RawIssuer)]
		}
		for _, signer := range signers {
			addAllWithKeyOf(signer)
		}
	}
	return found
}
