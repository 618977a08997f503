package rest_test

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/IBM/keyprotect-go-client/iam"
	"github.com/hashicorp/go-hclog"

	"tumbler/api/rest"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
	"tumbler/tests/testcluster"
	"tumbler/tests/testcluster/services"
)

var instance = testcluster.InstanceID

// testServer serves the key interface over TLS.
type testServer struct {
	t            *testing.T
	url          string
	listener     *httptest.Server
	http         *http.Client
	cluster      *testcluster.Cluster
	node         *testcluster.Node
	service      *kms.Service
	clock        *atomic.Int64
	tokens       map[kms.Role]string
	requests     *overload.RequestLimiter
	auditDir     string
	audit        *audit.Log
	rejectReason atomic.Pointer[kms.Error]
	hasNoKeys    atomic.Bool
	logLines     lineCount
}

// lineCount counts the lines of a log.
type lineCount struct{ atomic.Int64 }

func (n *lineCount) Write(text []byte) (int, error) {
	n.Add(int64(bytes.Count(text, []byte("\n"))))
	return len(text), nil
}

func newTestServer(t *testing.T) *testServer {
	t.Helper()
	return newTestServerWith(t, testcluster.Options{})
}

func newTestServerWith(t *testing.T, o testcluster.Options) *testServer {
	t.Helper()
	s := &testServer{t: t, cluster: testcluster.New(t, o), clock: &atomic.Int64{}, tokens: map[kms.Role]string{}}
	s.node, s.requests = s.cluster.Nodes[0], overload.NewRequestLimiter()
	s.audit, s.auditDir = audittest.Open(t)
	s.cluster.RunAhead(s.clock)
	all := services.New(t, s.node, services.Config{
		KMS:          kms.Config{Auditor: rest.Auditor{}},
		Orchestrator: orchestrator.Config{Open: services.FailingKeystores(keystore.ErrConfiguration)},
	})
	handler, err := rest.New(rest.Config{Service: all.KMS, Orchestrator: all.Orchestrator, Instance: kms.FormatID(instance), Audit: s.audit, RejectReason: s.rejectReason.Load,
		Requests: s.requests,
		Timeout:  10 * time.Minute, // a busy machine can need minutes for an RSA key of 4096 bits
		Logger:   hclog.New(&hclog.LoggerOptions{Output: &s.logLines}), ServesKeys: func(*http.Request) bool { return !s.hasNoKeys.Load() }})
	if err != nil {
		t.Fatal(err)
	}
	listener := httptest.NewTLSServer(handler)
	t.Cleanup(listener.Close)
	s.url, s.http, s.listener, s.service = listener.URL, listener.Client(), listener, all.KMS
	return s
}

func (s *testServer) secret(role kms.Role) string {
	s.t.Helper()
	_, secret := s.cluster.NewAPIKey(fsm.Grant{Role: string(role)})
	return secret
}

// ibmClient returns IBM's client. It gets its token through http.DefaultTransport.
func (s *testServer) ibmClient(secret string) *kp.Client {
	s.t.Helper()
	before := http.DefaultTransport
	http.DefaultTransport = s.http.Transport
	retries, waits := iam.RetryMax, kp.RetryMax
	iam.RetryMax, kp.RetryMax = 0, 0
	s.t.Cleanup(func() { http.DefaultTransport, iam.RetryMax, kp.RetryMax = before, retries, waits })
	client, err := kp.New(kp.ClientConfig{
		BaseURL: s.url, TokenURL: s.url + "/identity/token", APIKey: secret, InstanceID: kms.FormatID(instance), Timeout: 10,
	}, s.http.Transport)
	if err != nil {
		s.t.Fatal(err)
	}
	return client
}

func (s *testServer) token(role kms.Role) string {
	s.t.Helper()
	if s.tokens[role] == "" {
		s.tokens[role] = s.tokenFor(s.secret(role))
	}
	return s.tokens[role]
}

func (s *testServer) tokenFor(secret string) string {
	s.t.Helper()
	body := "grant_type=urn%3Aibm%3Aparams%3Aoauth%3Agrant-type%3Aapikey&apikey=" + secret
	answer := s.send("POST", "/identity/token", body, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}})
	var parsed struct {
		Token string `json:"access_token"`
	}
	if err := json.Unmarshal(answer.body, &parsed); err != nil || parsed.Token == "" {
		s.t.Fatalf("token: %v, %s", err, answer.body)
	}
	return parsed.Token
}

type reply struct {
	status int
	header http.Header
	body   []byte
}

// reason returns the code of the error in an answer.
func (r reply) reason() string {
	code, _, _ := strings.Cut(r.reasonAndMessage(), " ")
	return code
}

func (r reply) reasonAndMessage() string {
	var parsed struct {
		Resources []struct {
			Reasons []struct {
				Code, Message string
				Status        int
			}
		}
	}
	if json.Unmarshal(r.body, &parsed) != nil || len(parsed.Resources) != 1 || len(parsed.Resources[0].Reasons) != 1 ||
		parsed.Resources[0].Reasons[0].Status != r.status {
		return "the answer has no error in IBM's format: " + string(r.body)
	}
	reason := parsed.Resources[0].Reasons[0]
	return reason.Code + " " + reason.Message
}

func (s *testServer) send(method, path, body string, header http.Header) reply {
	s.t.Helper()
	r, err := http.NewRequestWithContext(s.t.Context(), method, s.url+path, bytes.NewBufferString(body))
	if err != nil {
		s.t.Fatal(err)
	}
	r.Header = header
	answer, err := s.http.Do(r)
	if err != nil {
		s.t.Fatal(err)
	}
	defer answer.Body.Close()
	out, err := io.ReadAll(answer.Body)
	if err != nil {
		s.t.Fatal(err)
	}
	return reply{answer.StatusCode, answer.Header, out}
}

// sendAs sends a request as a caller whose API key has this role.
func (s *testServer) sendAs(role kms.Role, method, path, body string) reply {
	s.t.Helper()
	return s.send(method, path, body, http.Header{
		"Authorization": {"Bearer " + s.token(role)}, "Bluemix-Instance": {kms.FormatID(instance)}, "Correlation-Id": {"cid-1"},
	})
}
