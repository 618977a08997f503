package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"tumbler/internal/fair"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/strictjson"
)

func (s *server) createKey(ctx context.Context, r route.Request, in createKeyRequest) (route.Response, error) {
	return s.create(ctx, r, in, nil)
}

func (s *server) createKeyWithPolicies(ctx context.Context, r route.Request, in createKeyRequest) (route.Response, error) {
	return s.create(ctx, r, in, &kms.KeyPolicyChanges{})
}

// create creates or imports a key. overrides is as for newKey.toNewKey.
func (s *server) create(ctx context.Context, r route.Request, in createKeyRequest, overrides *kms.KeyPolicyChanges) (route.Response, error) {
	given, err := in.one(keyMediaType)
	if err != nil {
		return route.Response{}, err
	}
	want, err := given.toNewKey(overrides)
	if err != nil {
		return route.Response{}, err
	}
	made, err := s.kms.Create(ctx, r.Caller, want)
	if prefers(r, "minimal") {
		made.Payload = nil
	}
	return keyResponse(http.StatusCreated, made, err)
}

// toNewKey returns the new key that a request describes, in the form that package kms takes.
// overrides gets its policies. If it is nil, the key must have none.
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

// pageParameters are those of a list that returns keys.
var pageParameters = append([]string{"cursor", "skim"}, listParameters...)

// listOptions returns which keys the query selects.
func listOptions(q *route.Query) (kms.ListOptions, error) {
	options := kms.ListOptions{
		Limit: q.Limit(), Offset: q.Offset(), States: parseStates(q, "state"), Extractable: q.Boolean("extractable"),
		Search: q.Values.Get("search"), Filter: q.Values.Get("filter"), Sort: q.Values.Get("sort"), Count: q.Flag("totalCount"),
		Cursor: parseCursor(q), Skim: q.Flag("skim"),
	}
	return options, q.Err
}

func parseStates(q *route.Query, name string) []kms.State {
	states, ok := kms.ParseStates(q.Values.Get(name))
	if !ok && q.Values.Has(name) {
		q.SetError(name, "a list of the states 0 (pre-active), 1 (active), 2 (suspended), 3 (deactivated) and 5 (destroyed), separated by commas")
	}
	return states
}

func (s *server) listKeys(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	options, err := listOptions(r.Query)
	if err != nil {
		return route.Response{}, err
	}
	page, err := s.kms.List(ctx, r.Caller, options)
	sending := context.WithoutCancel(ctx) // a client may read for longer than a call may take
	return route.Response{Status: http.StatusOK, Body: keyPage{page, options.Cursor, func() { _ = fair.Yield(sending) }}}, err
}

// countKeys answers with the number of selected keys on all pages, in the header Key-Total.
func (s *server) countKeys(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	options, err := listOptions(r.Query)
	if err != nil {
		return route.Response{}, err
	}
	options.Limit, options.Offset, options.Sort, options.Count = 1, 0, "", true
	page, err := s.kms.List(ctx, r.Caller, options)
	if err != nil {
		return route.Response{}, err
	}
	defer page.Close()
	return route.Response{Status: http.StatusOK, Body: http.Header{"Key-Total": {strconv.Itoa(*page.Total)}}}, nil
}

func (s *server) getKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	k, err := s.kms.Get(ctx, r.Caller, r.Key())
	return keyResponse(http.StatusOK, k, err)
}

func (s *server) getMetadata(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	k, err := s.kms.Metadata(ctx, r.Caller, r.Key())
	return keyResponse(http.StatusOK, k, err)
}

// restoreKey restores a deleted key. If the request has material, see kms.Service.RestoreMaterial.
func (s *server) restoreKey(ctx context.Context, r route.Request, in *restoreRequest) (route.Response, error) {
	if in == nil {
		k, err := s.kms.Restore(ctx, r.Caller, r.Key())
		return keyResponse(http.StatusCreated, k, err)
	}
	m, err := in.one(keyMediaType)
	if err != nil {
		return route.Response{}, err
	}
	k, err := s.kms.RestoreMaterial(ctx, r.Caller, r.Key(), kms.RestoredMaterial{Payload: m.Payload, Encryption: m.encryption(), Ciphertext: m.Ciphertext, AAD: m.AAD})
	return keyResponse(http.StatusCreated, k, err)
}

