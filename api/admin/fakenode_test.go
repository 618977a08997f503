package admin

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/testcluster"
)

// fakeNode implements Node, Cluster and Checks. Its fields are the answers, and it records the
// calls.
type fakeNode struct {
	mu    sync.Mutex
	calls []string
	err   error // returned by every call

	memberList []client.Member
	nodeStatus client.NodeStatus
	backupData string // content of each backup
	onBackup   func() // called before a backup is written, unless it is nil
	logOutput  syncBuffer
	auditDir   string // directory of the audit log; "": sharedAuditDir

	otherCluster []uint32 // members whose nodes belong to another cluster
}

func (f *fakeNode) recordCall(call string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls = append(f.calls, call)
	return f.err
}

func (f *fakeNode) recordedCalls() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return strings.Join(f.calls, " ")
}

func (f *fakeNode) Status() client.NodeStatus { return f.nodeStatus }
func (f *fakeNode) Bootstrap(_ context.Context, by string) (client.BootstrapResult, error) {
	return client.BootstrapResult{Cluster: "c", Instance: "i"}, f.recordCall("bootstrap:" + by)
}
func (f *fakeNode) Log(_ context.Context, from uint64, limit int) (client.Log, error) {
	return client.Log{First: from, Last: uint64(limit), Entries: []client.LogEntry{}}, f.recordCall("log")
}
func (f *fakeNode) Webhooks(context.Context) ([]client.Webhook, error) {
	return []client.Webhook{{URL: "https://localhost/", Taken: 3}}, f.recordCall("webhooks")
}
func (f *fakeNode) TagGrant(context.Context, order.SignedOrder, fsm.Time) (fsm.AuthTag, error) {
	return fsm.AuthTag{1}, f.recordCall("tag")
}
func (f *fakeNode) PrepareRotation(context.Context) error         { return f.err }
func (f *fakeNode) FinalizeUpgrade(context.Context, uint32) error { return f.recordCall("finalize") }
func (f *fakeNode) Members() []client.Member                      { return f.memberList }
func (f *fakeNode) RemovedMembers() []uint32                      { return []uint32{7} }
func (f *fakeNode) MembersInOtherCluster() []uint32               { return f.otherCluster }
func (f *fakeNode) HasLostLog(_ context.Context, number uint32) bool {
	return slices.ContainsFunc(f.memberList, func(m client.Member) bool { return m.Number == number && m.LostLog })
}
func (f *fakeNode) Join(_ context.Context, address, token string) error {
	return f.recordCall("join:" + address + ":" + token)
}
func (f *fakeNode) Leave(context.Context) error                      { return f.recordCall("leave") }
func (f *fakeNode) Remove(context.Context, uint32) error             { return f.recordCall("remove") }
func (f *fakeNode) TransferLeadership(context.Context, uint32) error { return f.recordCall("transfer") }
func (f *fakeNode) Digest(context.Context) (client.DigestReport, error) {
	return client.DigestReport{Index: 9, Agreed: true}, f.recordCall("digest")
}
func (f *fakeNode) DryRun(context.Context) (client.DryRun, error) {
	return client.DryRun{}, f.recordCall("dry")
}

func (f *fakeNode) Backup(_ context.Context, unit uint32) (*Backup, error) {
	write := func(w io.Writer) error {
		if f.onBackup != nil {
			f.onBackup()
		}
		_, err := io.WriteString(w, f.backupData)
		return err
	}
	return &Backup{Size: 7, Write: write, Close: func() error { return f.recordCall("closed") }}, f.recordCall(fmt.Sprintf("archive:%d", unit))
}

// backend returns a Backend without a replicated state.
func (f *fakeNode) backend() Backend {
	return Backend{Node: f, Cluster: f, Checks: f, State: unavailableBackend{}, Proposer: unavailableBackend{},
		Audit:  sharedAuditLog(),
		Logger: hclog.New(&hclog.LoggerOptions{Output: &f.logOutput, JSONFormat: true})}
}

// unavailableBackend is a node whose state never answers.
type unavailableBackend struct{}

var errUnavailable = errors.New("no state in this test")

func (unavailableBackend) LocalView() (*fsm.View, error)    { return nil, errUnavailable }
func (unavailableBackend) Watch() (uint64, <-chan struct{}) { return 0, nil }
func (unavailableBackend) Read(context.Context) (*fsm.View, error) {
	return nil, fmt.Errorf("%w: calling node 3", ErrNoLeader)
}
func (unavailableBackend) Propose(context.Context, fsm.Command) (fsm.Result, error) {
	return fsm.Result{}, ErrNoLeader
}

type syncBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

func (s *syncBuffer) lines() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return strings.Split(strings.TrimSpace(s.b.String()), "\n")
}

// serveFake serves a fakeNode that belongs to no cluster. It uses TLS, and has its own audit log.
func serveFake(t *testing.T, f *fakeNode) (testCA, string) {
	t.Helper()
	ca, b := newCA(t), f.backend()
	b.State = testcluster.New(t, testcluster.Options{NotBootstrapped: true}).Nodes[0]
	b.Audit, f.auditDir = audittest.Open(t)
	return ca, ca.serveNode(New(b))
}

// sharedAuditDir has the audit log of all tests that do not read it.
var sharedAuditDir string

var sharedAuditLog = sync.OnceValue(func() *audit.Log {
	return audit.Open(audit.Config{Dir: sharedAuditDir, Unit: audittest.NewUnit(), MaxFileSize: 1 << 30, MaxFileAge: time.Hour})
})

func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "audit")
	if err != nil {
		panic(err)
	}
	sharedAuditDir = dir
	code := m.Run()
	_ = os.RemoveAll(dir)
	os.Exit(code)
}

// testCA is the CA of one cluster. It makes servers and clients with certificates.
type testCA struct {
	*authority.CA
	t *testing.T
}

func newCA(t *testing.T) testCA {
	t.Helper()
	return testCA{authority.New(t), t}
}

// serveNode serves a handler as a node does, and returns its address.
func (a testCA) serveNode(handler http.Handler) string {
	a.t.Helper()
	address, _ := testcluster.Serve(a.t, a.CA, handler)
	return address
}

// newClient returns a client for an operator.
func (a testCA) newClient(name, address string) *client.Client {
	a.t.Helper()
	files := a.Issue("tumbler://operator/"+name, x509.ExtKeyUsageClientAuth)
	c, err := client.New(client.Config{Addresses: []string{address}, CAFile: files.CA, CertFile: files.Cert, KeyFile: files.Key})
	if err != nil {
		a.t.Fatal(err)
	}
	a.t.Cleanup(c.Close)
	return c
}

// httpClient returns an HTTP client whose certificate has this SAN URI. With "" it has no
// certificate.
func (a testCA) httpClient(uri string) *http.Client {
	a.t.Helper()
	config := &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: a.Pool()}
	if uri != "" {
		files := a.Issue(uri, x509.ExtKeyUsageClientAuth)
		pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
		if err != nil {
			a.t.Fatal(err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	transport := &http.Transport{TLSClientConfig: config}
	a.t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}
