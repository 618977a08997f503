package admin

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/api/client"
)

// A pathAlias is a path that an earlier release had, with today's path. Both follow
// client.AdminPrefix, and have the same wildcards.
type pathAlias struct {
	old, successor string
	since          time.Time // when the first release with the successor came out
}

var release010 = time.Date(2026, time.December, 26, 0, 0, 0, 0, time.UTC)

// pathAliases has every path that was replaced. To rename a path, add a row here and one to
// docs/reference/compatibility.md. Never remove a row.
var pathAliases = []pathAlias{
	{"/cluster/snapshot", "/cluster/backup", release010},
	{"/rotation/pace", "/rotation/throttle", release010},
}

// resolveAlias returns a request for an old path as the same request for its successor, and names
// the successor in the answer (RFC 9745, RFC 5829). It runs before everything else, so that the
// role, the limits and the entry in the audit log are those of the successor.
func resolveAlias(w http.ResponseWriter, r *http.Request) *http.Request {
	for _, a := range pathAliases {
		wildcards, ok := matchPath(a.old, r.URL)
		if !ok {
			continue
		}
		r = r.Clone(r.Context())
		r.URL.RawPath = client.AdminPrefix + strings.NewReplacer(wildcards...).Replace(a.successor)
		r.URL.Path, _ = url.PathUnescape(r.URL.RawPath) // the values come from an escaped path
		w.Header().Set("Deprecation", fmt.Sprintf("@%d", a.since.Unix()))
		w.Header().Set("Link", "<"+r.URL.RawPath+`>; rel="successor-version"`)
		break
	}
	return r
}

// matchPath reports whether u has the path of a pattern such as /apikeys/{id}. It returns each
// wildcard, followed by its escaped value.
func matchPath(pattern string, u *url.URL) (wildcards []string, ok bool) {
	want, got := strings.Split(client.AdminPrefix+pattern, "/"), strings.Split(u.EscapedPath(), "/")
	if len(want) != len(got) {
		return nil, false
	}
	for n, segment := range want {
		if strings.HasPrefix(segment, "{") {
			wildcards = append(wildcards, segment, got[n])
		} else if segment != got[n] {
			return nil, false
		}
	}
	return wildcards, true
}

// A removedRoute is an endpoint of an earlier release that was not safe.
type removedRoute struct {
	method, path string
	allow        string // the methods that the path still takes
	reason, way  string
}

const apiKeysReason = "an operator's certificate can no longer create or delete API keys, for safety: " +
	"whoever runs the nodes could give themselves the use of every key"

var removedRoutes = []removedRoute{
	{"POST", "/apikeys", "GET", apiKeysReason, "use POST /api/v2/apikeys, or `tumbler kms apikey create`, with the API key of a Manager. " +
		"Without one, administrators run `tumbler tke apikey-add`"},
	{"DELETE", "/apikeys/{id}", "", apiKeysReason, "use DELETE /api/v2/apikeys/{id}, or `tumbler kms apikey delete`, with the API key of a Manager"},
}

// checkRemoved returns an error that names the way if the request is for a removed route.
func checkRemoved(w http.ResponseWriter, r *http.Request) error {
	for _, route := range removedRoutes {
		if _, ok := matchPath(route.path, r.URL); ok && r.Method == route.method {
			w.Header().Set("Allow", route.allow)
			return &client.Error{Code: client.CodeMethodNotAllowed, Message: route.reason, Hint: route.way}
		}
	}
	return nil
}

// checkFormat0Certificate explains the rejection of a certificate that format 0 accepted. Such a
// certificate gets no role by itself: the owner of the CA decides who is an operator.
func checkFormat0Certificate(uris []*url.URL) error {
	for _, uri := range uris {
		if name, ok := strings.CutPrefix(uri.String(), "tumbler://client/"); ok && validClientName.MatchString(name) {
			return &client.Error{Code: client.CodeForbidden,
				Message: "the client certificate is for a release before 0.1.0, and has no role. For safety, a certificate now names an operator or an auditor",
				Hint: "move client-" + name + ".pem and its key out of the CA's directory, and run `tumbler pki client --name " + name + " --role operator`. " +
					"With your own CA, issue one with the SAN URI tumbler://operator/" + name}
		}
	}
	return nil
}
