package node

import (
	"cmp"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/overload"
)

// startHealthServers opens the health port. If listen.health_host is one address for other
// machines, it also opens the same port of 127.0.0.1.
func startHealthServers(l Listen, handler http.Handler, credentials *cluster.CertReloader, log hclog.Logger) ([]*server, error) {
	port, err := listenTCP("listen.health", l.HealthHost, l.Health)
	if err != nil {
		return nil, err
	}
	access := overload.ListenerConfig{TLS: healthTLS(credentials), PlainOnLoopback: true}
	at := port.Addr().(*net.TCPAddr)
	if at.IP.IsLoopback() || at.IP.IsUnspecified() {
		return []*server{startServer("health", port, healthConnectionLimits, handler, access, log)}, nil
	}
	local, err := listenTCP("listen.health", "127.0.0.1", at.Port)
	if err != nil {
		return nil, errors.Join(err, port.Close())
	}
	return []*server{
		startServer("health", port, healthConnectionLimits, handler, access, log),
		startServer("health_loopback", local, healthConnectionLimits, handler, access, log),
	}, nil
}

func healthConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 64, Handshaking: 32, Anonymous: 32}.WithinDescriptors(5)
}

// healthTLS returns the TLS settings of the health port: the current certificate of the API port,
// even if it has expired, and no client certificates. Without HTTP/2, a connection has one request
// at a time.
func healthTLS(credentials *cluster.CertReloader) *tls.Config {
	return &tls.Config{MinVersion: tls.VersionTLS13, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		config := credentials.Config().Clone()
		config.ClientAuth, config.ClientCAs, config.NextProtos = tls.NoClientCert, nil, []string{"http/1.1"}
		return config, nil
	}}
}

// healthHandler serves /healthz (the process runs), /readyz (the node does its work), /readyz/keys
// (it also serves keys) and /metrics.
func healthHandler(n *Node) (http.Handler, error) {
	registry, err := newRegistry(n)
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, map[string]any{"status": "ok", "unit": n.config.Number})
	})
	mux.Handle("GET /readyz", readinessHandler(n.config, n.notReadyReason))
	mux.Handle("GET /readyz/keys", readinessHandler(n.config, n.noKeysReason))
	mux.HandleFunc("GET "+SetupPath, n.serveSetupStatus)
	metrics := newSharedResult(func() []byte {
		text, err := metricsText(registry)
		if err != nil {
			n.log.Error("cannot collect the metrics", "error", err)
		}
		return text
	})
	mux.HandleFunc("GET /metrics", func(w http.ResponseWriter, r *http.Request) {
		text, ok := metrics.get(r)
		if !ok || text == nil {
			http.Error(w, "the node cannot collect its metrics: see its log", http.StatusInternalServerError)
			return
		}
		w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
		_, _ = w.Write(text) // fails only if the client is gone
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !fromLoopback(r) { // then each request needs a handshake, and package overload limits how many run at once
			w.Header().Set("Connection", "close")
		}
		mux.ServeHTTP(w, r)
	}), nil
}

// readinessHandler answers with 200 if whyNot returns "", and otherwise with 503. Only a caller on
// this machine gets the reason, because it can name files and the addresses of other nodes.
func readinessHandler(config Config, whyNot func() string) http.HandlerFunc {
	shared := newSharedResult(whyNot)
	return func(w http.ResponseWriter, r *http.Request) {
		reason, ok := shared.get(r)
		if ok && reason == "" {
			writeJSON(w, http.StatusOK, map[string]any{"status": "ready", "unit": config.Number})
			return
		}
		if !fromLoopback(r) {
			reason = fmt.Sprintf("to see the reason, run this on the node: curl http://127.0.0.1:%d%s", config.Listen.Health, r.URL.Path)
		}
		writeJSON(w, http.StatusServiceUnavailable, map[string]any{"status": "not ready", "reason": reason, "unit": config.Number})
	}
}

// sharedResult keeps anonymous callers from making work for the node: callers on other machines get
// the same result for a second.
type sharedResult[T any] struct {
	compute func() T
	busy    chan struct{} // has an element while a caller uses the fields below
	value   T
	at      time.Time // when value was computed
}

func newSharedResult[T any](compute func() T) *sharedResult[T] {
	return &sharedResult[T]{compute: compute, busy: make(chan struct{}, 1)}
}

// get returns the result for a request. ok is false if the caller has left while it waited for
// another one.
func (s *sharedResult[T]) get(r *http.Request) (value T, ok bool) {
	select {
	case s.busy <- struct{}{}:
		defer func() { <-s.busy }()
	case <-r.Context().Done():
		return value, false
	}
	if fromLoopback(r) || time.Since(s.at) >= time.Second {
		s.value = s.compute()
		s.at = time.Now()
	}
	return s.value, true
}

func fromLoopback(r *http.Request) bool {
	from, err := netip.ParseAddrPort(r.RemoteAddr)
	return err == nil && from.Addr().IsLoopback()
}

func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body) // fails only if the client is gone
}

// noKeysReason returns why a load balancer should send this node no requests for keys, or "" if it
// should.
func (n *Node) noKeysReason() string {
	if n.config.Role == RoleRecovery {
		return "this is a recovery node: it never serves keys"
	}
	if reason := n.notReadyReason(); reason != "" {
		return reason
	}
	view, err := n.store.View()
	if err != nil {
		return err.Error()
	}
	defer view.Close()
	return admin.NoMasterKeyReason(view)
}

// maintenanceReason says why a node in maintenance mode does not serve.
const maintenanceReason = "the node is in maintenance mode: it serves no keys, but administrators can zeroize its crypto unit " +
	"(`tumbler tke cryptounit-zeroize`)"

// notReadyReason returns why this node does not do its work now, or "" if it does.
func (n *Node) notReadyReason() string {
	if reason := cmp.Or(n.expiredReason(), n.revokedReason()); reason != "" { // first, because they can cause the other reasons
		return reason
	}
	_, hasLeader := n.cluster.Leader()
	if reason := cmp.Or(n.joiner.progress(), n.takeover.progress()); reason != "" {
		return reason
	}
	switch {
	case n.cluster.LostLog():
		return cluster.ErrLostLog.Error()
	case !n.cluster.Bootstrapped():
		return noClusterReason(n.unit.Status())
	case n.config.Maintenance:
		return maintenanceReason
	case !n.caughtUp.Load() && hasLeader:
		return n.catchingUpReason()
	case !n.caughtUp.Load():
		return n.noLeaderReason()
	}
	if number := n.removedByOrder.Load(); number != 0 {
		return fmt.Sprintf("order %d has removed the crypto unit: the node stops when it is no longer a member", number)
	}
	if err := n.audit.Status().Err; err != nil {
		return err.Error()
	}
	if n.cluster.DiskHangs() {
		return "the disk of data_dir does not respond"
	}
	if !hasLeader {
		return n.noLeaderReason()
	}
	view, err := n.store.View()
	if err != nil {
		return err.Error()
	}
	defer view.Close()
	return n.unitNotReadyReason(view)
}
