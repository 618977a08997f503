package web

import (
	"bytes"
	"regexp"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/kms"
)

// side is the side bar.
type side struct {
	Section                    string // such as overview or keys
	HasMasterKey               bool   // then whoever sees a page has signed in
	Keys                       uint64 // 0: there are none, or the caller may not know
	EP11Keys                   uint64 // the keys in PKCS #11 tokens; 0 as for Keys
	KMIPObjects                uint64 // those that are not destroyed
	Node                       client.NodeStatus
	Places                     map[uint32]string // host and location of each node
	OnlyKeys                   bool              // the caller may not see the cluster
	NoKeys, NoVaults, NoTokens bool              // the caller has no role for any of them
	NoKMIP                     bool              // the caller has no role for KMIP adapters
	Viewer                     *viewer           // nil: the page is for everybody
}

func newSide(section string, o client.Overview) side {
	places := map[uint32]string{}
	for _, u := range o.Units {
		places[u.Number] = theme.Place(u)
	}
	return side{Section: section, Places: places, HasMasterKey: o.Cluster.Initialized, Keys: o.Keys, EP11Keys: o.Cluster.Blobs.EP11, KMIPObjects: o.KMIPObjects, Node: o.Node}
}

// viewer is whoever has signed in.
type viewer struct {
	Name  string // of the person, or else of the API key
	Roles string

	ManagesAccess, ReadsAudit bool
}

// viewerOf returns the caller of a request that is authorized.
func (s *Server) viewerOf(r *request) *viewer {
	return &viewer{Name: r.entry.Name, Roles: r.entry.Role,
		ManagesAccess: s.missingRole(r, kms.ActionListAPIKeys, "") == "",
		ReadsAudit:    s.SearchAudit != nil && s.missingRole(r, kms.ActionReadAudit, "") == ""}
}

// viewerMark is in the overview in place of the template "viewer", so that all people can share one
// rendering. No text of a user can look like it, since templates escape <.
const viewerMark = `<template id="viewer"></template>`

// kmipLink matches the link in the side bar of the overview that only some people can follow.
var kmipLink = regexp.MustCompile(`<a href="` + kmipPath + `">.*?</a>`)

// personalizer returns a function that puts the caller into the HTML of the overview, or into one
// of its events.
func (s *Server) personalizer(r *request) (func(overview []byte) []byte, error) {
	html, err := s.render("viewer", side{Section: "overview", Viewer: s.viewerOf(r)})
	html = bytes.ReplaceAll(html, []byte("\n"), []byte(" ")) // a line end would break the event
	noKMIP := s.missingRole(r, kms.ActionReadKMIP, "") != ""
	return func(overview []byte) []byte {
		if noKMIP {
			overview = kmipLink.ReplaceAll(overview, nil)
		}
		return bytes.Replace(overview, []byte(viewerMark), html, 1)
	}, err
}
