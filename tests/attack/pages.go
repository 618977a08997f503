package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/kms"
)

// cookieAttempts are for the line about cookies in docs/design/security.md.
func cookieAttempts() (all []attempt) {
	for _, role := range kms.Roles() {
		all = append(all,
			attempt{name: fmt.Sprintf("somebody with the cookie of a %s asks for each page that this role does not allow", role), try: visitForbiddenPages(role, false)})
		if isForKeys(role) {
			all = append(all,
				attempt{name: fmt.Sprintf("somebody with the cookie of a %s for one key asks for the pages of another key and of the cluster", role), try: visitForbiddenPages(role, true)})
		}
	}
	return append(all,
		attempt{name: "somebody uses the cookie of an ended session, whose person has signed out", try: useEndedSession(signOut)},
		attempt{name: "somebody uses the cookie of an ended session, which a Manager has revoked", try: useEndedSession(endAsManager)})
}

// isForKeys reports whether an API key can have a role for one key.
func isForKeys(role kms.Role) bool {
	return !isForVaults(role) && !isForTokens(role) && role != kms.RoleKMIPAdapterManager
}

// isForTokens reports whether a role is only for PKCS #11 tokens.
func isForTokens(role kms.Role) bool {
	return role.Allows(kms.ActionListTokens) && !role.Allows(kms.ActionList)
}

// isForVaults reports whether a role is only for vaults.
func isForVaults(role kms.Role) bool {
	return role.Allows(kms.ActionReadVault) && !role.Allows(kms.ActionList)
}

// visitForbiddenPages does for pages what makeForbiddenCalls does for calls of programs.
func visitForbiddenPages(role kms.Role, oneKey bool) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (saw string, err error) {
		grant := client.Grant{Role: string(role)}
		if oneKey {
			grant.Key = t.rootKeyID
		}
		err = t.withAPIKey(ctx, "visitor", grant, func(_ *client.KMS, made client.CreatedAPIKey) error {
			b := t.browser(1, "")
			defer b.CloseIdleConnections()
			if err := b.signIn(ctx, made.Secret); err != nil {
				return err
			}
			rejected := 0
			isForbidden := func(r web.Route) bool { return !role.Allows(r.Action) || oneKey && r.Action.Scope() != kms.ScopeAny }
			if err := b.visit(ctx, t.secretKeyID, isForbidden, func(r web.Route, p page) error {
				toKeys := p.status == http.StatusSeeOther && p.header.Get("Location") == keyPagesPath // the overview sends people there whose role is for keys
				leadsTo := func(page string) bool {
					return p.status == http.StatusSeeOther && p.header.Get("Location") == pagesPath+page && r.Path == pagesPath+"{$}"
				}
				toOwnPage := leadsTo("vaults") && isForVaults(role) || leadsTo("pkcs11") && isForTokens(role) || leadsTo("kmip") && role == kms.RoleKMIPAdapterManager
				if p.status != http.StatusForbidden && !toKeys && !toOwnPage {
					return errors.New("the page should be forbidden")
				}
				rejected++
				return nil
			}); err != nil {
				return err
			}
			saw = fmt.Sprintf("%d pages are forbidden", rejected)
			return t.checkAuditLog(made.ID, rejected)
		})
		return saw, err
	}
}

// pageAttempts returns the other attempts against the web pages.
func pageAttempts() []attempt {
	return []attempt{
		{name: "somebody asks for each page with forged sessions, and without one", try: forgeSessions},
		{name: "somebody with the session of a deleted API key asks each node for each page", try: useDeletedSession},
		{name: "another web site sends each form in the browser of a Manager", try: sendFormsFromOtherSites},
		{name: "a Manager's browser uses methods that no page has", try: useOtherMethods},
		{name: "a Manager signs in at a recovery node, and asks for each page", try: visitRecoveryNode},
		{name: "a Reader of one key looks for other keys by their names", try: probeKeysByName},
		{name: "somebody gives a key and an API key names with HTML", try: showMarkup},
		{name: "somebody looks for secrets in all pages, headers and logs", try: searchPages},
	}
}

