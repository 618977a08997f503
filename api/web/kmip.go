package web

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/fsm"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/internal/service/listing"
	"tumbler/kms"
	"tumbler/label"
)

const (
	kmipObjectsPerPage = 25
	maxShownText       = 64 // characters of a text that a KMIP client has chosen
	confirmedDigits    = 8  // of the id of an object, whose name may be impossible to type
)

func (s *Server) kmip() kmipstore.Service { return kmipstore.New(s.Service) }

// shorten returns the beginning of any bytes as one line that is safe to show.
func shorten(text string) string {
	text = label.Escape(text)
	short := fmt.Sprintf("%.*s", maxShownText, text)
	return short + when(short != text, "…")
}

// adaptersPage lists KMIP adapters.
type adaptersPage struct {
	*formPage
	Address  string // see Config.KMIPAddress
	Adapters []adapterRow
	Commands theme.Commands
}

type adapterRow struct {
	kmipstore.Adapter
	UUID, URL  string
	KeyID      string
	KeyName    string // "": the caller may not see the root key
	KeyProblem string // Disabled, Expired or Damaged; "": the root key is active
}

// describeAdapter shows the name of the root key only to those who have a role for it.
func (s *Server) describeAdapter(r *request, a kmipstore.Adapter) adapterRow {
	row := adapterRow{Adapter: a, UUID: kms.FormatID(a.ID), URL: kmipPath + "/" + kms.FormatID(a.ID), KeyID: kms.FormatID(a.RootKey), KeyProblem: a.RootKeyProblem}
	row.KeyName = when(s.missingRole(r, kms.ActionMetadata, row.KeyID) == "", a.RootKeyName)
	return row
}

func (s *Server) showAdapters(w http.ResponseWriter, r *request) error {
	all, _, err := s.kmip().Adapters(r.Context(), r.caller, fsm.ID{}, kmipstore.Page{Limit: kmipstore.MaxAdapters})
	if err != nil {
		return err
	}
	p := adaptersPage{Address: s.KMIPAddress, Commands: theme.Commands{Where: "Run this on your workstation", Items: []theme.Command{{
		Heading: "Connect a program", Command: "tumbler kmip setup orders-db --for percona-mongodb --dir orders-db",
		Text: "This makes a root key, an adapter and a client certificate, and prints the settings for the program. `--help` lists the programs.",
	}}}}
	for _, a := range all {
		p.Adapters = append(p.Adapters, s.describeAdapter(r, a))
	}
	if p.formPage, err = s.newFormPage(r, "kmip", "KMIP"); err != nil {
		return err
	}
	p.Headline = theme.Sentence(words(len(all), "KMIP adapter"))
	p.Text = "Databases, hypervisors and storage systems get their keys by KMIP. An adapter has the objects of one such system, and the certificates of its clients."
	p.add("create-adapter", when(len(all) >= kmipstore.MaxAdapters, fmt.Sprintf("The instance can have %d adapters. Delete one first.", kmipstore.MaxAdapters)))
	return s.show(w, r, "adapters", p)
}

// adapterPage shows one KMIP adapter with its clients, and a part of its objects.
type adapterPage struct {
	*formPage
	Address   string // see Config.KMIPAddress
	Adapter   adapterRow
	Clients   []clientRow
	Search    string
	Destroyed bool // the list has the destroyed objects, and not the others
	Filters   []filter
	Objects   []objectRow
	pager
}

type clientRow struct {
	Name, Subject, SHA256 string
	Expiry                expiry
	Problem               string // why the client cannot connect, unless the certificate has expired
	Delete                *form
}

type objectRow struct {
	kmipstore.Object
	UUID, Label     string
	Restore, Delete *form // Restore is nil unless the object is destroyed
}

// IsCompromised reports whether a client has revoked the object as compromised.
func (o objectRow) IsCompromised() bool {
	return o.State == kmipstore.Compromised || o.State == kmipstore.DestroyedCompromised
}

