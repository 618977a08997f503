package node

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/node/internal/auditsink"
	"tumbler/tests/fixtures/authority"
)

func TestInvalidAuditSinksAreRejected(t *testing.T) {
	const out, web = "{name: a, type: stdout", `{name: a, type: http, address: "https://a/"`
	for sinks, problem := range map[string]string{
		"{name: ../a, type: stdout}":                               "audit_sinks.name",
		out + "}, " + web + "}":                                    "a is there twice",
		out + "}, {name: b, type: stdout}":                         "stdout is there twice",
		"{name: a, type: udp}":                                     "audit_sinks.type",
		"{name: a, type: syslog, address: logs}":                   "not a host with a port",
		`{name: a, type: syslog, address: "tls://logs:6514"}`:      "not a host with a port",
		`{name: a, type: syslog, address: "logs:1", overlap: 10m}`: "audit_sinks.overlap",
		`{name: a, type: http, address: "http://example.com"}`:     "does not begin with https://",
		`{name: a, type: http, address: "https://u:p@a/"}`:         "without user",
		out + ", token_file: t}":                                   "no meaning for the type",
		out + ", colour: red}":                                     "colour",
		web + ", cert: c}":                                         "needs both cert and key",
		web + `, token_file: t, header: "X-Key: secret"}`:          "only the name of a header",
	} {
		_, err := ParseConfig([]byte(minimalConfig + "audit_sinks: [" + sinks + "]\n"))
		require.ErrorContains(t, err, problem, sinks)
	}
}

func TestTheFilesOfAuditSinksAreChecked(t *testing.T) {
	dir := t.TempDir()
	path, token := filepath.Join(dir, "node.yaml"), filepath.Join(dir, "token")
	writeFile(t, path, minimalConfig+`audit_sinks: [{name: a, type: http, address: "https://a/", token_file: token}]`, 0o644)
	c, err := LoadConfig(path)
	require.NoError(t, err)
	require.ErrorContains(t, c.CheckAuditSinkFiles(), "audit_sinks.token_file: "+token+" does not exist")
	writeFile(t, token, "two\nlines", 0o600)
	require.ErrorContains(t, c.CheckAuditSinkFiles(), "does not have one line")
	writeFile(t, token, "one line\n", 0o600)
	require.NoError(t, c.CheckAuditSinkFiles())
	require.NoError(t, os.Chmod(token, 0o644))
	require.ErrorContains(t, c.CheckAuditSinkFiles(), "audit_sinks.token_file")
	c.AuditSinks[0].CA = path
	require.ErrorContains(t, c.CheckAuditSinkFiles(), "audit_sinks.ca")
}

func TestAnHTTPSinkTrustsOnlyItsCA(t *testing.T) {
	var arrived atomic.Bool
	server := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/right" {
			t.Error("a sink has sent to a receiver of another CA")
		}
		if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "tumbler_audit") {
			arrived.Store(true)
		}
	}))
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	writeFile(t, ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})), 0o644)
	log, dir := audittest.Open(t)
	sinks := auditsink.Start(auditsink.Config{
		Targets: []auditsink.Target{
			{Name: "right", Type: auditsink.HTTP, Address: server.URL + "/right", CA: ca},
			{Name: "wrong", Type: auditsink.HTTP, Address: server.URL, CA: authority.New(t).Issue("tumbler://logs").CA},
		},
		LogDir: dir, PositionDir: t.TempDir(), Status: log.Status, Identity: func() order.Identity { return log.Status().Unit },
		TLS: readSinkTLS, Now: time.Now, Logger: hclog.NewNullLogger(),
	})
	defer sinks.Close()
	require.Eventually(t, func() bool { return arrived.Load() && sinks.Status()[1].Failures > 0 }, time.Minute, 5*time.Millisecond)
}
