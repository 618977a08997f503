package conformance_test

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/IBM/go-sdk-core/v5/core"
	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"github.com/getkin/kin-openapi/routers/legacy"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/api/rest"
)

// ukoMethods has a check for some methods of the published SDK for /api/v4, by their names.
type ukoMethods map[string]func(u *uko)

// ukoSettings are the methods of the SDK that only change how it sends requests. The check
// "settings" calls them.
var ukoSettings = []string{
	"Clone", "SetServiceURL", "GetServiceURL", "SetDefaultHeaders", "SetEnableGzipCompression", "GetEnableGzipCompression", "EnableRetries", "DisableRetries",
}

// ukoChecks returns a check for each method of the published SDK that sends requests, and some for
// what Tumbler adds. It fails the test if a method has none. The method X calls XWithContext, so
// one check is for both.
func ukoChecks(t *testing.T, e *env) (checks []check) {
	all := ukoMethods{}
	for _, some := range []ukoMethods{vaultMethods, keystoreMethods, templateMethods, managedKeyMethods, listMethods} {
		maps.Copy(all, some)
	}
	for method := range reflect.TypeFor[*ukov4.UkoV4]().Methods() {
		name := strings.TrimSuffix(method.Name, "WithContext")
		onlyFillsStruct := strings.HasPrefix(name, "New") && !strings.HasSuffix(name, "Pager")
		if all[name] == nil && !onlyFillsStruct && !slices.Contains(ukoSettings, name) {
			t.Errorf("the method %s of the SDK for /api/v4 has no check", method.Name)
		}
	}
	answer := must(http.Get(e.url + rest.OpenAPIPath))
	defer answer.Body.Close()
	document := must(legacy.NewRouter(must(openapi3.NewLoader().LoadFromData(must(io.ReadAll(answer.Body)))))) // this also validates the document
	add := func(name, caller string, run func(*uko)) {
		checks = append(checks, check{name: name, run: func(e *env) {
			u := &uko{env: e, document: document, caller: caller, methods: map[string]bool{}}
			u.sdk = u.newSDK(e.apiKey)
			run(u)
			require.True(e, u.called, "the check did not call its method")
		}})
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		caller := "ukov4.(*UkoV4)." + name + "WithContext("
		if pager, isPager := strings.CutPrefix(name, "New"); isPager {
			caller = "ukov4.(*" + pager + ").GetNextWithContext("
		}
		add("uko-sdk/"+name, caller, all[name])
	}
	for name, run := range otherUKOChecks(t) {
		add("uko/"+name, "", run)
	}
	return checks
}

// uko is the environment of a check of /api/v4. It is also the transport of the SDK.
type uko struct {
	*env
	sdk      *ukov4.UkoV4 // has the role Manager
	document routers.Router

	caller string // the function that must send a request
	called bool

	methods map[string]bool // the methods of the SDK that have sent a request

	vaultID string // see vault
}

func (u *uko) newSDK(apiKey string) *ukov4.UkoV4 {
	sdk := must(ukov4.NewUkoV4(&ukov4.UkoV4Options{URL: u.url, Authenticator: &core.IamAuthenticator{URL: u.url, ApiKey: apiKey, Client: http.DefaultClient}}))
	sdk.Service.SetHTTPClient(&http.Client{Transport: u})
	sdk.EnableRetries(10, time.Second)
	return sdk
}

// RoundTrip sends a request, and fails the check unless the served OpenAPI document describes the
// answer. It must also describe a request that is not refused.
func (u *uko) RoundTrip(request *http.Request) (*http.Response, error) {
	stack := string(debug.Stack())
	u.called = u.called || strings.Contains(stack, u.caller)
	if _, frame, found := strings.Cut(stack, "ukov4.(*UkoV4)."); found {
		method, _, _ := strings.Cut(frame, "WithContext(")
		u.methods[method] = true
	}
	request, seen := request.Clone(u.ctx), request.Clone(u.ctx)
	if request.Body != nil {
		body := must(io.ReadAll(request.Body))
		if request.Body = io.NopCloser(bytes.NewReader(body)); request.Header.Get("Content-Encoding") == "gzip" {
			body = must(io.ReadAll(must(gzip.NewReader(bytes.NewReader(body)))))
		}
		seen.Body = io.NopCloser(bytes.NewReader(body))
	}
	answer, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	body, err := io.ReadAll(answer.Body)
	if err := errors.Join(err, answer.Body.Close()); err != nil {
		return nil, err
	}
	answer.Body = io.NopCloser(bytes.NewReader(body))

	call := request.Method + " " + request.URL.RequestURI()
	route, inPath, err := u.document.FindRoute(seen)
	require.NoError(u, err, call)
	options := &openapi3filter.Options{AuthenticationFunc: openapi3filter.NoopAuthenticationFunc, IncludeResponseStatus: true, SkipSettingDefaults: true}
	input := &openapi3filter.RequestValidationInput{Request: seen, PathParams: inPath, Route: route, Options: options}
	if answer.StatusCode < http.StatusBadRequest {
		assert.NoError(u, openapi3filter.ValidateRequest(u.ctx, input), call)
		for name := range request.URL.Query() {
			assert.NotNil(u, route.Operation.Parameters.GetByInAndName("query", name), "%s: the document does not have the parameter %s", call, name)
		}
	}
	output := &openapi3filter.ResponseValidationInput{RequestValidationInput: input, Status: answer.StatusCode, Header: answer.Header, Options: options}
	assert.NoError(u, openapi3filter.ValidateResponse(u.ctx, output.SetBodyBytes(body)), call)
	return answer, nil
}

