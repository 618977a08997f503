package transit

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// All mounts have the endpoints of the default one. A mount may have several segments, so it ends
// before the first of these.
var verbs = []string{
	"keys", "encrypt", "decrypt", "rewrap", "datakey", "sign", "verify", "hmac", "hash", "random",
	"export", "byok-export", "backup", "restore", "wrapping_key", "config", "cache-config",
}

// splitMount returns the mount of a path below /v1/, and the same path in the default mount. mount
// is "" for that one, and for a path outside of all mounts.
func splitMount(path string) (mount, inDefault string) {
	segments := strings.SplitN(path, "/", 66) // a mount has at most 128 bytes
	at := 1 + slices.IndexFunc(segments[1:], func(s string) bool { return slices.Contains(verbs, s) })
	isUnclean := func(s string) bool { return s == "" || s == "." || s == ".." }
	if at == 0 || slices.ContainsFunc(segments[:at], isUnclean) || isReserved(segments[0]) {
		return "", path
	}
	if mount = strings.Join(segments[:at], "/"); mount == fsm.DefaultMount {
		return "", path
	}
	return mount, fsm.DefaultMount + path[len(mount):]
}

func isReserved(firstSegment string) bool { return firstSegment == "sys" || firstSegment == "auth" }

// checkMountPath refuses a path at which no request would reach the mount.
func checkMountPath(path string) error {
	for i, segment := range strings.Split(path, "/") {
		if i == 0 && isReserved(segment) || i > 0 && (segment == "tune" || slices.Contains(verbs, segment)) {
			return kms.ErrInvalidField.WithDetail("the path of a mount cannot have %q in this place", segment)
		}
	}
	return nil
}

// notes are what the steps of a request tell each other.
type notes struct {
	mount string // "": the default one
	// The names of its fields that are known, unknown, and replaced by a part of the path.
	given, ignored, replaced []string
	// unused are some of the other fields that change nothing. Vault does not warn of these.
	unused []string
}

func (n *notes) noteUnused(names ...string) {
	for _, name := range names {
		if len(n.unused) < 20 && !slices.Contains(n.unused, name) {
			n.unused = append(n.unused, name)
		}
	}
}

type notesKey struct{}

func notesOf(r *http.Request) *notes { return r.Context().Value(notesKey{}).(*notes) }

// ignore warns about those of the fields that the request has.
func (n *notes) ignore(names ...string) {
	for _, name := range names {
		if slices.Contains(n.given, name) {
			n.ignored = append(n.ignored, name)
		}
	}
}

// canonical returns a request below /v1 with its notes, and with the method and the path of its
// endpoint. Vault takes PUT for POST, and GET ?list=true for LIST.
func canonical(r *http.Request) *http.Request {
	n, u := new(notes), *r.URL
	r = r.WithContext(context.WithValue(r.Context(), notesKey{}, n))
	r.URL = &u
	if r.Method == http.MethodPut {
		r.Method = http.MethodPost
	}
	if r.Method == http.MethodGet || r.Method == methodList {
		query := u.Query()
		if isList, _ := strconv.ParseBool(query.Get("list")); isList {
			r.Method = methodList
		}
		query.Del("list")
		u.RawQuery = query.Encode()
	}
	path := strings.TrimPrefix(normalPath(&u), vaultPrefix)
	if r.Method == methodList || strings.HasPrefix(u.Path, mountsPath) {
		path = strings.TrimSuffix(path, "/")
	}
	n.mount, path = splitMount(path)
	n.mount, _ = url.PathUnescape(n.mount) // normalPath has only valid escapes
	u.RawPath = vaultPrefix + path
	u.Path, _ = url.PathUnescape(u.RawPath)
	if rest, ok := strings.CutPrefix(u.Path, mountsPath+"/"); ok { // the mount becomes one segment
		mount := strings.TrimSuffix(rest, "/tune")
		u.RawPath = mountsPath + "/" + url.PathEscape(mount) + rest[len(mount):]
	}
	return r
}

// normalPath returns the escaped path of u without needless escapes, since Vault routes by the
// decoded path. After the verb, %2F stays escaped, so that a slash in the name of a key
// does not split the name.
func normalPath(u *url.URL) string {
	if u.RawPath == "" { // the usual case
		return u.EscapedPath()
	}
	var segments []string
	isPastMount := false
	for escaped := range strings.SplitSeq(u.EscapedPath(), "/") {
		text, _ := url.PathUnescape(escaped) // EscapedPath has only valid escapes
		parts := []string{text}
		if !isPastMount {
			parts = strings.Split(text, "/")
		}
		for _, part := range parts {
			const first = 2 // index of the segment after /v1/
			isPastMount = isPastMount || len(segments) == first && isReserved(part) ||
				len(segments) > first && slices.Contains(verbs, part)
			segments = append(segments, url.PathEscape(part))
		}
	}
	return strings.Join(segments, "/")
}

// withAlias returns a handler that gives next the alias of the key in place of its name.
func withAlias(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if name := r.PathValue("key"); name != "" {
			alias, ok := kms.TransitAlias(notesOf(r).mount, name)
			if !ok {
				route.StateOf(r).Protocol.Fail(w, r, errBadName)
				return
			}
			r.SetPathValue("key", alias)
			r.SetPathValue("name", name)
		}
		next(w, r)
	}
}

var errBadName = kms.ErrEndpointNotFound.WithDetail("unsupported path: the name of a key has up to 512 letters, digits, _, - and dots, " +
	"and neither of the last two at its ends")

// notFound returns the error for a path below /v1 that Vault has, and a node does not. Where users
// need the advice, it is no 404: Vault's command line hides the text of that.
func notFound(path string) error {
	switch {
	case strings.HasPrefix(path, vaultPrefix+"sys/polic"):
		return kms.ErrInvalidField.WithDetail("Tumbler has roles in place of Vault's policies. For a token that can use only one key, " +
			"run `tumbler kms apikey create --name NAME --role Reader --only-key KEY`")
	case strings.HasPrefix(path, transitPrefix+"keys/") && (strings.HasSuffix(path, "/csr") || strings.HasSuffix(path, "/set-certificate")):
		return kms.ErrInvalidField.WithDetail("a key has no certificate: make the request with the public key and the path sign")
	case path == transitPrefix+"cache-config":
		return kms.ErrInvalidField.WithDetail("a node sizes its cache of keys by itself")
	}
	return kms.ErrEndpointNotFound.WithDetail("unsupported path: Tumbler has only a part of Vault's API. docs/use/transit.md lists all paths")
}
