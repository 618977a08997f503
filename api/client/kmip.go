package client

import (
	"context"
	"errors"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// KMIPAdapter is a set of KMIP objects, with the clients that may use them.
type KMIPAdapter struct {
	ID          string          `json:"id"`
	Name        string          `json:"name"`
	Description string          `json:"description"`
	Profile     string          `json:"profile"` // always native_1.0
	ProfileData KMIPProfileData `json:"profile_data"`
	CreatedAt   time.Time       `json:"created_at"`
	CreatedBy   string          `json:"created_by"` // id of an API key
	UpdatedAt   time.Time       `json:"updated_at"` // an adapter never changes
	UpdatedBy   string          `json:"updated_by"`

	Objects          uint64 `json:"objects"`           // how many are not destroyed
	DestroyedObjects uint64 `json:"destroyed_objects"` // how many can be restored
	// RootKeyProblem is disabled, expired or damaged; "": the root key is active.
	RootKeyProblem string `json:"root_key_problem,omitempty"`
}

// KMIPProfileData names the root key that encrypts the objects of an adapter.
type KMIPProfileData struct {
	RootKey string `json:"crk_id"`
}

// KMIPCertificate is the certificate of a KMIP client.
type KMIPCertificate struct {
	ID          string    `json:"id"`
	Name        string    `json:"name"`
	Certificate string    `json:"certificate"` // in PEM
	CreatedAt   time.Time `json:"created_at"`
	CreatedBy   string    `json:"created_by"`

	Subject   string    `json:"subject"`
	SHA256    string    `json:"sha256"` // of the certificate, in hex
	ExpiresAt time.Time `json:"expires_at"`
}

// KMIPObject describes a key, a secret or a certificate of KMIP's clients. It never has the value.
// A field that ends with By has the id of an API key, or the name of a client's certificate.
type KMIPObject struct {
	ID          string `json:"id"`
	Type        int    `json:"kmip_object_type"` // the number of KMIP
	State       int    `json:"state"`            // the number of KMIP: 1 is Pre-Active, 2 Active
	Recoverable bool   `json:"recoverable"`      // it is destroyed, and can be restored

	CreatedAt       time.Time `json:"created_at"`
	CreatedBy       string    `json:"created_by"`
	CreatedByCert   string    `json:"created_by_kmip_client_cert_id"`
	UpdatedAt       time.Time `json:"updated_at"`
	UpdatedBy       string    `json:"updated_by"`
	UpdatedByCert   string    `json:"updated_by_kmip_client_cert_id,omitempty"`
	DestroyedAt     time.Time `json:"destroyed_at,omitzero"`
	DestroyedBy     string    `json:"destroyed_by,omitempty"`
	DestroyedByCert string    `json:"destroyed_by_kmip_client_cert_id,omitempty"`

	Name             string    `json:"name,omitempty"` // the first one. A client has chosen it, so it can be any text
	TypeName         string    `json:"type_name"`      // such as Symmetric Key
	StateName        string    `json:"state_name"`     // such as Pre-Active
	RecoverableUntil time.Time `json:"recoverable_until,omitzero"`
}

// KMIPServer says where a node serves KMIP.
type KMIPServer struct {
	Address string `json:"address"` // host:port; "": the node's configuration has no listen.kmip
}

// KMIPObjectQuery selects objects.
type KMIPObjectQuery struct {
	Limit, Offset int    // as in ListOptions
	States        []int  // nil: all that are not destroyed
	Name          string // "": any. It finds no destroyed object
}

func kmipPath(adapter string, more ...string) string {
	path := "/kmip_adapters"
	for _, part := range append([]string{adapter}, more...) {
		path += "/" + url.PathEscape(part)
	}
	return path
}

// oneResource makes a call whose answer is a collection of one resource.
func oneResource[T any](ctx context.Context, k *KMS, r request, body any) (one T, err error) {
	var answer collection[T]
	if err = k.call(ctx, r, body, &answer); err != nil {
		return one, err
	}
	if len(answer.Resources) != 1 {
		return one, errors.New("the node's answer does not have exactly one resource")
	}
	return answer.Resources[0], nil
}

// deleteKMIP takes a repeated request that finds nothing for a success.
func (k *KMS) deleteKMIP(ctx context.Context, path string, force bool) error {
	err := k.call(ctx, request{method: http.MethodDelete, path: path, query: forceQuery(force), effect: nonIdempotent}, nil, nil)
	if errors.Is(err, ErrOutcomeUnknown) && HasReason(err, "KMIP_NOT_FOUND_ERR") {
		return nil
	}
	return err
}

// KMIPServer returns the address of KMIP at the first node that answers.
func (k *KMS) KMIPServer(ctx context.Context) (server KMIPServer, err error) {
	err = k.call(ctx, request{method: http.MethodGet, path: "/kmip_server"}, nil, &server)
	return server, err
}

// CreateKMIPAdapter creates an adapter. rootKey is the id or an alias of an active root key. With
// an empty name the cluster chooses one.
func (k *KMS) CreateKMIPAdapter(ctx context.Context, name, description, rootKey string) (KMIPAdapter, error) {
	want := map[string]any{"name": name, "description": description, "profile": "native_1.0", "profile_data": KMIPProfileData{rootKey}}
	return oneResource[KMIPAdapter](ctx, k, request{method: http.MethodPost, path: "/kmip_adapters", effect: nonIdempotent},
		newCollection("application/vnd.ibm.kms.kmip_adapter+json", want))
}

// KMIPAdapters returns all adapters, by name.
func (k *KMS) KMIPAdapters(ctx context.Context) ([]KMIPAdapter, error) {
	all, _, err := listPage[KMIPAdapter](ctx, k, request{path: "/kmip_adapters", query: ListOptions{Limit: 5000}.query()}, false)
	return all, err
}

// KMIPAdapter returns the adapter with this id or name.
func (k *KMS) KMIPAdapter(ctx context.Context, adapter string) (KMIPAdapter, error) {
	return oneResource[KMIPAdapter](ctx, k, request{method: http.MethodGet, path: kmipPath(adapter)}, nil)
}

// DeleteKMIPAdapter deletes an adapter with its certificates and objects, for good. If a client may
// depend on an object, that needs force.
func (k *KMS) DeleteKMIPAdapter(ctx context.Context, adapter string, force bool) error {
	return k.deleteKMIP(ctx, kmipPath(adapter), force)
}

// AddKMIPCertificate registers the certificate of a client, in PEM. With an empty name the cluster
// chooses one.
func (k *KMS) AddKMIPCertificate(ctx context.Context, adapter, name, certificate string) (KMIPCertificate, error) {
	return oneResource[KMIPCertificate](ctx, k, request{method: http.MethodPost, path: kmipPath(adapter, "certificates"), effect: idempotent},
		newCollection("application/vnd.ibm.kms.kmip_client_certificate+json", map[string]string{"name": name, "certificate": certificate}))
}

// KMIPCertificates returns all certificates of an adapter, by name.
func (k *KMS) KMIPCertificates(ctx context.Context, adapter string) ([]KMIPCertificate, error) {
	all, _, err := listPage[KMIPCertificate](ctx, k, request{path: kmipPath(adapter, "certificates"), query: ListOptions{Limit: 5000}.query()}, false)
	return all, err
}

// DeleteKMIPCertificate removes the certificate with this id or name. Its client loses access at
// once.
func (k *KMS) DeleteKMIPCertificate(ctx context.Context, adapter, certificate string) error {
	return k.deleteKMIP(ctx, kmipPath(adapter, "certificates", certificate), false)
}

// KMIPObjects returns a page of the objects of an adapter, the newest first, and how many there are
// on all pages.
func (k *KMS) KMIPObjects(ctx context.Context, adapter string, q KMIPObjectQuery) (page []KMIPObject, total int, err error) {
	return listPage[KMIPObject](ctx, k, request{path: kmipPath(adapter, "kmip_objects"), query: q.query()}, true)
}

// AllKMIPObjects returns the objects on all pages, in the order of KMIPObjects. q.Limit is the size
// of the pages that it asks for, and q.Offset is ignored. It ends after the first error.
func (k *KMS) AllKMIPObjects(ctx context.Context, adapter string, q KMIPObjectQuery) iter.Seq2[KMIPObject, error] {
	return func(yield func(KMIPObject, error) bool) {
		for cursor, seen, hasMore := "start", 0, true; hasMore; {
			page, next, err := k.kmipObjectsAt(ctx, adapter, q, cursor, seen)
			if cursor != "" && HasReason(err, "BAD_QUERY_PARAM_ERR") { // an older node knows no cursor
				cursor = ""
				continue
			}
			if err != nil {
				yield(KMIPObject{}, err)
				return
			}
			for _, o := range page {
				if !yield(o, nil) {
					return
				}
			}
			cursor, seen, hasMore = next, seen+len(page), next != "" || cursor == "" && len(page) > 0
		}
	}
}

// kmipObjectsAt returns the page at a cursor, or without one at an offset.
func (k *KMS) kmipObjectsAt(ctx context.Context, adapter string, q KMIPObjectQuery, cursor string, offset int) (page []KMIPObject, next string, err error) {
	q.Offset = offset
	query := q.query()
	if cursor != "" {
		query.Del("offset")
		query.Set("cursor", cursor)
	}
	var answer struct {
		Metadata struct {
			Next string `json:"nextCursor"`
		} `json:"metadata"`
		Resources []KMIPObject `json:"resources"`
	}
	err = k.call(ctx, request{method: http.MethodGet, path: kmipPath(adapter, "kmip_objects"), query: query}, nil, &answer)
	return answer.Resources, answer.Metadata.Next, err
}

func (q KMIPObjectQuery) query() url.Values {
	query, states := ListOptions{Limit: q.Limit, Offset: q.Offset}.query(), []string{}
	for _, state := range q.States {
		states = append(states, strconv.Itoa(state))
	}
	if len(states) > 0 {
		query.Set("state", strings.Join(states, ","))
	}
	if q.Name != "" {
		query.Set("name", q.Name)
	}
	return query
}

// CreateKMIPKey creates an active AES key of 256 bits in an adapter, for clients that cannot create
// their own. No other object may have the name.
func (k *KMS) CreateKMIPKey(ctx context.Context, adapter, name string) (KMIPObject, error) {
	return oneResource[KMIPObject](ctx, k, request{method: http.MethodPost, path: kmipPath(adapter, "kmip_objects"), effect: nonIdempotent},
		map[string]string{"name": name})
}

// KMIPObject returns one object.
func (k *KMS) KMIPObject(ctx context.Context, adapter, id string) (KMIPObject, error) {
	return oneResource[KMIPObject](ctx, k, request{method: http.MethodGet, path: kmipPath(adapter, "kmip_objects", id)}, nil)
}

// DeleteKMIPObject deletes an object for good. If a client may depend on it, that needs force.
func (k *KMS) DeleteKMIPObject(ctx context.Context, adapter, id string, force bool) error {
	return k.deleteKMIP(ctx, kmipPath(adapter, "kmip_objects", id), force)
}

// RestoreKMIPObject undoes a client's Destroy. With activate it also undoes the Revoke before it.
func (k *KMS) RestoreKMIPObject(ctx context.Context, adapter, id string, activate bool) (KMIPObject, error) {
	return oneResource[KMIPObject](ctx, k, request{method: http.MethodPost, path: kmipPath(adapter, "kmip_objects", id, "restore"), effect: idempotent},
		map[string]bool{"activate": activate})
}
