package auditsink

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/auditcopy"
	"tumbler/tests/fixtures/daemon"
)

// syncBuffer is a bytes.Buffer that is safe for concurrent use.
type syncBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (b *syncBuffer) Write(data []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(data)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// testNode has a real log with one sink.
type testNode struct {
	t      testing.TB
	config Config
	unit   *audittest.Unit
	units  []order.Identity // all that it has had
	log    *audit.Log
	sinks  *Sinks
	logged syncBuffer
}

func newTestNode(t testing.TB, target Target) *testNode {
	target.Name = "test"
	n := &testNode{t: t}
	n.config = Config{
		Targets: []Target{target}, LogDir: t.TempDir(), PositionDir: filepath.Join(t.TempDir(), "audit-sinks"), Now: time.Now,
		TLS: func(Target) (*tls.Config, error) { return nil, nil }, Logger: hclog.New(&hclog.LoggerOptions{Output: &n.logged}),
	}
	n.replaceUnit()
	t.Cleanup(n.stop)
	return n
}

func (n *testNode) replaceUnit() {
	n.unit = audittest.NewUnit()
	n.units = append(n.units, n.unit.Identity())
}

func (n *testNode) start() {
	n.log = audit.Open(audit.Config{Dir: n.config.LogDir, Unit: n.unit, Node: 4, MaxFileSize: 1 << 30, MaxFileAge: time.Hour})
	n.config.Status, n.config.Identity = n.log.Status, n.unit.Identity
	n.sinks = Start(n.config)
}

func (n *testNode) stop() {
	if n.log != nil {
		require.NoError(n.t, n.log.Close())
		n.sinks.Close()
		n.log = nil
	}
}

// stopWhenSent is stop, but does not depend on how much the sink can send within stopTimeout.
func (n *testNode) stopWhenSent(received func() string) {
	n.t.Helper()
	file := fmt.Sprintf("%.8s-%08d", n.unit.Identity(), n.log.Status().File)
	end := regexp.MustCompile(file + `.*"end":true`)
	log := n.log
	n.log = nil
	defer n.sinks.running.Wait()
	defer n.sinks.Close()
	require.NoError(n.t, log.Close())
	n.waitFor("the last line", func() bool { return end.MatchString(received()) && n.status().Lag == 0 })
}

// change writes the entries of a change, which are on the disk at once.
func (n *testNode) change(keys ...string) {
	call := n.log.Begin("keys.create", "", "")
	call.Caller = "an id"
	require.NoError(n.t, errors.Join(call.Start(keys...), call.End(audit.Done, "")))
}

// manyKeys make a line of 40 KB.
var manyKeys = slices.Repeat([]string{"5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816"}, 1000)

func (n *testNode) status() Status { return n.sinks.Status()[0] }

func (n *testNode) waitFor(what string, holds func() bool) {
	n.t.Helper()
	for deadline := time.Now().Add(time.Minute); !holds(); time.Sleep(5 * time.Millisecond) {
		daemon.Check(n.t)
		if time.Now().After(deadline) {
			n.t.Fatalf("waited in vain for %s. The sink has logged:\n%s", what, &n.logged)
		}
	}
}

func (n *testNode) verify(copy string) (files []audit.VerifiedFile, duplicates uint64, _ error) {
	path := filepath.Join(n.t.TempDir(), "copy")
	require.NoError(n.t, os.WriteFile(path, []byte(copy), 0o600))
	files, err := audit.Verify([]string{path}, n.units, false)
	for _, f := range files {
		duplicates += f.Duplicates
		require.Zero(n.t, f.Skipped)
	}
	return files, duplicates, err
}

// testReceiver stores what is posted to it while its status is 200.
type testReceiver struct {
	syncBuffer
	url    string
	status atomic.Int32
	header atomic.Pointer[http.Header]
}

func newTestReceiver(t testing.TB) *testReceiver {
	r := &testReceiver{}
	r.status.Store(http.StatusOK)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, request *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, request.Body, 1<<20))
		status := int(r.status.Load())
		if r.header.Store(&request.Header); err != nil || request.URL.Path == "/elsewhere" {
			t.Errorf("a request for %s: %v", request.URL, err)
		} else if status == http.StatusOK {
			_, _ = r.Write(body)
		}
		w.Header().Set("Location", "/elsewhere")
		w.WriteHeader(status)
		fmt.Fprint(w, request.URL, request.Header)
	}))
	t.Cleanup(server.Close)
	r.url = server.URL
	return r
}

