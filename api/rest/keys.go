package rest

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/kms"
	"tumbler/strictjson"
)

// emptyRequest is the type In of endpoints that take no body.
type emptyRequest struct{}

func (s *Server) createKey(ctx context.Context, r request, in createKeyRequest) (response, error) {
	if len(in.Resources) != 1 {
		return response{}, kms.ErrBadBody.WithDetail("resources must have exactly one key")
	}
	want := in.Resources[0]
	if err := cmp.Or(in.Metadata.check(1), want.checkSupported()); err != nil {
		return response{}, err
	}
	made, err := s.kms.Create(ctx, r.caller, want.toNewKey())
	if err != nil {
		return response{}, err
	}
	if r.prefers("minimal") {
		made.Payload = nil
	}
	return response{http.StatusCreated, newKeyCollection(made)}, nil
}

// checkSupported returns an error if a field asks for a function of IBM's service that Tumbler does not have.
func (k newKey) checkSupported() error {
	switch {
	case k.Type != "" && k.Type != keyMediaType:
		return kms.ErrInvalidField.WithDetail("type must be %s", keyMediaType)
	case k.ExpirationDate != nil && k.ExpirationDate.IsZero(): // for package kms, the zero time means none
		return kms.ErrInvalidField.WithDetail("expirationDate has passed; want a later time")
	case cmp.Or(k.EncryptedNonce, k.IV, k.Algorithm) != "":
		return errImportToken
	case isSet(k.Rotation) || isSet(k.DualAuthDelete):
		return kms.ErrNotImplemented.WithDetail("rotation, dualAuthDelete: Tumbler does not support policies")
	}
	return nil
}

var errImportToken = kms.ErrNotImplemented.WithDetail("encryptedNonce, iv, encryptionAlgorithm: Tumbler does not support import tokens")

func isSet(raw []byte) bool { return len(raw) > 0 && string(raw) != "null" }

func (s *Server) listKeys(ctx context.Context, r request, _ emptyRequest) (response, error) {
	q := r.query
	options := kms.ListOptions{
		Limit: q.limit(), Offset: q.offset(), States: q.states("state"), Extractable: q.boolean("extractable"),
		Search: q.values.Get("search"), Sort: q.values.Get("sort"),
	}
	if count := q.boolean("totalCount"); count != nil {
		options.Count = *count
	}
	if q.err != nil {
		return response{}, q.err
	}
	page, err := s.kms.List(ctx, r.caller, options)
	return response{http.StatusOK, page}, err
}

func (s *Server) getKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Get(ctx, r.caller, r.key())
	return keyResponse(http.StatusOK, k, err)
}

func (s *Server) getMetadata(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Metadata(ctx, r.caller, r.key())
	return keyResponse(http.StatusOK, k, err)
}

// restoreKey restores a deleted key. If the request has a body, it restores the quarantined material of a key instead.
func (s *Server) restoreKey(ctx context.Context, r request, in *restoreRequest) (response, error) {
	if in == nil {
		k, err := s.kms.Restore(ctx, r.caller, r.key())
		return keyResponse(http.StatusCreated, k, err)
	}
	if len(in.Resources) != 1 {
		return response{}, kms.ErrBadBody.WithDetail("resources must have the material of exactly one key; to restore a deleted key, send no body")
	}
	if err := in.Metadata.check(1); err != nil {
		return response{}, err
	}
	m := in.Resources[0]
	if cmp.Or(m.EncryptedNonce, m.IV, m.Algorithm) != "" {
		return response{}, errImportToken
	}
	k, err := s.kms.RestoreMaterial(ctx, r.caller, r.key(), kms.RestoredMaterial{Payload: m.Payload, Ciphertext: m.Ciphertext, AAD: m.AAD})
	return keyResponse(http.StatusCreated, k, err)
}

func (s *Server) deleteKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	// The parameter force changes nothing. In IBM's service it deletes a key that is registered as in use, and Tumbler has no such registrations.
	if r.query.boolean("force"); r.query.err != nil {
		return response{}, r.query.err
	}
	k, err := s.kms.Delete(ctx, r.caller, r.key())
	return r.removedKeyResponse(k, err)
}

func (s *Server) purgeKey(ctx context.Context, r request, _ emptyRequest) (response, error) {
	k, err := s.kms.Purge(ctx, r.caller, r.key())
	return r.removedKeyResponse(k, err)
}

func (s *Server) listVersions(ctx context.Context, r request, _ emptyRequest) (response, error) {
	q := r.query
	limit, offset, total := q.limit(), q.offset(), q.boolean("totalCount")
	q.boolean("allKeyStates") // versions have the state of their key, so this changes nothing
	if q.err != nil {
		return response{}, q.err
	}
	versions, count, err := s.kms.Versions(ctx, r.caller, r.key(), limit, offset)
	if err != nil {
		return response{}, err
	}
	out := struct {
		Metadata  responseMetadata `json:"metadata"`
		Resources []*keyVersion    `json:"resources"`
	}{responseMetadata{CollectionType: "application/vnd.ibm.kms.key.version+json", CollectionTotal: len(versions)}, []*keyVersion{}}
	if total != nil && *total {
		out.Metadata.TotalCount = &count
	}
	for i := range versions {
		out.Resources = append(out.Resources, toKeyVersion(&versions[i]))
	}
	return response{http.StatusOK, out}, nil
}

func keyResponse(status int, k kms.Key, err error) (response, error) {
	if err != nil {
		return response{}, err
	}
	return response{status, newKeyCollection(k)}, nil
}

// removedKeyResponse returns the answer to a request that has deleted or purged a key. The answer has the key only if the request has the header "Prefer:
// return=representation".
func (r request) removedKeyResponse(k kms.Key, err error) (response, error) {
	if err == nil && !r.prefers("representation") {
		return response{status: http.StatusNoContent}, nil
	}
	return keyResponse(http.StatusOK, k, err)
}

