package client

import (
	"slices"
	"time"
)

// Reference names a resource of the key orchestrator. A request needs only the ID.
type Reference struct {
	ID   string `json:"id,omitempty"`
	Name string `json:"name,omitempty"`
}

// Entry is what all resources of the key orchestrator have.
type Entry struct {
	ID          string    `json:"id"`
	Name        string    `json:"name,omitempty"` // a key has a Label instead
	Description string    `json:"description,omitempty"`
	Vault       Reference `json:"vault,omitzero"`
	CreatedAt   time.Time `json:"created_at,omitzero"`
	UpdatedAt   time.Time `json:"updated_at,omitzero"`
	ETag        string    `json:"-"` // the edition, for ChangeOptions; "" in a list
}

func (e *Entry) setETag(etag string) { e.ETag = etag }

// Vault is a group of keystores, templates and keys.
type Vault struct {
	Entry
	DualControl bool `json:"dual_control"`
	Syncing     bool `json:"syncing"`                     // a sync of all keys is running
	SyncedKeys  int  `json:"synced_keys_count,omitempty"` // how many keys that sync has tried so far, with or without success
	Keys        int  `json:"keys_count"`
	Templates   int  `json:"key_templates_count"`
	Keystores   int  `json:"keystores_count"`
	Approvals   int  `json:"approvals_count"`
}

// VaultFields are the fields of a request for a vault.
type VaultFields struct {
	Name        string `json:"name,omitempty"`
	Description string `json:"description,omitempty"`
	DualControl *bool  `json:"dual_control,omitempty"`
}

// Types of keystores, and the variants of KeystoreKMS.
const (
	KeystoreKMS    = "ibm_cloud_kms" // speaks /api/v2
	KeystoreAWS    = "aws_kms"
	KeystorePKCS11 = "pkcs11"

	VariantInternal   = "internal" // this cluster
	VariantHPCS       = "hpcs"
	VariantKeyProtect = "key_protect"
)

// KeystoreConnection says where a keystore is. Each type has its own fields.
type KeystoreConnection struct {
	Type          string `json:"type,omitempty"`        // cannot be changed
	Variant       string `json:"ibm_variant,omitempty"` // cannot be changed
	Endpoint      string `json:"ibm_api_endpoint,omitempty"`
	TokenEndpoint string `json:"ibm_iam_endpoint,omitempty"`
	Instance      string `json:"ibm_instance_id,omitempty"`
	KeyRing       string `json:"ibm_key_ring,omitempty"`
	Region        string `json:"aws_region,omitempty"`
	AWSEndpoint   string `json:"aws_endpoint,omitempty"`
	CA            string `json:"ca_certificate,omitempty"` // PEM
	Module        string `json:"pkcs11_module,omitempty"`
	Token         string `json:"pkcs11_token,omitempty"`
}

// Keystore is a place where applications use the keys of a vault.
type Keystore struct {
	Entry
	KeystoreConnection
	Location string   `json:"location"` // for people
	Groups   []string `json:"groups"`
	Closing  string   `json:"closing,omitempty"` // the mode with which it is being deleted
}

// KeystoreFields are the fields of a request for a keystore. A change of the connection needs the
// credentials too.
type KeystoreFields struct {
	Vault       Reference `json:"vault,omitzero"` // only for a new keystore
	Name        string    `json:"name,omitempty"`
	Description string    `json:"description,omitempty"`
	Groups      []string  `json:"groups,omitempty"`
	KeystoreConnection

	APIKey          string `json:"ibm_api_key,omitempty"`
	AccessKeyID     string `json:"aws_access_key_id,omitempty"`
	SecretAccessKey string `json:"aws_secret_access_key,omitempty"`
	PIN             string `json:"pkcs11_pin,omitempty"`
}

// KeystoreStatus says whether a keystore works.
type KeystoreStatus struct {
	Health  string `json:"health_status"` // ok, not_responding or configuration_error
	Message string `json:"message,omitempty"`
}

// Template says what new keys are like, and to which keystores they go.
type Template struct {
	Entry
	Version      int              `json:"version"`
	State        string           `json:"state"` // archived or unarchived
	NamingScheme string           `json:"naming_scheme,omitempty"`
	Keys         int              `json:"keys_count"`
	Key          TemplateKey      `json:"key"`
	Keystores    []TemplateTarget `json:"keystores"`
}

