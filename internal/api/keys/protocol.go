// Package keys serves /api/v2, and the tokens for it. Requests and answers have the format of IBM's
// key management service, so that programs can use IBM's clients. Package kms decides what is
// allowed.
package keys

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"tumbler/ep11"
	"tumbler/internal/service/call"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

const (
	prefix = "/api/v2/"

	// bulkPath is not part of IBM's interface. It is not below keys/, where it would be taken for a
	// key with the alias "bulk".
	bulkPath = prefix + "bulk/keys"

	registrationPath = prefix + "keys/{key}/registrations/{crn}"
)

type server struct {
	kms  *kms.Service
	ep11 *ep11.Service
}

// Protocol returns the protocol for the keys of service, and for the PKCS #11 tokens of tokens.
func Protocol(service *kms.Service, tokens *ep11.Service) *route.Protocol {
	if service == nil { // the endpoints are only listed, but a nil pointer has no embedded methods to bind
		service = new(kms.Service)
	}
	s := &server{service, tokens}
	return &route.Protocol{
		Prefix:       prefix,
		Endpoints:    s.endpoints(),
		Caller:       caller,
		WriteError:   writeError,
		Canonical:    canonical,
		CheckHeaders: checkHeaders,
		BodyLimit:    bodyLimit,
		ExplainBody:  func(err error, into any) error { return cmp.Or(explainBulk(err, into), explainLimits(err, into)) },
		Cost:         func(_ *http.Request, action kms.Action, _ any) int64 { return heavyActions[action] },
	}
}

func (s *server) endpoints() []route.Endpoint {
	const p = prefix
	all := []route.Endpoint{
		route.NewEndpoint("GET", p+"keys", kms.ActionList, route.NoBody, s.listKeys, pageParameters...),
		route.NewEndpoint("HEAD", p+"keys", kms.ActionList, route.NoBody, s.countKeys, listParameters...),
		route.NewEndpoint("POST", p+"keys", kms.ActionCreate, route.RequiredBody, s.createKey),
		route.NewEndpoint("POST", p+"keys_with_policy_overrides", kms.ActionCreateWithPolicies, route.RequiredBody, s.createKeyWithPolicies),
		route.NewEndpoint("POST", bulkPath, kms.ActionBulkCreate, route.RequiredBody, s.bulkCreateKeys),
		route.NewEndpoint("GET", p+"keys/{key}", kms.ActionGet, route.NoBody, s.getKey),
		route.NewEndpoint("PATCH", p+"keys/{key}", kms.ActionSetKeyRing, route.RequiredBody, s.setKeyRing),
		route.NewEndpoint("DELETE", p+"keys/{key}", kms.ActionDelete, route.NoBody, s.deleteKey, "force"),
		route.NewEndpoint("GET", p+"keys/{key}/metadata", kms.ActionMetadata, route.NoBody, s.getMetadata),
		route.NewEndpoint("GET", p+"keys/{key}/versions", kms.ActionVersions, route.NoBody, s.listVersions, "limit", "offset", "totalCount", "allKeyStates"),
		route.NewEndpoint("DELETE", p+"keys/{key}/purge", kms.ActionPurge, route.NoBody, s.purgeKey),
		route.NewEndpoint("POST", p+"keys/{key}/restore", kms.ActionRestore, route.OptionalOrNullBody, s.restoreKey),
		route.NewEndpoint("POST", p+"keys/{key}/actions/wrap", kms.ActionWrap, route.OptionalBody, s.wrap),
		route.NewEndpoint("POST", p+"keys/{key}/actions/unwrap", kms.ActionUnwrap, route.RequiredBody, s.unwrap),
		route.NewEndpoint("POST", p+"keys/{key}/actions/rewrap", kms.ActionRewrap, route.RequiredBody, s.rewrap),
		route.NewEndpoint("POST", p+"keys/{key}/actions/rotate", kms.ActionRotate, route.OptionalOrNullBody, s.rotate),
		route.NewEndpoint("POST", p+"keys/{key}/actions/disable", kms.ActionDisable, route.OptionalOrNullBody, keyAction(s.kms.Disable)),
		route.NewEndpoint("POST", p+"keys/{key}/actions/enable", kms.ActionEnable, route.OptionalOrNullBody, keyAction(s.kms.Enable)),
		route.NewEndpoint("POST", p+"keys/{key}/actions/setMinVersion", kms.ActionSetMinVersion, route.RequiredBody, s.setMinVersion),
		route.NewEndpoint("POST", p+"keys/{key}/actions/setKeyForDeletion", kms.ActionSetForDeletion, route.OptionalOrNullBody, keyAction(s.kms.SetKeyForDeletion)),
		route.NewEndpoint("POST", p+"keys/{key}/actions/unsetKeyForDeletion", kms.ActionUnsetForDeletion, route.OptionalOrNullBody, keyAction(s.kms.UnsetKeyForDeletion)),
		route.NewEndpoint("POST", p+"keys/{key}/actions/sync", kms.ActionSync, route.OptionalOrNullBody, keyAction(s.kms.Sync)),
		route.NewEndpoint("POST", p+"keys/{key}/aliases/{alias}", kms.ActionCreateAlias, route.OptionalOrNullBody, s.createAlias),
		route.NewEndpoint("DELETE", p+"keys/{key}/aliases/{alias}", kms.ActionDeleteAlias, route.NoBody, s.deleteAlias),
		route.NewEndpoint("GET", p+"keys/{key}/policies", kms.ActionGetKeyPolicies, route.NoBody, s.getKeyPolicies, "policy"),
		route.NewEndpoint("PUT", p+"keys/{key}/policies", kms.ActionSetKeyPolicies, route.RequiredBody, s.setKeyPolicies, "policy"),

		route.NewEndpoint("GET", p+"keys/registrations", kms.ActionListAllRegistrations, route.NoBody, s.listRegistrations, registrationParameters...),
		route.NewEndpoint("GET", p+"keys/{key}/registrations", kms.ActionListRegistrations, route.NoBody, s.listRegistrations, registrationParameters...),
		route.NewEndpoint("POST", registrationPath, kms.ActionCreateRegistration, route.OptionalBody, putRegistration(http.StatusCreated, s.kms.CreateRegistration)),
		route.NewEndpoint("PUT", registrationPath, kms.ActionReplaceRegistration, route.RequiredBody, putRegistration(http.StatusOK, s.kms.ReplaceRegistration)),
		route.NewEndpoint("DELETE", registrationPath, kms.ActionDeleteRegistration, route.NoBody, s.deleteRegistration),

		route.NewEndpoint("GET", p+"key_rings", kms.ActionListKeyRings, route.NoBody, s.listKeyRings, "limit", "offset", "totalCount", "cursor"),
		route.NewEndpoint("POST", p+"key_rings/{ring}", kms.ActionCreateKeyRing, route.OptionalOrNullBody, s.createKeyRing),
		route.NewEndpoint("DELETE", p+"key_rings/{ring}", kms.ActionDeleteKeyRing, route.NoBody, s.deleteKeyRing, "force"),
		route.NewEndpoint("GET", p+"key_rings/{ring}/limits", kms.ActionListKeyRings, route.NoBody, s.getKeyRingLimits),
		route.NewEndpoint("PATCH", p+"key_rings/{ring}/limits", kms.ActionSetKeyRingLimits, route.RequiredBody, s.setKeyRingLimits),
		route.NewEndpoint("POST", p+"import_token", kms.ActionCreateImportToken, route.OptionalBody, s.createImportToken),
		route.NewEndpoint("GET", p+"import_token", kms.ActionGetImportToken, route.NoBody, s.getImportToken),
		route.NewEndpoint("GET", p+"instance/policies", kms.ActionGetInstancePolicies, route.NoBody, s.getInstancePolicies, "policy"),
		route.NewEndpoint("PUT", p+"instance/policies", kms.ActionSetInstancePolicies, route.RequiredBody, s.setInstancePolicies, "policy"),
		route.NewEndpoint("GET", p+"instance/transit", kms.ActionGetInstancePolicies, route.NoBody, s.getTransitPolicies),
		route.NewEndpoint("PUT", p+"instance/transit", kms.ActionSetInstancePolicies, route.RequiredBody, s.setTransitPolicies),
		route.NewEndpoint("GET", p+"instance/mechanisms", kms.ActionGetInstancePolicies, route.NoBody, s.getMechanisms),
		route.NewEndpoint("PUT", p+"instance/mechanisms", kms.ActionSetInstancePolicies, route.RequiredBody, s.setMechanisms),
		route.NewEndpoint("GET", p+"instance/mechanisms/check", kms.ActionCheckMechanisms, route.NoBody, s.checkMechanisms, "profile", "add", "remove"),
		route.NewEndpoint("GET", p+"instance/allowed_ip_port", kms.ActionGetInstancePolicies, route.NoBody, s.getAllowedIPPort),
		route.NewEndpoint("GET", "/v2/resource_instances/{instance}", kms.ActionGetInstance, route.NoBody, s.getInstance),

		route.NewEndpoint("GET", p+"pkcs11/tokens", kms.ActionListTokens, route.NoBody, s.listTokens),
		route.NewEndpoint("POST", p+"pkcs11/tokens", kms.ActionCreateToken, route.RequiredBody, s.createToken),
		route.NewEndpoint("GET", p+"pkcs11/tokens/{token}", kms.ActionListObjects, route.NoBody, s.showToken, "limit", "after"),
		route.NewEndpoint("POST", p+"pkcs11/tokens/{token}/unlock", kms.ActionUnlockToken, route.OptionalOrNullBody, s.unlockToken),
		route.NewEndpoint("DELETE", p+"pkcs11/tokens/{token}", kms.ActionDeleteToken, route.NoBody, s.deleteToken, "force"),

		route.NewEndpoint("GET", p+"migration", kms.ActionMigrationStatus, route.NoBody, s.migrationStatus, "after"),
		route.NewEndpoint("POST", p+"migration/keys", kms.ActionCopyKey, route.RequiredBody, s.copyKey),
		route.NewEndpoint("POST", p+"migration/keys/{key}/remember", kms.ActionRememberCiphertext, route.RequiredBody, s.rememberCiphertext),
		route.NewEndpoint("POST", p+"migration/keys/{key}/prove", kms.ActionProveBridge, route.RequiredBody, s.proveBridge),
		route.NewEndpoint("PUT", p+"migration/limit", kms.ActionSetBridge, route.RequiredBody, s.setDataKeyLimit),
		route.NewEndpoint("PUT", p+"migration/bridges/{name}", kms.ActionSetBridge, route.RequiredBody, s.switchBridgeOn),
		route.NewEndpoint("DELETE", p+"migration/bridges/{name}", kms.ActionSetBridge, route.NoBody, deleteByName(s.kms.SwitchBridgeOff)),

		route.NewEndpoint("POST", p+"apikeys", kms.ActionCreateAPIKey, route.RequiredBody, s.createAPIKey),
		route.NewEndpoint("DELETE", p+"apikeys/{id}", kms.ActionDeleteAPIKey, route.NoBody, s.deleteAPIKey),
		route.NewEndpoint("GET", p+"apikeys", kms.ActionListAPIKeys, route.NoBody, s.listAPIKeys, "cursor", "limit", "find", "managers"),
		route.NewEndpoint("DELETE", p+"apikeys/{id}/tokens", kms.ActionRevokeToken, route.NoBody, s.revokeTokens),
		route.NewEndpoint("DELETE", p+"apikeys/{id}/tokens/{token}", kms.ActionRevokeToken, route.NoBody, s.revokeToken),
		route.NewEndpoint("GET", p+"sessions", kms.ActionListSessions, route.NoBody, s.listSessions, "cursor", "limit"),
		route.NewEndpoint("GET", p+"issuers", kms.ActionListIssuers, route.NoBody, s.listIssuers, "cursor", "limit"),
		route.NewEndpoint("POST", p+"issuers", kms.ActionPutIssuer, route.RequiredBody, s.putIssuer),
		route.NewEndpoint("DELETE", p+"issuers/{name}", kms.ActionDeleteIssuer, route.NoBody, deleteByName(s.kms.DeleteIssuer)),
		route.NewEndpoint("GET", p+"sign_in_rules", kms.ActionListRules, route.NoBody, s.listRules, "cursor", "limit"),
		route.NewEndpoint("POST", p+"sign_in_rules", kms.ActionCreateRule, route.RequiredBody, s.createRule),
		route.NewEndpoint("DELETE", p+"sign_in_rules/{name}", kms.ActionDeleteRule, route.NoBody, deleteByName(s.kms.DeleteSignInRule)),
		{Method: "DELETE", Path: TokenPaths()[0], Handler: route.RevokeOwnToken},
	}
	for _, path := range TokenPaths() {
		all = append(all, route.Endpoint{Method: "POST", Path: path, Handler: s.issueToken})
	}
	return all
}

// heavyActions has the changes that read or write many records, with their cost (see
// overload.Cost.Heavy).
var heavyActions = map[kms.Action]int64{
	kms.ActionBulkCreate: 2, kms.ActionCreateAPIKey: 1, kms.ActionDeleteAPIKey: 1, kms.ActionCreateRule: 1, kms.ActionDeleteIssuer: 1,
	kms.ActionDeleteKeyRing: 1, kms.ActionSync: 1, kms.ActionDeleteToken: 1, kms.ActionDeleteKMIPAdapter: 1,
}

func bodyLimit(path string, usual int64) int64 {
	switch {
	case path == bulkPath, path == prefix+"migration/keys": // a copied key can have 100 registrations
		return max(usual, maxBulkBody)
	case slices.Contains(TokenPaths(), path):
		return min(usual, route.MaxTokenBody)
	}
	return usual
}

// canonical turns POST keys/{key}?action=NAME, which older programs send, into
// POST keys/{key}/actions/NAME.
func canonical(r *http.Request) *http.Request {
	if r.Method == http.MethodGet && strings.HasPrefix(r.URL.Path, adaptersPath) {
		return canonicalKMIPList(r)
	}
	if r.Method != http.MethodPost || r.URL.RawQuery == "" {
		return r
	}
	key, isKey := strings.CutPrefix(r.URL.EscapedPath(), prefix+"keys/")
	query, err := url.ParseQuery(r.URL.RawQuery)
	if !isKey || strings.Contains(key, "/") || err != nil || len(query["action"]) != 1 {
		return r
	}
	suffix := "/actions/" + url.PathEscape(query.Get("action"))
	if query.Get("action") == "restore" {
		suffix = "/restore"
	}
	query.Del("action")
	changed, err := url.ParseRequestURI(prefix + "keys/" + key + suffix + "?" + query.Encode())
	if err != nil {
		return r
	}
	r = r.WithContext(r.Context()) // a copy
	r.URL = changed
	return r
}

