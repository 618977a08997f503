// Package rest mounts the HTTP protocols for programs on one handler: /api/v2 for keys, /api/v4 for
// vaults and managed keys, and /v1 for the clients of Vault's transit engine. It limits each
// request, begins its entry in the audit log, and passes it to its protocol, which has a package
// in internal/api. A request that is malformed, unknown or too large changes nothing, and after an
// unexpected error the client gets only a correlation id, which finds the details in the node's
// log.
package rest

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/ep11"
	"tumbler/internal/api/keys"
	"tumbler/internal/api/managedkeys"
	"tumbler/internal/api/transit"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/overload"
)

// Config configures a Server. Service and Audit are required.
type Config struct {
	Service  *kms.Service // its Auditor must be the type Auditor of this package
	Audit    *audit.Log
	Requests *overload.RequestLimiter // limits requests that run at the same time; nil: a new limiter
	MaxBody  int64                    // largest size of a request's body in bytes, for most endpoints; 0: 128 KiB
	Timeout  time.Duration            // time limit for a request; 0: 20 s, since IBM's client waits only 30 s for an answer
	Logger   hclog.Logger             // gets lines about requests that this node or the cluster could not serve, at a limited rate; nil: none

	EP11         *ep11.Service         // serves the PKCS #11 tokens; nil: a new one
	Orchestrator *orchestrator.Service // serves /api/v4; nil: there are no such paths
	Instance     string                // id of the instance, which requests to /api/v4 and /v1 do not name
	KMIPAddress  string                // host:port at which this node serves KMIP; "": it does not
	// Overview returns what this node knows about the cluster, for /api/v4/master_key_rotation and
	// /api/v4/notifications; nil: there are no such paths.
	Overview func(context.Context) (client.Overview, error)

	// RejectReason returns the error with which this node rejects every request now, or nil if it
	// serves requests. RejectReason may be nil.
	RejectReason func() *kms.Error
	// ServesKeys reports whether this node should get requests for keys, for /v1/sys/health; nil:
	// always. Everybody can make the node call it.
	ServesKeys func(*http.Request) bool
}

// Server is the http.Handler of the key interface.
type Server struct{ serve http.HandlerFunc }

// mount returns the protocols of the services that a Config names. A node mounts those of its own
// list, in node/services.go. mount calls none of the services in c, so they may be empty.
func mount(c Config) route.Protocols {
	v2 := keys.Protocol(c.Service, c.EP11)
	v2.Endpoints = append(v2.Endpoints, keys.KMIPEndpoints(c.Service, c.KMIPAddress)...)
	return route.Protocols{
		v2,
		transit.Protocol(c.Service, c.Instance, c.ServesKeys),
		managedkeys.Protocol(c.Orchestrator, c.Instance, c.Overview),
	}
}

// New returns a Server, or an error if Service or Audit is missing.
func New(c Config) (*Server, error) {
	if c.Service == nil || c.Audit == nil {
		return nil, errors.New("rest: Service and Audit are required")
	}
	if c.EP11 == nil {
		c.EP11 = ep11.New(c.Service)
	}
	if c.ServesKeys == nil {
		c.ServesKeys = func(*http.Request) bool { return true }
	}
	s := route.NewServer(route.Config{
		Protocols: mount(c), KMS: c.Service, Audit: c.Audit, Requests: c.Requests,
		MaxBody: c.MaxBody, Timeout: c.Timeout, Logger: c.Logger, RejectReason: c.RejectReason,
	})
	return &Server{s.ServeHTTP}, nil
}

// ServeHTTP limits what runs at once, begins the entry in the audit log, and rejects the request if
// this node serves none now. The handler of the endpoint does the rest.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) { s.serve(w, r) }
