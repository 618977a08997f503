// Package certificate says what is wrong with the certificate of a node, when it expires, and what
// an operator must do then. The check of a configuration, the log, the status, /readyz and the
// notifications all use these texts.
//
// The package also reads the certificates of CAs strictly, and verifies chains at a bounded cost.
// Accepted checks the certificate of an open connection again, after a revocation or a change of
// the CAs.
package certificate

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"
)

// Notice is how long before a certificate expires the nodes begin to announce that.
const Notice = 30 * 24 * time.Hour

// What an operator does about the certificate of a node, and about that of the CA.
const (
	NodeAdvice = "run `tumbler pki renew` where the CA's key is (or ask your own CA), and install the new certificate on the node (`tumbler setup --certificate FILE`)"
	CAAdvice   = "run `tumbler pki renew` where the CA's key is (or ask your own CA), and copy the new ca.pem to all nodes, workstations and programs: see docs/certificates.md"
)

// Problem says why a node cannot use a certificate.
type Problem struct {
	OfCA   bool // the problem is in the file of the CA, not in that of the node's certificate
	Err    error
	Advice string
}

// Check returns nil if a node can use the certificate now, as a server and as a client, with other
// nodes that trust roots.
func Check(pair tls.Certificate, roots *x509.CertPool, now time.Time) *Problem {
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		if err := VerifyChain(chainOf(pair), roots, usage, now); err != nil {
			return explain(err, pair.Leaf, now)
		}
	}
	return nil
}

func explain(err error, leaf *x509.Certificate, now time.Time) *Problem {
	var invalid x509.CertificateInvalidError
	isInvalid := errors.As(err, &invalid)
	switch {
	case isInvalid && invalid.Reason == x509.Expired: // the reason also stands for "not valid yet"
		p, name := &Problem{Advice: NodeAdvice}, "the certificate"
		if !invalid.Cert.Equal(leaf) {
			p, name = &Problem{OfCA: true, Advice: CAAdvice}, "the certificate of the CA"
		}
		p.Err = fmt.Errorf("%s expired at %s", name, formatTime(invalid.Cert.NotAfter))
		if now.Before(invalid.Cert.NotBefore) {
			p.Err = fmt.Errorf("%s is not valid before %s, and the clock of this machine shows %s", name, formatTime(invalid.Cert.NotBefore), formatTime(now))
			p.Advice = "check the clocks of this machine and of the one that issued the certificate"
		}
		return p
	case isInvalid && invalid.Reason == x509.IncompatibleUsage:
		return &Problem{Err: errors.New("the certificate is not for both servers and clients"),
			Advice: "issue one with the extended key usages serverAuth and clientAuth, as `tumbler pki node` does"}
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return &Problem{Err: fmt.Errorf("the certificate is not signed by tls.ca, but by %q", leaf.Issuer.String()),
			Advice: "use a certificate of this cluster's CA. If an intermediate CA signed it, append that CA's certificate to tls.cert"}
	}
	return &Problem{Err: err, Advice: "use a certificate for this node that is valid now, for servers and clients, and signed by tls.ca"}
}

func chainOf(pair tls.Certificate) []*x509.Certificate {
	chain := []*x509.Certificate{pair.Leaf}
	for _, der := range pair.Certificate[1:] {
		if parsed, err := x509.ParseCertificate(der); err == nil {
			chain = append(chain, parsed)
		}
	}
	return chain
}

// Expiry says until when callers accept the certificate of a node.
type Expiry struct {
	Node time.Time // when the certificate itself expires
	CA   time.Time // when the first of the CAs above it expires. Other CAs in the same file do not count
}

// ExpiryOf returns the expiry of a certificate that Check accepts now. If the certificate has
// several chains, the one that lasts longest counts.
func ExpiryOf(pair tls.Certificate, roots *x509.CertPool, now time.Time) Expiry {
	intermediates := x509.NewCertPool()
	for _, c := range chainOf(pair)[1:] {
		intermediates.AddCert(c)
	}
	e := Expiry{Node: pair.Leaf.NotAfter, CA: now}
	chains, _ := pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates, CurrentTime: now}) // without a chain, the CA counts as expired
	for _, chain := range chains {
		end := chain[len(chain)-1].NotAfter
		for _, c := range chain[1:] {
			if c.NotAfter.Before(end) {
				end = c.NotAfter
			}
		}
		if end.After(e.CA) {
			e.CA = end
		}
	}
	return e
}

// End is the moment at which one certificate expires.
type End struct {
	Node uint32 // number of the node that has the certificate; 0: it is the certificate of the CA
	At   time.Time
}

// Due returns those of a node's two certificates that expire within Notice or have expired, the CA
// first.
func (e Expiry) Due(node uint32, now time.Time) (due []End) {
	for _, end := range []End{{0, e.CA}, {node, e.Node}} {
		if end.At.Sub(now) <= Notice {
			due = append(due, end)
		}
	}
	return due
}

// Passed reports whether the certificate has expired.
func (e End) Passed(now time.Time) bool { return now.After(e.At) }

// Describe says when the certificate expires or expired, and what to do.
func (e End) Describe(now time.Time) string {
	name, advice := fmt.Sprintf("the certificate of node %d", e.Node), NodeAdvice
	if e.Node == 0 {
		name, advice = "the certificate of the CA", CAAdvice
	}
	if e.Passed(now) {
		return fmt.Sprintf("%s expired at %s, so new connections fail: %s", name, formatTime(e.At), advice)
	}
	return fmt.Sprintf("%s expires at %s: %s", name, formatTime(e.At), advice)
}

// DescribeRevoked says that the certificate of a node is revoked, and what to do.
func DescribeRevoked(node uint32) string {
	return fmt.Sprintf("the certificate of node %d is revoked, so the other nodes reject it: run `tumbler pki renew node-%[1]d --new-key` "+
		"where the CA's key is (or ask your own CA), and replace tls.key and tls.cert on the node", node)
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }
