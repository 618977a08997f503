package client

import (
	"context"
	"encoding/json"
	"net/http"
	"regexp"
)

const transitPath = "/instance/transit"

// TransitPolicies are the policies of the instance for Vault's transit interface. In a change, a
// nil field stays as it is.
type TransitPolicies struct {
	// Export allows keys that are created exportable, and their export by a Manager.
	Export *bool `json:"export,omitempty"`
	// VaultDefaults gives new keys in transit/ the defaults that they have in all other mounts.
	VaultDefaults *bool `json:"vault_defaults,omitempty"`
}

// TransitPolicies returns the policies for the transit interface. No field is nil.
func (k *KMS) TransitPolicies(ctx context.Context) (p TransitPolicies, err error) {
	err = k.call(ctx, request{method: http.MethodGet, path: transitPath}, nil, &p)
	return p, err
}

// SetTransitPolicies changes policies for the transit interface.
func (k *KMS) SetTransitPolicies(ctx context.Context, p TransitPolicies) error {
	return k.change(ctx, http.MethodPut, transitPath, p)
}

// TransitSettings are the settings that Vault's interface has given a key.
type TransitSettings struct {
	Context         string `json:"context"` // what it does: authenticated | ignored | derives | converges
	Exportable      bool   `json:"exportable"`
	DeletionAllowed bool   `json:"deletionAllowed"`
	RotationSeconds uint32 `json:"rotationSeconds,omitempty"` // auto_rotate_period
	RotationAllowed bool   `json:"rotationAllowed,omitempty"` // the key is imported, and may get generated versions
}

// TransitCall is a request to Vault's interface, as docs/use/transit.md describes it.
type TransitCall struct {
	Method  string
	Path    string // below /v1/, with its segments escaped
	KeyRing string // the namespace; "": none
	Body    any    // becomes JSON; nil: none
}

// Transit makes a call, and decodes the field data of its answer into data, unless that is nil. A
// refusal is a *KMSError.
func (k *KMS) Transit(ctx context.Context, c TransitCall, data any) error {
	r := request{method: c.Method, path: "/v1/" + c.Path, header: http.Header{"X-Vault-Namespace": {c.KeyRing}}, decodeError: decodeTransitError}
	if c.Method != http.MethodGet {
		r.effect = nonIdempotent
	}
	if data == nil {
		return k.callPath(ctx, r, c.Body, nil)
	}
	return k.callPath(ctx, r, c.Body, &struct{ Data any }{data})
}

var codeAtEnd = regexp.MustCompile(`^(?s:(.*)) \(([A-Z_]+)\)$`)

// decodeTransitError returns an error in Vault's format as the key interface would give it.
func decodeTransitError(answer *http.Response, body []byte) error {
	var wire struct{ Errors []string }
	if json.Unmarshal(body, &wire) != nil || wire.Errors == nil {
		return unexpectedResponse(answer, body)
	}
	reason := KMSReason{Code: "KEY_NOT_FOUND_ERR", Message: "there is no such key", Status: answer.StatusCode}
	if len(wire.Errors) > 0 {
		reason.Code, reason.Message = "", wire.Errors[0]
	}
	if parts := codeAtEnd.FindStringSubmatch(reason.Message); parts != nil {
		reason.Message, reason.Code = parts[1], parts[2]
	}
	if reason.Message == "" {
		reason.Message = unexplained(answer, body)
	}
	if reason.Code == "UNAUTHORIZED_ERR" || reason.Code == "TOKEN_EXPIRED_ERR" {
		reason.Status = http.StatusUnauthorized
	}
	return &KMSError{reason.Status, reason.Message, []KMSReason{reason}}
}
