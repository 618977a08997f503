package rest

import (
	"cmp"
	"context"
	"net/http"
	"strconv"
	"time"

	"tumbler/kms"
	"tumbler/strictjson"
)

// emptyRequest is the type In of endpoints that take no body.
type emptyRequest struct{}

func (s *Server) createKey(ctx context.Context, r request, in createKeyRequest) (response, error) {
	return s.create(ctx, r, in, nil)
}

func (s *Server) createKeyWithPolicies(ctx context.Context, r request, in createKeyRequest) (response, error) {
	return s.create(ctx, r, in, &kms.KeyPolicyChanges{})
}

// create creates or imports a key. overrides is as for newKey.toNewKey.
func (s *Server) create(ctx context.Context, r request, in createKeyRequest, overrides *kms.KeyPolicyChanges) (response, error) {
	given, err := in.one(keyMediaType)
	if err != nil {
		return response{}, err
	}
	want, err := given.toNewKey(overrides)
	if err != nil {
		return response{}, err
	}
	made, err := s.kms.Create(ctx, r.caller, want)
	if r.prefers("minimal") {
		made.Payload = nil
	}
	return keyResponse(http.StatusCreated, made, err)
}

// toNewKey returns the new key that a request describes, in the form that package kms takes. overrides gets its policies. If it is nil, the key must have none.
func (k newKey) toNewKey(overrides *kms.KeyPolicyChanges) (want kms.NewKey, err error) {
	switch {
	case k.Type != "" && k.Type != keyMediaType:
		return want, kms.ErrInvalidField.WithDetail("type must be %s", keyMediaType)
	case k.ExpirationDate != nil && k.ExpirationDate.IsZero(): // for package kms, the zero time means none
		return want, kms.ErrInvalidField.WithDetail("expirationDate has passed; want a later time")
	case overrides != nil:
		err = k.addTo(overrides)
	case k.keyPolicyFields != keyPolicyFields{}:
		return want, kms.ErrInvalidField.WithDetail("rotation, dualAuthDelete: to create a key with its own policies, call keys_with_policy_overrides")
	}
	return kms.NewKey{
		Name: k.Name, Description: k.Description, Aliases: k.Aliases, Tags: k.Tags, Extractable: k.Extractable,
		Expires: cmp.Or(k.ExpirationDate, &strictjson.Time{}).Time, Payload: k.Payload, Encryption: k.encryption(), Overrides: overrides,
	}, err
}

// listParameters are the names that the query for a list of keys may have.
var listParameters = []string{"limit", "offset", "state", "extractable", "search", "filter", "sort", "totalCount"}

// listOptions returns which keys the query selects.
func (q *queryParameters) listOptions() (kms.ListOptions, error) {
	options := kms.ListOptions{
		Limit: q.limit(), Offset: q.offset(), States: q.states("state"), Extractable: q.boolean("extractable"),
		Search: q.values.Get("search"), Filter: q.values.Get("filter"), Sort: q.values.Get("sort"), Count: q.flag("totalCount"),
	}
	return options, q.err
}

func (s *Server) listKeys(ctx context.Context, r request, _ emptyRequest) (response, error) {
	options, err := r.query.listOptions()
	if err != nil {
		return response{}, err
	}
	page, err := s.kms.List(ctx, r.caller, options)
	return response{http.StatusOK, page}, err
}

// countKeys answers with the number of selected keys on all pages, in the header Key-Total.
func (s *Server) countKeys(ctx context.Context, r request, _ emptyRequest) (response, error) {
	options, err := r.query.listOptions()
	if err != nil {
		return response{}, err
	}
	options.Limit, options.Sort, options.Count = 1, "", true
	page, err := s.kms.List(ctx, r.caller, options)
	if err != nil {
		return response{}, err
	}
	defer page.Close()
	return response{http.StatusOK, http.Header{"Key-Total": {strconv.Itoa(*page.Total)}}}, nil
}

func (s *Server) getKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Get(ctx, r.caller, r.key())
	return keyResponse(http.StatusOK, k, err)
}

func (s *Server) getMetadata(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Metadata(ctx, r.caller, r.key())
	return keyResponse(http.StatusOK, k, err)
}

// restoreKey restores a deleted key. If the request has material, see kms.Service.RestoreMaterial.
func (s *Server) restoreKey(ctx context.Context, r request, in *restoreRequest) (response, error) {
	if in == nil {
		k, err := s.kms.Restore(ctx, r.caller, r.key())
		return keyResponse(http.StatusCreated, k, err)
	}
	m, err := in.one(keyMediaType)
	if err != nil {
		return response{}, err
	}
	k, err := s.kms.RestoreMaterial(ctx, r.caller, r.key(), kms.RestoredMaterial{Payload: m.Payload, Encryption: m.encryption(), Ciphertext: m.Ciphertext, AAD: m.AAD})
	return keyResponse(http.StatusCreated, k, err)
}

func (s *Server) deleteKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	force := r.query.flag("force")
	if r.query.err != nil {
		return response{}, r.query.err
	}
	return r.removedKeyResponse(s.kms.Delete(ctx, r.caller, r.key(), force))
}

// keyAction returns the handler of an action that takes only a key, and has no answer.
func keyAction(do func(context.Context, kms.Caller, string) error) func(context.Context, request, emptyRequest) (response, error) {
	return func(ctx context.Context, r request, _ emptyRequest) (response, error) {
		return noContent(do(ctx, r.caller, r.key()))
	}
}

// patchKeyRequest is the body of a request that moves a key to another key ring.
type patchKeyRequest struct {
	KeyRingID string `json:"keyRingID"`
}