func (s *server) deleteKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	force := r.Query.Flag("force")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	k, err := s.kms.Delete(ctx, r.Caller, r.Key(), force)
	return removedKeyResponse(r, k, err)
}

// keyAction returns the handler of an action that takes only a key, and has no answer.
func keyAction(do func(context.Context, kms.Caller, string) error) func(context.Context, route.Request, route.Empty) (route.Response, error) {
	return func(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
		return noContent(do(ctx, r.Caller, r.Key()))
	}
}

// patchKeyRequest is the body of a request that moves a key to another key ring.
type patchKeyRequest struct {
	KeyRingID string `json:"keyRingID"`
}

func (s *server) setKeyRing(ctx context.Context, r route.Request, in patchKeyRequest) (route.Response, error) {
	k, err := s.kms.SetKeyRing(ctx, r.Caller, r.Key(), in.KeyRingID)
	return keyResponse(http.StatusOK, k, err)
}

// minVersionRequest is the body of a request that switches versions of a key off or on.
type minVersionRequest struct {
	MinVersion uint32 `json:"minVersion"`
}

func (s *server) setMinVersion(ctx context.Context, r route.Request, in minVersionRequest) (route.Response, error) {
	k, err := s.kms.SetMinVersion(ctx, r.Caller, r.Key(), in.MinVersion)
	return keyResponse(http.StatusOK, k, err)
}

type aliasResource struct {
	KeyID        string     `json:"keyId"`
	Alias        string     `json:"alias"`
	CreatedBy    string     `json:"createdBy"`
	CreationDate *time.Time `json:"creationDate"`
}

func (s *server) createAlias(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	k, err := s.kms.CreateAlias(ctx, r.Caller, r.Key(), r.PathValue("alias"))
	made := aliasResource{k.ID, r.PathValue("alias"), k.Updated.By, dateOrNil(k.Updated.At.Time())}
	return route.Response{Status: http.StatusCreated, Body: newCollection("application/vnd.ibm.kms.alias+json", made)}, err
}

func (s *server) deleteAlias(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return noContent(s.kms.DeleteAlias(ctx, r.Caller, r.Key(), r.PathValue("alias")))
}

func (s *server) purgeKey(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	k, err := s.kms.Purge(ctx, r.Caller, r.Key())
	return removedKeyResponse(r, k, err)
}

func (s *server) listVersions(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	q := r.Query
	limit, offset, total := q.Limit(), q.Offset(), q.Flag("totalCount")
	q.Boolean("allKeyStates") // versions have the state of their key, so this changes nothing
	if q.Err != nil {
		return route.Response{}, q.Err
	}
	versions, count, err := s.kms.Versions(ctx, r.Caller, r.Key(), limit, offset)
	resources := make([]*keyVersion, len(versions))
	for i := range versions {
		resources[i] = toNumberedVersion(versions[i])
	}
	return route.Response{Status: http.StatusOK, Body: newCollection("application/vnd.ibm.kms.key.version+json", resources...).withTotal(total, count)}, err
}

func keyResponse(status int, k kms.Key, err error) (route.Response, error) {
	return route.Response{Status: status, Body: newCollection(keyMediaType, toKeyResource(k))}, err
}

func noContent(err error) (route.Response, error) {
	return route.Response{Status: http.StatusNoContent}, err
}

// prefers reports whether the request has the header "Prefer: return=what" (RFC 7240).
func prefers(r route.Request, what string) bool {
	for _, value := range r.Header.Values("Prefer") {
		for _, preference := range strings.Split(value, ",") {
			preference, _, _ = strings.Cut(preference, ";") // parameters
			name, wanted, _ := strings.Cut(preference, "=")
			if strings.EqualFold(strings.TrimSpace(name), "return") && strings.EqualFold(strings.Trim(strings.TrimSpace(wanted), `"`), what) {
				return true
			}
		}
	}
	return false
}

