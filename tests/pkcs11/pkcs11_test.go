//go:build cgo

// Package pkcs11_test runs real programs with the PKCS #11 module and GREP11, on a cluster of
// five nodes: first while it is quiet, then while its master key is rotated again and again and
// nodes are killed. No check repeats a call that has failed: only the module does. The recipes come
// from docs/use/pkcs11.md. The part "migrate" moves tokens and blobs to a second cluster.
//
// `make pkcs11` runs the long form. `make pkcs11 ONLY=quiet/nginx` runs some checks. Only the long
// form has these parts: "paused"; "modern", which runs the recipes under that profile; and "old",
// which runs the other parts with the module of the first release.
package pkcs11_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
	"tumbler/tests/release"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

var oldModule = flag.Bool("old-module", false, "build the module of the first release, and test that")

const (
	// sparedNode is never killed. The published examples call it, since their client knows only one
	// node.
	sparedNode = 3

	userPIN, officerPIN = "739214", "13572468"

	programTimeout   = 5 * time.Minute
	concurrentChecks = 8
)

// suite has what all checks share.
type suite struct {
	cluster *harness.Cluster
	module  string              // path of the library
	config  moduleclient.Config // with an API key for each role
	lib     *p11.Ctx            // the module in this process

	creating sync.Mutex      // is held while a token is created, since there is only one empty slot
	slots    map[string]uint // by label
	tokens   atomic.Int64

	examples, crypto11, calls func() (string, error) // each builds a program once, and returns its path
}

// check is a subtest.
type check struct {
	name string
	run  func(*env)
}

func TestPKCS11(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	need.Programs(t, "curl", "gcc", "javac", "openssl", "p11tool", "pkcs11-tool", "ssh", "/usr/sbin/nginx", "/usr/sbin/sshd")
	need.Files(t, "/usr/lib/*/engines-3/pkcs11.so", "/usr/lib/python3/dist-packages/PyKCS11")
	if *oldModule {
		t.Run("old", func(t *testing.T) { testModule(t, release.All[0].Build(t, "module")) })
		return
	}
	_, selected, _ := strings.Cut(flag.Lookup("test.run").Value.String(), "/")
	if part, _, _ := strings.Cut(selected, "/"); part != "old" {
		testModule(t, harness.Make(t, "module"))
	}
	t.Run("old", func(t *testing.T) {
		level.Long(t)
		// A process can load only one module, so this program runs once more.
		again := exec.CommandContext(t.Context(), must(os.Executable()), "-old-module", "-test.v", "-test.timeout=20m", "-test.run=^TestPKCS11$/"+selected)
		again.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		out, err := again.CombinedOutput()
		t.Logf("%s", out)
		require.NoError(t, err)
		require.Contains(t, string(out), "--- PASS: TestPKCS11/old ")
	})
}

// testModule tests the module in a directory.
func testModule(t *testing.T, bin string) {
	s, quiet := newSuite(t, bin), slices.Concat(programChecks, quietRecipeChecks, moduleChecks)
	if !*oldModule {
		quiet = slices.Concat(quiet, newModuleChecks, newModuleRecipeChecks)
	}
	c := s.cluster
	c.Sub("quiet", func(t *testing.T) { s.start(t, quiet, nil).Wait() })
	c.Sub("disturbed", s.testDisturbed)
	c.Sub("paused", s.testPausedNode)
	c.Sub("restricted", s.testRestrictedRotation)
	if !*oldModule {
		c.Sub("migrate", s.testMigrate)
		c.Sub("modern", s.testModern)
	}
	c.MustHaveEqualDigests()
}

func newSuite(t *testing.T, bin string) *suite {
	s := &suite{module: must(filepath.Abs(bin + "/libtumbler-pkcs11.so")), slots: map[string]uint{}}
	dir := t.TempDir()
	s.crypto11 = sync.OnceValues(func() (string, error) { return buildCrypto11(filepath.Join(dir, "crypto11")) })
	var building sync.WaitGroup
	building.Go(func() { _, _ = s.crypto11() }) // its checks take longest, so build it while the cluster starts. They get the error
	t.Cleanup(building.Wait)
	c := harness.NewCluster(t, 3, 2)
	apiKey := func(role string) moduleclient.APIKey {
		request := client.CreateAPIKeyRequest{Name: role, Grants: []client.Grant{{Role: role}}}
		return moduleclient.APIKey{Secret: must(c.KMS().CreateAPIKey(t.Context(), request)).Secret}
	}
	s.cluster, s.config = c, moduleclient.Config{CA: c.Path("pki/ca.pem"), APIKey: apiKey("KeyOperator"), SO: apiKey("KeystoreOperator")}
	for _, number := range c.Operational() {
		s.config.Nodes = append(s.config.Nodes, fmt.Sprintf("localhost:%d", c.Node(number).Port+2))
	}
	s.examples = sync.OnceValues(func() (string, error) { return s.buildExamples(filepath.Join(dir, "examples")) })
	s.calls = sync.OnceValues(func() (string, error) { return buildCalls(filepath.Join(dir, "calls")) })

	c.ReplaceFile("pkcs11.yaml", string(must(s.config.Encode())))
	t.Setenv("TUMBLER_PKCS11_CONFIG", c.Path("pkcs11.yaml"))
	s.lib = p11.New(s.module)
	require.NoError(t, s.lib.Initialize())
	t.Cleanup(func() { require.NoError(t, s.lib.Finalize()) })
	return s
}