// caller adds the instance and the key ring that a request names.
func caller(r *http.Request, c kms.Caller) kms.Caller {
	c.Instance = cmp.Or(instanceOfPath(r.PathValue("instance")), r.Header.Get("Bluemix-Instance"))
	c.KeyRing = r.Header.Get("X-Kms-Key-Ring")
	return c
}

// checkHeaders returns an error if a header that caller reads is given twice, or if the key ring is
// given and empty.
func checkHeaders(h http.Header) error {
	if err := route.CheckOnce(h, "Bluemix-Instance", "X-Kms-Key-Ring"); err != nil {
		return err
	}
	if rings := h.Values("X-Kms-Key-Ring"); len(rings) > 0 && rings[0] == "" {
		return kms.ErrBadHeader.WithDetail("the header x-kms-key-ring is empty: give the id of a key ring, or omit the header")
	}
	return nil
}

const errorMediaType = "application/vnd.ibm.kms.error+json"

type errorResource struct {
	Message string   `json:"errorMsg"`
	Reasons []reason `json:"reasons"`
}

type reason struct {
	Code     string `json:"code"`
	Message  string `json:"message"`
	Status   int    `json:"status"`
	MoreInfo string `json:"moreInfo,omitempty"`
}

func writeError(w http.ResponseWriter, _ *http.Request, e call.Rejection, _ error) {
	route.WriteJSON(w, e.Status, newCollection(errorMediaType, errorResource{
		Message: fmt.Sprintf("%s: %s (%s)", http.StatusText(e.Status), e.Message(), e.Code),
		Reasons: []reason{{Code: string(e.Code), Message: e.Message(), Status: e.Status}},
	}))
}
