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
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/certificate"
	"tumbler/cluster/tap"
	"tumbler/internal/service/host"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
)

// openServers opens the API port, the ports of the services, and the health port. It serves none
// unless all are free. It returns the functions that close them, see server.close.
func (n *Node) openServers() (closers []func(timeout time.Duration), err error) {
	api, endWaits, err := n.apiHandler()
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
	apiPort, ports := listen("listen.api", n.config.Listen.API), make([]net.Listener, len(n.services))
	for i, s := range n.services {
		if s.Port != nil {
			ports[i] = listen("listen."+s.Name, s.Port.Number)
		}
	}
	var healthServers []*server
	if err == nil {
		healthServers, err = startHealthServers(n.config.Listen, health, n.credentials, n.log.Named("health"))
	}
	if err != nil {
		for _, l := range opened {
			err = errors.Join(err, l.Close())
		}
		return nil, err
	}
	apiServer := startServer("api", tap.Listener("api", apiPort), apiConnectionLimits, api,
		overload.ListenerConfig{TLS: n.credentials.ServerConfig(), IsRevoked: n.takeover.isRevokedIn(n.store), OtherClientCAs: n.kms.WorkloadAuthorities}, n.log.Named("api"))
	for _, end := range endWaits {
		apiServer.http.RegisterOnShutdown(end)
	}
	closers = append(closers, apiServer.close)
	for i, port := range ports {
		if port != nil {
			closers = append(closers, n.services[i].Port.Serve(tap.Listener("api", port)))
		}
	}
	for _, s := range healthServers {
		closers = append(closers, s.close)
	}
	return closers, nil
}

// apiConnectionLimits returns the limits of the API port. A connection takes up to 150 KiB of
// memory. Most file descriptors stay free for the rest of the node.
func apiConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 4096, Handshaking: 256, Anonymous: 512, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(40)
}

// apiHandler serves the sites and the HTTP protocols of all services. For endWaits see host.Site.
func (n *Node) apiHandler() (_ http.Handler, endWaits []func(), _ error) {
	if err := host.CheckRoutes(n.services); err != nil {
		return nil, nil, err
	}
	protocols := host.Protocols(n.services)
	n.requestMetrics.nameCalls(protocols)
	routes := n.requestMetrics.measure("keys", route.NewServer(route.Config{
		Protocols: protocols, KMS: n.kms, Audit: n.audit, Requests: n.requests,
		Logger: n.log.Named("rest"), RejectReason: n.notServing,
	}))
	sites := make([]http.Handler, len(n.services))
	for i, s := range n.services {
		if s.Site == nil {
			continue
		}
		site, end, err := s.Site.Open()
		if err != nil {
			return nil, nil, err
		}
		if sites[i] = site; end != nil {
			endWaits = append(endWaits, end)
		}
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(client.HeaderRequireLeader) != "" && !n.followsLeader() {
			overload.DrainBody(w, r)
			w.WriteHeader(http.StatusMisdirectedRequest)
			return
		}
		for i, site := range sites {
			if site != nil && n.services[i].Site.Takes(r) {
				site.ServeHTTP(w, r)
				return
			}
		}
		routes.ServeHTTP(w, r)
	}), endWaits, nil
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
