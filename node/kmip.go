package node

import (
	"context"
	"crypto/tls"
	"net"
	"strconv"
	"time"

	"tumbler/api/kmip"
	"tumbler/audit"
	"tumbler/cluster/tap"
	"tumbler/fsm"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/quiet"
)

// kmipAddress returns host:port at which clients reach KMIP, or "" if it is off.
func (c Config) kmipAddress() string {
	if c.Listen.KMIP == 0 {
		return ""
	}
	return net.JoinHostPort(c.Listen.Advertise, strconv.Itoa(c.Listen.KMIP))
}

// startKMIP serves KMIP, and returns the function that closes the port.
func (n *Node) startKMIP(port net.Listener) func(timeout time.Duration) {
	log := n.log.Named("kmip")
	s := kmip.New(kmip.Config{
		KMS: n.kms, Audit: n.audit, Requests: n.requests, Logger: log, RejectReason: n.notServing,
		OnCall: func(action kms.Action, status int, took time.Duration) {
			n.requestMetrics.record("kmip", string(action), status, took)
		},
	})
	handshakeLog := overload.LogLimiter{Burst: 10}
	go s.Serve(overload.NewListener(port, overload.ListenerConfig{
		Connections: overload.NewConnections("kmip", kmipConnectionLimits), Timeout: handshakeTimeout,
		TLS: tap.Keys(kmip.TLSConfig(func() []tls.Certificate { return n.credentials.Config().Certificates })),
		OnError: func(from net.Addr, err error) { // many clients report only that they cannot connect
			if skipped, allowed := handshakeLog.Allow(); allowed {
				log.Info("cannot accept a connection", "from", from, "error", err, "skipped_lines", skipped)
			}
		},
	}))
	return s.Close
}

// kmipConnectionLimits returns the limits of the port of KMIP. All clients of an adapter count as
// one caller.
func kmipConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 1024, Handshaking: 128, Anonymous: 256, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(10)
}

// maintainKMIP calls kmipstore.Service.Maintain regularly, while this node is the Raft leader.
func (n *Node) maintainKMIP(ctx context.Context) {
	log, store := quiet.New(n.log.Named("kmip"), quiet.Retries), kmipstore.New(n.kms)
	audited := func(action kms.Action, adapter fsm.ID, detail string, change func(context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		call := n.beginOwnCall(string(action), "KMIP maintenance")
		call.Key, call.Detail = kms.FormatID(adapter), detail
		err := change(audit.WithCall(ctx, call))
		endOwnCall(call, err == nil, err)
		return err
	}
	for sleep(ctx, n.config.Keys.scheduleInterval()) {
		if leader, _ := n.cluster.Leader(); leader != n.config.Number {
			continue
		}
		if err := store.Maintain(ctx, audited); err != nil && ctx.Err() == nil {
			log.Warn("cannot delete or rewrap a KMIP object, will try again", "error", err)
		}
	}
}
