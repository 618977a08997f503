package node

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
)

// startFixture has the files of node 1, and its crypto unit.
type startFixture struct {
	*startCheck
	t   *testing.T
	dir string
}

func newStartFixture(t *testing.T, sealing string) startFixture {
	f, tls := startFixture{t: t, dir: t.TempDir()}, issueCertificate(t)
	f.write("sealing.key", NewSealingKey())
	f.write("token", "good")
	for name, from := range map[string]string{"ca.pem": tls.CA, "node.pem": tls.Cert, "node.key": tls.Key} {
		text, err := os.ReadFile(from)
		require.NoError(t, err)
		f.write(name, string(text))
	}
	f.write("node.yaml", "instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10\nnumber: 1\nrole: operational\n"+
		"data_dir: data\ntls: {ca: ca.pem, cert: node.pem, key: node.key}\nsealing: "+sealing+"\n")
	config, err := LoadConfig(f.path("node.yaml"))
	require.NoError(t, err)
	sealer, err := config.newSealer(nil)
	require.NoError(t, err)
	unit, err := cryptounit.Open(cryptounit.Config{
		Dir: f.path("data/unit"), Number: 1, Role: unitRole(config.Role), Sealer: sealer,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, unit.Close()) })
	require.NoError(t, os.Mkdir(f.path("data/raft"), 0o700))
	require.NoError(t, os.Mkdir(f.path("data/state"), 0o700))
	f.startCheck = newStartCheck(config, unit, func(string) error { return nil })
	return f
}

func (f startFixture) path(name string) string { return filepath.Join(f.dir, name) }
func (f startFixture) write(name, text string) { writeFile(f.t, f.path(name), text, 0o600) }

func (f startFixture) read(name string) string {
	text, err := os.ReadFile(f.path(name))
	require.NoError(f.t, err)
	return string(text)
}

// problemAt makes a check, and returns the problem that the node reports afterwards.
func (f startFixture) problemAt(now time.Time) string {
	f.check(now)
	return f.problem()
}

func TestTheStartCheckFindsWhatAStartWouldMiss(t *testing.T) {
	t.Parallel()
	f, now := newStartFixture(t, "{key_file: sealing.key}"), time.Now()
	const unitFile = "data/unit/unit.sealed"
	old := f.read(unitFile)
	require.NoError(t, f.unit.Reseal())
	config, sealed := f.read("node.yaml"), f.read(unitFile)
	for _, tc := range []struct{ name, text, want string }{ // without a text, the file is gone
		{"sealing.key", "", "put it back from your copy"},
		{"sealing.key", NewSealingKey(), "no sealing key in"},
		{"sealing.key", "no key", "is not the base64"},
		{"node.key", "", "tls.key"},
		{"node.pem", "no certificate", "tls.cert"},
		{"ca.pem", "", "tls.ca"},
		{"node.yaml", "", "does not exist"},
		{"node.yaml", config + "webhooks: [{url: \"https://a.example/?SECRET\", nmber: 1}]\n", "nmber"},
		{"node.yaml", strings.Replace(config, "0c2f", "1c2f", 1), "change it back"},
		{"node.yaml", strings.Replace(config, "operational", "recovery", 1), "belongs to crypto unit 1"},
		{"node.yaml", strings.Replace(config, "data_dir: data", "data_dir: other", 1), "data_dir"},
		{"data/raft", "", "does not have the node's data"},
		{unitFile, "", "does not exist"},
		{unitFile, sealed[:len(sealed)-1], "was changed or damaged"},
		{unitFile, old, "is an old copy"},
	} {
		require.NoError(t, os.Rename(f.path(tc.name), f.path("away")))
		if tc.text != "" {
			f.write(tc.name, tc.text)
		}
		require.Empty(t, f.problemAt(now), "one check may fall into a renewal")
		require.Contains(t, f.problemAt(now), tc.want)
		require.NotContains(t, f.problem(), "SECRET")
		require.NoError(t, os.Rename(f.path("away"), f.path(tc.name)))
		require.Empty(t, f.problemAt(now), "after the repair of %q", tc.want)
	}

	t.Log("A sealing key that is being renewed, or has moved, is no problem.")
	f.write("moved.key", NewSealingKey()+f.read("sealing.key"))
	f.write("node.yaml", strings.Replace(config, "sealing.key", "moved.key", 1))
	require.NoError(t, os.Remove(f.path("sealing.key")))
	require.Empty(t, f.problemAt(now)+f.problemAt(now))
	require.NoError(t, (&Node{config: f.running, unit: f.unit}).checkSealingKey())
	require.Equal(t, sealed, f.read(unitFile), "a check must change nothing")
}

