package conformance_test

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/harness"
)

// check is one line of the report. It runs once in each pass, at the same time as other checks. So
// it must look only at its own keys.
type check struct {
	name  string
	run   func(e *env)
	alone bool // no other check runs at the same time. If this one changes the instance, it must undo that with Cleanup
	long  bool // only the long form runs it
}

// env is the test of one check, and what the check needs to call the cluster. http.DefaultTransport
// trusts the CA of the cluster.
type env struct {
	*testing.T
	cluster *harness.Cluster
	node    uint32 // an operational node that does not lead, and is never killed

	url      string // of that node: https://localhost:port
	ca       string // path of the CA's certificate
	instance string
	apiKey   string // has the role Manager
	prefix   string // for names, aliases and key rings. No other check or pass has it: c0042-

	ctx    context.Context // is also valid in Cleanup
	kp     *kp.Client      // has apiKey
	second *kp.Client      // has another API key, with the roles Manager and KeyPurge
}

// client returns the published Go client with an API key.
func (e *env) client(apiKey string) *kp.Client {
	e.Helper()
	published, err := kp.New(kp.ClientConfig{BaseURL: e.url, TokenURL: e.url + "/identity/token", APIKey: apiKey, InstanceID: e.instance, Timeout: 60}, http.DefaultTransport)
	e.ok(err)
	return published
}

// newAPIKey returns the secret of a new API key with roles for the whole instance.
func (e *env) newAPIKey(roles ...string) string {
	e.Helper()
	request := client.CreateAPIKeyRequest{Name: e.prefix + roles[0]}
	for _, role := range roles {
		request.Grants = append(request.Grants, client.Grant{Role: role})
	}
	created, err := e.cluster.KMS(e.node).CreateAPIKey(e.Context(), request)
	e.ok(err)
	return created.Secret
}

// ok ends the check if err is not nil.
func (e *env) ok(err error) {
	e.Helper()
	if err != nil {
		e.Fatal(err)
	}
}

// must returns value, or ends the check with a panic if err is not nil.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// errorOf returns the error of a call with two results.
func errorOf[T any](_ T, err error) error { return err }

// equal ends the check unless got is want.
func (e *env) equal(got, want any) {
	e.Helper()
	require.EqualValues(e, want, got)
}

// reasonOf returns the code of an error of the published Go client, or "".
func reasonOf(err error) string {
	if answer, ok := errors.AsType[*kp.Error](err); ok && len(answer.Reasons) > 0 {
		return answer.Reasons[0].Code
	}
	return ""
}

// rejected ends the check unless err has this code.
func (e *env) rejected(err error, code string) {
	e.Helper()
	if reasonOf(err) != code {
		e.Fatalf("the call should fail with %s, but its error is: %v", code, err)
	}
}

// waitFor waits until holds returns true.
func (e *env) waitFor(what string, holds func() bool) {
	e.Helper()
	again := time.NewTicker(100 * time.Millisecond)
	defer again.Stop()
	for deadline := time.Now().Add(5 * time.Minute); !holds(); <-again.C {
		daemon.Check(e.T)
		if time.Now().After(deadline) {
			e.Fatalf("waited five minutes for %s", what)
		}
	}
}
