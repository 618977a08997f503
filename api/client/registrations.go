package client

import (
	"context"
	"net/http"
	"strconv"
	"time"
)

const registrationMIME = "application/vnd.ibm.kms.registration_input+json"

// Registration says that a resource, such as a bucket or a disk, depends on a root key.
type Registration struct {
	KeyID       string `json:"keyId"`
	KeyName     string `json:"keyName,omitempty"`
	ResourceCRN string `json:"resourceCrn"`
	RegistrationSettings
	KeyVersion   *KeyVersion `json:"keyVersion,omitempty"`
	CreatedBy    string      `json:"createdBy,omitempty"`
	CreationDate *time.Time  `json:"creationDate,omitempty"`
}

// RegistrationSettings is the part of a registration that the caller chooses.
type RegistrationSettings struct {
	PreventKeyDeletion bool   `json:"preventKeyDeletion"` // not even force deletes the key
	Description        string `json:"description,omitempty"`
	Metadata           string `json:"registrationMetadata,omitempty"`
}

// RegistrationOptions select registrations. The zero value selects the first 200 of all keys.
type RegistrationOptions struct {
	Key                string // id or alias
	CRN                string // of the resource; a segment may end with *
	PreventKeyDeletion *bool
	Limit, Offset      int
}

// Registrations returns one page of registrations, and how many are on all pages together.
func (k *KMS) Registrations(ctx context.Context, o RegistrationOptions) (page []Registration, total int, err error) {
	r := request{path: "/keys/registrations", query: ListOptions{Limit: o.Limit, Offset: o.Offset}.query()}
	if o.Key != "" {
		r.path = keyPath(o.Key, "registrations")
	}
	if o.CRN != "" {
		r.query.Set("urlEncodedResourceCRNQuery", o.CRN)
	}
	if o.PreventKeyDeletion != nil {
		r.query.Set("preventKeyDeletion", strconv.FormatBool(*o.PreventKeyDeletion))
	}
	return listPage[Registration](ctx, k, r, true)
}

// CreateRegistration registers a resource with a root key. The key can then be deleted only with
// force.
func (k *KMS) CreateRegistration(ctx context.Context, idOrAlias, crn string, s RegistrationSettings) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "registrations", crn), newCollection(registrationMIME, s))
}

// ReplaceRegistration replaces all settings of a registration.
func (k *KMS) ReplaceRegistration(ctx context.Context, idOrAlias, crn string, s RegistrationSettings) error {
	return k.change(ctx, http.MethodPut, keyPath(idOrAlias, "registrations", crn), newCollection(registrationMIME, s))
}

// DeleteRegistration deletes a registration.
func (k *KMS) DeleteRegistration(ctx context.Context, idOrAlias, crn string) error {
	return k.change(ctx, http.MethodDelete, keyPath(idOrAlias, "registrations", crn), nil)
}