func TestTheStartCheckSparesTheTransitEngine(t *testing.T) {
	t.Parallel()
	var calls atomic.Int64
	var accepted atomic.Value
	accepted.Store("good")
	engine := serveTLS(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		var in struct{ Plaintext, Ciphertext string }
		if json.NewDecoder(r.Body).Decode(&in) != nil || r.Header.Get("X-Vault-Token") != accepted.Load() {
			http.Error(w, `{"errors":["2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n"]}`, http.StatusForbidden)
			return
		}
		fmt.Fprintf(w, `{"data":{"ciphertext":%q,"plaintext":%q}}`, in.Plaintext, in.Ciphertext)
	}))
	ca := filepath.Join(t.TempDir(), "ca.pem")
	writeFile(t, ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: engine.Certificate().Raw})), 0o600)
	f := newStartFixture(t, fmt.Sprintf(
		"{type: transit, transit: {addresses: [%q], key: k, token_file: token, ca: %q}}", engine.URL, ca))
	now := time.Now()
	pass := func(d time.Duration) string {
		for end := now.Add(d); now.Before(end); now = now.Add(startCheckInterval) {
			f.check(now)
		}
		return f.problem()
	}
	calls.Store(0)
	require.Empty(t, pass(2*time.Minute))
	require.EqualValues(t, 6, calls.Load())

	accepted.Store("renewed")
	require.Empty(t, pass(engineRetryInterval), "one failure may be a restart of the engine")
	require.Contains(t, pass(engineRetryInterval), "Forbidden: permission denied; invalid token. The token has ended")
	require.EqualValues(t, 8, calls.Load())
	require.NotEmpty(t, pass(startCheckInterval))
	f.write("token", "renewed")
	require.Empty(t, pass(startCheckInterval), "a new token counts at once")

	t.Log("A takeover trusts no earlier result.")
	require.ErrorIs(t, f.checkRestart(time.Millisecond), errNoResponse)
	go f.run(t.Context(), hclog.NewNullLogger())
	require.NoError(t, f.checkRestart(time.Minute))
	accepted.Store("lost")
	require.ErrorContains(t, f.checkRestart(time.Minute), "permission denied")
}

func TestARestartReadsTheFileAndKeepsTheFlags(t *testing.T) {
	t.Parallel()
	f := newStartFixture(t, "{key_file: sealing.key}")
	f.running.AcceptCopy = true
	f.write("node.yaml", strings.Replace(f.read("node.yaml"), "sealing.key", "moved.key", 1))
	next, err := f.running.forRestart()
	require.NoError(t, err)
	require.Equal(t, f.path("moved.key"), next.Sealing.KeyFile)
	require.True(t, next.AcceptCopy)
	f.write("node.yaml", strings.Replace(f.read("node.yaml"), "data_dir: data", "data_dir: copy", 1))
	_, err = f.running.forRestart()
	require.ErrorContains(t, err, "restart the node first")
}

func TestAStartCheckThatHangsIsAProblemAndLetsTheNodeStop(t *testing.T) {
	t.Parallel()
	f := newStartFixture(t, "{key_file: sealing.key}")
	require.NoError(t, os.Remove(f.path("node.yaml")))
	require.NoError(t, syscall.Mkfifo(f.path("node.yaml"), 0o600)) // opening it waits for a writer
	finished := make(chan bool)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	go func() { finished <- f.checkUntil(ctx, time.Millisecond) }()
	require.Eventually(t, func() bool { return strings.Contains(f.problem(), "do not respond") },
		time.Minute, time.Millisecond)
	stop()
	require.False(t, <-finished)
	f.write("node.yaml", "")
}

func TestAConfigurationFromAPipeIsNotReadAgain(t *testing.T) {
	t.Parallel()
	path, written := filepath.Join(t.TempDir(), "pipe"), make(chan error)
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	go func() { written <- os.WriteFile(path, []byte(minimalConfig), 0o600) }()
	config, err := LoadConfig(path)
	require.NoError(t, err)
	require.NoError(t, <-written)
	require.NoError(t, os.Remove(path))
	_, err = config.reload()
	require.NoError(t, err)
}