// queryParameters has the parameters of a query. Its methods parse one parameter each.
type queryParameters struct {
	values url.Values
	err    error // the first error of a method
}

// parseQuery parses the query of a request. known are the names that the query may have. Another name is an error: if a filter were ignored, a list would have
// wrong keys.
func parseQuery(r *http.Request, known []string) (*queryParameters, error) {
	values, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return nil, kms.ErrBadQuery.WithDetail("the query of the URL is malformed")
	}
	for name, given := range values {
		if !slices.Contains(known, name) || len(given) != 1 {
			return nil, kms.ErrBadQuery.WithDetail("the query parameter %.40q is unknown or given twice; this call takes %s",
				name, cmp.Or(strings.Join(known, ", "), "no parameters"))
		}
	}
	return &queryParameters{values: values}, nil
}

func (q *queryParameters) setError(name, want string) {
	if q.err == nil {
		q.err = kms.ErrBadQuery.WithDetail("%s must be %s", name, want)
	}
}

func (q *queryParameters) limit() int  { return q.integer("limit", 1, kms.MaxPageSize) }
func (q *queryParameters) offset() int { return q.integer("offset", 0, math.MaxInt32) }

func (q *queryParameters) integer(name string, least, most uint64) int {
	if !q.values.Has(name) {
		return 0
	}
	n, err := strconv.ParseUint(q.values.Get(name), 10, 31)
	if err != nil || n < least || n > most {
		q.setError(name, fmt.Sprintf("a whole number from %d to %d", least, most))
	}
	return int(n)
}

func (q *queryParameters) boolean(name string) *bool {
	if !q.values.Has(name) {
		return nil
	}
	switch q.values.Get(name) {
	case "true":
		yes := true
		return &yes
	case "false":
		return new(bool)
	}
	q.setError(name, "true or false")
	return nil
}

func (q *queryParameters) states(name string) []kms.State {
	text := q.values.Get(name)
	if !q.values.Has(name) {
		return nil
	}
	var out []kms.State
	for _, part := range strings.Split(text, ",") {
		switch part {
		case "0", "1", "2", "3", "5":
			out = append(out, kms.State(part[0]-'0'))
		default:
			q.setError(name, "a list of the states 0, 1, 2, 3 and 5, separated by commas")
		}
	}
	return out
}

// maxBulkBody is the largest body of a bulk create, in bytes. It has room for kms.MaxBulkKeys keys with names and aliases.
const maxBulkBody = 4 << 20

// This does not compile if package strictjson would reject a list of kms.MaxBulkKeys keys.
const _ = uint(strictjson.MaxElements - kms.MaxBulkKeys)

// bulkCreateRequest is the body of a bulk create. The caller can choose the ids of keys.
type bulkCreateRequest struct {
	Metadata  requestMetadata `json:"metadata"`
	Resources []bulkKey       `json:"resources"`
}

type bulkKey struct {
	ID *string `json:"id"` // nil: the service chooses one
	newKey
}

// bulkCreateResponse has the ids of the new keys, in the order of the request.
type bulkCreateResponse struct {
	Metadata  responseMetadata `json:"metadata"`
	Resources []keyReference   `json:"resources"`
}

type keyReference struct {
	ID string `json:"id"`
}

func (s *Server) bulkCreateKeys(ctx context.Context, r request, in bulkCreateRequest) (response, error) {
	if err := in.Metadata.check(len(in.Resources)); err != nil {
		return response{}, err
	}
	want := make([]kms.BulkKey, len(in.Resources))
	for i, k := range in.Resources {
		if err := k.checkSupported(); err != nil {
			return response{}, err
		}
		want[i].NewKey = k.toNewKey()
		if k.ID == nil {
			continue
		}
		if want[i].ID = *k.ID; *k.ID == "" {
			return response{}, kms.ErrInvalidField.WithDetail("resources[%d]: id is empty: give a UUID, or omit the field", i)
		}
	}
	ids, err := s.kms.CreateMany(ctx, r.caller, want)
	if err != nil {
		return response{}, err
	}
	made := bulkCreateResponse{Metadata: responseMetadata{CollectionType: keyMediaType, CollectionTotal: len(ids)}, Resources: make([]keyReference, len(ids))}
	for i, id := range ids {
		made.Resources[i].ID = id
	}
	return response{http.StatusCreated, made}, nil
}

// toNewKey returns the new key that a request describes, in the form that package kms takes.
func (k newKey) toNewKey() kms.NewKey {
	var expires time.Time
	if k.ExpirationDate != nil {
		expires = k.ExpirationDate.Time
	}
	return kms.NewKey{
		Name: k.Name, Description: k.Description, Aliases: k.Aliases, Tags: k.Tags, Extractable: k.Extractable,
		Expires: expires, Payload: k.Payload,
	}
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

func (s *Server) rotate(ctx context.Context, r request, in rotateRequest) (response, error) {
	if cmp.Or(in.EncryptedNonce, in.IV, in.Algorithm) != "" {
		return response{}, errImportToken
	}
	if err := s.kms.Rotate(ctx, r.caller, r.key(), in.Payload); err != nil {
		return response{}, err
	}
	return response{status: http.StatusNoContent}, nil
}

func toWrapResponse(w kms.Wrapped, err error) (response, error) {
	if err != nil {
		return response{}, err
	}
	return response{http.StatusOK, wrapResponse{
		Plaintext: w.Plaintext, Ciphertext: w.Ciphertext, KeyVersion: toKeyVersion(&w.Version), RewrappedKeyVersion: toKeyVersion(w.RewrappedVersion),
	}}, nil
}
