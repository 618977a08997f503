package module_test

import (
	"context"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/api/grep11"
	"tumbler/api/rest"
	"tumbler/audit"
	"tumbler/audit/audittest"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/testtoken"
	"tumbler/tests/testcluster"
)

var (
	userPIN, officerPIN = []byte(testtoken.UserPIN), []byte(testtoken.OfficerPIN)
	yes, no             = ck.Bool(true), ck.Bool(false)
	inToken             = ck.Template{ck.CKA_TOKEN: yes}
	public              = ck.Template{ck.CKA_PRIVATE: no}
	readable            = ck.Template{ck.CKA_SENSITIVE: no, ck.CKA_EXTRACTABLE: yes}
	block               = []byte("sixteen bytes...")
)

// fixture is a cluster in memory that serves GREP11 on a loopback port.
type fixture struct {
	*testcluster.Cluster
	t      *testing.T
	keys   *kms.Service
	log    *audit.Log
	config client.Config // with the API key of a Manager
	ahead  atomic.Int64  // how far the cluster's time is ahead
	calls  atomic.Int64  // how many calls have reached the server
}

// newFixture makes the test parallel. The cluster has the empty token "first".
func newFixture(t *testing.T) *fixture {
	t.Parallel()
	f := &fixture{t: t, Cluster: testcluster.New(t, testcluster.Options{})}
	f.RunAhead(&f.ahead)
	f.log, _ = audittest.Open(t)
	f.keys = f.Nodes[0].NewKMS(kms.Config{Auditor: rest.Auditor{}})
	server := grep11.New(grep11.Config{
		KMS: f.keys, EP11: ep11.New(f.keys), Audit: f.log, Requests: overload.NewRequestLimiter(), Instance: kms.FormatID(testcluster.InstanceID),
		Logger: hclog.NewNullLogger(), OnCall: func(kms.Action, int, time.Duration) {},
		RejectReason: func() *kms.Error { f.calls.Add(1); return nil },
	})
	ca := authority.New(t)
	port := testcluster.Listen(t, testcluster.NodeTLS(t, ca, "h2"))
	go func() { _ = server.Serve(port) }() // it ends when the server is closed
	t.Cleanup(func() { server.Close(time.Minute) })
	f.config = client.Config{
		Nodes: []string{port.Addr().String()}, CA: string(must(os.ReadFile(ca.File))), APIKey: client.APIKey{Secret: f.APIKey}, Timeout: time.Minute,
	}
	testtoken.New(t, f.Cluster, "first")
	return f
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

// is checks the return code of a call.
func (f *fixture) is(want ck.Code, err error) {
	f.t.Helper()
	require.Equal(f.t, want.String(), ck.CodeOf(err).String(), "%v", err)
}

func (f *fixture) ok(errs ...error) {
	f.t.Helper()
	for i, err := range errs {
		require.NoError(f.t, err, "call %d", i+1)
	}
}

// asManager returns the arguments for a call of a Manager that does not go through the module.
func (f *fixture) asManager() (context.Context, kms.Caller) {
	ctx := audit.WithCall(f.t.Context(), f.log.Begin("test", "", ""))
	return ctx, f.SignIn(ctx, f.keys, f.APIKey)
}

// rotate takes a new rotation of the master key to a state.
func (f *fixture) rotate(policy order.Policy, until fsm.RotationState) {
	f.Submit(order.Rotate, func(o *order.Order) { o.Policy = policy })
	f.AdvanceTo(until)
}

// process is an application that has loaded the module.
type process struct {
	*module.Module
	f        *fixture
	warnings []string
}

// start starts a process with f.config, which sees these tokens, or else all.
func (f *fixture) start(tokens ...string) *process {
	p, config := &process{f: f}, f.config
	config.Tokens = tokens
	p.Module = must(module.New(config, func(text string) { p.warnings = append(p.warnings, text) }))
	f.t.Cleanup(p.Close)
	return p
}

// session is an open session. Only one goroutine may use it, since most calls bypass
// Module.InSession.
type session struct {
	*module.Session
	*fixture
	process *process
	handle  uint64
}

// open opens a session with the token at a position in the list of slots.
func (p *process) open(position int, readWrite bool) session {
	s := session{fixture: p.f, process: p, handle: must(p.OpenSession(must(p.Slots(false))[position], readWrite))}
	p.f.ok(p.InSession(s.handle, func(opened *module.Session) error { s.Session = opened; return nil }))
	return s
}

// user starts a process, and logs its user in to the token "first".
func (f *fixture) user() session {
	s := f.start("first").open(0, true)
	f.ok(s.Login(ck.NormalUser, userPIN))
	return s
}

// call calls f through Module.InSession, which repeats it after it has renewed a login or a key.
func (s session) call(f func() error) error {
	return s.process.InSession(s.handle, func(*module.Session) error { return f() })
}

func named(name string) ck.Mechanism { return ck.Mechanism{Type: mechanism.Number(name)} }

func label(text string) ck.Template { return ck.Template{ck.CKA_LABEL: []byte(text)} }

// newKey generates an AES key, which is private unless a template says otherwise.
func (s session) newKey(templates ...ck.Template) (uint64, error) {
	return s.GenerateKey(named("CKM_AES_KEY_GEN"), ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}.With(templates...))
}

// newPair generates a pair on P-256. The templates are for the private key.
func (s session) newPair(templates ...ck.Template) (publicKey, privateKey uint64) {
	p256 := ck.Template{ck.CKA_EC_PARAMS: []byte("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07")}
	pair := must(s.GenerateKeyPair(named("CKM_EC_KEY_PAIR_GEN"), p256, ck.Template{}.With(templates...)))
	return pair[0], pair[1]
}

// newData creates a data object, which is public unless a template says otherwise.
func (s session) newData(templates ...ck.Template) (uint64, error) {
	return s.CreateObject(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_VALUE: block}.With(templates...))
}

// find returns the handles of all objects that match.
func (s session) find(wanted ck.Template) []uint64 {
	s.t.Helper()
	s.ok(s.call(func() error { return s.FindInit(wanted) }))
	found := must(s.Find(1000))
	s.ok(s.FindFinal())
	return found
}

// read is C_GetAttributeValue for one attribute.
func (s session) read(object uint64, a ck.Attribute) ([]byte, error) {
	if err := s.Refresh(object, a); err != nil {
		return nil, err
	}
	all, err := s.Attributes(object, a.MayBeSecret())
	return all[a], err
}

// part processes a part of an operation, and returns its output.
func (s session) part(f ck.Function, p module.Part) ([]byte, error) {
	p.Output = &module.Buffer{Room: make([]byte, len(p.Data)+128)}
	err := s.call(func() error { return s.Process(f, p) })
	return p.Output.Room[:p.Output.Size], err
}

// whole does an operation with a single part.
func (s session) whole(f ck.Function, m ck.Mechanism, key uint64, data []byte) ([]byte, error) {
	if err := s.Init(f, m, key); err != nil {
		return nil, err
	}
	return s.part(f, module.Part{Data: data, Whole: true})
}

func (s session) encrypt(key uint64) ([]byte, error) {
	return s.whole(ck.Encrypt, named("CKM_AES_ECB"), key, block)
}
