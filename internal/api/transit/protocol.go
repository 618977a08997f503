// Package transit serves the transit secrets engine of Vault and OpenBao below /v1, with the keys
// of /api/v2, and as much of their mounts and tokens as their clients need. Package kms decides
// what is allowed.
package transit

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/internal/service/call"
	"tumbler/internal/service/host"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

const (
	vaultPrefix   = "/v1/"
	transitPrefix = vaultPrefix + "transit/"
	mountsPath    = vaultPrefix + "sys/mounts"
	tokenPrefix   = vaultPrefix + "auth/token/"
	methodList    = "LIST"
)

type server struct {
	kms        *kms.Service
	instance   string
	servesKeys func(*http.Request) bool
	inMounts   []route.Endpoint
}

// Protocol returns the protocol for the keys of service. instance is the id of the instance, which
// the requests do not name. servesKeys reports whether this node should get requests for keys.
func Protocol(service *kms.Service, instance string, servesKeys func(*http.Request) bool) *route.Protocol {
	s := &server{kms: service, instance: instance, servesKeys: servesKeys}
	s.inMounts = s.mountEndpoints()
	return &route.Protocol{
		Prefix:       vaultPrefix,
		Endpoints:    append(s.otherEndpoints(), s.inMounts...),
		Caller:       s.caller,
		WriteError:   writeError,
		Canonical:    canonical,
		SetHeaders:   func(h http.Header) { h.Set(client.HeaderInstance, instance) },
		CheckHeaders: checkHeaders,
		NotFound:     notFound,
		BodyLimit:    bodyLimit,
		ReadInput:    readInput,
		Cost:         cost,
	}
}

// Service describes the transit engine to a node.
func Service(n host.Node) host.Service {
	return host.Service{Name: "transit", Protocols: route.Protocols{Protocol(n.KMS, n.Instance, n.ServesKeys)}}
}

// endpoint returns an endpoint that calls run for callers whose role allows action. byBody are the
// actions that it may do instead.
func endpoint[In any](method, path string, action kms.Action, run route.Function[In], byBody ...kms.Action) route.Endpoint {
	e := route.NewEndpoint(method, path, action, route.OptionalOrNullBody, run)
	return route.Endpoint{Method: method, Path: path, Action: action, ActionsByBody: byBody, Handler: withAlias(e.Handler)}
}

// mountEndpoints returns the endpoints that each mount has.
func (s *server) mountEndpoints() []route.Endpoint {
	const p = transitPrefix
	all := []route.Endpoint{
		endpoint("POST", p+"encrypt/{key}", kms.ActionWrap, s.encrypt),
		endpoint("POST", p+"decrypt/{key}", kms.ActionUnwrap, s.decrypt),
		endpoint("POST", p+"rewrap/{key}", kms.ActionRewrap, s.reencrypt),
		endpoint("POST", p+"datakey/{type}/{key}", kms.ActionWrap, s.dataKey),
		endpoint("POST", p+"random/{source}/{option}", kms.ActionKeyRandom, s.random),

		endpoint(methodList, p+"keys", kms.ActionList, s.listKeys),
		endpoint("GET", p+"keys/{key}", kms.ActionVersions, s.readKey),
		endpoint("POST", p+"keys/{key}", kms.ActionCreate, s.createKey),
		endpoint("DELETE", p+"keys/{key}", kms.ActionDelete, s.deleteKey),
		endpoint("POST", p+"keys/{key}/rotate", kms.ActionRotate, s.rotateKey),
		endpoint("POST", p+"keys/{key}/config", kms.ActionMetadata, s.configureKey, kms.ActionSetMinVersion, kms.ActionSetKeyPolicies),
		endpoint("POST", p+"keys/{key}/trim", kms.ActionTrim, s.trimKey),
		endpoint("GET", p+"config/keys", kms.ActionListMounts, s.readMountConfig),
		endpoint("POST", p+"config/keys", kms.ActionTuneMount, s.configureMount),

		endpoint("GET", p+"wrapping_key", kms.ActionGetImportToken, s.wrappingKey),
		endpoint("POST", p+"keys/{key}/import", kms.ActionImport, s.importKey),
		endpoint("POST", p+"keys/{key}/import_version", kms.ActionRotate, s.importVersion),
		endpoint("GET", p+"backup/{key}", kms.ActionExport, s.backUp),
	}
	for _, option := range []string{"", "/{option}"} { // a hash function, a number of bytes, a version, or a name
		all = append(all,
			endpoint("POST", p+"sign/{key}"+option, kms.ActionKeySign, s.sign),
			endpoint("POST", p+"verify/{key}"+option, kms.ActionKeyVerify, s.verify),
			endpoint("POST", p+"hmac/{key}"+option, kms.ActionKeyHMAC, s.hmac),
			endpoint("POST", p+"hash"+option, kms.ActionKeyHash, s.hash),
			endpoint("POST", p+"random"+option, kms.ActionKeyRandom, s.random),
			endpoint("GET", p+"export/public-key/{key}"+option, kms.ActionVersions, s.exportPublicKey),
			endpoint("GET", p+"export/{type}/{key}"+option, kms.ActionExport, s.exportKey),
			endpoint("GET", p+"byok-export/{destination}/{key}"+option, kms.ActionExport, s.exportWrappedKey),
			endpoint("POST", p+"restore"+option, kms.ActionImport, s.restore))
	}
	return all
}