func (s *Server) showAdapter(w http.ResponseWriter, r *request) error {
	a, err := s.kmip().Adapter(r.Context(), r.caller, r.PathValue("id"))
	if err != nil {
		return err
	}
	p := &adapterPage{Address: s.KMIPAddress, Adapter: s.describeAdapter(r, a)}
	if p.formPage, err = s.newFormPage(r, "kmip", a.Name); err != nil {
		return err
	}
	p.heading = heading{Path: "KMIP", PathURL: kmipPath, Headline: a.Name + " has " + theme.Words(a.Objects.Live, "object"),
		Text: "Each client may do everything with the objects of this adapter, and sees no others."}
	p.addFor("delete-adapter", "", "name", a.Name, "objects", theme.Words(a.Objects.Live+a.Objects.Destroyed, "object"))
	if err := p.addClients(); err != nil {
		return err
	}
	if err := p.addObjects(); err != nil { // the audit log has the last call
		return err
	}
	return s.show(w, r, "adapter", p)
}

// addFor is like add, for a form about this adapter.
func (p *adapterPage) addFor(name, obstacle string, fields ...string) *form {
	f := p.add(name, obstacle, fields...)
	f.Action = strings.Replace(f.Action, adapterPath, p.Adapter.URL, 1)
	return f
}

func (p *adapterPage) addClients() error {
	store, ctx := p.s.kmip(), p.r.Context()
	all, _, err := store.Certificates(ctx, p.r.caller, p.Adapter.UUID, kmipstore.Page{Limit: kmipstore.MaxCertificates})
	if err != nil {
		return err
	}
	p.addFor("add-client", when(len(all) >= kmipstore.MaxCertificates, fmt.Sprintf("An adapter can have %d certificates. Delete one first.", kmipstore.MaxCertificates)))
	for _, c := range all {
		row := clientRow{Name: c.Name, Subject: shorten(c.X509.Subject.String()), SHA256: fmt.Sprintf("%x", sha256.Sum256(c.X509.Raw)),
			Expiry: newExpiry(c.X509.NotAfter, p.s.now()), Delete: p.addFor("delete-client", "", "name", c.Name).about(c.Name)}
		if p.s.now().Before(c.X509.NotBefore) {
			row.Problem = "Not valid yet"
		} else if !row.Expiry.Passed && store.AdapterOf(ctx, kmipstore.NewClient(c.X509)) == "" {
			row.Problem = "Revoked"
		}
		p.Clients = append(p.Clients, row)
	}
	return nil
}

// addObjects adds the objects that the address asks for.
func (p *adapterPage) addObjects() error {
	query, path := p.r.URL.Query(), p.Adapter.URL
	state, cursor := query.Get("state"), query.Get("cursor")
	offset, err := strconv.Atoi(cmp.Or(query.Get("offset"), "0"))
	if p.Destroyed = state == "destroyed"; err != nil || offset < 0 || state != "" && !p.Destroyed {
		return errNoPage
	}
	p.Search = when(!p.Destroyed, query.Get("q")) // a name can begin or end with a space
	p.Filters = []filter{{"Not destroyed", path, !p.Destroyed}, {"Destroyed: " + theme.Count(p.Adapter.Objects.Destroyed), address(path, "state", "destroyed"), p.Destroyed}}
	found, err := p.findObjects(cursor, offset)
	if err != nil {
		return err
	}
	for _, o := range found.Rows {
		row := objectRow{Object: o, UUID: kms.FormatID(o.ID), Label: shorten(o.Name)}
		fields := []string{"name", row.UUID[:confirmedDigits], "object", row.UUID, "label", row.Label, "state", state,
			"active", when(o.State == kmipstore.Active || o.State == kmipstore.PreActive, "yes"), "compromised", when(row.IsCompromised(), "yes")}
		if p.Destroyed {
			row.Restore = p.addFor("restore-object", "", fields...).about(row.UUID)
		}
		row.Delete = p.addFor("delete-object", "", fields...).about(row.UUID)
		p.Objects = append(p.Objects, row)
	}
	p.pager = pager{when(len(found.Rows) > 0, theme.Sentence(words(len(p.Objects), "object"))+" on this page"),
		when(cursor != "" || offset > 0, address(path, "q", p.Search, "state", state)),
		when(found.Next != "", address(path, "q", p.Search, "state", state, "cursor", found.Next))}
	return nil
}