// TemplateFields are the fields of a request for a template.
type TemplateFields struct {
	Vault        Reference        `json:"vault,omitzero"` // only for a new template
	Name         string           `json:"name,omitempty"`
	Description  string           `json:"description,omitempty"`
	NamingScheme string           `json:"naming_scheme,omitempty"`
	Key          TemplateKey      `json:"key,omitzero"`
	Keystores    []TemplateTarget `json:"keystores,omitempty"`
}

// TemplateKey describes the keys of a template. Periods have the form of ISO 8601, such as P90D.
type TemplateKey struct {
	Algorithm            string  `json:"algorithm,omitempty"` // aes; only for a new template
	Size                 string  `json:"size,omitempty"`      // in bits
	State                string  `json:"state,omitempty"`     // active or pre_activation
	Activation           string  `json:"activation_date,omitempty"`
	Expiration           string  `json:"expiration_date,omitempty"`
	Rotation             *string `json:"rotation_period,omitempty"` // "": never
	DeactivateOnRotation *bool   `json:"deactivate_on_rotation,omitempty"`
}

// TemplateTarget selects the keystores that have a type, and are in a group.
type TemplateTarget struct {
	Type         string `json:"type"`
	Group        string `json:"group"`
	NamingScheme string `json:"naming_scheme,omitempty"`
}

// ManagedKey is a key in a vault, or one version of it.
type ManagedKey struct {
	Entry
	Label          string       `json:"label"`
	Template       Reference    `json:"template"`
	State          string       `json:"state"` // pre_activation, active, deactivated or destroyed
	Size           string       `json:"size"`
	Version        int          `json:"version"`                   // the one in use
	PendingVersion int          `json:"pending_version,omitempty"` // a newer one that has not reached every keystore
	Unaligned      bool         `json:"unaligned"`                 // the template has changed, or selects other keystores now
	Patterns       []KeyPattern `json:"verification_patterns"`
	Activation     string       `json:"activation_date,omitempty"` // a day, such as 2099-12-31
	Expiration     string       `json:"expiration_date,omitempty"`
	Rotation       string       `json:"rotation_period,omitempty"`
	RotatedAt      time.Time    `json:"rotated_at,omitzero"`
	NextRotation   time.Time    `json:"next_rotation_at,omitzero"`
	Copies         []KeyCopy    `json:"status_in_keystores"`
}

// InSync reports whether every keystore has the key as it should be.
func (k ManagedKey) InSync() bool {
	return !slices.ContainsFunc(k.Copies, func(c KeyCopy) bool { return !c.InSync() })
}

// KeyPattern identifies key material without revealing it.
type KeyPattern struct {
	Method string `json:"method"`
	Value  string `json:"value"`
}

// KeyCopy says what one keystore has of a managed key.
type KeyCopy struct {
	Keystore  Reference `json:"keystore"`
	Status    string    `json:"status"`             // active, not_active, not_present, wrong_key or error
	Flag      string    `json:"keystore_sync_flag"` // ok, out_of_sync or error
	Detail    string    `json:"detail,omitempty"`   // a sentence that says what differs
	Pending   bool      `json:"pending"`            // the cluster tries by itself until the copy is in sync
	Version   int       `json:"version,omitempty"`
	Label     string    `json:"label_in_keystore,omitempty"`
	ID        string    `json:"key_id_in_keystore,omitempty"`
	CheckedAt time.Time `json:"checked_at,omitzero"`
}

// InSync reports whether the keystore has the key as it should be.
func (c KeyCopy) InSync() bool { return c.Flag == "ok" }

// ManagedKeyFields are the fields of a request for a managed key.
type ManagedKeyFields struct {
	Vault       Reference  `json:"vault,omitzero"`          // only for a new key, like the next two
	Template    string     `json:"template_name,omitempty"` // its name
	Tags        []LabelTag `json:"label_tags,omitempty"`
	Label       string     `json:"label,omitempty"`
	Description string     `json:"description,omitempty"`
	Rotation    *string    `json:"rotation_period,omitempty"` // "": never
	Activation  string     `json:"activation_date,omitempty"` // not for a new key, like the next one
	Expiration  string     `json:"expiration_date,omitempty"`
}

// LabelTag is the value of a tag in a naming scheme.
type LabelTag struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// Approval is a change that waits for a second user.
type Approval struct {
	Entry
	Action      string    `json:"action"`
	Summary     string    `json:"summary"`
	RequestedBy Reference `json:"requested_by"`
	ExpiresAt   time.Time `json:"expires_at"`
	Mine        bool      `json:"mine"` // the caller has asked for it, and so cannot approve it
}
