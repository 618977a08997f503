package web

import (
	"cmp"
	"net/http"
	"strconv"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/kms"
)

const registrationsPerPage = 25

// registrationsPage lists the registrations of all keys. The page of a key changes them.
type registrationsPage struct {
	*formPage
	Search        string
	Registrations []kms.Registration
	pager
}

func (s *Server) showRegistrations(w http.ResponseWriter, r *request) error {
	p := registrationsPage{Search: strings.TrimSpace(r.URL.Query().Get("q"))}
	offset, err := strconv.Atoi(cmp.Or(r.URL.Query().Get("offset"), "0"))
	if err != nil {
		return errNoPage
	}
	// One more than the page shows says whether there is a next page. To count all would read every
	// registered key.
	options := kms.RegistrationOptions{Limit: registrationsPerPage + 1, Offset: offset, Resource: strings.TrimSuffix(p.Search, "*") + "*"}
	found, _, err := s.Service.Registrations(r.Context(), r.caller, "", options)
	if err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "registrations", "Registrations"); err != nil {
		return err
	}
	p.Registrations = found[:min(len(found), registrationsPerPage)]
	p.Headline, p.Text = "Registrations", "A registration says that a root key protects a resource, so that nobody deletes the key by mistake. "+
		"The page of a key adds and removes them."
	p.pager = pager{when(len(found) > 0, theme.Sentence(theme.Words(uint64(len(p.Registrations)), "registration"))+" on this page"),
		when(offset > 0, address(registrationsPath, "q", p.Search)),
		when(len(found) > registrationsPerPage, address(registrationsPath, "q", p.Search, "offset", strconv.Itoa(offset+registrationsPerPage)))}
	return s.show(w, r, "registrations", p)
}
