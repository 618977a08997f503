package node

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/overload"
)

func TestDurationsMayHaveDays(t *testing.T) {
	c, err := ParseConfig([]byte(minimalConfig + "audit: {keep: 30d}\nkeys:\n  purge_after: &week '1w'\n  destroy_after: *week\n" +
		"backup: {every: 1d12h, keep: 2, to: 30d}\n"))
	require.NoError(t, err)
	require.Equal(t, []time.Duration{720 * time.Hour, 168 * time.Hour, 168 * time.Hour, 36 * time.Hour},
		[]time.Duration{c.Audit.Keep, c.Keys.PurgeAfter, c.Keys.DestroyAfter, c.Backup.Every})
	require.Equal(t, "30d", c.Backup.To)
}

func TestOnlyAPathThatExistsIsTakenLiterally(t *testing.T) {
	for path, text := range map[string]string{
		"~/state":          strings.Replace(minimalConfig, "data_dir: data", "data_dir: ~/state", 1),
		"$HOME/state":      strings.Replace(minimalConfig, "data_dir: data", "data_dir: $HOME/state", 1),
		"sftp://nas/keys":  minimalConfig + "backup: {every: 24h, keep: 3, to: 'sftp://nas/keys'}",
		"keeper@nas:/keys": minimalConfig + "backup: {every: 24h, keep: 3, to: 'keeper@nas:/keys'}",
	} {
		dir := t.TempDir()
		file := filepath.Join(dir, "node.yaml")
		writeFile(t, file, text, 0o600)
		_, err := LoadConfig(file)
		require.ErrorContains(t, err, path)

		require.NoError(t, os.MkdirAll(filepath.Join(dir, path), 0o700)) // as a node of an earlier release did
		c, err := LoadConfig(file)
		require.NoError(t, err)
		require.Contains(t, strings.Join(c.Warnings(), ""), "The node uses "+filepath.Join(dir, path))
	}
}

func TestARestoreAcceptsANewVolume(t *testing.T) {
	c := Config{DataDir: t.TempDir()}
	require.NoError(t, os.Mkdir(filepath.Join(c.DataDir, "lost+found"), 0o700))
	require.NoError(t, c.prepareEmptyDir())
}

func TestForeignCookiesFitAndAreNotKept(t *testing.T) {
	port, err := listenTCP("listen.api", "127.0.0.1", 0)
	require.NoError(t, err)
	credentials, err := newAPICredentials(issueCertificate(t), 1, time.Now, hclog.NewNullLogger())
	require.NoError(t, err)
	s := startServer("api", port, apiConnectionLimits, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprint(w, r.Header["Cookie"], r.TLS != nil, len(body))
	}), overload.ListenerConfig{TLS: credentials.ServerConfig()}, hclog.NewNullLogger())
	defer s.close(time.Second)
	for _, protocol := range []string{"http/1.1", "h2"} {
		transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{protocol}}, ForceAttemptHTTP2: protocol == "h2"}
		defer transport.CloseIdleConnections()
		for range 3 { // on one connection, and with many lines in the body
			address := "https://" + port.Addr().String() + "/ui/oidc/callback?code=" + strings.Repeat("c", 4<<10)
			request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, address, strings.NewReader(strings.Repeat("\n", 20000)))
			require.NoError(t, err)
			request.Header.Set("User-Agent", strings.Repeat("u", 2<<10))
			request.Header.Set("Cookie", strings.Repeat("portal="+strings.Repeat("x", 247)+"; ", 64)+"__Host-tumbler=session")
			response, err := transport.RoundTrip(request)
			require.NoError(t, err, protocol)
			seen, err := io.ReadAll(response.Body)
			require.NoError(t, errors.Join(err, response.Body.Close()))
			require.Equal(t, "[__Host-tumbler=session] true 20000", string(seen), protocol)
		}
	}

	t.Log("The server does not wait for the end of many short headers.")
	conn, err := tls.Dial("tcp", port.Addr().String(), &tls.Config{InsecureSkipVerify: true})
	require.NoError(t, err)
	defer conn.Close()
	require.NoError(t, conn.SetDeadline(time.Now().Add(headerTimeout/2)))
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: a\r\n"+strings.Repeat("a: b\r\n", 2*maxHeaders))
	status, err := bufio.NewReader(conn).ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, status, "400")
}

