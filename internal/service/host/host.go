// Package host is the contract between a node and the services that it runs. A service gets a Node,
// and returns a Service with its routes, its port and its loops. node/services.go lists all
// services, and docs/design/adding-a-service.md shows how to write one.
package host

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit"
	"tumbler/internal/service/call"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
)

// Node is what a node offers to every service.
type Node struct {
	KMS      *kms.Service // authorizes callers, and reads and changes the replicated state
	Instance string       // id of the instance
	Log      hclog.Logger

	// RejectReason returns the error with which this node rejects all clients now, or nil. A
	// recovery node always rejects them.
	RejectReason func() *kms.Error
	// ServesKeys reports whether this node should get requests for keys. It limits its own work, so
	// a health check that is open to everybody may call it.
	ServesKeys func(*http.Request) bool
	// IsLeader reports whether this node is the Raft leader.
	IsLeader func() bool
	// IsPractice reports whether the cluster was restored for practice. Such a cluster has real
	// credentials, and must not change other systems.
	IsPractice func() bool
	// BeginOwnCall begins an entry in the audit log for something that no client has asked for.
	// name says on whose behalf. EndOwnCall ends the entry.
	BeginOwnCall func(action, name string) *audit.Call

	// A Port or a Site must audit, limit and count its calls itself. Endpoints need none of these.
	Audit     *audit.Log
	Requests  *overload.RequestLimiter
	CountCall func(api, call string, status int, took time.Duration)
}

// A Service says what a node must run for one service. Only Name is required.
type Service struct {
	Name string

	// Endpoints join /api/v2, with its headers and its format of errors.
	Endpoints []route.Endpoint
	// Protocols have endpoints below a prefix of their own, with their own formats.
	Protocols route.Protocols
	Site      *Site
	Port      *Port

	// Loops run on every node, also on recovery nodes. They start when the node has caught up with
	// its cluster, and never in maintenance mode.
	Loops []Loop
	// LeaderJobs start with Loops, but take their turns only on the Raft leader.
	LeaderJobs []Job
	// BeforeStop runs when the node is asked to stop, while it can still propose commands. It must
	// limit its own time. A node that fails does not call it.
	BeforeStop func(context.Context)
}

// A Loop works until its context ends.
type Loop = func(context.Context)

// A Job is work that is repeated. For a moment two nodes can both think that they lead, so Do must
// be safe to run twice.
type Job struct {
	Pause time.Duration // before each turn
	Do    func(context.Context)
}

// A Site takes requests at the API port that bypass package route, because its callers sign in
// differently.
type Site struct {
	// Takes reports whether a request is for this site.
	Takes func(*http.Request) bool
	// Open returns the handler. A node that stops calls endWaits before it waits for running
	// requests, to end those that would not end by themselves. endWaits may be nil.
	Open func() (handler http.Handler, endWaits func(), err error)
}

// A Port is a TCP port that belongs to one service. Its key in the configuration is "listen." and
// the name of the service: add and check it in node.Config. If its clients have certificates of
// the cluster's CA, also name it in node.Node.closeRejected.
type Port struct {
	Number int // 0: the port stays closed
	// Serve starts to accept connections, and returns at once. stop closes the port, and waits at
	// most timeout for running calls.
	Serve func(net.Listener) (stop func(timeout time.Duration))
}

// EndOwnCall writes to the audit log what the node has changed by itself, or has tried to change.
func EndOwnCall(entry *audit.Call, isDone bool, err error) {
	switch {
	case isDone:
		_ = entry.End(audit.Done, "") // the audit log reports its own failure
	case entry.IsChange():
		rejection, _ := call.Explain(err)
		_ = entry.End(rejection.Outcome(), string(rejection.Code))
	}
}
