package upgrade_test

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tumbler/cli/command"
	"tumbler/tests/fixtures/localkms"
	"tumbler/tests/harness"
)

// The archives contain these ports, so they never change. Package harness keeps them free.
const (
	basePort     = 12_500 // the two nodes are at 12510 and 12520
	invitedPort  = 12_530 // three nodes, 10 ports apart
	sealedPort   = 12_560
	awsPort      = 12_570
	webhookPort  = 12_571
	oldPort      = 12_572 // the old service of a bridge
	providerPort = 12_573 // of OpenID
	sinkPort     = 12_574 // of the audit log
)

// archive is the content of archiveFile.
type archive struct {
	Dir     string    // in which the release wrote the files. Some configurations name it
	Stopped time.Time // when the nodes were stopped
	Kinds   []string
	Calls   map[string][]call          // by kind
	Values  map[string]json.RawMessage // by kind, see site.keep
}

const archiveFile = "archive.json"

// A site is a cluster of one operational and one recovery node, with everything around it. Its
// methods fail the test on every error.
type site struct {
	*harness.Cluster
	t       *testing.T
	archive archive
	kinds   []kind
	kind    string // name of the kind whose function is running
	bin     string // while an archive is written: the directory with the programs of its release

	aws            *localkms.Server
	https          *http.Client
	tokens         map[string]string // access tokens, by the secret of their API key
	firstDelivered atomic.Uint64     // number of the first notification that the webhook has accepted
	webhookIsDown  atomic.Bool
	firstAuditLine sync.Map                  // that the audit sink has got, by the number of the node
	signIDToken    func(nonce string) string // with the key of the OpenID provider
	cardOrders     int                       // how many API keys a smart card has ordered
}

const (
	// siteSettings are added to the configurations that `tumbler dev` has written.
	siteSettings = `keys: {enable_after: 1ms, restore_after: 1ms, purge_after: 1ms, destroy_after: 1ms}
keystores: {ca: ../pki/ca.pem, pkcs11_modules: {softhsm: ` + softHSM + `}}
webhooks: [{url: "http://127.0.0.1:12571/events?secret", secret_file: ../webhook.secret}]
`
	// testSettings let nodes run on a busy machine with a small disk. Archives do not have them.
	testSettings = "disk: {min_free_mib: 128, reserve_mib: 16}\ntimeouts: {heartbeat: 1s, election: 1s, fence: 15m}\n"
)

// newSite starts a new cluster with the programs in bin.
func newSite(t *testing.T, bin string) *site {
	s := &site{t: t, bin: bin, archive: archive{Calls: map[string][]call{}, Values: map[string]json.RawMessage{}}}
	program := filepath.Join(bin, "tumbler-cards")
	s.Cluster = harness.AdoptDevCluster(t, basePort, func(dir string) {
		s.execute(nil, program, "dev", "up", "--dir", dir, "--nodes", "1+1", "--kmip", "--base-port", fmt.Sprint(basePort))
		s.execute(nil, program, "dev", "down", "--dir", dir)
	})
	harness.WithProgram(program)(s.Cluster)
	s.file("webhook.secret", "whsec_"+encode("the secret of the test's webhook"))
	s.editConfigs(func(text string) string { return text + siteSettings + testSettings })
	s.plugInTokens()
	s.Start(s.All()...)
	return s
}

// freeze stops the nodes, and writes the archive. The store of the killed node is behind its log.
func (s *site) freeze(path string) {
	s.Kill(1)
	s.Stop(2)
	s.editConfigs(func(text string) string { return strings.TrimSuffix(text, testSettings) })
	s.archive.Dir, s.archive.Stopped = s.Dir, time.Now().UTC()
	text, err := json.MarshalIndent(s.archive, "", "\t")
	s.must(err)
	s.file(archiveFile, string(text))
	s.must(harness.Pack(s.Dir, path))
}

// openSite unpacks an archive, and makes it independent of the directory and of today's date.
//
// The clocks of nodes and commands go on from when the archive was written. So its tokens,
// invitations and approvals have not expired, and no key is due for rotation. TLS uses the
// machine's clock too, so the certificates are renewed for both dates.
func openSite(t *testing.T, path string) *site {
	s := &site{t: t}
	s.Cluster = harness.AdoptDevCluster(t, basePort, func(dir string) { s.must(harness.Unpack(path, dir)) })
	s.must(json.Unmarshal([]byte(s.ReadFile(archiveFile)), &s.archive))
	s.must(fs.WalkDir(os.DirFS(s.Dir), ".", func(name string, _ fs.DirEntry, err error) error {
		if err == nil && filepath.Ext(name) == ".yaml" {
			s.ReplaceFile(name, strings.ReplaceAll(s.ReadFile(name), s.archive.Dir, s.Dir))
		}
		return err
	}))
	s.editConfigs(func(text string) string { return text + testSettings })
	s.SetClock(time.Until(s.archive.Stopped.Add(time.Minute)), s.All()...)
	s.CommandEnv = []string{"TUMBLER_CLOCK=" + s.Node(1).Path("clock")}
	s.plugInTokens()
	s.renewCertificates("pki")
	return s
}

// renewCertificates issues the certificates in the directory of a CA again, with their old keys.
func (s *site) renewCertificates(dir string) {
	s.t.Helper()
	ca, err := tls.LoadX509KeyPair(s.Path(dir+"/ca.pem"), s.Path(dir+"/ca.key"))
	s.must(err)
	names, err := fs.Glob(os.DirFS(s.Dir), dir+"/*.pem")
	s.must(err)
	for _, name := range names {
		block, _ := pem.Decode([]byte(s.ReadFile(name)))
		old, err := x509.ParseCertificate(block.Bytes)
		s.must(err)
		s.writeLastingCertificate(name, old, ca.Leaf, ca.PrivateKey)
	}
}