// removedKeyResponse returns the answer to a request that has deleted or purged a key. The answer
// has the key only if the request has the header "Prefer: return=representation".
func removedKeyResponse(r route.Request, k kms.Key, err error) (route.Response, error) {
	if err == nil && !prefers(r, "representation") {
		return route.Response{Status: http.StatusNoContent}, nil
	}
	return keyResponse(http.StatusOK, k, err)
}

// maxBulkBody is the largest body of a bulk create, in bytes. It has room for kms.MaxBulkKeys keys
// with names and aliases.
const maxBulkBody = 4 << 20

// This does not compile if package strictjson would reject a list of kms.MaxBulkKeys keys.
const _ = uint(strictjson.MaxElements - kms.MaxBulkKeys)

// bulkCreateRequest is the body of a bulk create. The caller can choose the ids of keys.
type bulkCreateRequest = collectionRequest[bulkKey]

type bulkKey struct {
	ID *string `json:"id"` // nil: the service chooses one
	newKey
}

// explainBulk adds the number of the key to the error about an invalid value in a bulk create.
// Package json has stopped at that key, so it is the last one.
func explainBulk(err error, into any) error {
	bulk, isBulk := into.(*bulkCreateRequest)
	value, isValue := errors.AsType[*strictjson.ValueError](err)
	if !isBulk || !isValue {
		return nil
	}
	numbered := fmt.Sprintf("resources[%d]", len(bulk.Resources)-1)
	field := strings.Replace(route.FieldName(value.Field, into), "resources", numbered, 1)
	return kms.ErrInvalidField.WithDetail("%s %s", field, value.Problem)
}

type keyReference struct {
	ID string `json:"id"`
}

// bulkCreateKeys answers with the ids of the new keys, in the order of the request.
func (s *server) bulkCreateKeys(ctx context.Context, r route.Request, in bulkCreateRequest) (_ route.Response, err error) {
	if err := in.check(keyMediaType); err != nil {
		return route.Response{}, err
	}
	want := make([]kms.BulkKey, len(in.Resources))
	for i, k := range in.Resources {
		if want[i].NewKey, err = k.toNewKey(nil); err != nil {
			return route.Response{}, err
		}
		if k.ID == nil {
			continue
		}
		if want[i].ID = *k.ID; *k.ID == "" {
			return route.Response{}, kms.ErrInvalidField.WithDetail("resources[%d]: id is empty: give a UUID, or omit the field", i)
		}
	}
	ids, err := s.kms.CreateMany(ctx, r.Caller, want)
	made := make([]keyReference, len(ids))
	for i, id := range ids {
		made[i].ID = id
	}
	return route.Response{Status: http.StatusCreated, Body: newCollection(keyMediaType, made...)}, err
}

func (s *server) wrap(ctx context.Context, r route.Request, in wrapRequest) (route.Response, error) {
	out, err := s.kms.Wrap(ctx, r.Caller, r.Key(), in.Plaintext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *server) unwrap(ctx context.Context, r route.Request, in unwrapRequest) (route.Response, error) {
	out, err := s.kms.Unwrap(ctx, r.Caller, r.Key(), in.Ciphertext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *server) rewrap(ctx context.Context, r route.Request, in unwrapRequest) (route.Response, error) {
	out, err := s.kms.Rewrap(ctx, r.Caller, r.Key(), in.Ciphertext, in.AAD)
	return toWrapResponse(out, err)
}

func (s *server) rotate(ctx context.Context, r route.Request, in material) (route.Response, error) {
	return noContent(s.kms.Rotate(ctx, r.Caller, r.Key(), in.Payload, in.encryption()))
}

func toWrapResponse(w kms.Wrapped, err error) (route.Response, error) {
	if err != nil {
		return route.Response{}, err
	}
	return route.Response{Status: http.StatusOK, Body: wrapResponse{
		Plaintext: w.Plaintext, Ciphertext: w.Ciphertext, KeyVersion: toKeyVersion(&w.Version), RewrappedKeyVersion: toKeyVersion(w.RewrappedVersion),
	}}, nil
}
