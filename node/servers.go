package node

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/certificate"
	"tumbler/cluster"
	"tumbler/cluster/tap"
	"tumbler/kms"
	"tumbler/overload"
)

// openServers opens the API port, the ports of GREP11 and KMIP, and the health port. It returns the
// functions that close them, see server.close.
func (n *Node) openServers(tls *cluster.CertReloader) (closers []func(timeout time.Duration), err error) {
	api, endStreams, err := n.apiHandler()
	if err != nil {
		return nil, err
	}
	health, err := healthHandler(n)
	if err != nil {
		return nil, err
	}
	var opened []net.Listener
	listen := func(key string, port int) (l net.Listener) {
		if err == nil && port != 0 {
			if l, err = listenTCP(key, n.config.Listen.Host, port); err == nil {
				opened = append(opened, l)
			}
		}
		return l
	}
	apiPort, grep11Port, kmipPort := listen("listen.api", n.config.Listen.API), listen("listen.grep11", n.config.Listen.GREP11), listen("listen.kmip", n.config.Listen.KMIP)
	var healthServers []*server
	if err == nil {
		healthServers, err = startHealthServers(n.config.Listen, health, tls, n.log.Named("health"))
	}
	if err != nil {
		for _, l := range opened {
			err = errors.Join(err, l.Close())
		}
		return nil, err
	}
	if kmipPort != nil {
		closers = append(closers, n.startKMIP(tap.Listener("api", kmipPort)))
	}
	apiServer := startServer("api", tap.Listener("api", apiPort), apiConnectionLimits, api,
		overload.ListenerConfig{TLS: tls.ServerConfig(), IsRevoked: n.store.IsRevoked, OtherClientCAs: n.kms.WorkloadAuthorities}, n.log.Named("api"))
	apiServer.http.RegisterOnShutdown(endStreams)
	apiServer.http.RegisterOnShutdown(n.administration.EndWaits)
	closers = append(closers, apiServer.close, n.startGREP11(tap.Listener("api", grep11Port), tls))
	for _, s := range healthServers {
		closers = append(closers, s.close)
	}
	return closers, nil
}

// startGREP11 serves GREP11 and the PKCS #11 module, and returns the function that closes the port.
func (n *Node) startGREP11(port net.Listener, tls *cluster.CertReloader) func(timeout time.Duration) {
	log := n.log.Named("grep11")
	s := grep11.New(grep11.Config{
		KMS: n.kms, EP11: n.ep11, Audit: n.audit, Requests: n.requests, Instance: n.config.Instance, Logger: log, RejectReason: n.notServing,
		OnCall: func(action kms.Action, status int, took time.Duration) {
			n.requestMetrics.record("grep11", string(action), status, took)
		},
	})
	limited := overload.NewListener(port, overload.ListenerConfig{
		Connections: overload.NewConnections("grep11", grep11ConnectionLimits), TLS: tls.ServerConfig(), IsRevoked: n.store.IsRevoked, Timeout: handshakeTimeout,
		OnError: func(from net.Addr, err error) { log.Debug("cannot accept a connection", "from", from, "error", err) },
	})
	go func() { _ = s.Serve(limited) }() // the listener fails only when it is closed
	return s.Close
}

// grep11ConnectionLimits returns the limits of the port of GREP11. Each process of an application
// has one connection.
func grep11ConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 1024, Handshaking: 128, Anonymous: 256, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(10)
}

// apiConnectionLimits returns the limits of the API port. A connection takes up to 150 KiB of
// memory. Most file descriptors stay free for the rest of the node.
func apiConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 4096, Handshaking: 256, Anonymous: 512, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(40)
}

// apiHandler serves the key interface, the administration interface and the web pages. endStreams
// ends the live updates of the pages: the server calls it before it waits for running requests.
func (n *Node) apiHandler() (handler http.Handler, endStreams func(), err error) {
	administration := n.administration
	noKeysReason := newSharedResult(n.noKeysReason)
	servesKeys := func(r *http.Request) bool {
		reason, ok := noKeysReason.get(r)
		return ok && reason == ""
	}
	keys, err := rest.New(rest.Config{Service: n.kms, Audit: n.audit, Requests: n.requests, Logger: n.log.Named("rest"), RejectReason: n.notServing,
		EP11: n.ep11, Orchestrator: n.orchestrator, Instance: n.config.Instance, Overview: administration.Overview, ServesKeys: servesKeys,
		KMIPAddress: n.config.kmipAddress()})
	if err != nil {
		return nil, nil, fmt.Errorf("opening the key interface: %w", err)
	}
	pages, err := web.New(web.Config{Service: n.kms, Orchestrator: n.orchestrator, EP11: n.ep11, Cluster: administration, Audit: n.audit,
		Instance: n.config.Instance, Requests: n.requests, Now: n.clock.Now, OIDC: n.config.OIDC.pages(), Logger: n.log.Named("web"), RejectReason: n.notServing,
		DismissThrough: administration.DismissThrough, Status: administration.Status, Certificates: administration.Certificates,
		SearchAudit: administration.SearchAudit, KMIPAddress: n.config.kmipAddress()})
	if err != nil {
		return nil, nil, fmt.Errorf("opening the web pages: %w", err)
	}
	measuredKeys, measuredAdministration := n.requestMetrics.measure("keys", keys), n.requestMetrics.measure("admin", administration)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isBrowser := strings.Contains(r.Header.Get("Accept"), "text/html")
		switch path := r.URL.Path; {
		case r.Header.Get(client.HeaderRequireLeader) != "" && !n.followsLeader():
			overload.DrainBody(w, r)
			w.WriteHeader(http.StatusMisdirectedRequest)
		case strings.HasPrefix(path, client.AdminPrefix):
			measuredAdministration.ServeHTTP(w, r)
		case strings.HasPrefix(path, "/ui/"), (path == "/" || path == "/ui") && isBrowser:
			pages.ServeHTTP(w, r)
		default:
			measuredKeys.ServeHTTP(w, r)
		}
	}), pages.Close, nil
}