func (s *server) otherEndpoints() []route.Endpoint {
	return []route.Endpoint{
		{Method: "GET", Path: vaultPrefix + "sys/health", Handler: s.health},
		{Method: "HEAD", Path: vaultPrefix + "sys/health", Handler: s.health},
		{Method: "GET", Path: vaultPrefix + "sys/seal-status", Handler: s.sealStatus},
		{Method: "GET", Path: vaultPrefix + "sys/init", Handler: initStatus},
		{Method: "GET", Path: vaultPrefix + "sys/leader", Handler: leaderStatus},
		endpoint("POST", vaultPrefix+"sys/capabilities-self", kms.ActionLookupToken, s.capabilities),

		endpoint("GET", mountsPath, kms.ActionListMounts, s.listMounts),
		endpoint("GET", mountsPath+"/{mount}", kms.ActionListMounts, s.readMount),
		endpoint("POST", mountsPath+"/{mount}", kms.ActionEnableMount, s.enableMount),
		endpoint("DELETE", mountsPath+"/{mount}", kms.ActionDisableMount, s.disableMount),
		endpoint("GET", mountsPath+"/{mount}/tune", kms.ActionListMounts, s.readTuning),
		endpoint("POST", mountsPath+"/{mount}/tune", kms.ActionTuneMount, s.tuneMount),

		{Method: "POST", Path: AppRolePath, Handler: login(s.loginWithAppRole)},
		{Method: "POST", Path: jwtPath, Handler: login(s.loginWithJWT)},
		{Method: "POST", Path: kubernetesPath, Handler: login(s.loginWithKubernetes)},
		{Method: "POST", Path: certificatePath, Handler: login(s.loginWithCertificate)},
		{Method: "POST", Path: tokenPrefix + "revoke-self", Handler: route.RevokeOwnToken},
		endpoint("POST", tokenPrefix+"create", kms.ActionCreateChildToken, s.createToken),
		endpoint("GET", tokenPrefix+"lookup-self", kms.ActionLookupToken, s.lookUpOwnToken),
		endpoint("POST", tokenPrefix+"lookup-self", kms.ActionLookupToken, s.lookUpOwnToken),
		endpoint("GET", tokenPrefix+"lookup", kms.ActionLookupToken, s.lookUpOwnToken),
		endpoint("POST", tokenPrefix+"lookup", kms.ActionLookupToken, s.lookUpToken),
		endpoint("POST", tokenPrefix+"renew-self", kms.ActionRenewToken, s.renewOwnToken),
		endpoint("POST", tokenPrefix+"renew", kms.ActionRenewToken, s.renewToken),
		endpoint("POST", tokenPrefix+"revoke", kms.ActionRevokeHeldToken, s.revokeToken),
	}
}

// caller adds the instance and the mount, and reads Vault's headers for the token and the
// namespace.
func (s *server) caller(r *http.Request, c kms.Caller) kms.Caller {
	c.Instance, c.KeyRing, c.Mount = s.instance, keyRingOfNamespace(r), notesOf(r).mount
	c.Token, c.TakesAPIKey = vaultToken(r, c.Token), true
	return c
}

// checkHeaders refuses Vault's response wrapping: the caller expects that the answer does not have
// its secret in the clear.
func checkHeaders(h http.Header) error {
	if !slices.Contains([]string{"", "0", "0s"}, h.Get("X-Vault-Wrap-Ttl")) {
		return kms.ErrBadHeader.WithDetail("the header x-vault-wrap-ttl asks for response wrapping, which Tumbler does not have")
	}
	return nil
}

func bodyLimit(path string, usual int64) int64 {
	verb, _, _ := strings.Cut(strings.TrimPrefix(path, transitPrefix), "/")
	switch {
	case strings.HasPrefix(path, vaultPrefix+"auth/"):
		return min(usual, route.MaxTokenBody)
	case slices.Contains([]string{"encrypt", "decrypt", "rewrap", "sign", "verify", "hmac", "hash", "restore"}, verb):
		return max(usual, maxBody)
	}
	return usual
}

