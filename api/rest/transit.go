package rest

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strconv"
	"strings"

	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

// The files transit*.go serve the transit secrets engine of Vault and OpenBao, with the keys of /api/v2. The name of a key is its alias or its id.

const (
	vaultPrefix   = "/v1/"
	transitPrefix = vaultPrefix + "transit/"
	methodList    = "LIST"
	dotInAlias    = "_dot_" // stands in an alias for each dot in the name of a key

	// HeaderInstance is in each answer below /v1. It has the id of the instance, so that a node does not seal its unit's file with its own cluster.
	HeaderInstance = "Tumbler-Instance"
)

func isTransit(r *http.Request) bool { return strings.HasPrefix(r.URL.Path, vaultPrefix) }

// withVaultMethod returns a request below /v1 with the method that its endpoint has. Vault takes PUT for POST, and GET ?list=true for LIST.
func withVaultMethod(r *http.Request) *http.Request {
	r = r.Clone(r.Context())
	if r.Method == http.MethodPut {
		r.Method = http.MethodPost
	}
	if query := r.URL.Query(); r.Method == http.MethodGet && query.Get("list") == "true" {
		query.Del("list")
		r.Method, r.URL.RawQuery = methodList, query.Encode()
	}
	if r.Method == methodList {
		r.URL.Path, r.URL.RawPath = strings.TrimSuffix(r.URL.Path, "/"), ""
	}
	// The names of Ceph's keys have dots, which an alias cannot have.
	r.URL.Path, r.URL.RawPath = strings.ReplaceAll(r.URL.Path, ".", dotInAlias), strings.ReplaceAll(r.URL.RawPath, ".", dotInAlias)
	return r
}

// transitName returns the name that an alias stands for.
func transitName(alias string) string { return strings.ReplaceAll(alias, dotInAlias, ".") }

// noTransitEndpoint returns the error for a path below /v1 that Vault has, and a node does not.
func noTransitEndpoint(path string) error {
	problem := "Tumbler has only a part of Vault's API"
	switch {
	case strings.HasPrefix(path, vaultPrefix+"sys/"):
		problem = "there is no /v1/sys: the transit engine is mounted already at transit/, and a node has a port for health checks (listen.health)"
	case strings.HasPrefix(path, transitPrefix+"export/"), strings.HasPrefix(path, transitPrefix+"backup/"):
		problem = "keys cannot be exported: GET transit/keys/NAME returns the public keys of a signing key"
	}
	return kms.ErrEndpointNotFound.WithDetail("%s. docs/use/transit.md lists all paths", problem)
}

func (s *Server) transitEndpoints() []endpoint {
	const p = transitPrefix
	configure := newEndpoint(s, "POST", p+"keys/{key}/config", kms.ActionMetadata, optionalOrNullBody, s.configureTransitKey)
	configure.ActionsByBody = []kms.Action{kms.ActionSetMinVersion}
	all := []endpoint{
		newEndpoint(s, "POST", p+"encrypt/{key}", kms.ActionWrap, requiredBody, s.encrypt),
		newEndpoint(s, "POST", p+"decrypt/{key}", kms.ActionUnwrap, requiredBody, s.decrypt),
		newEndpoint(s, "POST", p+"rewrap/{key}", kms.ActionRewrap, requiredBody, s.reencrypt),
		newEndpoint(s, "POST", p+"datakey/{type}/{key}", kms.ActionWrap, optionalOrNullBody, s.dataKey),

		newEndpoint(s, methodList, p+"keys", kms.ActionList, noBody, s.listTransitKeys),
		newEndpoint(s, "GET", p+"keys/{key}", kms.ActionVersions, noBody, s.readTransitKey),
		newEndpoint(s, "POST", p+"keys/{key}", kms.ActionCreate, optionalOrNullBody, s.createTransitKey),
		newEndpoint(s, "DELETE", p+"keys/{key}", kms.ActionDelete, noBody, s.deleteTransitKey),
		newEndpoint(s, "POST", p+"keys/{key}/rotate", kms.ActionRotate, optionalOrNullBody, s.rotateTransitKey),
		configure,

		newEndpoint(s, "GET", vaultPrefix+"auth/token/lookup-self", kms.ActionLookupToken, noBody, s.lookupToken),
		newEndpoint(s, "POST", vaultPrefix+"auth/token/renew-self", kms.ActionLookupToken, optionalOrNullBody, s.renewToken),
	}
	for _, option := range []string{"", "/{option}"} { // the hash function, or the number of random bytes
		all = append(all,
			newEndpoint(s, "POST", p+"sign/{key}"+option, kms.ActionKeySign, requiredBody, s.sign),
			newEndpoint(s, "POST", p+"verify/{key}"+option, kms.ActionKeyVerify, requiredBody, s.verify),
			newEndpoint(s, "POST", p+"hmac/{key}"+option, kms.ActionKeyHMAC, requiredBody, s.hmac),
			newEndpoint(s, "POST", p+"random"+option, kms.ActionKeyRandom, optionalOrNullBody, s.random))
	}
	return all
}