// must returns v. It ends the check with a panic if there is an error.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// failOnPanic is deferred, so that a panic ends only one check.
func failOnPanic(t *testing.T) {
	if cause := recover(); cause != nil {
		t.Errorf("%v\n%s", cause, debug.Stack())
	}
}

// env is one run of a check.
type env struct {
	*testing.T
	*suite
	dir       string
	variables []string  // for programs, besides those of this process
	events    *timeline // nil while the cluster is quiet
}

func (s *suite) newEnv(t *testing.T) *env {
	return &env{T: t, suite: s, dir: t.TempDir(), variables: []string{"MODULE=" + s.module, "PIN=" + userPIN}}
}

// start starts checks. With events they all run at once. Otherwise only some do, so that a busy
// machine answers each call in time.
func (s *suite) start(t *testing.T, checks []check, events *timeline) *sync.WaitGroup {
	group, running := new(sync.WaitGroup), make(chan struct{}, concurrentChecks)
	if events != nil {
		running = make(chan struct{}, len(checks))
	}
	for _, one := range checks {
		running <- struct{}{}
		group.Go(func() {
			defer func() { <-running }()
			t.Run(one.name, func(t *testing.T) {
				defer failOnPanic(t)
				e := s.newEnv(t)
				e.events = events
				one.run(e)
			})
		})
	}
	return group
}

func (e *env) write(name, text string) {
	require.NoError(e, os.WriteFile(filepath.Join(e.dir, name), []byte(text), 0o700))
}

func (e *env) read(name string) string { return string(must(os.ReadFile(filepath.Join(e.dir, name)))) }

// command returns a program that runs in the directory of the check.
func (e *env) command(program string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(e.Context(), programTimeout)
	e.Cleanup(cancel)
	command := exec.CommandContext(ctx, program, args...)
	command.Dir, command.Env, command.WaitDelay = e.dir, slices.Concat(os.Environ(), e.variables), 5*time.Second
	return command
}

// execute runs a program, and returns all that it prints.
func (e *env) execute(program string, args ...string) string {
	e.Helper()
	out, err := e.command(program, args...).CombinedOutput()
	require.NoError(e, err, "%s %q:\n%s", program, args, out)
	return string(out)
}

// initToken gives the cluster an empty token with both PINs, and returns its slot. It empties a
// token that has this label already.
func (e *env) initToken(label string) uint {
	e.creating.Lock()
	defer e.creating.Unlock()
	slots := must(e.lib.GetSlotList(true))
	slot := slots[len(slots)-1]
	if known, ok := e.slots[label]; ok {
		slot = known
	}
	e.slots[label] = slot
	require.NoError(e, e.lib.InitToken(slot, officerPIN, label))
	return slot
}

// newToken returns the slot of an empty token whose user has a PIN.
func (e *env) newToken(label string) uint {
	slot := e.initToken(label)
	s := e.open(slot, p11.CKF_RW_SESSION)
	require.NoError(e, e.lib.Login(s.handle, p11.CKU_SO, officerPIN))
	require.NoError(e, e.lib.InitPIN(s.handle, userPIN))
	require.NoError(e, e.lib.CloseSession(s.handle))
	return slot
}

func (s *suite) newLabel() string { return fmt.Sprintf("token-%d", s.tokens.Add(1)) }

// useTokens makes empty tokens. The programs of the check see only these. It returns the slot of
// the last one.
func (e *env) useTokens(labels ...string) (slot uint) {
	for _, label := range labels {
		slot = e.newToken(label)
	}
	config := e.config
	config.Tokens, config.SO = labels, moduleclient.APIKey{}
	e.write("pkcs11.yaml", string(must(config.Encode())))
	e.variables = append(e.variables, "TOKEN="+labels[0], "TUMBLER_PKCS11_CONFIG="+filepath.Join(e.dir, "pkcs11.yaml"))
	return slot
}
