package client

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"
)

const (
	kmsPrefix = "/api/v2"
	keyMIME   = "application/vnd.ibm.kms.key+json"
)

// KMSConfig configures a KMS.
type KMSConfig struct {
	Config          // CertFile and KeyFile may be empty
	APIKey   string // secret of the API key
	Instance string // id of the instance, a UUID. With SignInRule it may be ""

	// SignInRule is the name of a rule, with which a workload signs in instead of with APIKey. It
	// shows the JWT in TokenFile, or else the client certificate.
	SignInRule string
	TokenFile  string // is read again for each sign-in
}

// KMS calls the key interface. It is safe for concurrent use.
type KMS struct {
	transport *transport
	apiKey    string
	rule      string
	tokenFile string
	instance  string
	now       func() time.Time

	mu      sync.Mutex // guards token and expires
	token   string
	expires time.Time
}

// NewKMS returns a client. It does not connect yet.
func NewKMS(c KMSConfig) (*KMS, error) {
	if err := c.checkCredentials(); err != nil {
		return nil, err
	}
	if c.Instance == "" && c.SignInRule == "" {
		return nil, &ConfigError{"instance", errors.New("not given: `tumbler cluster status` shows the instance's UUID")}
	}
	t, err := newTransport(c.Config)
	if err != nil {
		return nil, err
	}
	return &KMS{transport: t, apiKey: c.APIKey, rule: c.SignInRule, tokenFile: c.TokenFile, instance: c.Instance, now: time.Now}, nil
}

// Close closes idle connections.
func (k *KMS) Close() { k.transport.close() }

// Create creates a key, or imports it if the request has a payload.
func (k *KMS) Create(ctx context.Context, r CreateKeyRequest) (Key, error) {
	path := "/keys"
	if r.Policies != (KeyPolicies{}) {
		path = "/keys_with_policy_overrides"
	}
	return k.callForKey(ctx, request{method: http.MethodPost, path: path, header: keyRingHeader(r.KeyRing), effect: nonIdempotent}, newCollection(keyMIME, r.resource()))
}

// List returns one page of keys.
func (k *KMS) List(ctx context.Context, o ListOptions) ([]Key, error) {
	keys, _, err := listPage[Key](ctx, k, o.request(), false)
	return keys, err
}

// ListAndCount is List, and also returns how many keys are on all pages together. A search for a
// part of a name reads the records of all keys for that, in as many short calls as it takes.
func (k *KMS) ListAndCount(ctx context.Context, o ListOptions) (keys []Key, total int, err error) {
	if o.Search != "" && !o.Exact {
		if keys, total, err = k.skim(ctx, o); !HasReason(err, reasonBadQuery) { // earlier releases have no cursors
			return keys, total, err
		}
	}
	return listPage[Key](ctx, k, o.request(), true)
}

// Count returns how many keys the States, Extractable, Filter and KeyRing of o select.
func (k *KMS) Count(ctx context.Context, o ListOptions) (int, error) {
	o = ListOptions{States: o.States, Extractable: o.Extractable, Filter: o.Filter, KeyRing: o.KeyRing}
	r := o.request()
	r.method, r.answerHeader = http.MethodHead, new(http.Header)
	err := k.call(ctx, r, nil, nil)
	if isResponseError(err) { // the answer to HEAD has no body, so it gives no reason, not even that another node must be asked
		o.Limit = 1
		_, total, err := k.ListAndCount(ctx, o)
		return total, err
	}
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(r.answerHeader.Get("Key-Total"))
}

// Versions returns one page of the versions of a key, the newest first, and how many it has. A
// limit of 0 means 200.
func (k *KMS) Versions(ctx context.Context, idOrAlias string, limit, offset int) (versions []KeyVersion, total int, err error) {
	return listPage[KeyVersion](ctx, k, request{path: keyPath(idOrAlias, "versions"), query: ListOptions{Limit: limit, Offset: offset}.query()}, true)
}

// listPage gets a collection. With count it also asks for the number of resources on all pages.
func listPage[T any](ctx context.Context, k *KMS, r request, count bool) (page []T, total int, err error) {
	if r.method = http.MethodGet; count {
		r.query.Set("totalCount", "true")
	}
	var answer collection[T]
	err = k.call(ctx, r, nil, &answer)
	return append([]T{}, answer.Resources...), answer.Metadata.TotalCount, err
}

func (o ListOptions) request() request {
	return request{path: "/keys", query: o.query(), header: keyRingHeader(o.KeyRing)}
}

func (o ListOptions) query() url.Values {
	query := url.Values{}
	if o.Limit > 0 {
		query.Set("limit", strconv.Itoa(o.Limit))
	}
	if o.Offset > 0 {
		query.Set("offset", strconv.Itoa(o.Offset))
	}
	if o.Search != "" {
		prefix := "escape:"
		if o.Exact {
			prefix = "exact:escape:"
		}
		query.Set("search", prefix+o.Search+",") // nodes remove the comma, since IBM's client appends one
	}
	if len(o.States) > 0 {
		states := make([]string, len(o.States))
		for i, s := range o.States {
			states[i] = strconv.Itoa(s)
		}
		query.Set("state", strings.Join(states, ","))
	}
	if o.Extractable != nil {
		query.Set("extractable", strconv.FormatBool(*o.Extractable))
	}
	if o.Filter != "" {
		query.Set("filter", o.Filter)
	}
	return query
}