func (s *Server) setKeyRing(ctx context.Context, r request, in patchKeyRequest) (response, error) {
	k, err := s.kms.SetKeyRing(ctx, r.caller, r.key(), in.KeyRingID)
	return keyResponse(http.StatusOK, k, err)
}

// minVersionRequest is the body of a request that switches versions of a key off or on.
type minVersionRequest struct {
	MinVersion uint32 `json:"minVersion"`
}

func (s *Server) setMinVersion(ctx context.Context, r request, in minVersionRequest) (response, error) {
	k, err := s.kms.SetMinVersion(ctx, r.caller, r.key(), in.MinVersion)
	return keyResponse(http.StatusOK, k, err)
}

type aliasResource struct {
	KeyID        string     `json:"keyId"`
	Alias        string     `json:"alias"`
	CreatedBy    string     `json:"createdBy"`
	CreationDate *time.Time `json:"creationDate"`
}

func (s *Server) createAlias(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.CreateAlias(ctx, r.caller, r.key(), r.PathValue("alias"))
	made := aliasResource{k.ID, r.PathValue("alias"), k.Updated.By, dateOrNil(k.Updated.At.Time())}
	return response{http.StatusCreated, newCollection("application/vnd.ibm.kms.alias+json", made)}, err
}

func (s *Server) deleteAlias(ctx context.Context, r request, _ emptyRequest) (response, error) {
	return noContent(s.kms.DeleteAlias(ctx, r.caller, r.key(), r.PathValue("alias")))
}

func (s *Server) purgeKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Purge(ctx, r.caller, r.key())
	return r.removedKeyResponse(k, err)
}

func (s *Server) listVersions(ctx context.Context, r request, _ emptyRequest) (response, error) {
	q := r.query
	limit, offset, total := q.limit(), q.offset(), q.flag("totalCount")
	q.boolean("allKeyStates") // versions have the state of their key, so this changes nothing
	if q.err != nil {
		return response{}, q.err
	}
	versions, count, err := s.kms.Versions(ctx, r.caller, r.key(), limit, offset)
	resources := make([]*keyVersion, len(versions))
	for i := range versions {
		resources[i] = toNumberedVersion(versions[i])
	}
	return response{http.StatusOK, newCollection("application/vnd.ibm.kms.key.version+json", resources...).withTotal(total, count)}, err
}

func keyResponse(status int, k kms.Key, err error) (response, error) {
	return response{status, newCollection(keyMediaType, toKeyResource(k))}, err
}

func noContent(err error) (response, error) { return response{status: http.StatusNoContent}, err }

// removedKeyResponse returns the answer to a request that has deleted or purged a key. The answer has the key only if the request has the header "Prefer:
// return=representation".
func (r request) removedKeyResponse(k kms.Key, err error) (response, error) {
	if err == nil && !r.prefers("representation") {
		return response{status: http.StatusNoContent}, nil
	}
	return keyResponse(http.StatusOK, k, err)
}

// maxBulkBody is the largest body of a bulk create, in bytes. It has room for kms.MaxBulkKeys keys with names and aliases.
const maxBulkBody = 4 << 20

// This does not compile if package strictjson would reject a list of kms.MaxBulkKeys keys.
const _ = uint(strictjson.MaxElements - kms.MaxBulkKeys)

// bulkCreateRequest is the body of a bulk create. The caller can choose the ids of keys.
type bulkCreateRequest = collectionRequest[bulkKey]

type bulkKey struct {
	ID *string `json:"id"` // nil: the service chooses one
	newKey
}

type keyReference struct {
	ID string `json:"id"`
}

// bulkCreateKeys answers with the ids of the new keys, in the order of the request.
func (s *Server) bulkCreateKeys(ctx context.Context, r request, in bulkCreateRequest) (_ response, err error) {
	if err := in.check(keyMediaType); err != nil {
		return response{}, err
	}
	want := make([]kms.BulkKey, len(in.Resources))
	for i, k := range in.Resources {
		if want[i].NewKey, err = k.toNewKey(nil); err != nil {
			return response{}, err
		}
		if k.ID == nil {
			continue
		}
		if want[i].ID = *k.ID; *k.ID == "" {
			return response{}, kms.ErrInvalidField.WithDetail("resources[%d]: id is empty: give a UUID, or omit the field", i)
		}
	}
	ids, err := s.kms.CreateMany(ctx, r.caller, want)
	made := make([]keyReference, len(ids))
	for i, id := range ids {
		made[i].ID = id
	}
	return response{http.StatusCreated, newCollection(keyMediaType, made...)}, err
}

func (s *Server) wrap(ctx context.Context, r request, in wrapRequest) (response, error) {
	out, err := s.kms.Wrap(ctx, r.caller, r.key(), in.Plaintext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *Server) unwrap(ctx context.Context, r request, in unwrapRequest) (response, error) {
	out, err := s.kms.Unwrap(ctx, r.caller, r.key(), in.Ciphertext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *Server) rewrap(ctx context.Context, r request, in unwrapRequest) (response, error) {
	out, err := s.kms.Rewrap(ctx, r.caller, r.key(), in.Ciphertext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *Server) rotate(ctx context.Context, r request, in material) (response, error) {
	return noContent(s.kms.Rotate(ctx, r.caller, r.key(), in.Payload, in.encryption()))
}

func toWrapResponse(w kms.Wrapped, err error) (response, error) {
	if err != nil {
		return response{}, err
	}
	return response{http.StatusOK, wrapResponse{
		Plaintext: w.Plaintext, Ciphertext: w.Ciphertext, KeyVersion: toKeyVersion(&w.Version), RewrappedKeyVersion: toKeyVersion(w.RewrappedVersion),
	}}, nil
}