// got returns the result of a method of the SDK. It ends the check with a panic if the call has
// failed, or if a field is missing that the SDK calls required.
func got[T any](result T, _ *core.DetailedResponse, err error) T {
	return must(result, cmp.Or(err, core.ValidateStruct(result, "the answer")))
}

// eTag returns the header ETag of an answer.
func eTag[T any](_ T, answer *core.DetailedResponse, err error) string {
	return must(answer, err).Headers.Get("ETag")
}

// answerOf returns the answer to a method of the SDK, also if it is an error.
func answerOf[T any](_ T, answer *core.DetailedResponse, _ error) *core.DetailedResponse {
	return answer
}

// convert returns a value of the type T with the same JSON as from.
func convert[T any](from any) (to T) {
	return *must(&to, json.Unmarshal(must(json.Marshal(from)), &to))
}

// refused ends the check unless the answer is an error with this status and code, and with text in
// its message. It returns the error.
func (u *uko) refused(answer *core.DetailedResponse, status int, code, text string) ukov4.ErrorModel {
	u.Helper()
	require.Equal(u, status, answer.StatusCode, answer)
	problem := convert[ukov4.ApiError](answer.Result)
	u.equal([]any{*problem.StatusCode, *problem.Trace, *problem.Errors[0].Code}, []any{int64(status), answer.Headers.Get("Correlation-Id"), code})
	require.Contains(u, *problem.Errors[0].Message, text)
	return problem.Errors[0]
}

func (u *uko) isMissing(answer *core.DetailedResponse) {
	u.Helper()
	u.refused(answer, http.StatusNotFound, "NOT_FOUND_ERR", "")
}

// send sends a request for which the SDK has no method or no fields, with "If-Match: *". The result
// of its answer is an object.
func (u *uko) send(sdk *ukov4.UkoV4, method, path string, body object) *core.DetailedResponse {
	builder := must(core.NewRequestBuilder(method).ResolveRequestURL(u.url, "", nil)).AddHeader("If-Match", "*")
	if body != nil {
		builder = must(builder.SetBodyContentJSON(body)).AddHeader("Content-Type", "application/json")
	}
	request := must(builder.Build())
	request.URL = must(request.URL.Parse("/api/v4/" + path))
	answer, err := sdk.Service.Request(request, new(object))
	require.NotNil(u, answer, err)
	return answer
}

// call does what send does as a Manager, and returns the result. It ends the check unless the
// answer has the status.
func (u *uko) call(status int, method, path string, body object) object {
	u.Helper()
	answer := u.send(u.sdk, method, path, body)
	require.Equal(u, status, answer.StatusCode, answer)
	return convert[object](answer.Result)
}

// vault returns the vault of the check. Its first call creates it.
func (u *uko) vault() *ukov4.VaultReferenceInCreationRequest {
	if u.vaultID == "" {
		u.vaultID = *got(u.sdk.CreateVault(u.sdk.NewCreateVaultOptions(u.prefix + "vault"))).ID
	}
	return must(u.sdk.NewVaultReferenceInCreationRequest(u.vaultID))
}

const kmsType = "ibm_cloud_kms"

// keystoreRequest returns the request for an internal keystore. Its group has its name.
func (u *uko) keystoreRequest(name string) *ukov4.KeystoreCreationRequest {
	return &ukov4.KeystoreCreationRequest{Vault: u.vault(), Name: &name, Description: new("the " + name), Groups: []string{name}, Type: new(kmsType), IbmVariant: new("internal")}
}

func (u *uko) createKeystore(request *ukov4.KeystoreCreationRequest) *ukov4.Keystore {
	return got(u.sdk.CreateKeystore(u.sdk.NewCreateKeystoreOptions(request))).(*ukov4.Keystore)
}

func (u *uko) keystore(name string) *ukov4.Keystore { return u.createKeystore(u.keystoreRequest(name)) }

// templateOptions returns the request for a template whose keys go to the group with its name.
func (u *uko) templateOptions(name string) *ukov4.CreateKeyTemplateOptions {
	return u.sdk.NewCreateKeyTemplateOptions(u.vault(), name, must(u.sdk.NewKeyProperties("256", "aes", "P0D", "P1Y", "active")),
		[]ukov4.KeystoresPropertiesCreateIntf{&ukov4.KeystoresPropertiesCreate{Group: &name, Type: new(kmsType)}})
}

func (u *uko) template(name string) *ukov4.Template {
	return got(u.sdk.CreateKeyTemplate(u.templateOptions(name)))
}

// key creates a key, and waits until its keystores have it. Its label, and so its alias in a
// keystore, is name after the prefix of the check.
func (u *uko) key(template, name string) *ukov4.ManagedKey {
	return u.synced(got(u.sdk.CreateManagedKey(u.sdk.NewCreateManagedKeyOptions(template, u.vault()).SetLabel(u.prefix + name))))
}

// activeKey returns a key that has a keystore and a template with the name main.
func (u *uko) activeKey() *ukov4.ManagedKey {
	u.keystore("main")
	return u.key(*u.template("main").Name, "key")
}

// synced returns a key when all its keystores are in sync. That can take longer than a change
// waits, if the node that distributes keys was killed.
func (u *uko) synced(key *ukov4.ManagedKey) *ukov4.ManagedKey {
	u.Helper()
	u.waitFor("the keystores", func() bool {
		key = got(u.sdk.GetManagedKey(u.sdk.NewGetManagedKeyOptions(*key.ID)))
		return !slices.ContainsFunc(key.StatusInKeystores, func(s ukov4.StatusInKeystore) bool { return *s.KeystoreSyncFlag != "ok" })
	})
	return key
}

// edition returns the ETag of what is at href.
func (u *uko) edition(href *string) string {
	return u.send(u.sdk, "GET", strings.TrimPrefix(*href, "/api/v4/"), nil).Headers.Get("ETag")
}
