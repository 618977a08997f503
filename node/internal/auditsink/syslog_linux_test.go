package auditsink

import (
	"crypto/tls"
	"io"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/audit"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/fixtures/rsyslog"
)

// startRsyslog returns a node that is not started, and its collector.
func startRsyslog(t testing.TB) (*testNode, *rsyslog.Server) {
	need.Programs(t, rsyslog.Program)
	ca := authority.New(t)
	own, client := ca.Issue("tumbler://logs"), ca.Issue("tumbler://node/4")
	free, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	free.Close()
	server, err := rsyslog.New(rsyslog.Config{Repository: "../../..", Dir: t.TempDir(), Port: free.Addr().(*net.TCPAddr).Port, CA: own.CA, Cert: own.Cert, Key: own.Key, OnEnd: daemon.Fail(t)})
	require.NoError(t, err)
	t.Cleanup(func() { _ = server.Stop(syscall.SIGKILL) })
	require.NoError(t, server.Start())
	n := newTestNode(t, Target{Type: Syslog, Address: server.Address, Overlap: 500 * time.Millisecond})
	n.config.TLS = func(Target) (*tls.Config, error) {
		pair, err := tls.LoadX509KeyPair(client.Cert, client.Key)
		return &tls.Config{RootCAs: ca.Pool(), Certificates: []tls.Certificate{pair}}, err
	}
	return n, server
}

// TestRsyslogGetsWhatItLostWhileItHung freezes rsyslog for much longer than the overlap. The node
// can write all that time, and the kill destroys what it has written.
func TestRsyslogGetsWhatItLostWhileItHung(t *testing.T) {
	t.Parallel()
	n, server := startRsyslog(t)
	received := func() string { text, _ := os.ReadFile(server.Copy); return string(text) }
	n.start()
	n.change("Schlüssel \t\x7f\u2028 #012")
	n.change(manyKeys...)
	n.change("end of the first part")
	n.waitFor("a confirmation", func() bool { return strings.Count(received(), "end of the first part") == 2 && n.status().Lag == 0 })
	require.Zero(t, n.status().Failures, &n.logged)

	n.change("before it hangs")
	n.waitFor("a connection", func() bool { return strings.Contains(received(), "before it hangs") })
	require.NoError(t, server.Freeze())
	n.change("while it hangs")
	n.waitFor("the lag", func() bool { return n.status().Lag > 4*n.config.Targets[0].Overlap })
	require.NoError(t, server.Stop(syscall.SIGKILL))
	require.NotContains(t, received(), "while it hangs")
	require.NoError(t, server.Start())
	n.waitFor("the lost lines", func() bool { return strings.Contains(received(), "while it hangs") })
	n.stopWhenSent(received)

	_, duplicates, err := n.verify(received())
	require.NoError(t, err)
	require.NotZero(t, duplicates)
	require.Equal(t, 2, strings.Count(received(), "Schlüssel"), "confirmed lines must not come again")
	require.Regexp(t, `^\d{4}-\d\d-\d\dT[\d:.]+Z \S+ tumbler \{"tumbler_audit":`, received())
}

// TestARejectedCertificateConfirmsNothing: with TLS 1.3 the node can write before it learns that.
func TestARejectedCertificateConfirmsNothing(t *testing.T) {
	t.Parallel()
	n, server := startRsyslog(t)
	withCertificate := n.config.TLS
	n.config.TLS = func(target Target) (*tls.Config, error) {
		settings, err := withCertificate(target)
		settings.Certificates = nil
		return settings, err
	}
	n.start()
	n.waitFor("failures", func() bool { return n.status().Failures >= 3 })
	require.Greater(t, n.status().Lag, n.config.Targets[0].Overlap)
	require.Contains(t, n.logged.String(), "certificate")
	require.NoFileExists(t, server.Copy)
}