// followsLeader reports whether this node has caught up with its cluster, and knows a leader.
func (n *Node) followsLeader() bool {
	_, hasLeader := n.cluster.Leader()
	return hasLeader && n.caughtUp.Load()
}

// notServing returns why this node does not serve keys, or nil if it does.
func (n *Node) notServing() *kms.Error {
	switch {
	case n.config.Role == RoleRecovery:
		return kms.ErrRecoveryUnit
	case n.removedByOrder.Load() != 0:
		return kms.ErrRemovedUnit
	case n.config.Maintenance:
		return kms.ErrUnavailable.WithDetail("this node is in maintenance mode")
	}
	return nil
}

// listenTCP opens a TCP port. key is the port's key in the configuration, for errors.
func listenTCP(key, host string, port int) (net.Listener, error) {
	l, err := net.Listen("tcp", net.JoinHostPort(host, strconv.Itoa(port)))
	if errors.Is(err, syscall.EADDRINUSE) {
		return nil, fmt.Errorf("%s: port %d of %s is in use: stop the process that uses it, or configure another port", key, port, host)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", key, err)
	}
	return l, nil
}

// These are the limits for one connection. Package overload limits all connections together.
const (
	handshakeTimeout = 10 * time.Second // for a TLS handshake
	headerTimeout    = 10 * time.Second // to receive the headers of a request
	requestTimeout   = 30 * time.Second // to receive a whole request
	responseTimeout  = time.Minute      // from the headers of a request to the end of its response
	idleTimeout      = 2 * time.Minute  // between two requests
)

// http2Limits returns the limits for HTTP/2, where a connection has several requests at the same
// time. They share the receive buffer of the connection. The buffer has room for as much as all
// requests may send ahead, so that a request whose body is not read yet does not block the others.
func http2Limits() *http.HTTP2Config {
	const requests, buffer = 16, 64 << 10 // a client may send 64 KiB before it learns about a smaller buffer
	return &http.HTTP2Config{
		MaxConcurrentStreams:          requests,
		MaxReadFrameSize:              16 << 10,
		MaxReceiveBufferPerConnection: requests * buffer,
		MaxReceiveBufferPerStream:     buffer,
		SendPingTimeout:               30 * time.Second, // finds clients that are gone
		PingTimeout:                   10 * time.Second,
		WriteByteTimeout:              10 * time.Second, // disconnects clients that read nothing
	}
}

// server is a running HTTP server.
type server struct {
	http    *http.Server
	address net.Addr
	done    chan error
}

// startServer starts a server. access has the TLS settings of the port.
func startServer(name string, l net.Listener, limits func() overload.Limits, handler http.Handler, access overload.ListenerConfig, log hclog.Logger) *server {
	s := &server{
		http: &http.Server{
			Handler:           limitHeaders(overload.LimitResponses(handler, overload.Caller)),
			ConnContext:       connContext,
			ConnState:         trackHeaders,
			ReadHeaderTimeout: headerTimeout,
			ReadTimeout:       requestTimeout,
			WriteTimeout:      responseTimeout,
			IdleTimeout:       idleTimeout,
			MaxHeaderBytes:    maxHeaderBytes,
			HTTP2:             http2Limits(),
			ErrorLog:          log.StandardLogger(&hclog.StandardLoggerOptions{ForceLevel: hclog.Debug}),
		},
		done:    make(chan error, 1),
		address: l.Addr(),
	}
	var revokedLog overload.LogLimiter
	limited := overload.NewListener(l, overload.ListenerConfig{
		Connections: overload.NewConnections(name, limits), TLS: access.TLS, PlainOnLoopback: access.PlainOnLoopback, Timeout: handshakeTimeout,
		IsRevoked: access.IsRevoked, OtherClientCAs: access.OtherClientCAs,
		OnError: func(from net.Addr, err error) {
			if errors.Is(err, certificate.ErrRevoked) {
				if skipped, allowed := revokedLog.Allow(); allowed {
					log.Warn("somebody uses a revoked certificate", "from", from, "error", err, "not_logged", skipped)
				}
			}
			log.Debug("cannot accept a connection", "from", from, "error", err)
			answerPlainHTTP(err)
		},
	})
	go func() {
		err := s.http.Serve(lineCountingListener{limited})
		if errors.Is(err, http.ErrServerClosed) {
			err = nil
		}
		s.done <- err
	}()
	return s
}

// answerPlainHTTP answers a client that sent plain HTTP to the HTTPS port.
func answerPlainHTTP(err error) {
	var plain tls.RecordHeaderError
	if errors.As(err, &plain) && plain.Conn != nil && slices.Contains([]string{"GET /", "HEAD ", "POST ", "PUT /", "DELET"}, string(plain.RecordHeader[:])) {
		_, _ = io.WriteString(plain.Conn, "HTTP/1.0 400 Bad Request\r\n\r\nThis port needs HTTPS: call https://\n") // the connection is closed next
	}
}

// close stops the server. It waits until the running requests are done, but not longer than
// timeout.
func (s *server) close(timeout time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if s.http.Shutdown(ctx) != nil {
		_ = s.http.Close() // the process ends anyway
	}
}
