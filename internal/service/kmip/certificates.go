package kmip

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/internal/textfile"
	"tumbler/kms"
)

// Limits of the certificates of clients.
const (
	MaxCertificates    = 200      // of one adapter
	maxCertificateSize = 16 << 10 // in DER
)

// certificateBody never changes, so its record has revision 1.
type certificateBody struct {
	DER     []byte `cbor:"1,keyasint"`
	Created Change `cbor:"2,keyasint"`
	Stamp   fsm.ID `cbor:"3,keyasint,omitzero"`  // see fsm.Lockout.Stamp
	PEM     string `cbor:"4,keyasint,omitempty"` // see ownLayout
}

// idOf returns a UUID that follows from data. That of a certificate follows from its DER. So it
// belongs to one adapter, and a connection finds its record without an index.
func idOf(data []byte) fsm.ID {
	sum := sha256.Sum256(data)
	sum[6], sum[8] = sum[6]&0x0f|0x40, sum[8]&0x3f|0x80 // clients may check the version and the variant
	return fsm.ID(sum[:16])
}

// Certificate describes the certificate of a client.
type Certificate struct {
	ID      fsm.ID
	Name    string
	X509    *x509.Certificate
	Created Change
	PEM     string
}

func describeCertificate(r *record.Record[certificateBody]) (Certificate, error) {
	parsed, err := x509.ParseCertificate(r.Content.DER)
	return Certificate{r.ID, r.Name, parsed, r.Content.Created, cmp.Or(r.Content.PEM, toPEM(r.Content.DER))}, err
}

