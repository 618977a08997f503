package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"tumbler/api/client"
	"tumbler/api/web"
)

const (
	pagesPath     = "/ui/"
	signInPath    = pagesPath + "signin"
	eventsPath    = pagesPath + "events"
	keyPagesPath  = pagesPath + "keys"
	sessionCookie = "__Host-tumbler" // has a bearer token
)

// browser asks one node for web pages, with the session of somebody or without one. It does not
// follow redirects.
type browser struct {
	*http.Transport
	host    string
	session string // "": nobody has signed in
	seen    []page // all answers
}

// page is an answer to a browser.
type page struct {
	status int
	header http.Header
	body   string
}

// rejects reports whether the node shows nothing, and sends the browser to the page where people
// sign in.
func (p page) rejects() bool {
	return (p.status == http.StatusUnauthorized || p.status == http.StatusSeeOther && strings.HasPrefix(p.header.Get("Location"), signInPath)) && len(p.body) < 300
}

func (t *target) browser(node int, session string) *browser {
	transport := floodWorker{target: t}.transport()
	transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return floodWorker{target: t}.dial(ctx, node, apiPort)
	}
	return &browser{Transport: transport, host: t.address(node, apiPort), session: session}
}

// open makes a request, and returns the answer. form is nil for a page, and header has further
// header fields.
func (b *browser) open(ctx context.Context, method, path string, form url.Values, header ...string) (page, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	response, err := b.start(ctx, method, path, form, header...)
	if err != nil {
		return page{}, err
	}
	defer response.Body.Close()
	out := page{status: response.StatusCode, header: response.Header}
	if response.Header.Get("Content-Type") != "text/event-stream" { // that would not end
		body, failed := io.ReadAll(response.Body)
		out.body, err = string(body), failed
	}
	b.seen = append(b.seen, out)
	return out, err
}

func (b *browser) start(ctx context.Context, method, path string, form url.Values, header ...string) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, "https://"+b.host+path, strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Accept", "text/html")
	if form != nil {
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	if b.session != "" {
		request.Header.Set("Cookie", sessionCookie+"="+b.session)
	}
	for i := 0; i < len(header); i += 2 {
		request.Header.Set(header[i], header[i+1])
	}
	return b.RoundTrip(request)
}

// signIn exchanges the secret of an API key for a session.
func (b *browser) signIn(ctx context.Context, secret string) error {
	p, err := b.open(ctx, http.MethodPost, signInPath, url.Values{"key": {secret}})
	if err != nil {
		return err
	}
	b.seen = b.seen[:len(b.seen)-1] // this answer must have the session
	cookies := (&http.Response{Header: p.header}).Cookies()
	if p.status != http.StatusSeeOther || len(cookies) != 1 {
		return fmt.Errorf("signing in to the web pages: status %d", p.status)
	}
	b.session = cookies[0].Value
	return nil
}

// withAPIKey creates an API key, and calls do with it. Then it deletes the API key, if do has not
// done that.
func (t *target) withAPIKey(ctx context.Context, name string, grant client.Grant, do func(manager *client.KMS, made client.CreatedAPIKey) error) error {
	manager, err := client.NewKMS(t.kmsConfig(1, t.APIKey))
	if err != nil {
		return err
	}
	defer manager.Close()
	made, err := manager.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: name, Grants: []client.Grant{grant}})
	if err != nil {
		return err
	}
	defer func() { _, _ = manager.DeleteAPIKey(ctx, made.ID) }() // if this fails, target.check finds the API key
	return do(manager, made)
}

// visit calls see with the answer to each page and each form that choose selects. All are for the
// key with the given id.
func (b *browser) visit(ctx context.Context, key string, choose func(web.Route) bool, see func(web.Route, page) error, header ...string) error {
	for i, route := range web.Routes() {
		if i%16 == 0 {
			b.CloseIdleConnections() // a node cuts off a connection with many requests that are not authenticated
		}
		if !choose(route) {
			continue
		}
		path := strings.NewReplacer("{$}", "", "{key}", key, "{id}", key, "{number}", "1", "{order}", strings.Repeat("0", 64)).Replace(route.Path)
		var form url.Values
		if route.Method == http.MethodPost {
			form = url.Values{"name": {"forged"}, "confirm": {"forged"}}
		}
		p, err := b.open(ctx, route.Method, path, form, header...)
		if err == nil {
			err = see(route, p)
		}
		if err != nil {
			return fmt.Errorf("%s %s: status %d: %w", route.Method, path, p.status, err)
		}
	}
	return nil
}

func everyRoute(web.Route) bool { return true }
func isPage(r web.Route) bool   { return r.Method == http.MethodGet }
func isForm(r web.Route) bool   { return r.Method == http.MethodPost }

func ignorePage(web.Route, page) error { return nil }
