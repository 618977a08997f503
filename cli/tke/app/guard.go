package app

import (
	"crypto/rand"
	"crypto/subtle"
	"html"
	"io"
	"net"
	"net/http"
	"strings"

	"tumbler/api/web/theme"
	"tumbler/cli/tke/ceremony"
)

const cookieName = "tumbler-tke"

// newApp returns an application for the address on which it listens. Browsers send a cookie to
// every port of a host, and another user of this machine may serve one of those. So the host has a
// name that nobody else knows. Firefox, Chrome and Edge connect to this machine for every name
// below localhost.
func newApp(c *ceremony.Ceremony, listens net.Addr, workDir string) *app {
	_, port, _ := net.SplitHostPort(listens.String())
	a := &app{Ceremony: c, host: strings.ToLower(rand.Text()[:12]) + ".localhost:" + port, key: rand.Text(), workDir: workDir, ending: make(chan struct{})}
	a.pages = http.NewCrossOriginProtection().Handler(a.routes())
	return a
}

// address returns the address that the user opens first.
func (a *app) address() string { return "http://" + a.host + "/?key=" + a.key }

// ServeHTTP serves the pages to the browser that has opened the printed address, and to nobody
// else.
func (a *app) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	theme.SetHeaders(w.Header())
	w.Header().Set("Cache-Control", "no-store")
	isKey := func(text string) bool { return subtle.ConstantTimeCompare([]byte(text), []byte(a.key)) == 1 }
	cookie, err := r.Cookie(cookieName)
	switch {
	case r.Host != a.host: // a web site may have let its own name point to this machine
		http.Error(w, "Open the address that `tumbler tke app` has printed.", http.StatusMisdirectedRequest)
	case r.Method != http.MethodGet && r.Header.Get("Origin") != "http://"+a.host:
		http.Error(w, "This form is not from a page of this application.", http.StatusForbidden)
	case strings.HasPrefix(r.URL.Path, theme.StaticPath):
		theme.ServeStatic(w, r)
	case r.Method == http.MethodGet && isKey(r.URL.Query().Get("key")):
		http.SetCookie(w, &http.Cookie{Name: cookieName, Value: a.key, Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode})
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		_, _ = io.WriteString(w, forward("/")) // after a redirect the browser would not send the cookie, if a file or another program has opened the address
	case err != nil || !isKey(cookie.Value):
		http.Error(w, "Open the address that `tumbler tke app` has printed. It changes with each start.", http.StatusForbidden)
	default:
		r.Body = http.MaxBytesReader(w, r.Body, maxRequest)
		a.pages.ServeHTTP(w, r)
	}
}

// forward returns a page that opens an address.
func forward(address string) string {
	return `<!doctype html><html lang="en"><title>Trusted Key Entry</title><link rel="icon" href="data:,"><meta http-equiv="refresh" content="0; url=` + html.EscapeString(address) + `"></html>` + "\n"
}
