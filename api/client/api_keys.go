package client

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"time"
)

// Roles of API keys. Each comment names only what the role allows in addition to the roles below
// it.
const (
	RoleManager    = "Manager"    // deletes and restores keys; a Manager of the instance or of a key ring also makes and deletes API keys for it
	RoleWriter     = "Writer"     // creates, imports and rotates keys
	RoleReaderPlus = "ReaderPlus" // reads the payloads of standard keys
	RoleReader     = "Reader"     // lists keys, reads their metadata, wraps and unwraps

	RoleKeyPurge = "KeyPurge" // purges deleted keys and does nothing else. No other role may purge keys

	// The next roles are for a vault, or for all vaults. Each may read the vault, like a Reader. A
	// Manager may do what all three may.
	RoleVaultAdministrator = "VaultAdministrator" // changes the vault, its keystores and its templates
	RoleKeyCreator         = "KeyCreator"         // creates, changes, rotates and deletes managed keys
	RoleKeyDeployer        = "KeyDeployer"        // activates, deactivates, destroys and syncs managed keys

	// The next roles are for a PKCS #11 token, or for all tokens. A Writer may do what the first
	// may, and a Manager what both may.
	RoleKeyOperator      = "KeyOperator"      // calls GREP11, and uses a token without logging in or as its user
	RoleKeystoreOperator = "KeystoreOperator" // creates, unlocks and deletes a token, and logs in as its security officer

	RoleKMIPAdapterManager = "KmipAdapterManager" // manages all KMIP adapters, and so can get all their objects
)

// Roles returns all roles.
func Roles() []string {
	return []string{
		RoleManager, RoleWriter, RoleReaderPlus, RoleReader, RoleKeyPurge, RoleVaultAdministrator, RoleKeyCreator, RoleKeyDeployer,
		RoleKeyOperator, RoleKeystoreOperator, RoleKMIPAdapterManager,
	}
}

// Grant gives an API key a role. The role is for one key if Key is set, for one key ring if KeyRing
// is set, for one vault if Vault is set, for one PKCS #11 token if Token is set, and otherwise for
// the whole instance.
type Grant struct {
	Role    string    `json:"role"`
	KeyRing string    `json:"key_ring,omitempty"`
	Key     string    `json:"key,omitempty"`    // id of the key; in a request also an alias
	Vault   string    `json:"vault,omitempty"`  // id of a vault
	Token   string    `json:"token,omitempty"`  // id of a PKCS #11 token; in a request also its label
	Name    string    `json:"name,omitempty"`   // only in a list of API keys: that of the vault or token, if it still exists
	Expires time.Time `json:"expires,omitzero"` // when the role ends; zero: never
}

// String returns text such as "Reader of key 5d4c… until 2099-12-31T00:00:00Z".
func (g Grant) String() string {
	text := g.Role
	if g.Key != "" {
		text += " of key " + g.Key
	} else if g.KeyRing != "" {
		text += " of key ring " + g.KeyRing
	} else if g.Vault != "" {
		text += " of vault " + cmp.Or(g.Name, g.Vault)
	} else if g.Token != "" {
		text += " of token " + cmp.Or(g.Name, g.Token)
	}
	if !g.Expires.IsZero() {
		text += " until " + g.Expires.UTC().Format(time.RFC3339)
	}
	return text
}

type APIKeys struct {
	APIKeys  []APIKey       `json:"api_keys"`
	Metadata AccessMetadata `json:"metadata,omitzero"` // only in a node's answer to a cursor
}

// APIKey lets a program get bearer tokens for /api/v2.
type APIKey struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	Grants    []Grant   `json:"grants"`
	CreatedAt time.Time `json:"created_at"`
	CreatedBy string    `json:"created_by"`         // id of an API key, name in an operator's certificate, or "order N" for an order of the administrators
	LastUsed  time.Time `json:"last_used,omitzero"` // up to 10 minutes too early; zero: no use is known
}

// CreateAPIKeyRequest describes a new API key.
type CreateAPIKeyRequest struct {
	Name   string  `json:"name"` // 2 to 90 characters
	Grants []Grant `json:"grants"`
}

// CreatedAPIKey is a new API key with its secret. No other answer has the secret, and the cluster
// keeps only a hash.
type CreatedAPIKey struct {
	ID     string `json:"id"`
	Secret string `json:"secret,omitempty"`
}

// APIKeys lists API keys, without their secrets.
func (c *Client) APIKeys(ctx context.Context) (APIKeys, error) {
	return c.FindAPIKeys(ctx, APIKeyQuery{})
}

// APIKeys lists the API keys that the caller manages, without their secrets.
func (k *KMS) APIKeys(ctx context.Context) (all APIKeys, err error) {
	return k.FindAPIKeys(ctx, APIKeyQuery{})
}

// CreateAPIKey creates an API key. The caller needs the role Manager for the whole instance, or for
// the key rings of all roles.
func (k *KMS) CreateAPIKey(ctx context.Context, r CreateAPIKeyRequest) (made CreatedAPIKey, err error) {
	err = k.call(ctx, request{method: http.MethodPost, path: "/apikeys", effect: nonIdempotent}, r, &made)
	return made, err
}

// DeleteAPIKey deletes an API key. Its bearer tokens become invalid at once.
func (k *KMS) DeleteAPIKey(ctx context.Context, id string) (done Result, err error) {
	err = k.call(ctx, request{method: http.MethodDelete, path: "/apikeys/" + url.PathEscape(id), effect: nonIdempotent}, nil, &done)
	return done, err
}
