package host

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"tumbler/internal/service/route"
)

// Protocols returns the HTTP protocols of some services. The first protocol also gets the Endpoints
// of all services.
func Protocols(services []Service) route.Protocols {
	var all route.Protocols
	var added []route.Endpoint
	for _, s := range services {
		all = append(all, s.Protocols...)
		added = append(added, s.Endpoints...)
	}
	first := *all[0]
	first.Endpoints = slices.Concat(first.Endpoints, added)
	all[0] = &first
	return all
}

// claim is an endpoint with its service and its protocol.
type claim struct {
	route.Endpoint
	service  *Service
	protocol *route.Protocol
}

func (c claim) String() string {
	return fmt.Sprintf("the route %s %s of the service %s", c.Method, c.Path, c.service.Name)
}

// CheckRoutes returns an error if a route is given twice, if one path fits the routes of two
// services, or if another protocol or a site would get the requests for a route.
func CheckRoutes(services []Service) error {
	var protocols route.Protocols
	var claims []claim
	for i, s := range services {
		for _, p := range s.Protocols {
			protocols = append(protocols, p)
			for _, e := range p.Endpoints {
				claims = append(claims, claim{e, &services[i], p})
			}
		}
	}
	for i, s := range services {
		for _, e := range s.Endpoints {
			claims = append(claims, claim{e, &services[i], protocols[0]})
		}
	}
	for i, c := range claims {
		for _, other := range claims[:i] {
			isSame := c.Method == other.Method && c.Path == other.Path
			if isSame || c.service != other.service && overlap(c.Path, other.Path) {
				return fmt.Errorf("%v collides with %v", c, other)
			}
		}
		r := &http.Request{Method: c.Method, URL: &url.URL{Path: c.Path}}
		if p := protocols.Of(r); p != c.protocol {
			return fmt.Errorf("%v collides with the protocol at %s", c, p.Prefix)
		}
		for _, s := range services {
			if s.Site != nil && s.Site.Takes(r) {
				return fmt.Errorf("%v collides with the site of the service %s", c, s.Name)
			}
		}
	}
	return nil
}

// overlap reports whether some path fits two patterns of http.ServeMux. A ServeMux would silently
// prefer the more specific one: keys/notes would hide the key with the alias "notes".
func overlap(a, b string) bool {
	x, y := strings.Split(a, "/")[1:], strings.Split(b, "/")[1:]
	takesRest := func(segment string) bool { return segment == "" || strings.HasSuffix(segment, "...}") }
	for i := range min(len(x), len(y)) {
		if takesRest(x[i]) || takesRest(y[i]) {
			return true
		}
		if x[i] != y[i] && x[i][0] != '{' && y[i][0] != '{' {
			return false
		}
	}
	return len(x) == len(y)
}