// receiverOf returns a receiver whose collector calls serve for each connection.
func receiverOf(t *testing.T, serve func(*tls.Conn)) *syslogReceiver {
	ca := authority.New(t)
	own := ca.Issue("tumbler://logs")
	pair, err := tls.LoadX509KeyPair(own.Cert, own.Key)
	require.NoError(t, err)
	listener, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{pair}})
	require.NoError(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			serve(conn.(*tls.Conn))
		}
	}()
	config := Config{TLS: func(Target) (*tls.Config, error) { return &tls.Config{RootCAs: ca.Pool()}, nil }}
	r := newSyslogReceiver(config, Target{Address: listener.Addr().String()})
	t.Cleanup(r.close)
	return r
}

func resetConnection(conn *tls.Conn) {
	_ = conn.NetConn().(*net.TCPConn).SetLinger(0)
	conn.NetConn().Close()
}

func TestEveryResetGivesAdvice(t *testing.T) {
	t.Parallel()
	afterHandshake := func(conn *tls.Conn) {
		_ = conn.Handshake()
		resetConnection(conn)
	}
	t.Run("handshake", func(t *testing.T) {
		require.ErrorIs(t, receiverOf(t, resetConnection).connect(t.Context()), errClosed)
	})
	t.Run("read", func(t *testing.T) {
		r := receiverOf(t, afterHandshake)
		require.NoError(t, r.connect(t.Context()))
		r.ended <- <-r.ended // wait for the reader
		_, err := r.confirm(t.Context())
		require.ErrorIs(t, err, errClosed)
	})
	t.Run("write before the reader has noticed", func(t *testing.T) {
		r := receiverOf(t, afterHandshake)
		settings, err := r.config.TLS(r.target)
		require.NoError(t, err)
		r.conn, err = tls.Dial("tcp", r.target.Address, settings)
		require.NoError(t, err)
		for err == nil {
			_, err = r.conn.Write([]byte("line"))
		}
		require.ErrorIs(t, r.send(t.Context(), batch{}), errClosed)
		require.ErrorIs(t, r.finish(t.Context()), errClosed)
	})
}

func TestASlowCollectorGetsMoreTime(t *testing.T) {
	t.Parallel()
	r := receiverOf(t, func(conn *tls.Conn) {
		_, _ = io.Copy(io.Discard, conn)
		time.AfterFunc(200*time.Millisecond, func() { conn.Close() })
	})
	r.patience = 20 * time.Millisecond
	for failures := 0; ; failures++ {
		err := r.send(t.Context(), batch{})
		if err == nil {
			_, err = r.confirm(t.Context())
		}
		if err == nil {
			break
		}
		require.ErrorContains(t, err, "has not read all entries")
		require.Less(t, failures, 10)
		r.close()
	}
	require.Greater(t, r.patience, 20*time.Millisecond)
}

// BenchmarkSyslog measures the processor time that this process needs to send the entry of a wrap.
func BenchmarkSyslog(b *testing.B) {
	n, _ := startRsyslog(b)
	config := n.config
	n.config.Targets = nil
	n.start()
	for range b.N {
		call := n.log.Begin("keys.wrap", audit.CorrelationID(""), "192.0.2.7:51234")
		call.Caller, call.Name, call.Key = manyKeys[0], "billing", manyKeys[0]
		require.NoError(b, call.End(audit.Done, ""))
	}
	n.change("last")
	used := func() int64 {
		var usage syscall.Rusage
		require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
		return usage.Utime.Nano() + usage.Stime.Nano()
	}
	config.Status, config.Identity = n.log.Status, n.unit.Identity
	before := used()
	b.ResetTimer()
	sinks := Start(config)
	defer sinks.Close()
	n.waitFor("the first batch", func() bool { return sinks.Status()[0].Lag > 0 })
	n.waitFor("the last batch", func() bool { return sinks.Status()[0].Lag == 0 })
	b.ReportMetric(float64(used()-before)/float64(b.N), "cpu-ns/op")
}