// fields is a JSON object in an answer.
type fields = map[string]any

// vaultResponse is the frame of every answer.
type vaultResponse struct {
	RequestID     string   `json:"request_id"`
	LeaseID       string   `json:"lease_id"`
	Renewable     bool     `json:"renewable"`
	LeaseDuration int      `json:"lease_duration"`
	Data          fields   `json:"data"`
	Warnings      []string `json:"warnings"`
	Auth          fields   `json:"auth"`
}

func (r request) answer(data fields, warnings ...string) response {
	return response{http.StatusOK, vaultResponse{RequestID: r.caller.CorrelationID, Data: data, Warnings: warnings}}
}

// writeVaultError answers with an error in Vault's format, and with the status that its clients expect.
func writeVaultError(w http.ResponseWriter, r *http.Request, e Rejection, err error) {
	messages := []string{fmt.Sprintf("%s (%s)", e.message(), e.Code)}
	switch {
	case e.Status == http.StatusUnauthorized:
		e.Status, messages[0] = http.StatusForbidden, fmt.Sprintf("permission denied: %s: send an API key, or a token from auth/approle/login (%s)", e.Problem, e.Code)
	case e.Status == http.StatusForbidden:
		messages[0] = "permission denied: " + messages[0]
	case errors.Is(err, kms.ErrRotationInProgress): // the clients repeat a call only after a status of 500 or more
		e.Status = http.StatusServiceUnavailable
	case errors.Is(err, kms.ErrVersionDisabled): // programs look for Vault's words
		e.Status = http.StatusBadRequest
		messages[0] = "ciphertext or signature version is disallowed by policy (too old): " + messages[0]
	case errors.Is(err, kms.ErrKeyNotFound) && r.Method == http.MethodGet:
		messages = []string{} // so the clients return no key, and no error
	case errors.Is(err, kms.ErrKeyNotFound), e.Status == http.StatusConflict, e.Status == http.StatusGone, e.Status == http.StatusUnprocessableEntity:
		e.Status = http.StatusBadRequest
	}
	writeJSON(w, e.Status, fields{"errors": messages})
}

// loose is a number or a Boolean, which the clients of Vault also send as text.
type loose[T uint32 | bool] struct{ value T }

func (l *loose[T]) UnmarshalJSON(raw []byte) error {
	if text, err := strconv.Unquote(string(raw)); err == nil {
		raw = []byte(cmp.Or(text, "null"))
	}
	if string(raw) == "null" {
		return nil
	}
	if strictjson.Unmarshal(raw, &l.value) != nil {
		return &json.UnmarshalTypeError{Type: reflect.TypeFor[T]()} // package json adds the name of the field
	}
	return nil
}

// formatVersioned returns a ciphertext, signature or HMAC with the version of its key.
func formatVersioned(item kms.Item, encoding *base64.Encoding) string {
	return "vault:v" + strconv.FormatUint(uint64(item.Version), 10) + ":" + encoding.EncodeToString(item.Data)
}

// parseVersioned is the inverse of formatVersioned. field names the text in an error.
func parseVersioned(field, text string, encoding *base64.Encoding) (item kms.Item, err error) {
	number, encoded, _ := strings.Cut(strings.TrimPrefix(text, "vault:v"), ":")
	version, _ := strconv.ParseUint(number, 10, 32) // the comparison below finds every error
	item.Version = uint32(version)
	item.Data, _ = encoding.DecodeString(encoded)
	if version == 0 || formatVersioned(item, encoding) != text {
		return kms.Item{}, kms.ErrInvalidField.WithDetail("%s: give exactly the text that was returned, which begins with vault:v", field)
	}
	return item, nil
}