func TestTheSealingTokenIsRenewedAndItsEndIsAnnounced(t *testing.T) {
	now := time.Now()
	var renewals, granted atomic.Int64
	engine := serveTLS(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method + " " + r.URL.Path + " " + r.Header.Get("X-Vault-Token") {
		case "GET /v1/auth/token/lookup-self old":
			fmt.Fprintf(w, `{"data":{"ttl":100,"creation_ttl":900,"creation_time":%d,"renewable":true}}`, now.AddDate(0, 0, -31).Unix())
		case "POST /v1/auth/token/renew-self old":
			renewals.Add(1)
			fmt.Fprintf(w, `{"auth":{"lease_duration":%d}}`, granted.Load())
		case "GET /v1/auth/token/lookup-self a new one":
			fmt.Fprint(w, `{"data":{"ttl":0}}`)
		case "GET /v1/auth/token/lookup-self limited":
			fmt.Fprint(w, `{"data":{"ttl":0,"num_uses":9}}`)
		default:
			http.Error(w, `{"errors":["permission denied"]}`, http.StatusForbidden)
		}
	}))
	transit := &Transit{Addresses: []string{engine.URL}, TokenFile: filepath.Join(t.TempDir(), "token"), CA: filepath.Join(t.TempDir(), "ca.pem")}
	writeFile(t, transit.CA, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: engine.Certificate().Raw})), 0o600)
	writeFile(t, transit.TokenFile, "old\n", 0o600)
	var token sealingToken
	pass := func(d time.Duration) time.Time {
		for end := now.Add(d); now.Before(end); now = now.Add(startCheckInterval) {
			token.renewIfDue(Config{Instance: "own", Sealing: Sealing{Transit: transit}}, now, hclog.NewNullLogger())
		}
		return token.dueEnd(now)
	}
	granted.Store(900)
	require.Zero(t, pass(15*time.Minute))
	require.EqualValues(t, 3, renewals.Load())

	granted.Store(600) // the token has nearly reached its longest life
	require.WithinDuration(t, now.Add(10*time.Minute), pass(time.Minute), time.Second)
	writeFile(t, transit.TokenFile, "a new one", 0o600)
	require.Zero(t, pass(startCheckInterval))

	for text, problem := range map[string]string{
		"a new one": "^$", "limited": "use limit", "without a policy": "policy `default`",
		"tumbler_" + strings.Repeat("B", 64): "^$",
	} {
		writeFile(t, transit.TokenFile, text, 0o600)
		pass(startCheckInterval)
		require.Regexp(t, problem, token.known().Problem, text)
	}
}

func TestSystemdLearnsWhyANodeWaits(t *testing.T) {
	t.Chdir(t.TempDir()) // the path of a socket must be short
	systemd, err := net.ListenPacket("unixgram", "notify")
	require.NoError(t, err)
	defer systemd.Close()
	t.Setenv("NOTIFY_SOCKET", "notify")
	stopped, stop := context.WithCancel(t.Context())
	stop()
	require.ErrorIs(t, waitForTransit(stopped, new(systemdReporter), hclog.NewNullLogger())(errors.New("connection refused")), context.Canceled)
	got := make([]byte, 100)
	require.NoError(t, systemd.SetDeadline(time.Now().Add(time.Minute)))
	size, _, err := systemd.ReadFrom(got)
	require.NoError(t, err)
	require.Equal(t, "STATUS=waiting for the transit engine: connection refused\n", string(got[:size]))
}
