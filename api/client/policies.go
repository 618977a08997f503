package client

import (
	"cmp"
	"context"
	"net/http"
	"time"
)

const policyMIME = "application/vnd.ibm.kms.policy+json"

// KeyPolicies are the policies of a key. nil means that a policy is not set, or in a request that
// it does not change.
type KeyPolicies struct {
	Rotation       *RotationPolicy `json:"rotation,omitempty"`
	DualAuthDelete *DualAuthPolicy `json:"dualAuthDelete,omitempty"`
}

// RotationPolicy makes the cluster rotate a root key that it has generated.
type RotationPolicy struct {
	Enabled bool       `json:"enabled"`
	Months  int        `json:"interval_month,omitempty"`   // 1 to 12
	Next    *time.Time `json:"nextRotationDate,omitempty"` // only in a Key
}

// DualAuthPolicy makes the deletion of a key need two users. Once it is enabled for a key, it stays
// enabled.
type DualAuthPolicy struct {
	Enabled bool `json:"enabled"`

	// Only a Key has these fields. They describe the first authorization.
	SetForDeletion bool       `json:"keySetForDeletion,omitempty"`
	Expiration     *time.Time `json:"authExpiration,omitempty"`
	AuthorizedBy   string     `json:"authorizedBy,omitempty"`
}

// KeyPolicies returns the policies of a key.
func (k *KMS) KeyPolicies(ctx context.Context, idOrAlias string) (all KeyPolicies, err error) {
	var answer collection[KeyPolicies] // one resource for each policy
	err = k.call(ctx, request{method: http.MethodGet, path: keyPath(idOrAlias, "policies")}, nil, &answer)
	for _, p := range answer.Resources {
		all = KeyPolicies{cmp.Or(p.Rotation, all.Rotation), cmp.Or(p.DualAuthDelete, all.DualAuthDelete)}
	}
	return all, err
}

// SetKeyPolicies sets those policies of a key that are not nil.
func (k *KMS) SetKeyPolicies(ctx context.Context, idOrAlias string, p KeyPolicies) error {
	type resource struct {
		Type string `json:"type"`
		KeyPolicies
	}
	var resources []resource
	for _, one := range []KeyPolicies{{Rotation: p.Rotation}, {DualAuthDelete: p.DualAuthDelete}} {
		if one != (KeyPolicies{}) {
			resources = append(resources, resource{policyMIME, one})
		}
	}
	return k.change(ctx, http.MethodPut, keyPath(idOrAlias, "policies"), newCollection(policyMIME, resources...))
}

// Types of the policies of an instance.
const (
	PolicyRotation       = "rotation"       // new keys inherit it
	PolicyDualAuthDelete = "dualAuthDelete" // new keys inherit it
	PolicyAccess         = "keyCreateImportAccess"
	PolicyAllowedIP      = "allowedIP"
	PolicyAllowedNetwork = "allowedNetwork"
	PolicyMetrics        = "metrics"
)

// InstancePolicy is one policy of the instance.
type InstancePolicy struct {
	Type        string     `json:"policy_type"`
	Data        PolicyData `json:"policy_data"`
	UpdatedBy   string     `json:"updatedBy,omitempty"`
	LastUpdated *time.Time `json:"lastUpdated,omitempty"`
}

// PolicyData says what a policy of the instance does.
type PolicyData struct {
	Enabled    bool             `json:"enabled"`
	Attributes PolicyAttributes `json:"attributes,omitzero"`
}

// PolicyAttributes has the attributes of all types of policies. A policy uses only its own.
type PolicyAttributes struct {
	Months         int      `json:"interval_month,omitempty"`  // 1 to 12
	AllowedIP      []string `json:"allowed_ip,omitempty"`      // CIDRs
	AllowedNetwork string   `json:"allowed_network,omitempty"` // private-only or public-and-private

	// In a request nil means true, and for EnforceToken false.
	CreateRootKey     *bool `json:"create_root_key,omitempty"`
	CreateStandardKey *bool `json:"create_standard_key,omitempty"`
	ImportRootKey     *bool `json:"import_root_key,omitempty"`
	ImportStandardKey *bool `json:"import_standard_key,omitempty"`
	EnforceToken      *bool `json:"enforce_token,omitempty"`
}

// InstancePolicies returns those policies of the instance that were ever set.
func (k *KMS) InstancePolicies(ctx context.Context) ([]InstancePolicy, error) {
	policies, _, err := listPage[InstancePolicy](ctx, k, request{path: "/instance/policies"}, false)
	return policies, err
}

// SetInstancePolicies sets these policies of the instance, either all or none. The others do not
// change.
func (k *KMS) SetInstancePolicies(ctx context.Context, policies ...InstancePolicy) error {
	return k.change(ctx, http.MethodPut, "/instance/policies", newCollection(policyMIME, policies...))
}

// AllowedIPPort returns the port on which the policy allowedIP holds, or 0 if that policy is not
// enabled.
func (k *KMS) AllowedIPPort(ctx context.Context) (int, error) {
	ports, _, err := listPage[struct {
		Port int `json:"private_endpoint_port"`
	}](ctx, k, request{path: "/instance/allowed_ip_port"}, false)
	if err != nil || len(ports) == 0 {
		return 0, err
	}
	return ports[0].Port, nil
}
