package client

import (
	"cmp"
	"context"
	"errors"
	"iter"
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
	return listPage[Registration](ctx, k, o.request(), true)
}

// AllRegistrations returns all registrations that o selects. It ignores o.Offset, and reads o.Limit
// of them with each call. An error ends the sequence. With nodes of earlier releases it uses
// offsets, so it can then miss or repeat registrations while others are changed.
func (k *KMS) AllRegistrations(ctx context.Context, o RegistrationOptions) iter.Seq2[Registration, error] {
	o.Limit, o.Offset = cmp.Or(max(o.Limit, 0), defaultPageSize), 0
	return func(yield func(Registration, error) bool) {
		for cursor, hasCursors, byOffset := firstCursor, true, o; cursor != ""; {
			var page []Registration
			var err error
			if hasCursors {
				page, cursor, hasCursors, err = k.registrationsAt(ctx, o, cursor)
			} else if page, _, err = listPage[Registration](ctx, k, byOffset.request(), false); len(page) < o.Limit {
				cursor = ""
			}
			if byOffset.Offset += len(page); err != nil {
				yield(Registration{}, err)
				return
			}
			for _, r := range page {
				if !yield(r, nil) {
					return
				}
			}
		}
	}
}

// registrationsAt returns the page at a cursor. If the node has no cursors, the first page is
// empty.
func (k *KMS) registrationsAt(ctx context.Context, o RegistrationOptions, cursor string) (page []Registration, next string, hasCursors bool, err error) {
	var answer collection[Registration]
	r := o.request()
	r.query.Set("cursor", cursor)
	switch err = k.call(ctx, r, nil, &answer); {
	case err != nil && !HasReason(err, reasonBadQuery):
	case !answer.Metadata.HasCursors && cursor == firstCursor:
		return nil, cursor, false, nil
	case !answer.Metadata.HasCursors || answer.Metadata.NextCursor == cursor:
		err = errors.New("a node could not continue the list of registrations: try again, with one node while the cluster is upgraded")
	}
	return answer.Resources, answer.Metadata.NextCursor, true, err
}

// CountRegistrations sets the numbers of registrations in keys that a node of an earlier release
// has returned. It reports false if they may be too low, since it counts only 5,000 registrations.
func (k *KMS) CountRegistrations(ctx context.Context, keys []Key) (isComplete bool, err error) {
	o := RegistrationOptions{Limit: 1}
	if _, _, isNew, err := k.registrationsAt(ctx, o, firstCursor); err != nil || isNew {
		return true, err
	}
	o.Limit = maxPageSize
	page, total, err := k.Registrations(ctx, o)
	all, preventing := map[string]int{}, map[string]int{}
	for _, r := range page {
		if all[r.KeyID]++; r.PreventKeyDeletion {
			preventing[r.KeyID]++
		}
	}
	for i, key := range keys {
		keys[i].RegistrationCount, keys[i].PreventingRegistrations = all[key.ID], preventing[key.ID]
	}
	return len(page) >= total, err
}

func (o RegistrationOptions) request() request {
	r := request{method: http.MethodGet, path: "/keys/registrations", query: ListOptions{Limit: o.Limit, Offset: o.Offset}.query()}
	if o.Key != "" {
		r.path = keyPath(o.Key, "registrations")
	}
	if o.CRN != "" {
		r.query.Set("urlEncodedResourceCRNQuery", o.CRN)
	}
	if o.PreventKeyDeletion != nil {
		r.query.Set("preventKeyDeletion", strconv.FormatBool(*o.PreventKeyDeletion))
	}
	return r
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
