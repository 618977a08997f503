package main

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"time"

	"tumbler/api/client"
)

// provider is an OpenID provider that lets everybody in, under any name and with any group.
type provider struct {
	*httptest.Server
	key   *rsa.PrivateKey
	group string
	nonce string // from the last attempt to sign in
}

func startProvider() (*provider, error) {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return nil, err
	}
	p := &provider{key: key}
	p.Server = httptest.NewUnstartedServer(p)
	p.Config.ErrorLog = discardLog
	p.StartTLS()
	return p, nil
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	encode := base64.RawURLEncoding.EncodeToString
	answer := map[string]any{"issuer": p.URL, "authorization_endpoint": p.URL + "/auth", "token_endpoint": p.URL + "/token", "jwks_uri": p.URL + "/keys"}
	switch r.URL.Path {
	case "/keys":
		answer = map[string]any{"keys": []any{map[string]string{"kty": "RSA", "kid": "1", "n": encode(p.key.N.Bytes()), "e": "AQAB"}}}
	case "/token":
		claims, err := json.Marshal(map[string]any{"iss": p.URL, "aud": "tumbler", "sub": "1", "name": "Alice", "nonce": p.nonce, "groups": []string{p.group},
			"exp": time.Now().Add(time.Hour).Unix()})
		text := encode([]byte(`{"alg":"RS256","kid":"1"}`)) + "." + encode(claims)
		hash := sha256.Sum256([]byte(text))
		signature, failed := rsa.SignPKCS1v15(nil, p.key, crypto.SHA256, hash[:])
		if errors.Join(err, failed) != nil {
			http.Error(w, "the token cannot be signed", http.StatusInternalServerError)
			return
		}
		answer = map[string]any{"access_token": "x", "token_type": "Bearer", "id_token": text + "." + encode(signature)}
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(answer) // the node may already have closed the connection
}

// signIn signs in to a node's web pages as Alice in a group.
func (p *provider) signIn(ctx context.Context, b *browser, group string) (page, error) {
	p.group = group
	start, err := b.open(ctx, http.MethodGet, pagesPath+"oidc", nil)
	if err != nil {
		return start, err
	}
	login, err := url.Parse(start.header.Get("Location"))
	cookies := (&http.Response{Header: start.header}).Cookies()
	if err != nil || len(cookies) != 1 {
		return start, errors.Join(err, fmt.Errorf("the node should send the browser to the provider, and answers with status %d", start.status))
	}
	query := login.Query()
	p.nonce = query.Get("nonce")
	end, err := b.open(ctx, http.MethodGet, pagesPath+"oidc/callback?code=x&state="+query.Get("state"), nil, "Cookie", cookies[0].Name+"="+cookies[0].Value)
	for _, cookie := range (&http.Response{Header: end.header}).Cookies() {
		if cookie.Name == sessionCookie {
			b.session = cookie.Value
		}
	}
	return end, err
}

// useProvider configures one node to let the readers of an OpenID provider sign in. Somebody who
// controls the provider gets the roles of this group, and nothing with other groups.
func useProvider(ctx context.Context, t *target) (string, error) {
	keys, err := t.admin.APIKeys(ctx)
	if err != nil {
		return "", err
	}
	reader := slices.IndexFunc(keys.APIKeys, func(k client.APIKey) bool { return k.Name == "flood-"+client.RoleReader })
	if reader < 0 {
		return "", errors.New("there is no API key for the group")
	}
	p, err := startProvider()
	if err != nil {
		return "", err
	}
	defer p.Close()
	ca, secret := filepath.Join(t.scratch, "provider.pem"), filepath.Join(t.scratch, "provider.secret")
	err = errors.Join(os.WriteFile(secret, []byte("x"), 0o600), os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Certificate().Raw}), 0o600))
	if err != nil {
		return "", err
	}
	path := t.Nodes[editedNode-1].Path("node.yaml")
	before, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	change := func(text string) error {
		return t.changeWhileStopped(ctx, editedNode, func() error { return os.WriteFile(path, []byte(text), 0o600) })
	}
	err = change(fmt.Sprintf("%s\noidc: {name: Example, issuer: %q, client_id: tumbler, client_secret_file: %q, ca: %q, groups: {readers: %s}}\n", before, p.URL, secret, ca, keys.APIKeys[reader].ID))
	if err == nil {
		err = p.visit(ctx, t)
	}
	return "it signs in as a Reader, and with no other group", errors.Join(err, change(string(before)))
}

func (p *provider) visit(ctx context.Context, t *target) error {
	b := t.browser(editedNode, "")
	defer b.CloseIdleConnections()
	if end, err := p.signIn(ctx, b, "managers"); err != nil || b.session != "" {
		return errors.Join(err, fmt.Errorf("a group without an API key signs in: status %d", end.status))
	}
	end, err := p.signIn(ctx, b, "readers")
	if err != nil || b.session == "" {
		return errors.Join(err, fmt.Errorf("the group cannot sign in: status %d, %.500s", end.status, end.body))
	}
	list, err := b.open(ctx, http.MethodGet, keyPagesPath, nil)
	if err != nil || list.status != http.StatusOK {
		return errors.Join(err, fmt.Errorf("a Reader cannot see the keys: status %d", list.status))
	}
	create, err := b.open(ctx, http.MethodPost, keyPagesPath, url.Values{"name": {"forged"}})
	if err != nil || create.status != http.StatusForbidden {
		return errors.Join(err, fmt.Errorf("a Reader can create a key: status %d", create.status))
	}
	return nil
}
