// Package managedkeys serves /api/v4: vaults, and the keystores, templates and managed keys in
// them. Requests and answers have the format of IBM's Unified Key Orchestrator. Package
// orchestrator decides what is allowed.
//
// The types whose names begin with v4 are the JSON of the protocol. The rest of such a name is that
// of its schema in the OpenAPI document.
package managedkeys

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

	"tumbler/api/client"
	"tumbler/internal/service/call"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/orchestrator"
)

const prefix = "/api/v4/"

type server struct {
	orchestrator *orchestrator.Service
	instance     string
	overview     func(context.Context) (client.Overview, error)
}

// Protocol returns the protocol for the vaults of service. If service is nil, it is off. instance
// is the id of the instance, which the requests do not name. overview returns what this node knows
// about the cluster. If it is nil, there are no paths for that.
func Protocol(service *orchestrator.Service, instance string, overview func(context.Context) (client.Overview, error)) *route.Protocol {
	s := &server{service, instance, overview}
	all := []route.Endpoint{{Method: "GET", Path: OpenAPIPath, Handler: serveOpenAPI}}
	for _, e := range s.endpoints() {
		all = append(all, e.Endpoint)
	}
	return &route.Protocol{
		Prefix:      prefix,
		Endpoints:   all,
		IsOff:       service == nil,
		Caller:      s.caller,
		WriteError:  writeError,
		OpenBody:    decompress,
		ExplainBody: refuseForeignField,
	}
}

func (s *server) caller(_ *http.Request, c kms.Caller) kms.Caller {
	c.Instance = s.instance
	return c
}