func toPEM(der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

// ownLayout returns the text of a certificate if it differs from toPEM only in white space, and
// otherwise "". Terraform replaces a certificate that comes back with other line ends. Any other
// text could have a private key.
func ownLayout(text string, der []byte) string {
	usual := toPEM(der)
	if text == usual || len(text) > 2*len(usual) || strings.Join(strings.Fields(text), "") != strings.Join(strings.Fields(usual), "") {
		return ""
	}
	return text
}

// parseCertificate returns the first certificate in PEM.
func parseCertificate(text string, now time.Time) (*x509.Certificate, error) {
	chain, err := textfile.Certificates([]byte(text))
	switch {
	case err != nil:
		return nil, kms.ErrInvalidField.WithDetail("certificate: %v", err)
	case len(chain[0].Raw) > maxCertificateSize:
		return nil, kms.ErrInvalidField.WithDetail("certificate: %d bytes; want at most %d", len(chain[0].Raw), maxCertificateSize)
	case !beginsWithLeaf(chain):
		return nil, kms.ErrInvalidField.WithDetail("certificate: the text has %d, which are no chain that begins with the client's: give only that one", len(chain))
	case now.After(chain[0].NotAfter):
		return nil, kms.ErrInvalidField.WithDetail("certificate: it expired at %s", chain[0].NotAfter.UTC().Format(time.RFC3339))
	}
	return chain[0], nil
}

// beginsWithLeaf reports whether each certificate names the next one as its issuer.
func beginsWithLeaf(chain []*x509.Certificate) bool {
	for i, issuer := range chain[1:] {
		if !bytes.Equal(chain[i].RawIssuer, issuer.RawSubject) || bytes.Equal(chain[i].RawIssuer, chain[i].RawSubject) {
			return false
		}
	}
	return true
}

// AddCertificate registers the certificate of a client, in PEM. name may be empty. If the adapter
// has the certificate under this name already, it returns that.
func (s Service) AddCertificate(ctx context.Context, caller kms.Caller, adapterName, name, text string) (out Certificate, err error) {
	err = s.inAdapter(ctx, caller, kms.ActionCreateKMIPCertificate, adapterName, func(c *kms.Call, a *adapter) error {
		parsed, err := parseCertificate(text, c.Now())
		if err := cmp.Or(checkName(name), err); err != nil {
			return err
		}
		id := idOf(parsed.Raw)
		name := cmp.Or(name, nameFor("kmip_cert_", id))
		if err := c.Audit(id, fmt.Sprintf("certificate %s of adapter %s, with the SHA-256 %x", name, a.Name, sha256.Sum256(parsed.Raw))); err != nil {
			return err
		}
		r, err := certificateKind.Load(c, id)
		if errors.Is(err, record.ErrNotFound) {
			r = certificateKind.New(id, a.ID, name, certificateBody{DER: parsed.Raw, Created: changeByCaller(c), PEM: ownLayout(text, parsed.Raw)})
			err = addCertificate(c, r)
		}
		if err != nil {
			return err
		}
		if r.Vault != a.ID || r.Name != name {
			return ErrNotUnique.WithDetail("this certificate is registered already, with the name %s in adapter %s: delete it there, or make another one", r.Name, kms.FormatID(r.Vault))
		}
		out, err = describeCertificate(r)
		return err
	})
	return out, err
}

func addCertificate(c *kms.Call, r *record.Record[certificateBody]) error {
	others, err := c.View().VaultRecords(fsm.KindKMIPCertificate, r.Vault)
	if err != nil {
		return err
	}
	if len(others) >= MaxCertificates {
		return ErrTooMany.WithDetail("the adapter has %d certificates, and cannot have more", len(others))
	}
	lockout, err := c.View().StoredLockout()
	if err != nil {
		return err
	}
	r.Content.Stamp = lockout.Stamp
	command := r.Content.Created.command()
	command.Put = []fsm.VaultRecord{r.Next()}
	if err = c.Propose(command); errors.Is(err, fsm.ErrNameTaken) {
		return ErrNotUnique.WithDetail("another certificate of the adapter has the name %q", r.Name)
	}
	return err
}

// Certificates returns a page of the certificates of an adapter, by name, and how many it has.
func (s Service) Certificates(ctx context.Context, caller kms.Caller, adapterName string, page Page) (out []Certificate, total int, err error) {
	err = s.inAdapter(ctx, caller, kms.ActionReadKMIP, adapterName, func(c *kms.Call, a *adapter) error {
		ids, err := c.View().VaultRecords(fsm.KindKMIPCertificate, a.ID)
		if err != nil {
			return err
		}
		found, err := loadPage(c, certificateKind, ids, page)
		out, total = make([]Certificate, len(found)), len(ids)
		for i := 0; i < len(found) && err == nil; i++ {
			out[i], err = describeCertificate(found[i])
		}
		return err
	})
	return out, total, err
}

// Certificate returns the certificate with this id or name.
func (s Service) Certificate(ctx context.Context, caller kms.Caller, adapterName, idOrName string) (out Certificate, err error) {
	err = s.inAdapter(ctx, caller, kms.ActionReadKMIP, adapterName, func(c *kms.Call, a *adapter) error {
		r, err := find(c, certificateKind, a.ID, idOrName)
		if err == nil {
			out, err = describeCertificate(r)
		}
		return err
	})
	return out, err
}

// DeleteCertificate removes a certificate. Its client's next operation fails, also on a connection
// that is open.
func (s Service) DeleteCertificate(ctx context.Context, caller kms.Caller, adapterName, idOrName string) error {
	return s.inAdapter(ctx, caller, kms.ActionDeleteKMIPCertificate, adapterName, func(c *kms.Call, a *adapter) error {
		r, err := find(c, certificateKind, a.ID, idOrName)
		if err == nil {
			err = c.Audit(r.ID, fmt.Sprintf("certificate %s of adapter %s", r.Name, a.Name))
		}
		if err != nil {
			return err
		}
		command := changeByCaller(c).command()
		command.Delete = r.AsRead()
		return c.Propose(command)
	})
}

// Client is the other end of a connection, which has proven that it has the key of a certificate.
type Client struct {
	certificate *x509.Certificate
	id          fsm.ID
	key         [32]byte
}

// NewClient returns the client with this certificate. Nobody need have registered it.
func NewClient(c *x509.Certificate) Client { return Client{c, idOf(c.Raw), certificate.Fingerprint(c)} }

// member is a client whose certificate is registered.
type member struct {
	adapter *adapter
	id      fsm.ID // of the certificate
	name    string
}

// identify returns ErrUnknownClient unless a client may call. The member is not zero if its
// certificate is registered.
func identify(c *kms.Call, client Client) (m member, err error) {
	r, err := certificateKind.Load(c, client.id)
	if errors.Is(err, record.ErrNotFound) || err == nil && !bytes.Equal(r.Content.DER, client.certificate.Raw) {
		return m, ErrUnknownClient.WithDetail("no KMIP adapter has the certificate with the SHA-256 %x: register it with `tumbler kmip client add`",
			sha256.Sum256(client.certificate.Raw))
	}
	if err != nil {
		return m, err
	}
	if m.adapter, err = adapterKind.Load(c, r.Vault); errors.Is(err, record.ErrNotFound) {
		return m, ErrUnknownClient.WithDetail("the adapter of this certificate was deleted")
	} else if err != nil {
		return m, err
	}
	m.id, m.name = r.ID, r.Name
	switch now, x := c.Now(), client.certificate; {
	case now.After(x.NotAfter) || now.Before(x.NotBefore):
		err = ErrUnknownClient.WithDetail("this certificate is valid only from %s to %s: register a new one with `tumbler kmip client add`",
			x.NotBefore.UTC().Format(time.RFC3339), x.NotAfter.UTC().Format(time.RFC3339))
	case c.View().IsRevoked(client.key):
		err = ErrUnknownClient.WithDetail("an operator has revoked this certificate")
	}
	return m, err
}

// AdapterOf returns the id of a client's adapter, or "" if the client may not call. It reads what
// this node has applied so far, so it is only for limits. Do checks the client again.
func (s Service) AdapterOf(ctx context.Context, client Client) string {
	c, err := s.kms.BeginOwn(ctx, false)
	if err != nil {
		return ""
	}
	defer c.End()
	m, err := identify(c, client)
	if err != nil {
		return ""
	}
	return kms.FormatID(m.adapter.ID)
}
