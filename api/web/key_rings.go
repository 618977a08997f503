package web

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/kms"
)

const keyRingsPerPage = 25

type keyRingsPage struct {
	*formPage
	Search string // the id of the only key ring to show
	Rings  []keyRingRow
	pager
}

type keyRingRow struct {
	Name, URL, Created string
	Limits             []string
	SetLimits          *form
	Delete             *form // nil for the default key ring
}

// findKeyRings returns the key ring with an id, or without an id the page at a cursor.
func (s *Server) findKeyRings(r *request, id, cursor string) (kms.KeyRingPage, error) {
	if id == "" {
		return s.Service.ListKeyRings(r.Context(), r.caller, kms.KeyRingQuery{Limit: keyRingsPerPage, Cursor: cursor})
	}
	ring, err := s.Service.KeyRingStatus(r.Context(), r.caller, id)
	if errors.Is(err, kms.ErrKeyRingNotFound) {
		return kms.KeyRingPage{}, nil
	}
	return kms.KeyRingPage{KeyRings: []kms.KeyRingStatus{ring}, Total: 1}, err
}

func (s *Server) showKeyRings(w http.ResponseWriter, r *request) error {
	p, cursor := keyRingsPage{Search: strings.TrimSpace(r.URL.Query().Get("q"))}, r.URL.Query().Get("after")
	page, err := s.findKeyRings(r, p.Search, cursor)
	if err != nil {
		return err
	}
	if p.formPage, err = s.newFormPage(r, "key-rings", "Key rings"); err != nil {
		return err
	}
	p.Headline = theme.Sentence(theme.Words(uint64(page.Total), "key ring")) + when(p.Search != "", " with this ID")
	p.Text = "A key ring is a group of keys. A role for a key ring applies to all keys in it." + when(p.Side.OnlyKeys, " You see only those for which you have a role.")
	p.pager = pager{First: when(cursor+p.Search != "", keyRingsPath), Next: when(page.Next != "", address(keyRingsPath, "after", page.Next))}
	limit := s.hints(r, kms.ActionListKeyRings).KeyRingLimit
	p.add("create-ring", when(page.Total > limit, fmt.Sprintf("The instance can have %d key rings besides the default one. Delete one first.", limit)))
	var names []string
	for _, ring := range page.KeyRings {
		names = append(names, ring.Name)
	}
	inUse := s.Service.KeyRingsInUse(r.Context(), r.caller, names)
	for _, ring := range page.KeyRings {
		p.addRow(ring, slices.Contains(inUse, ring.Name))
	}
	return s.show(w, r, "key-rings", p)
}

func (p *keyRingsPage) addRow(ring kms.KeyRingStatus, isInUse bool) {
	row, rate, keys := keyRingRow{Name: ring.Name, URL: address(keysPath, "ring", ring.Name)}, "", ""
	if n := ring.Limits.CallsPerSecond; n != 0 {
		rate, row.Limits = fmt.Sprint(n), append(row.Limits, fmt.Sprintf("Calls per second on each node: %d", n))
	}
	if n := ring.Limits.MaxKeys; n != 0 {
		keys, row.Limits = fmt.Sprint(n), append(row.Limits, fmt.Sprintf("Keys: %d of %d", ring.Keys, n))
	}
	if ring.Name != kms.DefaultKeyRing {
		row.Created = theme.Date(ring.Created.At.Time())
		row.Delete = p.add("delete-ring", when(isInUse, "Move or delete its keys first."), "ring", ring.Name).about(ring.Name)
	}
	row.SetLimits = p.add("ring-limits", "", "ring", ring.Name, "rate", rate, "keys", keys).about(ring.Name)
	p.Rings = append(p.Rings, row)
}

// pageWithKeyRing returns the URL of a page that shows the key ring of a form.
func (s *Server) pageWithKeyRing(r *request) string {
	at := slices.Index(s.hints(r, kms.ActionListKeyRings).KeyRings, r.text("ring"))
	return address(keyRingsPath, "q", when(at < 0 || at >= keyRingsPerPage, r.text("ring")))
}

func (s *Server) setKeyRingLimits(w http.ResponseWriter, r *request) error {
	rate, badRate := strconv.Atoi(cmp.Or(r.text("rate"), "0"))
	keys, badKeys := strconv.Atoi(cmp.Or(r.text("keys"), "0"))
	if badRate != nil || badKeys != nil {
		return kms.ErrInvalidField.WithDetail("each limit must be a whole number, or empty for no limit")
	}
	err := s.Service.SetKeyRingLimits(r.Context(), r.caller, r.text("ring"), kms.KeyRingLimitChanges{CallsPerSecond: &rate, MaxKeys: &keys})
	return s.finish(w, r, s.pageWithKeyRing(r), err)
}

// CanImportIntoMoreKeyRings reports whether the Choices of key rings for a keystore are incomplete.
func (f *form) CanImportIntoMoreKeyRings() bool { return f.s.hints(f.r, kms.ActionImport).MoreKeyRings }

func (s *Server) createKeyRing(w http.ResponseWriter, r *request) error {
	err := s.Service.CreateKeyRing(r.Context(), r.caller, r.text("ring"))
	return s.finish(w, r, s.pageWithKeyRing(r), err)
}

func (s *Server) deleteKeyRing(w http.ResponseWriter, r *request) error {
	return s.finish(w, r, keyRingsPath, s.Service.DeleteKeyRing(r.Context(), r.caller, r.text("ring"), r.isChecked("force")))
}