// cost counts a large batch as one heavy call. So is each call about a key itself: it may generate
// an RSA key, or read all versions. A renewal reads those of all tokens of its API key.
func cost(r *http.Request, action kms.Action, in any) int64 {
	fewItems := 100
	if action == kms.ActionKeySign || action == kms.ActionKeyVerify {
		fewItems = 1 // an item of 13 bytes can take 10 ms
	}
	b, isBatch := in.(interface{ batchSize() int })
	isAboutKey := strings.HasPrefix(r.URL.Path, transitPrefix+"keys") && action != kms.ActionList ||
		slices.Contains([]kms.Action{kms.ActionVersions, kms.ActionExport, kms.ActionImport, kms.ActionGetImportToken}, action)
	if isAboutKey || action == kms.ActionRenewToken || isBatch && b.batchSize() > fewItems {
		return 1
	}
	return 0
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
	WrapInfo      fields   `json:"wrap_info"`
	Warnings      []string `json:"warnings"`
	Auth          fields   `json:"auth"`
	MountType     string   `json:"mount_type"`
	Errors        []string `json:"errors,omitempty"` // of a batch, see keyUse.isStrict
}

// frame returns an answer with data or with auth, and with the warnings that are not "".
func frame(r *http.Request, data, auth fields, warnings ...string) vaultResponse {
	n, kind := notesOf(r), "transit"
	if len(n.ignored) > 0 {
		warnings = append(warnings, fmt.Sprintf("Endpoint ignored these unrecognized parameters: %.100v", slices.Sorted(slices.Values(n.ignored))))
	}
	if len(n.replaced) > 0 {
		warnings = append(warnings, fmt.Sprintf("Endpoint replaced the value of these parameters with the values captured from the endpoint's path: %v",
			slices.Sorted(slices.Values(n.replaced))))
	}
	if len(n.unused) > 0 {
		warnings = append(warnings, fmt.Sprintf("These fields have no effect where they are: %.100v", slices.Sorted(slices.Values(n.unused))))
	}
	if warnings = slices.DeleteFunc(warnings, func(w string) bool { return w == "" }); len(warnings) == 0 {
		warnings = nil
	}
	switch {
	case strings.HasPrefix(r.URL.Path, tokenPrefix):
		kind = "token"
	case strings.HasPrefix(r.URL.Path, vaultPrefix+"sys/"):
		kind = "system"
	case auth != nil:
		kind = ""
	}
	return vaultResponse{RequestID: route.CorrelationID(r), Data: data, Auth: auth, Warnings: warnings, MountType: kind}
}

func answer(r route.Request, data fields, warnings ...string) route.Response {
	return route.Response{Status: http.StatusOK, Body: frame(r.Request, data, nil, warnings...)}
}

func noContent(err error) (route.Response, error) {
	return route.Response{Status: http.StatusNoContent}, err
}

// errorText returns what a client of Vault reads about an error.
func errorText(e call.Rejection, err error) string {
	text := fmt.Sprintf("%s (%s)", e.Message(), e.Code)
	switch {
	case e.Status == http.StatusUnauthorized:
		return fmt.Sprintf("permission denied: %s: send an API key, or a token from auth/approle/login or another login (%s)", e.Problem, e.Code)
	case e.Status == http.StatusForbidden:
		return "permission denied: " + text
	case errors.Is(err, kms.ErrKeyRingRate): // Vault's words for its own quotas
		return "rate limit quota exceeded: " + text
	case errors.Is(err, kms.ErrVersionDisabled): // programs look for Vault's words
		return "ciphertext or signature version is disallowed by policy (too old): " + text
	}
	return text
}

// writeError answers with an error in Vault's format, and with the status that its clients expect.
func writeError(w http.ResponseWriter, r *http.Request, e call.Rejection, err error) {
	if failed, ok := errors.AsType[*failedBatch](err); ok {
		route.WriteJSON(w, http.StatusBadRequest, failed.body)
		return
	}
	messages := []string{errorText(e, err)}
	isMissing := errors.Is(err, kms.ErrKeyNotFound) || errors.Is(err, kms.ErrKeyDeleted)
	isRead := (r.Method == http.MethodGet || r.Method == methodList) &&
		!strings.HasPrefix(r.URL.Path, transitPrefix+"backup/") && !strings.HasPrefix(r.URL.Path, transitPrefix+"byok-export/")
	switch {
	case e.Status == http.StatusUnauthorized:
		e.Status = http.StatusForbidden
	case errors.Is(err, kms.ErrRotationInProgress): // the clients repeat a call only after a status of 500 or more
		e.Status = http.StatusServiceUnavailable
	case isMissing && isRead:
		e.Status, messages = http.StatusNotFound, []string{} // so the clients return no key, and no error
	case isMissing, e.Status == http.StatusConflict, e.Status == http.StatusGone, e.Status == http.StatusUnprocessableEntity:
		e.Status = http.StatusBadRequest
	}
	route.WriteJSON(w, e.Status, fields{"errors": messages})
}