func TestHTTPDeliversEachLineAcrossFailuresAndRestarts(t *testing.T) {
	t.Parallel()
	r, token := newTestReceiver(t), filepath.Join(t.TempDir(), "token")
	require.NoError(t, os.WriteFile(token, []byte("s3cret\n"), 0o600))
	n := newTestNode(t, Target{Type: HTTP, Address: r.url + "/?key=s3cret", TokenFile: token})
	n.start()
	n.change("first")
	n.waitFor("the first change", func() bool { return strings.Count(r.String(), "first") == 2 && n.status().Lag == 0 })
	require.Equal(t, "Bearer s3cret", r.header.Load().Get("Authorization"))

	for _, status := range []int32{http.StatusTemporaryRedirect, http.StatusServiceUnavailable} {
		r.status.Store(status)
		failures := n.status().Failures
		for range 10 { // more than one batch
			n.change(manyKeys...)
		}
		n.waitFor("a failure", func() bool { return n.status().Failures > failures && n.status().Lag > 0 })
	}
	require.GreaterOrEqual(t, n.status().Failing, pollInterval)
	n.stop()
	n.sinks.running.Wait()
	require.Contains(t, n.logged.String(), "redirects are not followed")
	require.NotContains(t, n.logged.String(), "s3cret")

	r.status.Store(http.StatusOK)
	n.replaceUnit() // the files of the old unit are not sent yet
	n.config.Targets[0].Header = "X-Api-Key"
	n.start()
	n.change("last")
	n.stopWhenSent(r.String)
	require.Equal(t, "s3cret", r.header.Load().Get("X-Api-Key"))
	files, duplicates, err := n.verify(r.String())
	require.NoError(t, err)
	require.Len(t, files, 2)
	require.Zero(t, duplicates, "the position must survive a restart")
	for line := range strings.Lines(r.String()) {
		require.True(t, json.Valid([]byte(line)))
	}

	other := newTestReceiver(t)
	n.config.Targets[0].Address = other.url
	n.start()
	n.stopWhenSent(other.String)
	n.units = n.units[1:] // the log of the old unit was complete
	files, _, err = n.verify(other.String())
	require.NoError(t, err, "a new address must get whole files")
	require.Len(t, files, 2)
}

func TestOnlyLinesOnTheDiskAreSent(t *testing.T) {
	n := newTestNode(t, Target{Type: Stdout})
	n.config.Targets = nil
	n.start()
	n.change("synced")
	status := n.log.Status()
	n.change("after that")
	n.config.Status = func() audit.Status { return status }
	r := reader{config: n.config, positions: map[string]position{}, begin: func(string, position) {}}
	b, _, err := r.next()
	require.NoError(t, err)
	require.Equal(t, 2, bytes.Count(b.lines, []byte("synced")))
	require.NotContains(t, string(b.lines), "after that")
	_, ok, err := r.next()
	require.False(t, ok, err)
}

func TestGapsAreTold(t *testing.T) {
	t.Parallel()
	r := newTestReceiver(t)
	r.status.Store(http.StatusServiceUnavailable)
	n := newTestNode(t, Target{Type: HTTP, Address: r.url + "/s3cret"})
	for range 2 {
		n.start()
		n.waitFor("a failure", func() bool { return n.status().Failures > 0 })
		n.stop()
		n.sinks.running.Wait()
	}
	require.NotContains(t, n.logged.String(), "s3cret")
	files, err := audit.Files(n.config.LogDir)
	require.NoError(t, err)
	text, err := os.ReadFile(files[1])
	require.NoError(t, errors.Join(err, os.Remove(files[0]), os.WriteFile(files[1], append(text, "a note\na torn line"...), 0o600)))
	r.status.Store(http.StatusOK)
	for range 2 { // the number survives a restart
		n.start()
		n.waitFor("two gaps", func() bool { return n.status().Gaps == 2 })
		n.stopWhenSent(r.String)
	}
	require.Contains(t, n.logged.String(), "files 1 to 1 of crypto unit")
	require.Contains(t, n.logged.String(), "7 bytes from byte")
	require.NotContains(t, r.String(), "a note")
	require.Contains(t, r.String(), "-00000004")
}

func TestGapsAroundAZeroizeAreTold(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		hasSent bool // the sink has sent file 1 of the old unit
		unit    int  // whose file is removed
		file    uint64
		gaps    uint64
	}{
		"the end of the old log":       {true, 0, 2, 1},
		"the beginning of the new log": {true, 1, 1, 1},
		"before the sink was added":    {false, 1, 1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out syncBuffer
			n := newTestNode(t, Target{Type: Stdout})
			n.config.Stdout = &out
			targets := n.config.Targets
			if c.hasSent {
				n.start()
				n.stopWhenSent(out.String)
			}
			n.config.Targets = nil
			n.start()
			require.NoError(t, n.log.ReplaceUnit(func() error {
				n.unit.Key = audittest.NewUnit().Key
				return n.unit.KeepAuditHead(order.AuditHead{})
			}))
			n.units = append(n.units, n.unit.Identity())
			n.stop()
			require.NoError(t, os.Remove(filepath.Join(n.config.LogDir, auditcopy.Name{Unit: n.units[c.unit].String()[:8], Number: c.file}.FileName())))
			n.config.Targets = targets
			for range 2 { // a gap counts once
				n.start()
				n.stopWhenSent(out.String)
				require.Equal(t, c.gaps, n.status().Gaps, &n.logged)
			}
		})
	}
}

func TestABlockedStreamStopsNothing(t *testing.T) {
	t.Parallel()
	unread, blocked := io.Pipe()
	n := newTestNode(t, Target{Type: Stdout})
	n.config.Stdout = blocked
	n.start()
	n.change(manyKeys...)
	n.waitFor("the lag", func() bool { return n.status().Lag > 0 })
	n.change("while it is blocked")
	n.stop()
	unread.Close()
	n.sinks.running.Wait()

	var out syncBuffer
	n.config.Stdout = &out
	n.start()
	n.stopWhenSent(out.String)
	files, _, err := n.verify(out.String())
	require.NoError(t, err)
	require.Len(t, files, 2)
	require.Equal(t, uint64(1), files[0].Number)
}

// FuzzPosition: an accepted position does not change when it is written and read again.
func FuzzPosition(f *testing.F) {
	f.Add([]byte(`{"receiver":"ab","units":{"4436a614":{"file":3,"offset":410}},"gaps":1}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		if saved, err := decodePosition(text); err == nil {
			written, _ := json.Marshal(saved)
			again, err := decodePosition(written)
			require.NoError(t, err)
			require.Equal(t, saved, again)
		}
	})
}