// referenced is the part of an item that its result repeats.
type referenced struct {
	Reference string `json:"reference"`
}

func (r referenced) reference() string { return r.Reference }

// batched is the part of a request with several items.
type batched[In any] struct {
	Batch batch[In] `json:"batch_input"`
}

func (b batched[In]) batchSize() int { return len(b.Batch) }

// batch is a list that is counted before its items are decoded, and whose errors name the item.
type batch[In any] []In

// itemError is an error of a batch that is ready for the caller.
type itemError struct{ error }

func (b *batch[In]) UnmarshalJSON(raw []byte) error {
	var items []json.RawMessage
	if err := json.Unmarshal(raw, &items); err != nil || items == nil {
		return err
	}
	if len(items) > kms.MaxItems {
		return itemError{kms.ErrInvalidField.WithDetail("batch_input: %d items; want 1 to %d", len(items), kms.MaxItems)}
	}
	*b = make([]In, len(items))
	for i, item := range items {
		if err := strictjson.Unmarshal(item, &(*b)[i]); err != nil {
			return itemError{explainJSON(err, new(In), fmt.Sprintf("batch_input[%d]", i))}
		}
	}
	return nil
}

// processItems converts the items of a request, gives them to call, and returns the answer with the fields of each result. A request has either batch, or the
// single item among its own fields.
func processItems[In interface{ reference() string }](
	r request, single In, batch []In, convert func(In) (kms.Item, error), call func([]kms.Item) ([]kms.Item, error), result func(kms.Item) fields,
) (response, error) {
	given := batch
	if batch == nil {
		given = []In{single}
	}
	items := make([]kms.Item, len(given))
	for i, in := range given {
		var err error
		if items[i], err = convert(in); err != nil {
			if e, ok := errors.AsType[*kms.Error](err); ok && batch != nil {
				err = e.WithDetail("batch_input[%d].%s", i, e.Detail)
			}
			return response{}, err
		}
	}
	items, err := call(items)
	if err != nil {
		return response{}, err
	}
	if batch == nil {
		return r.answer(result(items[0])), nil
	}
	results := make([]fields, len(items))
	for i, item := range items {
		results[i] = result(item)
		results[i]["reference"] = batch[i].reference()
	}
	return r.answer(fields{"batch_results": results}), nil
}

// binding is what a ciphertext is bound to, besides its key.
type binding struct {
	Context        strictjson.WrappedBytes `json:"context"`
	AssociatedData strictjson.WrappedBytes `json:"associated_data"`
}

// aad returns the additional authenticated data. Without a context it is what Vault uses, so a key that was imported from there decrypts its ciphertexts.
func (b binding) aad() ([][]byte, error) {
	const own = "tumbler/v1/"
	switch {
	case len(b.Context) > 0:
		return [][]byte{binary.BigEndian.AppendUint32([]byte(own+"transit-context\x00"), uint32(len(b.Context))), b.Context, b.AssociatedData}, nil
	case bytes.HasPrefix(b.AssociatedData, []byte(own)): // it could pose as a context, or as the aad of a wrap
		return nil, kms.ErrInvalidField.WithDetail("associated_data must not begin with %s", own)
	}
	return [][]byte{b.AssociatedData}, nil
}

// or returns b with the fields of the whole request where an item has none.
func (b binding) or(whole binding) binding {
	if b.Context == nil {
		b.Context = whole.Context
	}
	if b.AssociatedData == nil {
		b.AssociatedData = whole.AssociatedData
	}
	return b
}

type plainItem struct {
	Plaintext  strictjson.WrappedBytes `json:"plaintext"`
	KeyVersion loose[uint32]           `json:"key_version"`
	binding
	referenced
}

type encryptRequest struct {
	plainItem
	batched[plainItem]
}

func ciphertextFields(item kms.Item) fields {
	return fields{"ciphertext": formatVersioned(item, base64.StdEncoding), "key_version": item.Version}
}

