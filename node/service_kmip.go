package node

import (
	"context"
	"crypto/tls"
	"net"
	"strconv"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/kmip"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cluster/tap"
	"tumbler/fsm"
	"tumbler/internal/api/keys"
	"tumbler/internal/service/host"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/quiet"
)

// kmipService serves KMIP, and the endpoints that manage its adapters.
type kmipService struct {
	node        host.Node
	objects     kmipstore.Service
	credentials *cluster.CertReloader
	retryLog    hclog.Logger
}

func newKMIPService(h host.Node, c Config, credentials *cluster.CertReloader) host.Service {
	s := kmipService{h, kmipstore.New(h.KMS), credentials, quiet.New(h.Log.Named("kmip"), quiet.Retries)}
	return host.Service{
		Name:       "kmip",
		Endpoints:  keys.KMIPEndpoints(h.KMS, c.kmipAddress()),
		Port:       &host.Port{Number: c.Listen.KMIP, Serve: s.serve},
		LeaderJobs: []host.Job{{Pause: c.Keys.scheduleInterval(), Do: s.maintain}},
	}
}

// kmipAddress returns host:port at which clients reach KMIP, or "" if it is off.
func (c Config) kmipAddress() string {
	if c.Listen.KMIP == 0 {
		return ""
	}
	return net.JoinHostPort(c.Listen.Advertise, strconv.Itoa(c.Listen.KMIP))
}

// serve accepts the clients of KMIP, and returns the function that closes the port.
func (s kmipService) serve(port net.Listener) func(timeout time.Duration) {
	log := s.node.Log.Named("kmip")
	server := kmip.New(kmip.Config{
		KMS: s.node.KMS, Audit: s.node.Audit, Requests: s.node.Requests, Logger: log, RejectReason: s.node.RejectReason,
		OnCall: func(action kms.Action, status int, took time.Duration) {
			s.node.CountCall("kmip", string(action), status, took)
		},
	})
	handshakeLog := overload.LogLimiter{Burst: 10}
	go server.Serve(overload.NewListener(port, overload.ListenerConfig{
		Connections: overload.NewConnections("kmip", kmipConnectionLimits), Timeout: handshakeTimeout,
		TLS: tap.Keys(kmip.TLSConfig(func() []tls.Certificate { return s.credentials.Config().Certificates })),
		OnError: func(from net.Addr, err error) { // many clients report only that they cannot connect
			if skipped, allowed := handshakeLog.Allow(); allowed {
				log.Info("cannot accept a connection", "from", from, "error", err, "skipped_lines", skipped)
			}
		},
	}))
	return server.Close
}

// kmipConnectionLimits returns the limits of the port of KMIP. All clients of an adapter count as
// one caller.
func kmipConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 1024, Handshaking: 128, Anonymous: 256, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(10)
}

// maintain deletes and rewraps the objects that are due, and writes that to the audit log.
func (s kmipService) maintain(ctx context.Context) {
	audited := func(action kms.Action, adapter fsm.ID, detail string, change func(context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		call := s.node.BeginOwnCall(string(action), "KMIP maintenance")
		call.Key, call.Detail = kms.FormatID(adapter), detail
		err := change(audit.WithCall(ctx, call))
		host.EndOwnCall(call, err == nil, err)
		return err
	}
	if err := s.objects.Maintain(ctx, audited); err != nil && ctx.Err() == nil {
		s.retryLog.Warn("cannot delete or rewrap a KMIP object, will try again", "error", err)
	}
}