// findObjects returns the objects of one page. The last one that was created, or destroyed, comes
// first.
func (p *adapterPage) findObjects(cursor string, offset int) (found listing.Page[kmipstore.Object], _ error) {
	q := kmipstore.ObjectQuery{Name: p.Search,
		States: []kmipstore.State{kmipstore.PreActive, kmipstore.Active, kmipstore.Deactivated, kmipstore.Compromised}}
	if p.Destroyed {
		q.States = []kmipstore.State{kmipstore.Destroyed, kmipstore.DestroyedCompromised}
	}
	exists, err := readPage(cursor, offset, kmipObjectsPerPage, func(cursor string, limit int) (_ int, _ string, err error) {
		q.Limit = limit
		found, err = p.s.kmip().ObjectPage(p.r.Context(), p.r.caller, p.Adapter.UUID, q, cursor, p.Destroyed)
		return len(found.Rows), found.Next, err
	})
	if !exists {
		found.Rows = nil
	}
	return found, err
}

// adapterURL returns the URL of the page from which a form about an adapter was sent.
func (r *request) adapterURL() string {
	return address(kmipPath+"/"+r.PathValue("id"), "state", r.text("state"))
}

func (s *Server) createAdapter(w http.ResponseWriter, r *request) error {
	if r.text("key") == "" { // the store's error names a field of JSON
		return kms.ErrInvalidField.WithDetail("give the ID or an alias of a root key")
	}
	made, err := s.kmip().CreateAdapter(r.Context(), r.caller, kmipstore.NewAdapter{Name: r.text("name"), Description: r.text("description"), RootKey: r.text("key")})
	return s.finish(w, r, kmipPath+"/"+kms.FormatID(made.ID), err)
}

func (s *Server) deleteAdapter(w http.ResponseWriter, r *request) error {
	err := r.checkConfirmation("nothing was deleted")
	if err == nil {
		err = s.kmip().DeleteAdapter(r.Context(), r.caller, r.PathValue("id"), r.isChecked("force"))
	}
	return s.finish(w, r, kmipPath, err)
}

func (s *Server) addClient(w http.ResponseWriter, r *request) error {
	_, err := s.kmip().AddCertificate(r.Context(), r.caller, r.PathValue("id"), r.text("name"), r.text("pem"))
	return s.finish(w, r, r.adapterURL(), err)
}

func (s *Server) deleteClient(w http.ResponseWriter, r *request) error {
	err := r.checkConfirmation("nothing was deleted")
	if err == nil {
		err = s.kmip().DeleteCertificate(r.Context(), r.caller, r.PathValue("id"), r.text("name"))
	}
	return s.finish(w, r, r.adapterURL(), err)
}

func (s *Server) deleteObject(w http.ResponseWriter, r *request) error {
	object, typed := r.text("object"), r.text("confirm")
	if len(typed) != confirmedDigits || !strings.HasPrefix(object, typed) {
		return kms.ErrInvalidField.WithDetail("this is not the beginning of the object’s ID: nothing was deleted")
	}
	return s.finish(w, r, r.adapterURL(), s.kmip().DeleteObject(r.Context(), r.caller, r.PathValue("id"), object, r.isChecked("force")))
}

func (s *Server) restoreObject(w http.ResponseWriter, r *request) error {
	_, err := s.kmip().RestoreObject(r.Context(), r.caller, r.PathValue("id"), r.text("object"), r.isChecked("activate"))
	return s.finish(w, r, r.adapterURL(), err)
}