// Get returns a key, with its payload if it is a standard key. A deleted key is found only by its
// id, and has no payload.
func (k *KMS) Get(ctx context.Context, idOrAlias string) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodGet, path: keyPath(idOrAlias), quick: true}, nil)
}

// Metadata returns a key without its payload.
func (k *KMS) Metadata(ctx context.Context, idOrAlias string) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodGet, path: keyPath(idOrAlias, "metadata"), quick: true}, nil)
}

// Delete puts a key into state 5 (destroyed). Restore can undo this until the key is purged. A key
// with registrations needs force.
func (k *KMS) Delete(ctx context.Context, idOrAlias string, force bool) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodDelete, path: keyPath(idOrAlias), query: forceQuery(force),
		effect: nonIdempotent, header: http.Header{"Prefer": {"return=representation"}}}, nil)
}

// Purge removes a deleted key forever. The caller needs the role KeyPurge.
func (k *KMS) Purge(ctx context.Context, idOrAlias string) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodDelete, path: keyPath(idOrAlias, "purge"),
		effect: nonIdempotent, header: http.Header{"Prefer": {"return=representation"}}}, nil)
}

// Restore restores a deleted key.
func (k *KMS) Restore(ctx context.Context, idOrAlias string) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodPost, path: keyPath(idOrAlias, "restore"), effect: nonIdempotent}, nil)
}

// RestoreMaterial gives a quarantined key its material again. payload is the material. For a root
// key, ciphertext is any ciphertext that the key has wrapped, and aad the additional authenticated
// data of that wrap: the node first checks that payload can unwrap the ciphertext. For a standard
// key, ciphertext is "".
func (k *KMS) RestoreMaterial(ctx context.Context, idOrAlias string, payload []byte, ciphertext string, aad ...string) (Key, error) {
	return k.RestoreEncrypted(ctx, idOrAlias, payload, Encryption{}, ciphertext, aad...)
}

// RestoreEncrypted is RestoreMaterial for a payload that is encrypted for the import token.
func (k *KMS) RestoreEncrypted(ctx context.Context, idOrAlias string, payload []byte, e Encryption, ciphertext string, aad ...string) (Key, error) {
	return k.callForKey(ctx, request{method: http.MethodPost, path: keyPath(idOrAlias, "restore"), effect: nonIdempotent},
		newCollection(keyMIME, keyMaterial{payload, e, ciphertext, aad}))
}

// Wrap encrypts plaintext with a root key. If plaintext is nil, the node encrypts 32 random bytes,
// and also returns them. To unwrap the ciphertext, give the same aad (additional authenticated
// data).
func (k *KMS) Wrap(ctx context.Context, idOrAlias string, plaintext []byte, aad ...string) (WrapResult, error) {
	var answer WrapResult
	err := k.call(ctx, request{method: http.MethodPost, path: keyPath(idOrAlias, "actions", "wrap"), effect: idempotent, quick: true},
		keyAction{Plaintext: plaintext, AAD: aad}, &answer)
	return answer, err
}

// Unwrap decrypts a ciphertext that Wrap returned. If the key has a newer version by now, the
// result also has a new ciphertext, made with that version.
func (k *KMS) Unwrap(ctx context.Context, idOrAlias, ciphertext string, aad ...string) (WrapResult, error) {
	var answer WrapResult
	err := k.call(ctx, request{method: http.MethodPost, path: keyPath(idOrAlias, "actions", "unwrap"), effect: readOnly, quick: true},
		keyAction{Ciphertext: ciphertext, AAD: aad}, &answer)
	return answer, err
}

// Rewrap returns a ciphertext of the same data, made with the current version of the key. The data
// does not leave the crypto unit.
func (k *KMS) Rewrap(ctx context.Context, idOrAlias, ciphertext string, aad ...string) (WrapResult, error) {
	var answer WrapResult
	err := k.call(ctx, request{method: http.MethodPost, path: keyPath(idOrAlias, "actions", "rewrap"), effect: idempotent, quick: true},
		keyAction{Ciphertext: ciphertext, AAD: aad}, &answer)
	return answer, err
}

// Rotate gives a root key a new version. payload is the new material of a key that was imported,
// and nil for any other key.
func (k *KMS) Rotate(ctx context.Context, idOrAlias string, payload []byte) error {
	return k.RotateEncrypted(ctx, idOrAlias, payload, Encryption{})
}

// RotateEncrypted is Rotate for a payload that is encrypted for the import token.
func (k *KMS) RotateEncrypted(ctx context.Context, idOrAlias string, payload []byte, e Encryption) error {
	return k.change(ctx, http.MethodPost, keyPath(idOrAlias, "actions", "rotate"), keyMaterial{Payload: payload, Encryption: e})
}