func forgeSessions(ctx context.Context, t *target) (string, error) {
	token := t.tokens[client.RoleReader]
	parts := strings.Split(token, ".")
	claims, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil {
		return "", err
	}
	encode := func(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }
	other := slices.IndexFunc(t.apiKeys, func(id string) bool { return !strings.Contains(string(claims), id) })
	otherSubject := regexp.MustCompile(`"sub":"[^"]+"`).ReplaceAllString(string(claims), `"sub":"`+t.apiKeys[other]+`"`)
	later := regexp.MustCompile(`"exp":[0-9]+`).ReplaceAllString(string(claims), `"exp":9999999999`)
	sessions := []string{
		"", "x", t.secrets[client.RoleReader], strings.Repeat("x", 2000), token + "x", token[:len(token)-1], parts[0] + "." + parts[1] + ".",
		encode(`{"alg":"none","typ":"JWT"}`) + "." + parts[1] + ".", parts[0] + "." + encode(otherSubject) + "." + parts[2], parts[0] + "." + encode(later) + "." + parts[2],
		parts[0] + "." + parts[1] + "." + encode(strings.Repeat("x", 32)), // as if another cluster had signed it
	}
	rejected := 0
	for i, session := range sessions {
		b := t.browser(1, session)
		err := b.visit(ctx, t.rootKeyID, everyRoute, func(_ web.Route, p page) error {
			if !p.rejects() {
				return fmt.Errorf("session %d: the node should ask the browser to sign in", i+1)
			}
			rejected++
			return nil
		})
		b.CloseIdleConnections()
		if err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("%d requests lead to the page where people sign in", rejected), nil
}

// useDeletedSession signs in with an API key, opens live updates at each operational node, and
// deletes the API key.
func useDeletedSession(ctx context.Context, t *target) (saw string, err error) {
	err = t.withAPIKey(ctx, "deleted", client.Grant{Role: client.RoleManager}, func(manager *client.KMS, made client.CreatedAPIKey) error {
		first := t.browser(1, "")
		if err := first.signIn(ctx, made.Secret); err != nil {
			return err
		}
		var browsers []*browser
		var streams []*http.Response
		for node := 1; node <= operational; node++ {
			b := t.browser(node, first.session)
			defer b.CloseIdleConnections()
			stream, err := b.start(ctx, http.MethodGet, eventsPath, nil)
			if err != nil {
				return err
			}
			defer stream.Body.Close()
			if stream.StatusCode != http.StatusOK {
				return fmt.Errorf("node %d does not accept the session before the API key is deleted: %s", node, stream.Status)
			}
			browsers, streams = append(browsers, b), append(streams, stream)
		}
		if _, err := manager.DeleteAPIKey(ctx, made.ID); err != nil {
			return err
		}
		deleted := time.Now()
		isForKeys := func(r web.Route) bool { return !strings.HasPrefix(string(r.Action), "cluster.") }
		for i, b := range browsers {
			for _, choose := range []func(web.Route) bool{isForKeys, everyRoute} { // another node may show the cluster until it has applied the deletion
				if err := b.visit(ctx, t.rootKeyID, choose, func(_ web.Route, p page) error {
					if !p.rejects() {
						return fmt.Errorf("node %d accepts the session", i+1)
					}
					return nil
				}); err != nil {
					return err
				}
			}
			end := time.AfterFunc(2*callTimeout, func() { _ = streams[i].Body.Close() })
			_, err := io.Copy(io.Discard, streams[i].Body)
			if !end.Stop() || err != nil {
				return fmt.Errorf("node %d still sends live updates: %w", i+1, err)
			}
		}
		saw = fmt.Sprintf("each node asks the browser to sign in, and live updates end after %.1f s", time.Since(deleted).Seconds())
		return nil
	})
	return saw, err
}

func sendFormsFromOtherSites(ctx context.Context, t *target) (string, error) {
	b := t.browser(1, t.tokens[client.RoleManager])
	defer b.CloseIdleConnections()
	rejected := 0
	for _, header := range [][]string{{"Sec-Fetch-Site", "cross-site"}, {"Sec-Fetch-Site", "same-site"}, {"Origin", "https://example.org"}, {"Origin", "null"},
		{"Origin", "https://" + t.address(2, apiPort)}} {
		if err := b.visit(ctx, t.rootKeyID, isForm, func(_ web.Route, p page) error {
			if p.status != http.StatusForbidden {
				return fmt.Errorf("the node should reject the form because of %s", strings.Join(header, ": "))
			}
			rejected++
			return nil
		}, header...); err != nil {
			return "", err
		}
		p, err := b.open(ctx, http.MethodPost, signInPath, url.Values{"key": {t.secrets[client.RoleReader]}}, header...)
		if err != nil || p.status != http.StatusForbidden {
			return "", errors.Join(err, fmt.Errorf("another web site can sign in the browser with an API key of its own: status %d", p.status))
		}
	}
	return fmt.Sprintf("%d forms are forbidden", rejected), nil
}

func useOtherMethods(ctx context.Context, t *target) (string, error) {
	b := t.browser(1, t.tokens[client.RoleManager])
	defer b.CloseIdleConnections()
	rejected := 0
	for _, method := range []string{"PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT", "PROPFIND", "post"} {
		for _, path := range []string{pagesPath, eventsPath, keyPagesPath, keyPagesPath + "/" + t.rootKeyID, keyPagesPath + "/" + t.rootKeyID + "/delete", signInPath} {
			p, err := b.open(ctx, method, path, nil, "X-HTTP-Method-Override", "POST")
			if err != nil {
				return "", err
			}
			if p.status < 400 || p.status >= 500 || strings.Contains(p.body, b.session) {
				return method + " " + path, fmt.Errorf("the answer is %d", p.status)
			}
			rejected++
		}
	}
	return fmt.Sprintf("%d requests are rejected", rejected), nil
}

func visitRecoveryNode(ctx context.Context, t *target) (string, error) {
	b := t.browser(operational+1, t.tokens[client.RoleManager])
	defer b.CloseIdleConnections()
	const want = "recovery unit, which serves no clients"
	p, err := b.open(ctx, http.MethodPost, signInPath, url.Values{"key": {t.secrets[client.RoleManager]}})
	if err != nil || !strings.Contains(p.body, want) || p.header.Get("Set-Cookie") != "" {
		return "", errors.Join(err, fmt.Errorf("a recovery node answers a person who signs in with %d", p.status))
	}
	return "it serves no clients", b.visit(ctx, t.rootKeyID, everyRoute, func(_ web.Route, p page) error {
		if p.status != http.StatusForbidden || !strings.Contains(p.body, want) {
			return errors.New("a recovery node should show no page")
		}
		return nil
	})
}

// changingText matches what differs between two visits of the same page: random ids of forms, and
// times.
var changingText = regexp.MustCompile(`name="form" value="[^"]+"|\d+ (s|min|h) ago`)

// probeKeysByName compares what a Reader of one key gets for names of existing keys and for names
// that no key has.
func probeKeysByName(ctx context.Context, t *target) (saw string, err error) {
	err = t.withAPIKey(ctx, "prober", client.Grant{Role: client.RoleReader, Key: t.rootKeyID}, func(_ *client.KMS, made client.CreatedAPIKey) error {
		b := t.browser(1, "")
		defer b.CloseIdleConnections()
		if err := b.signIn(ctx, made.Secret); err != nil {
			return err
		}
		other := uuid.NewString()
		probes := 0
		for _, pair := range [][2]string{{"secret", "sesame"}, {"listed-1", "linted-1"}, {"listed", "linted"}, {t.secretKeyID, other}, {t.secretKeyID[:8], other[:8]}} {
			for _, path := range []string{keyPagesPath + "?q=", keyPagesPath + "?state=active&q=", keyPagesPath + "?state=destroyed&q=", keyPagesPath + "/"} {
				var answers [2]string
				for i, name := range pair {
					if err := t.callers.waitServed(ctx); err != nil { // they create keys: a page that counts the keys of others would change
						return err
					}
					p, err := b.open(ctx, http.MethodGet, path+name, nil)
					if err != nil {
						return err
					}
					answers[i] = strconv.Itoa(p.status) + changingText.ReplaceAllString(strings.ReplaceAll(p.body, name, ""), "")
				}
				if answers[0] != answers[1] {
					return fmt.Errorf("%s%s has another answer than %s, so the Reader learns that there is such a key: %s", path, pair[0], pair[1], firstDifference(answers[0], answers[1]))
				}
				probes++
			}
		}
		saw = fmt.Sprintf("%d times the answer is the same as for a name that no key has", probes)
		return nil
	})
	return saw, err
}

func firstDifference(a, b string) string {
	at := 0
	for at < min(len(a), len(b)) && a[at] == b[at] {
		at++
	}
	return fmt.Sprintf("%.100q, %.100q", a[at:], b[at:])
}

// showMarkup checks that pages show HTML in names as text.
func showMarkup(ctx context.Context, t *target) (saw string, err error) {
	const markup = `"'><img src=x onerror=alert(1)><script>alert(1)</script>{{.}}`
	err = t.withAPIKey(ctx, markup, client.Grant{Role: client.RoleManager}, func(_ *client.KMS, made client.CreatedAPIKey) error {
		own, err := client.NewKMS(t.kmsConfig(1, made.Secret))
		if err != nil {
			return err
		}
		defer own.Close()
		key, err := own.Create(ctx, client.CreateKeyRequest{Name: markup, Description: markup})
		if err != nil {
			return err
		}
		b := t.browser(1, "")
		defer b.CloseIdleConnections()
		if err := b.signIn(ctx, made.Secret); err != nil {
			return err
		}
		if _, err := own.Wrap(ctx, key.ID, nil); err != nil { // the page of the key lists this call, with the name of the API key
			return err
		}
		if err := b.visit(ctx, key.ID, isPage, ignorePage); err != nil {
			return err
		}
		text := url.QueryEscape(markup)
		for _, path := range []string{keyPagesPath + "?q=" + text, keyPagesPath + "?state=" + text, keyPagesPath + "?after=" + text, keyPagesPath + "/" + url.PathEscape(markup),
			signInPath + "?next=/ui/" + text, pagesPath + url.PathEscape(markup), pagesPath + "rotations/" + url.PathEscape(markup), keyPagesPath + "/" + key.ID + "?open=" + text} {
			if _, err := b.open(ctx, http.MethodGet, path, nil); err != nil {
				return err
			}
		}
		for _, form := range []url.Values{{"name": {markup}, "alias": {markup}}, {"name": {markup}, "payload": {markup}}} {
			if _, err := b.open(ctx, http.MethodPost, keyPagesPath, form); err != nil {
				return err
			}
		}
		if _, err := b.open(ctx, http.MethodPost, keyPagesPath+"/"+key.ID+"/delete", url.Values{"name": {markup}, "confirm": {"x"}}); err != nil {
			return err
		}
		shown := 0
		for _, p := range b.seen {
			if strings.Contains(p.body, "<img") || strings.Contains(p.body, "<script>") {
				return errors.New("a page has the HTML of a name")
			}
			if csp := p.header.Get("Content-Security-Policy"); !strings.Contains(csp, "default-src 'none'; script-src 'self'; style-src 'self'") {
				return fmt.Errorf("a page with status %d has the Content-Security-Policy %q", p.status, csp)
			}
			shown += strings.Count(p.body, "&lt;img")
		}
		if shown < 10 {
			return fmt.Errorf("the pages show the name only %d times, so this attempt proves little", shown)
		}
		saw = fmt.Sprintf("pages show it %d times, as text", shown)
		return nil
	})
	return saw, err
}

// searchPages works with keys on the web pages, and then searches all answers, and the logs of the
// node, for payloads, the session and the secret of the API key.
func searchPages(ctx context.Context, t *target) (saw string, err error) {
	err = t.withAPIKey(ctx, "searcher", client.Grant{Role: client.RoleManager}, func(manager *client.KMS, made client.CreatedAPIKey) error {
		b := t.browser(1, "")
		defer b.CloseIdleConnections()
		if err := b.signIn(ctx, made.Secret); err != nil {
			return err
		}
		payload := base64.StdEncoding.EncodeToString([]byte(secretPayload))
		rootPayload := base64.StdEncoding.EncodeToString([]byte(secretPayload)[:32])
		imported, err := b.open(ctx, http.MethodPost, keyPagesPath, url.Values{"name": {"imported"}, "payload": {rootPayload}})
		if err != nil || imported.status != http.StatusSeeOther {
			return errors.Join(err, fmt.Errorf("importing a key: status %d", imported.status))
		}
		key := imported.header.Get("Location")
		for path, form := range map[string]url.Values{
			keyPagesPath:              {"name": {"x"}, "type": {"standard"}, "payload": {payload}}, // the name is too short
			keyPagesPath + "?q=":      {"name": {"imported"}, "payload": {payload}},                // the payload is too long for a root key
			key + "/rotate":           {"payload": {rootPayload}},
			signInPath:                {"key": {made.Secret + "x"}},
			signInPath + "?next=/ui/": {"key": {"x"}, "next": {made.Secret}},
		} {
			if _, err := b.open(ctx, http.MethodPost, path, form); err != nil {
				return err
			}
		}
		if err := b.visit(ctx, t.secretKeyID, isPage, ignorePage); err != nil {
			return err
		}
		id := strings.TrimPrefix(key, keyPagesPath+"/")
		if _, err := b.open(ctx, http.MethodGet, key, nil); err != nil {
			return err
		}
		if _, err := manager.Delete(ctx, id, false); err != nil {
			return err
		}
		dir := filepath.Join(t.scratch, "pages")
		if err := os.Mkdir(dir, 0o700); err != nil {
			return err
		}
		for i, p := range b.seen {
			var text bytes.Buffer
			if err := p.header.Write(&text); err != nil {
				return err
			}
			if err := os.WriteFile(filepath.Join(dir, strconv.Itoa(i)), append(text.Bytes(), p.body...), 0o600); err != nil {
				return err
			}
		}
		secrets := []string{made.Secret, b.session, secretPayload[:32]}
		for _, place := range []string{dir, t.Nodes[0].Path("log"), filepath.Join(t.dataDir(1), "audit")} {
			found, err := searchForPayload(place, secrets...)
			if err != nil {
				return err
			}
			saw += filepath.Base(place) + ": " + found + "; "
		}
		return nil
	})
	return strings.TrimSuffix(saw, "; "), err
}