// endpoints returns the endpoints below prefix that need a role.
func (s *server) endpoints() []endpoint {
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
		v4List("vaults", vaultColumns, inMemory(s.listVaults), toV4VaultList),
		v4Change[v4NewVault](s, "POST", "vaults", kms.ActionCreateVault, created, vault),
		v4Get("vaults/{id}", o.Vault, toV4Vault),
		v4Change[v4VaultChange](s, "PATCH", "vaults/{id}", kms.ActionUpdateVault, ok, vault),
		v4Change[noFields](s, "DELETE", "vaults/{id}", kms.ActionDeleteVault, noContent, nothing),
		v4Change[noFields](s, "POST", "vaults/{id}/sync", kms.ActionSyncVault, accepted, vault),

		v4List("keystores", keystoreColumns, inVaults(o.KeystorePage), toV4KeystoreList, vaultsParameter, cursorParameter),
		v4Change[v4NewKeystore](s, "POST", "keystores", kms.ActionCreateKeystore, created, store, dryRun),
		v4Get("keystores/{id}", o.Keystore, toV4Keystore),
		v4Change[v4KeystoreChange](s, "PATCH", "keystores/{id}", kms.ActionUpdateKeystore, ok, store),
		v4Change[noFields](s, "DELETE", "keystores/{id}", kms.ActionDeleteKeystore, accepted, store, mode),
		v4Endpoint("GET", "keystores/{id}/status", kms.ActionReadVault, ok, s.keystoreStatus),
		v4List("keystores/{id}/managed_keys", keyColumns, s.listKeysInKeystore, toV4KeyList, cursorParameter),
		v4List("keystores/{id}/associated_resources", resourceColumns, s.listResourcesInKeystore, toV4ResourceList, cursorParameter),

		v4List("templates", templateColumns, s.listTemplates, toV4TemplateList, vaultsParameter, cursorParameter),
		v4Change[v4NewTemplate](s, "POST", "templates", kms.ActionCreateTemplate, created, template),
		v4Get("templates/{id}", o.Template, toV4Template),
		v4Change[v4TemplateChange](s, "PATCH", "templates/{id}", kms.ActionUpdateTemplate, ok, template),
		v4Change[noFields](s, "DELETE", "templates/{id}", kms.ActionDeleteTemplate, noContent, nothing),
		v4Change[noFields](s, "POST", "templates/{id}/archive", kms.ActionArchiveTemplate, ok, template),
		v4Change[noFields](s, "POST", "templates/{id}/unarchive", kms.ActionUnarchiveTemplate, ok, template),
		v4Change[noFields](s, "POST", "templates/{id}/expose", kms.ActionExposeTemplate, ok, template),

		v4List("managed_keys", keyColumns, inVaults(s.keyPage), toV4KeyList, vaultsParameter, cursorParameter),
		v4Change[v4NewKey](s, "POST", "managed_keys", kms.ActionCreateManagedKey, created, key),
		v4Get("managed_keys/{id}", o.Key, toV4Key),
		v4Change[v4KeyChange](s, "PATCH", "managed_keys/{id}", kms.ActionUpdateManagedKey, ok, key),
		v4Change[noFields](s, "DELETE", "managed_keys/{id}", kms.ActionDeleteManagedKey, noContent, nothing),
		v4List("managed_keys/{id}/versions", keyColumns, inMemory(s.listKeyVersions), toV4KeyList),
		v4List("managed_keys/{id}/associated_resources", resourceColumns, s.listResourcesOfKey, toV4ResourceList),
		v4Get("managed_keys/{id}/status_in_keystores", o.Key, toV4Statuses),
		v4Change[noFields](s, "POST", "managed_keys/{id}/sync_status_in_keystores", kms.ActionSyncManagedKey, ok, statuses),
		v4Change[noFields](s, "POST", "managed_keys/{id}/update_from_template", kms.ActionAlignManagedKey, ok, key, dryRun),
		v4Change[noFields](s, "POST", "managed_keys/{id}/activate", kms.ActionActivateManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/deactivate", kms.ActionDeactivateManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/destroy", kms.ActionDestroyManagedKey, ok, key),
		v4Change[noFields](s, "POST", "managed_keys/{id}/rotate", kms.ActionRotateManagedKey, ok, key),

		v4List("approvals", approvalColumns, inVaults(o.ApprovalPage), toV4ApprovalList, vaultsParameter, cursorParameter),
		v4Get("approvals/{id}", o.Approval, toV4Approval),
		v4Change[noFields](s, "POST", "approvals/{id}/approve", kms.ActionApprove, noContent, nothing),
		v4Change[noFields](s, "DELETE", "approvals/{id}", kms.ActionReject, noContent, nothing),

		v4Endpoint("GET", "master_key_rotation", kms.ActionClusterRead, ok, s.masterKeyRotation),
		v4Endpoint("GET", "notifications", kms.ActionClusterRead, ok, s.notifications),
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

// endpoint is an endpoint that needs a role, with its description.
type endpoint struct {
	route.Endpoint
	operation operation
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

// v4Endpoint returns an endpoint below prefix that answers with status. If run returns nil, the
// status is 204. If a dry run has created nothing, it is 200.
func v4Endpoint[In, Out any](
	method, path string, action kms.Action, status int, run func(context.Context, route.Request, In) (*Out, error), parameters ...parameter,
) endpoint {
	rule := route.RequiredBody
	if _, isEmpty := any(new(In)).(*noFields); isEmpty && method == http.MethodPost {
		rule = route.OptionalOrNullBody
	} else if isEmpty {
		rule = route.NoBody
	}
	var names []string
	for _, p := range parameters {
		names = append(names, p.name)
	}
	e := route.NewEndpoint(method, prefix+path, action, rule, func(ctx context.Context, r route.Request, in In) (route.Response, error) {
		if accept := strings.Join(r.Header.Values("Accept"), ","); accept != "" && !acceptsJSON.MatchString(accept) {
			return route.Response{}, orchestrator.ErrUnsupported.WithDetail("Accept: Tumbler does not answer with %.100q, only with application/json", accept)
		}
		out, err := run(ctx, r, in)
		switch {
		case err != nil || out == nil:
			return route.Response{Status: http.StatusNoContent}, err
		case r.Query.Flag("dry_run"):
			return route.Response{Status: http.StatusOK, Body: out}, nil
		}
		return route.Response{Status: status, Body: out}, nil
	}, names...)
	return endpoint{e, operation{status, reflect.TypeFor[In](), reflect.TypeFor[Out](), parameters}}
}

// acceptsJSON matches a header Accept that allows JSON. The published service also has lists as
// CSV, and in ZIP files.
var acceptsJSON = regexp.MustCompile(`(?i)(^|,)\s*(\*/\*|application/(\*|json|vnd\.ibm\.uko\.[a-z0-9.-]+\+json))\s*($|[,;])`)

// v4Get returns the endpoint that reads one record.
func v4Get[T, Out any](path string, get func(context.Context, kms.Caller, string) (T, error), convert func(T) *Out) endpoint {
	return v4Endpoint("GET", path, kms.ActionReadVault, http.StatusOK, func(ctx context.Context, r route.Request, _ noFields) (*Out, error) {
		found, err := get(ctx, r.Caller, r.PathValue("id"))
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
	s *server, method, path string, action kms.Action, status int, convert func(orchestrator.Result) *Out, parameters ...parameter,
) endpoint {
	return v4Endpoint(method, path, action, status, func(ctx context.Context, r route.Request, in In) (*Out, error) {
		change := orchestrator.Request{
			Action: action, ID: r.PathValue("id"), ETag: strings.Join(r.Header.Values("If-Match"), ", "), DryRun: r.Query.Flag("dry_run"), NoWait: prefersAsync(r),
			Keystore: orchestrator.KeystoreFields{Mode: orchestrator.Mode(r.Query.Values.Get("mode"))},
		}
		err := r.Query.Err
		if err == nil {
			err = in.fill(&change)
		}
		if body, ok := any(in).(v4KeystoreChange); ok && err == nil {
			err = s.checkKeystoreChange(ctx, r, body)
		}
		if err != nil {
			return nil, err
		}
		result, err := s.orchestrator.Change(ctx, r.Caller, change)
		switch {
		case result.Approval != nil && err != nil:
			return nil, waitingError{err, kms.FormatID(result.Approval.ID)}
		case err != nil:
			return nil, err
		}
		return convert(result), nil
	}, parameters...)
}

// prefersAsync reports whether the request has the header "Prefer: respond-async" (RFC 7240,
// section 4.1).
func prefersAsync(r route.Request) bool {
	return slices.ContainsFunc(strings.Split(strings.Join(r.Header.Values("Prefer"), ","), ","), func(preference string) bool {
		return strings.EqualFold(strings.TrimSpace(preference), "respond-async")
	})
}

// decompress makes the body of a request readable if it has "Content-Encoding: gzip", which the
// published SDK can send. The result has at most limit bytes.
func decompress(r *http.Request, limit int64) {
	if strings.EqualFold(r.Header.Get("Content-Encoding"), "gzip") {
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

// foreignField matches the error of package json about a field that only keystores of the published
// service have.
var foreignField = regexp.MustCompile(`^json: unknown field "(tls_proxy|(?:azure|google|cca)_[a-z_]{1,40})"$`)

// refuseForeignField returns an error if err, the error of a JSON decoder, is about such a field.
// Otherwise it returns nil.
func refuseForeignField(err error, _ any) error {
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

func writeError(w http.ResponseWriter, r *http.Request, e call.Rejection, err error) {
	if e.Code == kms.ErrOutcomeUnknown.Code { // unlike /api/v2, this interface does not recognize a repeated request by its correlation id
		e.Advice = "the change may have been made; read what it changes before you repeat it"
	}
	model := v4ErrorModel{Code: string(e.Code), Message: e.Message()}
	if waiting := (waitingError{}); errors.As(err, &waiting) {
		model.Target = v4ErrorTarget{"approval", waiting.approval}
	}
	route.WriteJSON(w, e.Status, v4Error{e.Status, route.CorrelationID(r), []v4ErrorModel{model}})
}
