package keys

import (
	"context"
	"net/http"
	"net/url"
	"strings"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

const (
	registrationMediaType      = "application/vnd.ibm.kms.registration+json"
	registrationInputMediaType = "application/vnd.ibm.kms.registration_input+json"
)

// registrationParameters are the names that the query for a list of registrations may have.
var registrationParameters = []string{"limit", "offset", "cursor", "totalCount", "preventKeyDeletion", "urlEncodedResourceCRNQuery"}

// registrationFields are what a caller says about a registration.
type registrationFields struct {
	PreventKeyDeletion bool   `json:"preventKeyDeletion"`
	Description        string `json:"description,omitempty"`
	Metadata           string `json:"registrationMetadata,omitempty"`
}

type newRegistration struct {
	registrationFields
	KeyVersionID string `json:"keyVersionId"`
}

type registrationResource struct {
	KeyID       string      `json:"keyId"`
	KeyName     string      `json:"keyName"`
	KeyRingID   string      `json:"keyRingId"`
	ResourceCRN string      `json:"resourceCrn"`
	KeyVersion  *keyVersion `json:"keyVersion"`
	registrationFields
	authors
}

func newRegistrationCollection(registrations ...kms.Registration) collection[registrationResource] {
	resources := make([]registrationResource, len(registrations))
	for i, r := range registrations {
		resources[i] = registrationResource{
			r.KeyID, r.KeyName, r.KeyRing, r.Resource, toKeyVersion(&r.KeyVersion),
			registrationFields{r.PreventKeyDeletion, r.Description, r.Metadata}, authorsOf(r.Created, r.Updated),
		}
	}
	return newCollection(registrationMediaType, resources...)
}

// listRegistrations answers with the registrations of the key in the path, or of all keys if the
// path has none.
func (s *server) listRegistrations(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	q := r.Query
	o := kms.RegistrationOptions{
		Limit: q.Limit(), Offset: q.Offset(), Count: q.Flag("totalCount"), PreventKeyDeletion: q.Boolean("preventKeyDeletion"),
		Resource: q.Values.Get("urlEncodedResourceCRNQuery"), Cursor: parseCursor(q),
	}
	if decoded, err := url.PathUnescape(o.Resource); err == nil && !strings.Contains(o.Resource, ":") { // some callers encode it, and their client does that again
		o.Resource = decoded
	}
	if q.Err != nil {
		return route.Response{}, q.Err
	}
	page, err := s.kms.RegistrationPage(ctx, r.Caller, r.Key(), o)
	body := newRegistrationCollection(page.Registrations...).withTotal(o.Count, page.Total).withCursor(o.Cursor, page.Next)
	return route.Response{Status: http.StatusOK, Body: body}, err
}

// registrationRequest is the body of a request that creates or replaces a registration. It is nil
// if the request has no body.
type registrationRequest = *collectionRequest[newRegistration]

// putRegistration returns the handler that calls put, and answers with this status.
func putRegistration(
	status int, put func(context.Context, kms.Caller, string, kms.NewRegistration) (kms.Registration, error),
) func(context.Context, route.Request, registrationRequest) (route.Response, error) {
	return func(ctx context.Context, r route.Request, in registrationRequest) (_ route.Response, err error) {
		var given newRegistration
		if in != nil {
			if given, err = in.one(registrationInputMediaType); err != nil {
				return route.Response{}, err
			}
		}
		made, err := put(ctx, r.Caller, r.Key(), kms.NewRegistration{
			Resource: r.PathValue("crn"), Description: given.Description, Metadata: given.Metadata, PreventKeyDeletion: given.PreventKeyDeletion,
			Version: given.KeyVersionID,
		})
		return route.Response{Status: status, Body: newRegistrationCollection(made)}, err
	}
}

func (s *server) deleteRegistration(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return noContent(s.kms.DeleteRegistration(ctx, r.Caller, r.Key(), r.PathValue("crn")))
}
