// Package transit serves the transit secrets engine of Vault and OpenBao below /v1, with the keys
// of /api/v2. The name of a key is its alias or its id. Package kms decides what is allowed.
package transit

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"tumbler/api/client"
	"tumbler/api/internal/call"
	"tumbler/api/rest/internal/route"
	"tumbler/kms"
)

const (
	vaultPrefix   = "/v1/"
	transitPrefix = vaultPrefix + "transit/"
	methodList    = "LIST"
	dotInAlias    = "_dot_" // stands in an alias for each dot in the name of a key
)

type server struct {
	kms      *kms.Service
	instance string
}

// Protocol returns the protocol for the keys of service. instance is the id of the instance, which
// the requests do not name.
func Protocol(service *kms.Service, instance string) *route.Protocol {
	s := &server{service, instance}
	return &route.Protocol{
		Prefix:       vaultPrefix,
		Endpoints:    s.endpoints(),
		Caller:       s.caller,
		WriteError:   writeError,
		Canonical:    canonical,
		SetHeaders:   func(h http.Header) { h.Set(client.HeaderInstance, instance) },
		CheckHeaders: checkHeaders,
		NotFound:     notFound,
		BodyLimit:    bodyLimit,
		ExplainBody:  explainItem,
		Cost:         cost,
	}
}

func (s *server) endpoints() []route.Endpoint {
	const p = transitPrefix
	configure := route.NewEndpoint("POST", p+"keys/{key}/config", kms.ActionMetadata, route.OptionalOrNullBody, s.configureKey)
	configure.ActionsByBody = []kms.Action{kms.ActionSetMinVersion}
	all := []route.Endpoint{
		route.NewEndpoint("POST", p+"encrypt/{key}", kms.ActionWrap, route.RequiredBody, s.encrypt),
		route.NewEndpoint("POST", p+"decrypt/{key}", kms.ActionUnwrap, route.RequiredBody, s.decrypt),
		route.NewEndpoint("POST", p+"rewrap/{key}", kms.ActionRewrap, route.RequiredBody, s.reencrypt),
		route.NewEndpoint("POST", p+"datakey/{type}/{key}", kms.ActionWrap, route.OptionalOrNullBody, s.dataKey),

		route.NewEndpoint(methodList, p+"keys", kms.ActionList, route.NoBody, s.listKeys),
		route.NewEndpoint("GET", p+"keys/{key}", kms.ActionVersions, route.NoBody, s.readKey),
		route.NewEndpoint("POST", p+"keys/{key}", kms.ActionCreate, route.OptionalOrNullBody, s.createKey),
		route.NewEndpoint("DELETE", p+"keys/{key}", kms.ActionDelete, route.NoBody, s.deleteKey),
		route.NewEndpoint("POST", p+"keys/{key}/rotate", kms.ActionRotate, route.OptionalOrNullBody, s.rotateKey),
		configure,

		{Method: "POST", Path: AppRolePath, Handler: login(route.RequiredBody, s.loginWithAppRole)},
		{Method: "POST", Path: jwtPath, Handler: login(route.RequiredBody, s.loginWithJWT)},
		{Method: "POST", Path: kubernetesPath, Handler: login(route.RequiredBody, s.loginWithKubernetes)},
		{Method: "POST", Path: certificatePath, Handler: login(route.OptionalOrNullBody, s.loginWithCertificate)},
		{Method: "POST", Path: vaultPrefix + "auth/token/revoke-self", Handler: route.RevokeOwnToken},
		route.NewEndpoint("GET", vaultPrefix+"auth/token/lookup-self", kms.ActionLookupToken, route.NoBody, s.lookupToken),
		route.NewEndpoint("POST", vaultPrefix+"auth/token/renew-self", kms.ActionLookupToken, route.OptionalOrNullBody, s.renewToken),
	}
	for _, option := range []string{"", "/{option}"} { // the hash function, or the number of random bytes
		all = append(all,
			route.NewEndpoint("POST", p+"sign/{key}"+option, kms.ActionKeySign, route.RequiredBody, s.sign),
			route.NewEndpoint("POST", p+"verify/{key}"+option, kms.ActionKeyVerify, route.RequiredBody, s.verify),
			route.NewEndpoint("POST", p+"hmac/{key}"+option, kms.ActionKeyHMAC, route.RequiredBody, s.hmac),
			route.NewEndpoint("POST", p+"random"+option, kms.ActionKeyRandom, route.OptionalOrNullBody, s.random))
	}
	return all
}

// canonical returns a request below /v1 with the method that its endpoint has. Vault takes PUT for
// POST, and GET ?list=true for LIST.
func canonical(r *http.Request) *http.Request {
	r = r.Clone(r.Context())
	if r.Method == http.MethodPut {
		r.Method = http.MethodPost
	}
	if query := r.URL.Query(); r.Method == http.MethodGet && query.Get("list") == "true" {
		query.Del("list")
		r.Method, r.URL.RawQuery = methodList, query.Encode()
	}
	if r.Method == methodList {
		r.URL.Path, r.URL.RawPath = strings.TrimSuffix(r.URL.Path, "/"), ""
	}
	// The names of Ceph's keys have dots, which an alias cannot have.
	r.URL.Path, r.URL.RawPath = strings.ReplaceAll(r.URL.Path, ".", dotInAlias), strings.ReplaceAll(r.URL.RawPath, ".", dotInAlias)
	return r
}

