package client

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

const migrationPath = "/migration"

// OldKey is a key of an old service with /api/v2.
type OldKey struct {
	ID          string     `json:"id"`
	From        string     `json:"from"` // id of the old service's instance
	Name        string     `json:"name"`
	Description string     `json:"description,omitempty"`
	Aliases     []string   `json:"aliases,omitempty"`
	Tags        []string   `json:"tags,omitempty"`
	State       int        `json:"state"` // KeyActive, KeySuspended or KeyDeactivated
	Extractable bool       `json:"extractable"`
	Payload     []byte     `json:"payload,omitempty"` // of a standard key. A root key gets new material
	Expiration  *time.Time `json:"expirationDate,omitempty"`
	KeyPolicies
	Registrations []OldRegistration `json:"registrations,omitempty"`

	KeyRing string `json:"-"`                // "": DefaultKeyRing
	DryRun  bool   `json:"dryRun,omitempty"` // only check the key. Its key ring may be missing
}

// OldRegistration is a registration of an OldKey.
type OldRegistration struct {
	ResourceCRN string `json:"resourceCrn"`
	RegistrationSettings
}

// CopyKey creates a key of an old service. The caller must be a Manager of the instance.
func (k *KMS) CopyKey(ctx context.Context, c OldKey) error {
	if c.DryRun {
		c.KeyRing = ""
	}
	return k.call(ctx, request{method: http.MethodPost, path: migrationPath + "/keys", header: keyRingHeader(c.KeyRing), effect: nonIdempotent}, c, nil)
}

// BridgeSettings say how the nodes call an old service.
type BridgeSettings struct {
	Endpoint      string `json:"endpoint"`
	TokenEndpoint string `json:"token_endpoint,omitempty"` // "": on the host of Endpoint
	CA            string `json:"ca,omitempty"`             // in PEM; "": that of the nodes' keystores
	APIKey        string `json:"api_key"`                  // of the old service, with the role Reader
}

func bridgePath(instance string) string {
	return migrationPath + "/bridges/" + url.PathEscape(instance)
}

// SwitchBridgeOn lets an old service unwrap its ciphertexts for the root keys that were copied from
// its instance. A node tries the settings first.
func (k *KMS) SwitchBridgeOn(ctx context.Context, instance string, s BridgeSettings) error {
	return k.call(ctx, request{method: http.MethodPut, path: bridgePath(instance), effect: idempotent}, s, nil)
}

// SwitchBridgeOff deletes the settings of a bridge. The data keys that it has remembered stay.
func (k *KMS) SwitchBridgeOff(ctx context.Context, instance string) (done Result, err error) {
	err = k.call(ctx, request{method: http.MethodDelete, path: bridgePath(instance), effect: idempotent}, nil, &done)
	return done, err
}

// SetDataKeyLimit sets how many data keys all bridges together may remember.
func (k *KMS) SetDataKeyLimit(ctx context.Context, limit uint64) error {
	return k.call(ctx, request{method: http.MethodPut, path: migrationPath + "/limit", effect: idempotent}, map[string]uint64{"limit": limit}, nil)
}

// RememberCiphertext has the bridge remember the data key of an old ciphertext. The result is
// unchanged if the ciphertext has opened without the old service before.
func (k *KMS) RememberCiphertext(ctx context.Context, idOrAlias, ciphertext string, aad ...string) (done Result, err error) {
	err = k.call(ctx, request{method: http.MethodPost, path: migrationPath + keyPath(idOrAlias, "remember"), effect: idempotent},
		keyAction{Ciphertext: ciphertext, AAD: aad}, &done)
	return done, err
}

// ProveBridge returns nil if an old ciphertext without aad gives this plaintext through the bridge.
// The cluster does not remember it, and does not count the call.
func (k *KMS) ProveBridge(ctx context.Context, idOrAlias, ciphertext string, plaintext []byte) error {
	return k.call(ctx, request{method: http.MethodPost, path: migrationPath + keyPath(idOrAlias, "prove"), effect: readOnly},
		keyAction{Ciphertext: ciphertext, Plaintext: plaintext}, nil)
}

// MigrationStatus says which bridges are on, and how much the copied root keys have needed them.
type MigrationStatus struct {
	Bridges    []Bridge        `json:"bridges"`
	DataKeys   uint64          `json:"data_keys"`            // that are remembered
	Limit      uint64          `json:"limit"`                // of DataKeys
	RestoredAt time.Time       `json:"restored_at,omitzero"` // when the cluster was last restored
	Keys       []CopiedRootKey `json:"keys"`
	Next       string          `json:"next,omitempty"` // the value of after for the next page of keys
}

// Bridge is a bridge that is on.
type Bridge struct {
	Instance string    `json:"instance"`
	Endpoint string    `json:"endpoint"` // "" if the node cannot use the bridge
	Since    time.Time `json:"since"`    // when it got these settings
}

// CopiedRootKey is a root key of an old service.
type CopiedRootKey struct {
	ID       string    `json:"id"`
	Name     string    `json:"name"`
	State    int       `json:"state"`
	From     string    `json:"from"` // id of the old service's instance
	CopiedAt time.Time `json:"copied_at"`
	DataKeys uint64    `json:"data_keys"`
	// UnderOlderVersions is how many of the data keys need another version than the current one.
	UnderOlderVersions uint64 `json:"under_older_versions"`

	Served CallCount `json:"served"` // calls of programs that the old service has answered
	Listed CallCount `json:"listed"` // the same for RememberCiphertext
	Failed CallCount `json:"failed"` // calls of both kinds that needed it, and got no data key
}

// CallCount counts calls.
type CallCount struct {
	Calls uint64    `json:"calls"`
	Last  time.Time `json:"last,omitzero"`
}

// MigrationStatus returns the status with at most 1,000 keys whose ids are higher than after, which
// may be "".
func (k *KMS) MigrationStatus(ctx context.Context, after string) (s MigrationStatus, err error) {
	r := request{method: http.MethodGet, path: migrationPath}
	if after != "" {
		r.query = url.Values{"after": {after}}
	}
	err = k.call(ctx, r, nil, &s)
	return s, err
}
