package client

import (
	"context"
	"net/http"
	"net/url"
)

// keyPath returns the path of a key, or of something below it.
func keyPath(idOrAlias string, below ...string) string {
	path := "/keys/" + url.PathEscape(idOrAlias)
	for _, segment := range below {
		path += "/" + url.PathEscape(segment)
	}
	return path
}

// change sends a request that changes something, and ignores the body of the answer.
func (k *KMS) change(ctx context.Context, method, path string, body any) error {
	return k.call(ctx, request{method: method, path: path, effect: nonIdempotent}, body, nil)
}

// Disable puts a key into state 2 (suspended). Nobody can use it until Enable.
func (k *KMS) Disable(ctx context.Context, idOrAlias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "disable"), nil)
}

// Enable makes a disabled key active again.
func (k *KMS) Enable(ctx context.Context, idOrAlias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "enable"), nil)
}

// SetMinVersion switches off all versions of a key with a lower number, and switches on the others.
// A call that needs a version that is off fails with the reason KEY_VERSION_DISABLED_ERR.
func (k *KMS) SetMinVersion(ctx context.Context, idOrAlias string, number uint32) (Key, error) {
	path := keyPath(idOrAlias, "actions", "setMinVersion")
	return k.callForKey(ctx, request{method: http.MethodPost, path: path, effect: nonIdempotent},
		map[string]uint32{"minVersion": number})
}

// SetForDeletion gives the first authorization to delete a key with the policy dualAuthDelete.
// Another user can then delete the key within 7 days.
func (k *KMS) SetForDeletion(ctx context.Context, idOrAlias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "setKeyForDeletion"), nil)
}

// UnsetForDeletion withdraws the authorization of SetForDeletion.
func (k *KMS) UnsetForDeletion(ctx context.Context, idOrAlias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "unsetKeyForDeletion"), nil)
}

// Sync makes the cluster send a notification of the kind key-sync, if the key has registrations.
func (k *KMS) Sync(ctx context.Context, idOrAlias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "sync"), nil)
}

// CreateAlias gives a key another alias. A key has at most 5.
func (k *KMS) CreateAlias(ctx context.Context, idOrAlias, alias string) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "aliases", alias), nil)
}

// DeleteAlias removes an alias from a key. Any key can take the alias afterwards.
func (k *KMS) DeleteAlias(ctx context.Context, idOrAlias, alias string) error {
	return k.change(ctx, http.MethodDelete, keyPath(idOrAlias, "aliases", alias), nil)
}

func forceQuery(force bool) url.Values {
	if !force {
		return nil
	}
	return url.Values{"force": {"true"}}
}

// keyRingHeader returns the header that limits a request to a key ring, or none for "".
func keyRingHeader(ring string) http.Header {
	if ring == "" {
		return nil
	}
	return http.Header{"X-Kms-Key-Ring": {ring}}
}

// ResourceInstance describes the instance, as Terraform reads it.
type ResourceInstance struct {
	GUID       string `json:"guid"`
	CRN        string `json:"crn"`
	Extensions struct {
		Endpoints struct {
			Public  string `json:"public"`
			Private string `json:"private"`
		} `json:"endpoints"`
	} `json:"extensions"`
}

// ResourceInstance returns the CRN and the addresses of the instance.
func (k *KMS) ResourceInstance(ctx context.Context) (instance ResourceInstance, err error) {
	token, err := k.bearerToken(ctx, "")
	if err != nil {
		return instance, err
	}
	err = k.callPath(ctx, request{method: http.MethodGet, path: "/v2/resource_instances/" + url.PathEscape(k.instanceOf(token))}, nil, &instance)
	return instance, err
}
