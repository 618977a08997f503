package workload

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/fsm"
)

// Authorities returns the certificates of an issuer that CheckIssuer has accepted.
func Authorities(issuer *fsm.Issuer) (all []*x509.Certificate) {
	for block, rest := pem.Decode([]byte(issuer.ClientCA)); block != nil; block, rest = pem.Decode(rest) {
		if parsed, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, parsed)
		}
	}
	return all
}

// CanSign reports whether package x509 accepts what a certificate has signed. That does not make it
// a CA: `openssl req -x509` gives this right to every certificate.
func CanSign(c *x509.Certificate) bool { return c.IsCA || c.Version < 3 }

func checkKind(issuer *fsm.Issuer) error {
	switch issuer.Kind {
	case "", fsm.IssuerPinned:
		return nil
	case fsm.IssuerCA:
		for i, c := range Authorities(issuer) {
			if !CanSign(c) {
				return fmt.Errorf("client_ca: certificate %d is no CA: leave it out, or use the kind %s", i+1, fsm.IssuerPinned)
			}
		}
		return nil
	}
	return fmt.Errorf("kind: %.40q; want %s or %s", issuer.Kind, fsm.IssuerCA, fsm.IssuerPinned)
}

// Client is a client certificate that an issuer accepts.
type Client struct {
	leaf *x509.Certificate
	// others are the certificates of an issuer without a kind, unless leaf is one of them. Each may
	// be that of a workload, and leaf must not take its place.
	others []*x509.Certificate
}

// VerifyCertificate returns an error unless the issuer has signed a client's chain, or has its very
// certificate. isRevoked takes a certificate.Fingerprint.
func VerifyCertificate(chain []*x509.Certificate, issuer *fsm.Issuer, now time.Time, isRevoked func([32]byte) bool) (*Client, error) {
	hasRevokedKey := func(c *x509.Certificate) bool { return isRevoked(certificate.Fingerprint(c)) }
	client, trusted := &Client{leaf: chain[0]}, Authorities(issuer)
	switch {
	case issuer.ClientCA == "":
		return nil, errors.New("the rule is for a JWT, and not for a client certificate")
	case slices.ContainsFunc(chain, hasRevokedKey):
		return nil, errors.New("the client certificate was revoked")
	case slices.ContainsFunc(trusted, client.leaf.Equal):
	case issuer.Kind == fsm.IssuerPinned:
		return nil, errNotPinned
	case issuer.Kind == "":
		client.others = trusted
	}
	roots := x509.NewCertPool()
	for _, c := range trusted {
		if !hasRevokedKey(c) {
			roots.AddCert(c)
		}
	}
	if err := certificate.VerifyChain(chain, roots, x509.ExtKeyUsageClientAuth, now); err != nil {
		return nil, fmt.Errorf("the rule's issuer does not accept the client certificate: %w", err)
	}
	return client, nil
}

var errNotPinned = errors.New("the client certificate is not one of those that are pinned in the rule's issuer")

// Match returns the name in the certificate that the rule accepts, or an error.
func (c *Client) Match(rule *fsm.SignInRule) (subject string, err error) {
	if subject = nameFor(c.leaf, rule); subject == "" {
		names := fmt.Sprintf("%s%s, DNS %v, email %v, URI %v", commonName, c.leaf.Subject.CommonName, c.leaf.DNSNames, c.leaf.EmailAddresses, uris(c.leaf))
		return "", fmt.Errorf("the client certificate has the names %.300q, which the rule does not name", names)
	}
	if slices.ContainsFunc(c.others, func(other *x509.Certificate) bool { return nameFor(other, rule) != "" }) {
		return "", errNotPinned
	}
	return subject, nil
}

// maxSubjects limits the result of Subjects.
const maxSubjects = 1000

// Subjects returns all subjects that a rule can have if Match accepts it, or nil if the certificate
// has too many names for that.
func (c *Client) Subjects() (all []string) {
	names := slices.Concat([]string{commonName + c.leaf.Subject.CommonName}, uris(c.leaf), c.leaf.EmailAddresses)
	for _, name := range c.leaf.DNSNames {
		names = append(names, name, strings.ToLower(name))
	}
	for _, name := range names {
		for i := range min(len(name), maxValue) {
			if name[i] == ':' || name[i] == '/' { // see checkPattern
				all = append(all, name[:i+1]+"*")
			}
		}
		if all = append(all, name); len(all) > maxSubjects {
			return nil
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// nameFor returns the name in a certificate that fits the subject of a rule, or "". The form of the
// subject decides which kind of name counts, since a CA has separate constraints for each kind (RFC
// 5280, section 4.2.1.10).
func nameFor(c *x509.Certificate, rule *fsm.SignInRule) string {
	var names []string
	switch {
	case strings.HasPrefix(rule.Subject, commonName):
		names = []string{commonName + c.Subject.CommonName}
	case strings.ContainsAny(rule.Subject, ":/"):
		names = uris(c)
	case strings.Contains(rule.Subject, "@"):
		names = c.EmailAddresses
	default:
		for _, name := range c.DNSNames {
			names = append(names, name, strings.ToLower(name))
		}
	}
	if i := slices.IndexFunc(names, func(name string) bool { return matches(rule.Subject, name) }); i >= 0 {
		return names[i]
	}
	return ""
}

func uris(c *x509.Certificate) (all []string) {
	for _, uri := range c.URIs {
		all = append(all, uri.String())
	}
	return all
}
