package rest

import (
	"compress/gzip"
	"context"
	"errors"
	"io"
	"net/http"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"tumbler/kms"
	"tumbler/orchestrator"
)

// v4Prefix is the beginning of the paths for vaults, and for what is in them. Requests and answers have the format of IBM's Unified Key Orchestrator.
const v4Prefix = "/api/v4/"

func isV4(r *http.Request) bool { return strings.HasPrefix(r.URL.Path, v4Prefix) }

// v4Endpoints returns the endpoints below v4Prefix that need a role.
func (s *Server) v4Endpoints() []endpoint {
	const ok, created, accepted, noContent = http.StatusOK, http.StatusCreated, http.StatusAccepted, http.StatusNoContent
	type result = orchestrator.Result
	o := s.orchestrator
	vault := func(r result) *v4Vault { return toV4Vault(r.Vault) }
	template := func(r result) *v4Template { return toV4Template(r.Template) }
	key := func(r result) *v4ManagedKey { return toV4Key(r.Key) }
	statuses := func(r result) *v4Statuses { return toV4Statuses(r.Key) }
	nothing := func(result) *noFields { return nil }
	store := func(r result) *v4Keystore {
		if r.Keystore == nil { // it is deleted
			return nil
		}
		return toV4Keystore(r.Keystore)
	}
	dryRun := parameter{"dry_run", schema{"type": "boolean"}, "Check the request, and change nothing."}
	mode := parameter{"mode", schema{"type": "string", "enum": []string{"restrict", "disconnect", "deactivate", "destroy"}}, "What happens to the keys in it."}
	return []endpoint{
		v4List(s, "vaults", vaultColumns, s.listVaults, toV4VaultList),
		v4Change[v4NewVault](s, "POST", "vaults", kms.ActionCreateVault, created, vault),
		v4Get(s, "vaults/{id}", o.Vault, toV4Vault),
		v4Change[v4VaultChange](s, "PATCH", "vaults/{id}", kms.ActionUpdateVault, ok, vault),
		v4Change[noFields](s, "DELETE", "vaults/{id}", kms.ActionDeleteVault, noContent, nothing),
		v4Change[noFields](s, "POST", "vaults/{id}/sync", kms.ActionSyncVault, accepted, vault),

		v4List(s, "keystores", keystoreColumns, inVaults(o.Keystores), toV4KeystoreList, vaultsParameter),
		v4Change[v4NewKeystore](s, "POST", "keystores", kms.ActionCreateKeystore, created, store, dryRun),
		v4Get(s, "keystores/{id}", o.Keystore, toV4Keystore),
		v4Change[v4KeystoreChange](s, "PATCH", "keystores/{id}", kms.ActionUpdateKeystore, ok, store),
		v4Change[noFields](s, "DELETE", "keystores/{id}", kms.ActionDeleteKeystore, accepted, store, mode),
		v4Endpoint(s, "GET", "keystores/{id}/status", kms.ActionReadVault, ok, s.keystoreStatus),
		v4List(s, "keystores/{id}/managed_keys", keyColumns, s.listKeysInKeystore, toV4KeyList),
		v4List(s, "keystores/{id}/associated_resources", resourceColumns, s.listResourcesInKeystore, toV4ResourceList),

		v4List(s, "templates", templateColumns, s.listTemplates, toV4TemplateList, vaultsParameter),
		v4Change[v4NewTemplate](s, "POST", "templates", kms.ActionCreateTemplate, created, template),
		v4Get(s, "templates/{id}", o.Template, toV4Template),
		v4Change[v4TemplateChange](s, "PATCH", "templates/{id}", kms.ActionUpdateTemplate, ok, template),
		v4Change[noFields](s, "DELETE", "templates/{id}", kms.ActionDeleteTemplate, noContent, nothing),
		v4Change[noFields](s, "POST", "templates/{id}/archive", kms.ActionArchiveTemplate, ok, template),
		v4Change[noFields](s, "POST", "templates/{id}/unarchive", kms.ActionUnarchiveTemplate, ok, template),
		v4Change[noFields](s, "POST", "templates/{id}/expose", kms.ActionExposeTemplate, ok, template),

		v4List(s, "managed_keys", keyColumns, s.listManagedKeys, toV4KeyList, vaultsParameter),
		v4Change[v4NewKey](s, "POST", "managed_keys", kms.ActionCreateManagedKey, created, key),
		v4Get(s, "managed_keys/{id}", o.Key, toV4Key),
		v4Change[v4KeyChange](s, "PATCH", "managed_keys/{id}", kms.ActionUpdateManagedKey, ok, key),
		v4Change[noFields](s, "DELETE", "managed_keys/{id}", kms.ActionDeleteManagedKey, noContent, nothing),
		v4List(s, "managed_keys/{id}/versions", keyColumns, s.listKeyVersions, toV4KeyList),
		v4List(s, "managed_keys/{id}/associated_resources", resourceColumns, s.listResourcesOfKey, toV4ResourceList),
		v4Get(s, "managed_keys/{id}/status_in_keystores", o.Key, toV4Statuses),
		v4Change[noFields](s, "POST", "managed_keys/{id}/sync_status_in_keystores", kms.ActionSyncManagedKey, ok, statuses),
		v4Change[noFields](s, "POST", "managed_keys/{id}/update_from_template", kms.ActionAlignManagedKey, ok, key, dryRun),
		v4Change[noFields](s, "POST", "managed_keys/{id}/activate", kms.ActionActivateManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/deactivate", kms.ActionDeactivateManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/destroy", kms.ActionDestroyManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/rotate", kms.ActionRotateManagedKey, ok, key),

		v4List(s, "approvals", approvalColumns, inVaults(o.Approvals), toV4ApprovalList, vaultsParameter),
		v4Get(s, "approvals/{id}", o.Approval, toV4Approval),
		v4Change[noFields](s, "POST", "approvals/{id}/approve", kms.ActionApprove, noContent, nothing),
		v4Change[noFields](s, "DELETE", "approvals/{id}", kms.ActionReject, noContent, nothing),

		v4Endpoint(s, "GET", "master_key_rotation", kms.ActionClusterRead, ok, s.masterKeyRotation),
		v4Endpoint(s, "GET", "notifications", kms.ActionClusterRead, ok, s.notifications),
	}
}

// schema is a part of the OpenAPI document.
type schema = map[string]any

// parameter is a parameter of a query.
type parameter struct {
	name        string
	schema      schema
	description string
}

// operation is what the OpenAPI document needs to know about an endpoint.
type operation struct {
	status     int
	in, out    reflect.Type // of the bodies; noFields: there is none
	parameters []parameter
}

// noFields is the body of a request or an answer that has none.
type noFields struct{}

func (noFields) fill(*orchestrator.Request) error { return nil }

// withETag is the body of an answer that also has the header ETag.
type withETag interface{ eTag() string }

// v4Endpoint returns an endpoint below v4Prefix that answers with status. If run returns nil, the status is 204. If a dry run has created nothing, it is 200.
func v4Endpoint[In, Out any](
	s *Server, method, path string, action kms.Action, status int, run func(context.Context, request, In) (*Out, error), parameters ...parameter,
) endpoint {
	rule := requiredBody
	if _, isEmpty := any(new(In)).(*noFields); isEmpty && method == http.MethodPost {
		rule = optionalOrNullBody
	} else if isEmpty {
		rule = noBody
	}
	var names []string
	for _, p := range parameters {
		names = append(names, p.name)
	}
	e := newEndpoint(s, method, v4Prefix+path, action, rule, func(ctx context.Context, r request, in In) (response, error) {
		if accept := strings.Join(r.Header.Values("Accept"), ","); accept != "" && !acceptsJSON.MatchString(accept) {
			return response{}, orchestrator.ErrUnsupported.WithDetail("Accept: Tumbler does not answer with %.100q, only with application/json", accept)
		}
		out, err := run(ctx, r, in)
		requestStateOf(r.Request).overload.EndHeavy() // a caller who reads slowly must not block the lists of others
		switch {
		case err != nil || out == nil:
			return response{status: http.StatusNoContent}, err
		case r.query.flag("dry_run"):
			return response{http.StatusOK, out}, nil
		}
		return response{status, out}, nil
	}, names...)
	e.operation = operation{status, reflect.TypeFor[In](), reflect.TypeFor[Out](), parameters}
	return e
}

// acceptsJSON matches a header Accept that allows JSON. The published service also has lists as CSV, and in ZIP files.
var acceptsJSON = regexp.MustCompile(`(?i)(^|,)\s*(\*/\*|application/(\*|json|vnd\.ibm\.uko\.[a-z0-9.-]+\+json))\s*($|[,;])`)

// v4Get returns the endpoint that reads one record.
func v4Get[T, Out any](s *Server, path string, get func(context.Context, kms.Caller, string) (T, error), convert func(T) *Out) endpoint {
	return v4Endpoint(s, "GET", path, kms.ActionReadVault, http.StatusOK, func(ctx context.Context, r request, _ noFields) (*Out, error) {
		found, err := get(ctx, r.caller, r.PathValue("id"))
		if err != nil {
			return nil, err
		}
		return convert(found), nil
	})
}

// changeBody is the body of a request for a change.
type changeBody interface {
	// fill copies the fields to the request for the orchestrator.
	fill(*orchestrator.Request) error
}

// v4Change returns the endpoint that makes a change.
func v4Change[In changeBody, Out any](
	s *Server, method, path string, action kms.Action, status int, convert func(orchestrator.Result) *Out, parameters ...parameter,
) endpoint {
	return v4Endpoint(s, method, path, action, status, func(ctx context.Context, r request, in In) (*Out, error) {
		change := orchestrator.Request{
			Action: action, ID: r.PathValue("id"), ETag: strings.Join(r.Header.Values("If-Match"), ", "), DryRun: r.query.flag("dry_run"), NoWait: r.prefersAsync(),
			Keystore: orchestrator.KeystoreFields{Mode: orchestrator.Mode(r.query.values.Get("mode"))},
		}
		err := r.query.err
		if err == nil {
			err = in.fill(&change)
		}
		if body, ok := any(in).(v4KeystoreChange); ok && err == nil {
			err = s.checkKeystoreChange(ctx, r, body)
		}
		if err != nil {
			return nil, err
		}
		result, err := s.orchestrator.Change(ctx, r.caller, change)
		switch {
		case result.Approval != nil && err != nil:
			return nil, waitingError{err, kms.FormatID(result.Approval.ID)}
		case err != nil:
			return nil, err
		}
		return convert(result), nil
	}, parameters...)
}

// prefersAsync reports whether the request has the header "Prefer: respond-async" (RFC 7240, section 4.1).
func (r request) prefersAsync() bool {
	return slices.ContainsFunc(strings.Split(strings.Join(r.Header.Values("Prefer"), ","), ","), func(preference string) bool {
		return strings.EqualFold(strings.TrimSpace(preference), "respond-async")
	})
}

// decompress makes the body of a request readable if it has "Content-Encoding: gzip", which the published SDK can send. The result has at most limit bytes.
func decompress(r *http.Request, limit int64) {
	if isV4(r) && strings.EqualFold(r.Header.Get("Content-Encoding"), "gzip") {
		r.Body, r.ContentLength = http.MaxBytesReader(nil, &gzipBody{ReadCloser: r.Body}, limit), -1
	}
}

// gzipBody decompresses a body. Unlike gzip.NewReader, it reads nothing before its first Read.
type gzipBody struct {
	io.ReadCloser
	plain *gzip.Reader
}

func (b *gzipBody) Read(p []byte) (n int, err error) {
	if b.plain == nil {
		if b.plain, err = gzip.NewReader(b.ReadCloser); err != nil {
			return 0, err
		}
	}
	return b.plain.Read(p)
}

// foreignField matches the error of package json about a field that only keystores of the published service have.
var foreignField = regexp.MustCompile(`^json: unknown field "(tls_proxy|(?:azure|google|cca)_[a-z_]{1,40})"$`)

// refuseForeignField returns an error if err, the error of a JSON decoder, is about such a field. Otherwise it returns nil.
func refuseForeignField(err error) error {
	found := foreignField.FindStringSubmatch(err.Error())
	if found == nil {
		return nil
	}
	return orchestrator.ErrUnsupported.WithDetail("%s: Tumbler has no TLS proxy, and no keystores of the types azure_key_vault, google_kms and cca", found[1])
}

// waitingError is orchestrator.ErrNeedsApproval, with the id of the approval.
type waitingError struct {
	error
	approval string
}

func (e waitingError) Unwrap() error { return e.error }

type v4Error struct {
	StatusCode int            `json:"status_code"`
	Trace      string         `json:"trace,omitempty"` // the correlation id
	Errors     []v4ErrorModel `json:"errors"`
}

type v4ErrorModel struct {
	Code    string        `json:"code"`
	Message string        `json:"message"`
	Target  v4ErrorTarget `json:"target,omitzero"`
}

type v4ErrorTarget struct {
	Type string `json:"type" enum:"approval"`
	Name string `json:"name"`
}

func toV4Error(r *http.Request, e Rejection, err error) v4Error {
	if e.Code == kms.ErrOutcomeUnknown.Code { // unlike /api/v2, this interface does not recognize a repeated request by its correlation id
		e.Advice = "the change may have been made; read what it changes before you repeat it"
	}
	model := v4ErrorModel{Code: string(e.Code), Message: e.message()}
	if waiting := (waitingError{}); errors.As(err, &waiting) {
		model.Target = v4ErrorTarget{"approval", waiting.approval}
	}
	return v4Error{e.Status, correlationID(r), []v4ErrorModel{model}}
}
