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
	foundRegistrations
}

type foundRegistrations struct {
	Search        string
	Registrations []kms.Registration
	pager
}

// findRegistrations returns the registrations that the address of a page asks for: those of one
// key, or with "" those of all keys.
func (s *Server) findRegistrations(r *request, key string) (found foundRegistrations, _ error) {
	query := r.URL.Query()
	found.Search = strings.TrimSpace(query.Get("q"))
	offset, err := strconv.Atoi(cmp.Or(query.Get("offset"), "0")) // for the bookmarks of earlier releases
	if err != nil {
		return found, errNoPage
	}
	page, err := s.Service.RegistrationPage(r.Context(), r.caller, key, kms.RegistrationOptions{
		Limit: registrationsPerPage, Offset: offset, Resource: strings.TrimSuffix(found.Search, "*") + "*",
		Cursor: when(offset == 0, cmp.Or(query.Get("cursor"), "start")),
	})
	path, count := r.URL.EscapedPath(), len(page.Registrations)
	found.Registrations = page.Registrations
	found.pager = pager{when(count > 0, theme.Sentence(theme.Words(uint64(count), "registration"))+" on this page"),
		when(offset > 0 || query.Has("cursor"), address(path, "q", found.Search)),
		when(page.Next != "", address(path, "q", found.Search, "cursor", page.Next))}
	if offset > 0 && count == registrationsPerPage {
		found.Next = address(path, "q", found.Search, "offset", strconv.Itoa(offset+count))
	}
	return found, err
}

func (s *Server) showRegistrations(w http.ResponseWriter, r *request) (err error) {
	var p registrationsPage
	if p.foundRegistrations, err = s.findRegistrations(r, ""); err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "registrations", "Registrations"); err != nil {
		return err
	}
	p.Headline, p.Text = "Registrations", "A registration says that a root key protects a resource, so that nobody deletes the key by mistake. "+
		"The page of a key adds and removes them."
	return s.show(w, r, "registrations", p)
}