// writeLastingCertificate writes a certificate that is valid from 1970 to 2200.
func (s *site) writeLastingCertificate(name string, template, issuer *x509.Certificate, issuerKey crypto.PrivateKey) {
	template.NotBefore, template.NotAfter = time.Unix(0, 0), time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC)
	der, err := x509.CreateCertificate(rand.Reader, template, issuer, template.PublicKey, issuerKey)
	s.must(err)
	s.file(name, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
}

func (s *site) editConfigs(edit func(string) string) {
	for _, name := range []string{"node-1/node.yaml", "node-2/node.yaml"} {
		s.ReplaceFile(name, edit(s.ReadFile(name)))
	}
}

// addSettings adds a line to the configuration of a node, and restarts the node.
func (s *site) addSettings(number uint32, line string) {
	name := fmt.Sprintf("node-%d/node.yaml", number)
	s.ReplaceFile(name, line+"\n"+s.ReadFile(name))
	s.Stop(number)
	s.Start(number)
	s.WaitReady()
	s.disconnect()
}

// startCopy starts the nodes of an archive, which notice that their files were copied.
func (s *site) startCopy() {
	for _, n := range s.Nodes {
		n.Flags = []string{"--accept-copy"}
		defer func() { n.Flags = nil }()
	}
	s.Start(s.All()...)
}

// in runs a function of a kind as a subtest, unless it is nil.
func (s *site) in(name string, k kind, f func(*site)) {
	s.t.Helper()
	if f == nil {
		return
	}
	parent, parentKind := s.t, s.kind
	defer func() { s.t, s.kind = parent, parentKind }()
	s.Sub(name, func(t *testing.T) {
		s.t, s.kind = t, k.name
		if k.needsSoftHSM {
			s.needSoftHSM()
		}
		s.disconnect() // the last kind may have restarted the node
		f(s)
	})
}

// useAll repeats the recorded calls of every kind, and uses it.
func (s *site) useAll(when string) {
	s.t.Helper()
	for _, k := range s.kinds {
		s.in(when+"/"+k.name, k, func(s *site) {
			s.repeatCalls(k.name)
			if k.use != nil {
				k.use(s)
			}
		})
	}
}

func (s *site) serve(all []kind) {
	for _, k := range all {
		if k.serve != nil {
			k.serve(s)
		}
	}
}

// newServer returns a server at a port of the loopback interface. The caller starts it.
func (s *site) newServer(port int, handler http.HandlerFunc) *httptest.Server {
	listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
	s.must(err)
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: handler, ReadHeaderTimeout: time.Minute}}
	s.t.Cleanup(server.Close)
	return server
}

// keep saves a value of the running kind in the archive, as JSON. kept returns it.
func (s *site) keep(value any) {
	text, err := json.Marshal(value)
	s.must(err)
	s.archive.Values[s.kind] = text
}

func kept[T any](s *site) (value T) {
	s.t.Helper()
	decoder := json.NewDecoder(bytes.NewReader(s.archive.Values[s.kind]))
	decoder.DisallowUnknownFields() // a renamed field would not be checked any more
	s.must(decoder.Decode(&value))
	return value
}

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// equal fails the test unless the values print the same.
func (s *site) equal(what string, got, want any) {
	s.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		s.t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// file writes a file of the site, and returns its path.
func (s *site) file(name, content string) string {
	s.t.Helper()
	s.ReplaceFile(name, content)
	return s.Path(name)
}

// words splits a command line at spaces, and appends arguments that may contain spaces.
func words(line string, more ...string) []string { return append(strings.Fields(line), more...) }

// run runs a command of tumbler, and returns the JSON that it prints.
func (s *site) run(line string, more ...string) any {
	s.t.Helper()
	return s.printedBy(line, s.MustRun(append(words(line, more...), "--output", "json")...))
}

// runDegraded is run for a command that may end with command.ExitDegraded, such as a proposal.
func (s *site) runDegraded(line string, more ...string) any {
	s.t.Helper()
	out, err := s.Run(append(words(line, more...), "--output", "json")...)
	if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || exit.ExitCode() != command.ExitDegraded) {
		s.t.Fatalf("tumbler %s: %v\n%s", line, err, out)
	}
	return s.printedBy(line, out)
}

func (s *site) printedBy(line, out string) (printed any) {
	s.t.Helper()
	if start := strings.Index("\n"+out, "\n{"); start < 0 || json.NewDecoder(strings.NewReader(out[start:])).Decode(&printed) != nil {
		s.t.Fatalf("tumbler %s printed no JSON: %s", line, out)
	}
	return printed
}

// execute runs another program.
func (s *site) execute(env []string, program string, args ...string) {
	s.t.Helper()
	command := exec.CommandContext(s.t.Context(), program, args...)
	command.Env = append(os.Environ(), env...)
	if out, err := command.CombinedOutput(); err != nil {
		s.t.Fatalf("%v: %v\n%s", command, err, out)
	}
}

// background runs a command of tumbler until the running function of the kind has returned.
func (s *site) background(args ...string) {
	t := s.t
	var log bytes.Buffer
	command := exec.CommandContext(t.Context(), s.Binary(), args...)
	command.Env = slices.Concat(os.Environ(), s.Environment(), s.CommandEnv)
	command.Stdout, command.Stderr = &log, &log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	command.Cancel, command.WaitDelay = func() error { return command.Process.Signal(syscall.SIGTERM) }, time.Minute
	s.must(command.Start())
	t.Cleanup(func() {
		if _ = command.Wait(); t.Failed() {
			t.Logf("%v:\n%s", command, &log)
		}
	})
}