func (s *Server) encrypt(ctx context.Context, r request, in encryptRequest) (response, error) {
	return processItems(r, in.plainItem, in.Batch, func(p plainItem) (kms.Item, error) {
		if p.Plaintext == nil {
			return kms.Item{}, kms.ErrInvalidField.WithDetail("plaintext is missing")
		}
		aad, err := p.or(in.binding).aad()
		return kms.Item{Version: cmp.Or(p.KeyVersion.value, in.KeyVersion.value), Data: p.Plaintext, AAD: aad}, err
	}, func(items []kms.Item) ([]kms.Item, error) { return s.kms.Encrypt(ctx, r.caller, r.key(), items) }, ciphertextFields)
}

type cipherItem struct {
	Ciphertext string `json:"ciphertext"`
	binding
	referenced
}

type decryptRequest struct {
	cipherItem
	batched[cipherItem]
}

func (in decryptRequest) convert(c cipherItem) (kms.Item, error) {
	item, err := parseVersioned("ciphertext", c.Ciphertext, base64.StdEncoding)
	if err == nil {
		item.AAD, err = c.or(in.binding).aad()
	}
	return item, err
}

func (s *Server) decrypt(ctx context.Context, r request, in decryptRequest) (response, error) {
	return processItems(r, in.cipherItem, in.Batch, in.convert,
		func(items []kms.Item) ([]kms.Item, error) { return s.kms.Decrypt(ctx, r.caller, r.key(), items) },
		func(item kms.Item) fields { return fields{"plaintext": base64.StdEncoding.EncodeToString(item.Data)} })
}

type reencryptRequest struct {
	decryptRequest
	KeyVersion loose[uint32] `json:"key_version"`
}

func (s *Server) reencrypt(ctx context.Context, r request, in reencryptRequest) (response, error) {
	return processItems(r, in.cipherItem, in.Batch, in.convert,
		func(items []kms.Item) ([]kms.Item, error) {
			return s.kms.Reencrypt(ctx, r.caller, r.key(), in.KeyVersion.value, items)
		}, ciphertextFields)
}

type dataKeyRequest struct {
	Bits       loose[uint32] `json:"bits"`
	KeyVersion loose[uint32] `json:"key_version"`
	binding
}

// dataKey returns a random key as a ciphertext, and with the type plaintext also in the clear.
func (s *Server) dataKey(ctx context.Context, r request, in dataKeyRequest) (response, error) {
	bits, kind := cmp.Or(in.Bits.value, 256), r.PathValue("type")
	if kind != "plaintext" && kind != "wrapped" || bits != 128 && bits != 256 && bits != 512 {
		return response{}, kms.ErrInvalidField.WithDetail("a data key is plaintext or wrapped, and has 128, 256 or 512 bits")
	}
	aad, err := in.aad()
	if err != nil {
		return response{}, err
	}
	key := make([]byte, bits/8)
	rand.Read(key)
	defer clear(key)
	items, err := s.kms.Encrypt(ctx, r.caller, r.key(), []kms.Item{{Version: in.KeyVersion.value, Data: key, AAD: aad}})
	if err != nil {
		return response{}, err
	}
	data := ciphertextFields(items[0])
	if kind == "plaintext" {
		data["plaintext"] = base64.StdEncoding.EncodeToString(key)
	}
	return r.answer(data), nil
}

type randomRequest struct {
	Bytes  loose[uint32] `json:"bytes"`
	Format string        `json:"format"`
}

func (s *Server) random(ctx context.Context, r request, in randomRequest) (response, error) {
	const usual, most = 32, 128 << 10
	if _, err := s.kms.Identify(ctx, r.caller, kms.ActionKeyRandom); err != nil {
		return response{}, err
	}
	size, err := strconv.ParseUint(cmp.Or(r.PathValue("option"), strconv.Itoa(int(cmp.Or(in.Bytes.value, usual)))), 10, 32)
	encode := map[string]func([]byte) string{"base64": base64.StdEncoding.EncodeToString, "hex": hex.EncodeToString}[cmp.Or(in.Format, "base64")]
	if err != nil || size == 0 || size > most || encode == nil {
		return response{}, kms.ErrInvalidField.WithDetail("ask for 1 to %d bytes, in the format base64 or hex", most)
	}
	limits := requestStateOf(r.Request).overload
	if err := limits.Admit(ctx, limits.Caller(), overload.Cost{Body: 2 * int64(size)}); err != nil { // the answer takes memory until the caller has read it
		return response{}, err
	}
	random := make([]byte, size)
	rand.Read(random)
	return r.answer(fields{"random_bytes": encode(random)}), nil
}
