package web

import (
	"fmt"
	"net/http"
	"slices"

	"tumbler/api/web/theme"
	"tumbler/kms"
)

type keyRingsPage struct {
	*formPage
	Rings []keyRingRow
}

type keyRingRow struct {
	Name, URL, Created string
	Delete             *form // nil for the default key ring
}

func (s *Server) showKeyRings(w http.ResponseWriter, r *request) error {
	rings, err := s.Service.KeyRings(r.Context(), r.caller)
	if err != nil {
		return err
	}
	var p keyRingsPage
	if p.formPage, err = s.newFormPage(r, "key-rings", "Key rings"); err != nil {
		return err
	}
	p.Headline = theme.Sentence(theme.Words(uint64(len(rings)), "key ring"))
	p.Text = "A key ring is a group of keys. A role for a key ring applies to all keys in it." + when(p.Side.OnlyKeys, " You see only those for which you have a role.")
	p.add("create-ring", when(len(rings) > kms.MaxKeyRings, fmt.Sprintf("The instance can have %d key rings besides the default one. Delete one first.", kms.MaxKeyRings)))
	inUse := s.hints(r, kms.ActionDeleteKeyRing).KeyRingsInUse
	for _, ring := range rings {
		row := keyRingRow{Name: ring.Name, URL: address(keysPath, "ring", ring.Name)}
		if ring.Name != kms.DefaultKeyRing {
			row.Created = theme.Date(ring.Created.At.Time())
			row.Delete = p.add("delete-ring", when(slices.Contains(inUse, ring.Name), "Move or delete its keys first."), "ring", ring.Name).about(ring.Name)
		}
		p.Rings = append(p.Rings, row)
	}
	return s.show(w, r, "key-rings", p)
}

func (s *Server) createKeyRing(w http.ResponseWriter, r *request) error {
	return s.finish(w, r, keyRingsPath, s.Service.CreateKeyRing(r.Context(), r.caller, r.text("ring")))
}

func (s *Server) deleteKeyRing(w http.ResponseWriter, r *request) error {
	return s.finish(w, r, keyRingsPath, s.Service.DeleteKeyRing(r.Context(), r.caller, r.text("ring"), r.isChecked("force")))
}
