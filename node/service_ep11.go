package node

import (
	"context"
	"encoding/json"
	"net"
	"time"

	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/cluster"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/service/host"
	"tumbler/kms"
	"tumbler/overload"
)

// ep11Service serves GREP11 and the PKCS #11 module.
type ep11Service struct {
	node        host.Node
	tokens      *ep11.Service
	cluster     *cluster.Cluster
	now         func() time.Time
	credentials *cluster.CertReloader
	store       *fsm.Store // has the revoked certificates
}

func openEP11(h host.Node, r *replica, now func() time.Time, credentials *cluster.CertReloader) *ep11Service {
	s := &ep11Service{h, ep11.New(h.KMS), r.cluster, now, credentials, r.store}
	// A check of a policy of mechanisms sees the recent calls of all members.
	s.cluster.Handle(callAffectedCalls, s.handleAffectedCalls)
	s.tokens.AskNodesWith(s.askForAffectedCalls)
	return s
}

func (s *ep11Service) describe(port int) host.Service {
	return host.Service{Name: "grep11", Port: &host.Port{Number: port, Serve: s.serve}}
}

// serve accepts the clients of GREP11, and returns the function that closes the port.
func (s *ep11Service) serve(port net.Listener) func(timeout time.Duration) {
	log := s.node.Log.Named("grep11")
	server := grep11.New(grep11.Config{
		KMS: s.node.KMS, EP11: s.tokens, Audit: s.node.Audit, Requests: s.node.Requests, Instance: s.node.Instance, Logger: log, RejectReason: s.node.RejectReason,
		OnCall: func(action kms.Action, status int, took time.Duration) {
			s.node.CountCall("grep11", string(action), status, took)
		},
	})
	limited := overload.NewListener(port, overload.ListenerConfig{
		Connections: overload.NewConnections("grep11", grep11ConnectionLimits), TLS: s.credentials.ServerConfig(), IsRevoked: s.store.IsRevoked, Timeout: handshakeTimeout,
		OnError: func(from net.Addr, err error) { log.Debug("cannot accept a connection", "from", from, "error", err) },
	})
	go func() { _ = server.Serve(limited) }() // the listener fails only when it is closed
	return server.Close
}

// grep11ConnectionLimits returns the limits of the port of GREP11. Each process of an application
// has one connection.
func grep11ConnectionLimits() overload.Limits {
	return overload.Limits{Accepted: 1024, Handshaking: 128, Anonymous: 256, Authenticated: 2048, PerCaller: 1024}.WithinDescriptors(10)
}

const (
	// callAffectedCalls asks a node which of its recent calls a policy of mechanisms would affect.
	callAffectedCalls    = "affected-calls"
	affectedCallsTimeout = 3 * time.Second
)

func (s *ep11Service) handleAffectedCalls(_ context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var choice client.MechanismChoice
	if err := json.Unmarshal(body, &choice); err != nil {
		return nil, err
	}
	now := s.now()
	if now.IsZero() {
		return nil, errTimeUnknown
	}
	own, err := s.tokens.OwnCalls(kms.MechanismChoice(choice), now)
	if err != nil {
		return nil, err
	}
	return json.Marshal(own)
}

func (s *ep11Service) askForAffectedCalls(ctx context.Context, choice kms.MechanismChoice) (all []ep11.NodeCalls) {
	ctx, cancel := context.WithTimeout(ctx, affectedCallsTimeout)
	defer cancel()
	body, _ := json.Marshal(client.MechanismChoice(choice)) // texts always encode
	for _, a := range callAll(ctx, s.cluster, memberNumbers(s.cluster.Members()), callAffectedCalls, body) {
		calls := ep11.NodeCalls{Node: a.node, Err: a.err}
		if a.err == nil {
			calls.Err = json.Unmarshal(a.body, &calls)
		}
		all = append(all, calls)
	}
	return all
}