// transitName returns the name of a key for the clients of Vault: its alias, with dots restored.
func transitName(alias string) string { return strings.ReplaceAll(alias, dotInAlias, ".") }

// caller adds the instance, and reads Vault's headers for the token and the namespace.
func (s *server) caller(r *http.Request, c kms.Caller) kms.Caller {
	c.Instance, c.KeyRing = s.instance, keyRingOfNamespace(r)
	c.Token, c.TakesAPIKey = vaultToken(r, c.Token), true
	return c
}

// checkHeaders refuses Vault's response wrapping: the caller expects that the answer does not have
// its secret in the clear.
func checkHeaders(h http.Header) error {
	if h.Get("X-Vault-Wrap-Ttl") != "" {
		return kms.ErrBadHeader.WithDetail("the header x-vault-wrap-ttl asks for response wrapping, which Tumbler does not have")
	}
	return nil
}

func bodyLimit(path string, usual int64) int64 {
	if strings.HasPrefix(path, vaultPrefix+"auth/") {
		return min(usual, route.MaxTokenBody)
	}
	return usual
}

// cost counts a large batch as one heavy call. So is each call about a key itself: it may generate
// an RSA key, or read all versions.
func cost(r *http.Request, action kms.Action, in any) int64 {
	fewItems := 100
	if action == kms.ActionKeySign || action == kms.ActionKeyVerify {
		fewItems = 1 // an item of 13 bytes can take 10 ms
	}
	if b, ok := in.(interface{ batchSize() int }); ok && b.batchSize() > fewItems || strings.HasPrefix(r.URL.Path, transitPrefix+"keys") {
		return 1
	}
	return 0
}

// notFound returns the error for a path below /v1 that Vault has, and a node does not.
func notFound(path string) error {
	problem := "Tumbler has only a part of Vault's API"
	switch {
	case strings.HasPrefix(path, vaultPrefix+"sys/"):
		problem = "there is no /v1/sys: the transit engine is mounted already at transit/, and a node has a port for health checks (listen.health)"
	case strings.HasPrefix(path, transitPrefix+"export/"), strings.HasPrefix(path, transitPrefix+"backup/"):
		problem = "keys cannot be exported: GET transit/keys/NAME returns the public keys of a signing key"
	}
	return kms.ErrEndpointNotFound.WithDetail("%s. docs/use/transit.md lists all paths", problem)
}

// fields is a JSON object in an answer.
type fields = map[string]any

// vaultResponse is the frame of every answer.
type vaultResponse struct {
	RequestID     string   `json:"request_id"`
	LeaseID       string   `json:"lease_id"`
	Renewable     bool     `json:"renewable"`
	LeaseDuration int      `json:"lease_duration"`
	Data          fields   `json:"data"`
	Warnings      []string `json:"warnings"`
	Auth          fields   `json:"auth"`
}

func answer(r route.Request, data fields, warnings ...string) route.Response {
	return route.Response{Status: http.StatusOK, Body: vaultResponse{RequestID: r.Caller.CorrelationID, Data: data, Warnings: warnings}}
}

// writeError answers with an error in Vault's format, and with the status that its clients expect.
func writeError(w http.ResponseWriter, r *http.Request, e call.Rejection, err error) {
	messages := []string{fmt.Sprintf("%s (%s)", e.Message(), e.Code)}
	switch {
	case e.Status == http.StatusUnauthorized:
		e.Status, messages[0] = http.StatusForbidden, fmt.Sprintf("permission denied: %s: send an API key, or a token from auth/approle/login or another login (%s)", e.Problem, e.Code)
	case e.Status == http.StatusForbidden:
		messages[0] = "permission denied: " + messages[0]
	case errors.Is(err, kms.ErrRotationInProgress): // the clients repeat a call only after a status of 500 or more
		e.Status = http.StatusServiceUnavailable
	case errors.Is(err, kms.ErrVersionDisabled): // programs look for Vault's words
		e.Status = http.StatusBadRequest
		messages[0] = "ciphertext or signature version is disallowed by policy (too old): " + messages[0]
	case errors.Is(err, kms.ErrKeyNotFound) && r.Method == http.MethodGet:
		messages = []string{} // so the clients return no key, and no error
	case errors.Is(err, kms.ErrKeyNotFound), e.Status == http.StatusConflict, e.Status == http.StatusGone, e.Status == http.StatusUnprocessableEntity:
		e.Status = http.StatusBadRequest
	}
	route.WriteJSON(w, e.Status, fields{"errors": messages})
}
