package host

import (
	"net/http"
	"strings"
	"testing"

	"tumbler/internal/service/route"
)

func TestCollidingRoutesAreFound(t *testing.T) {
	at := func(paths ...string) (all []route.Endpoint) {
		for _, path := range paths {
			all = append(all, route.Endpoint{Method: "GET", Path: path})
		}
		return all
	}
	below := func(prefix string, paths ...string) Service {
		return Service{Protocols: route.Protocols{{Prefix: prefix, Endpoints: at(paths...)}}}
	}
	pages := Service{Site: &Site{Takes: func(r *http.Request) bool { return strings.HasPrefix(r.URL.Path, "/ui/") }}}
	for name, c := range map[string]struct {
		added    Service
		collides bool
	}{
		"a new path":                 {Service{Endpoints: at("/v2/notes/{name}")}, false},
		"a longer path":              {Service{Endpoints: at("/v2/keys/{key}/notes")}, false},
		"a new prefix":               {below("/notes/", "/notes/{name}"), false},
		"the same route twice":       {Service{Endpoints: at("/v2/notes", "/v2/notes")}, true},
		"another name of a wildcard": {Service{Endpoints: at("/v2/keys/{id}")}, true},
		"a path that hides a key":    {Service{Endpoints: at("/v2/keys/notes")}, true},
		"all that follows":           {Service{Endpoints: at("/v2/{rest...}")}, true},
		"a path of another protocol": {Service{Endpoints: at("/v1/notes")}, true},
		"a path of a site":           {Service{Endpoints: at("/ui/notes")}, true},
		"a prefix that is taken":     {below("/v1/", "/v1/notes"), true},
		"a prefix that takes routes": {below("/v2/keys/"), true},
		"a path outside the prefix":  {below("/notes/", "/other"), true},
	} {
		err := CheckRoutes([]Service{below("/v2/", "/v2/keys/{key}", "/v2/keys/all"), below("/v1/", "/v1/sign"), pages, c.added})
		if (err != nil) != c.collides {
			t.Errorf("%s: CheckRoutes returns %v", name, err)
		}
	}
}
