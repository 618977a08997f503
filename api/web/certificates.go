package web

import (
	"net/http"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/certificate"
)

const revocationsShown = 50

// certificatesPage has the certificates of the nodes, and those that are revoked.
type certificatesPage struct {
	*formPage
	client.Certificates
	Older    int // number of revoked certificates that the page does not show
	Commands theme.Commands
	now      time.Time
}

// expiry is the end of a certificate.
type expiry struct {
	At           time.Time
	Soon, Passed bool
}

func newExpiry(at, now time.Time) expiry {
	return expiry{at, at.Sub(now) <= certificate.Notice, now.After(at)}
}

// Expiry returns the data of the template "expiry".
func (p certificatesPage) Expiry(at time.Time) expiry { return newExpiry(at, p.now) }

// Authority says with whose signature a certificate was revoked.
func (certificatesPage) Authority(r client.RevokedCertificate) string {
	return map[string]string{"owner": "Its own key", "ca": "The CA’s key", "administrators": "Administrators"}[r.Authority]
}

func (s *Server) showCertificates(w http.ResponseWriter, r *request) (err error) {
	if s.Certificates == nil {
		return errNoPage
	}
	p := certificatesPage{now: s.now(), Commands: theme.Commands{Where: "Run these where the CA’s key is", Items: []theme.Command{
		{Heading: "Renew a certificate", Text: "Then install it on its node or workstation.", Command: "tumbler pki renew NAME"},
		{Heading: "Revoke a certificate that was stolen", Text: "All nodes reject its key at once, even on open connections.", Command: "tumbler pki revoke NAME"},
	}}}
	if p.Certificates, err = s.Certificates(r.Context()); err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "certificates", "Certificates"); err != nil {
		return err
	}
	p.Older = max(0, len(p.Revoked)-revocationsShown)
	p.Revoked = p.Revoked[:len(p.Revoked)-p.Older]
	p.describe()
	return s.show(w, r, "certificates", p)
}

// describe writes the headline. The most urgent problem decides it.
func (p certificatesPage) describe() {
	p.Text = "The cluster does not know the certificates of operators and auditors, unless they are revoked."
	if len(p.Nodes) == 0 {
		p.Headline = "No node has reported its certificate yet"
		return
	}
	var ends []certificate.End
	for _, c := range p.Nodes {
		ends = append(ends, certificate.End{At: c.CAExpires}, certificate.End{Node: c.Node, At: c.Expires})
	}
	first := slices.MinFunc(ends, func(a, b certificate.End) int { return a.At.Compare(b.At) })
	whose := "the CA"
	if first.Node != 0 {
		whose = nodeNames([]uint32{first.Node})
	}
	nodesWhere := func(holds func(client.NodeCertificate) bool) (numbers []uint32) {
		for _, c := range p.Nodes {
			if holds(c) {
				numbers = append(numbers, c.Node)
			}
		}
		return numbers
	}
	revoked := nodesWhere(func(c client.NodeCertificate) bool { return c.Revoked })
	rejected := nodesWhere(func(c client.NodeCertificate) bool { return c.Rejected != "" })
	switch end := p.Expiry(first.At); {
	case end.Passed:
		p.Headline, p.Text = "The certificate of "+whose+" has expired", "New connections that need it fail. Renew it now."
	case revoked != nil:
		p.Headline, p.Text = "The certificate of "+nodeNames(revoked)+" is revoked", "The other nodes reject such a node until it has a certificate for a new key."
	case rejected != nil:
		p.Headline, p.Text = "The new certificate of "+nodeNames(rejected)+" cannot be used", "An affected node keeps using its old certificate, but would fail to restart."
	case end.Soon:
		p.Headline, p.Text = "The certificate of "+whose+" expires on "+theme.Date(first.At), "Everything works until then. Renew it now."
	default:
		p.Headline = "The certificates of the nodes are valid until " + theme.Date(first.At)
	}
}