// callForKey sends a request whose answer is one key, and returns the key.
func (k *KMS) callForKey(ctx context.Context, r request, body any) (Key, error) {
	var answer collection[Key]
	if err := k.call(ctx, r, body, &answer); err != nil {
		return Key{}, err
	}
	if len(answer.Resources) != 1 {
		return Key{}, fmt.Errorf("the answer has %d keys instead of one", len(answer.Resources))
	}
	return answer.Resources[0], nil
}

// maxRepeats is how often KMS.call repeats a request whose outcome is unknown. One repetition is
// not enough: while another node still works on the first request, the outcome of the second one
// can be unknown too.
const maxRepeats = 2

// call sends a request, and decodes the answer into result unless that is nil. If the outcome is
// unknown, it repeats the request with the same correlation id. By this id the cluster recognizes
// the repetition, and makes the change only once.
func (k *KMS) call(ctx context.Context, r request, body, result any) error {
	r.path = kmsPrefix + r.path
	return k.callPath(ctx, r, body, result)
}

// callPath is call for a request with a whole path.
func (k *KMS) callPath(ctx context.Context, r request, body, result any) error {
	if r.decodeError == nil {
		r.decodeError = decodeKMSError
	}
	err := k.prepare(&r, body)
	if err != nil {
		return err
	}
	err = k.callWithToken(ctx, r, result)
	for repeat := 0; repeat < maxRepeats && errors.Is(err, ErrOutcomeUnknown) && ctx.Err() == nil; repeat++ {
		if err = k.callWithToken(ctx, r, result); err != nil && !errors.Is(err, ErrOutcomeUnknown) && !isFinal(err) {
			err = fmt.Errorf("%w (%w)", ErrOutcomeUnknown, err)
		}
	}
	return err
}

// prepare gives a request its body and its headers, with a new correlation id.
func (k *KMS) prepare(r *request, body any) error {
	id, err := uuid.NewRandomFromReader(rand.Reader)
	if err != nil {
		return err
	}
	header := http.Header{"Correlation-Id": {id.String()}}
	for name, values := range r.header {
		header[name] = values
	}
	if body != nil {
		if r.body, err = json.Marshal(body); err != nil {
			return err
		}
		header.Set("Content-Type", "application/json")
	}
	r.header = header
	return nil
}

// callWithToken sends a request with a bearer token. If the node rejects the token, callWithToken
// gets a new one and sends the request once more.
func (k *KMS) callWithToken(ctx context.Context, r request, result any) error {
	token, err := k.bearerToken(ctx, "")
	if err != nil {
		return err
	}
	for again := true; ; again = false {
		r.header.Set("Authorization", "Bearer "+token)
		r.header.Set("Bluemix-Instance", k.instanceOf(token))
		err = k.transport.call(ctx, r, result)
		if !again || statusOf(err) != http.StatusUnauthorized {
			return err
		}
		if token, err = k.bearerToken(ctx, token); err != nil {
			return err
		}
	}
}

// statusOf returns the HTTP status of a KMSError, or 0.
func statusOf(err error) int {
	var kmsErr *KMSError
	if !errors.As(err, &kmsErr) {
		return 0
	}
	return kmsErr.Status
}

// isFinal reports whether err, the answer to a repeated request, proves that the first request has
// not made the change either. Some answers do not prove this. If the caller is rejected, the role
// may have ended after the first request, or the first request has deleted the caller's API key. If
// a key is not found, the first request may have purged it.
func isFinal(err error) bool {
	switch status := statusOf(err); status {
	case http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusTooManyRequests:
		return false
	default:
		return status >= 400 && status < 500 && !errors.As(err, new(*noTokenError))
	}
}

// MaxBulk is the largest number of keys for one call of CreateMany. Their payloads, names,
// descriptions and aliases together may have at most 1 MiB.
const MaxBulk = 2000

// BulkKey is one key of CreateMany.
type BulkKey struct {
	ID string // UUID; "": CreateMany generates one
	CreateKeyRequest
}

// CreateMany creates or imports many keys, either all or none. It returns their ids in the same
// order. All must have the same KeyRing, and none may have Policies or Encryption.
func (k *KMS) CreateMany(ctx context.Context, keys []BulkKey) ([]string, error) {
	resources, ids := make([]bulkKeyResource, len(keys)), make([]string, len(keys))
	ring := ""
	for i, key := range keys {
		if ring = keys[0].KeyRing; key.KeyRing != ring {
			return nil, fmt.Errorf("the keys are for the key rings %q and %q: create those of each key ring in a call of their own", ring, key.KeyRing)
		}
		if ids[i] = key.ID; ids[i] == "" {
			id, err := uuid.NewRandomFromReader(rand.Reader)
			if err != nil {
				return nil, err
			}
			ids[i] = id.String()
		}
		resources[i] = bulkKeyResource{ids[i], key.resource()}
	}
	if err := k.call(ctx, request{method: http.MethodPost, path: "/bulk/keys", header: keyRingHeader(ring), effect: nonIdempotent}, newCollection(keyMIME, resources...), nil); err != nil {
		return nil, err
	}
	return ids, nil
}
