// Package grep11 serves GREP11 over gRPC, and the calls that the PKCS #11 module needs besides. It
// parses a request, calls package ep11, which decides what is allowed, and writes the answer.
// Package wire has the messages.
//
// It promises:
//   - It reads the message of a call only for a caller who may make the call, and decodes no
//     message with more than maxFields fields.
//   - Every call is in the audit log before it is answered.
//   - An error has exactly one detail, a wire.Grep11Error. Only errors of gRPC itself, such as for
//     a message that is too large, have none.
package grep11

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	"tumbler/audit"
	"tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/ep11"
	"tumbler/internal/service/call"
	"tumbler/kms"
	"tumbler/overload"
)

// Config configures a Server. All fields are required.
type Config struct {
	KMS      *kms.Service // its Auditor must be a rest.Auditor
	EP11     *ep11.Service
	Audit    *audit.Log
	Requests *overload.RequestLimiter
	Instance string       // id of the instance, which calls need not name
	Logger   hclog.Logger // gets lines about calls that this node or the cluster could not serve, at a limited rate

	// RejectReason returns the error with which this node rejects every call now, or nil if it
	// serves calls.
	RejectReason func() *kms.Error
	// OnCall is called after each call, with the HTTP status that stands for its result.
	OnCall func(action kms.Action, status int, took time.Duration)
}

// Server serves the calls on one port.
type Server struct {
	Config
	grpc     *grpc.Server
	turns    *overload.Budget
	logLimit overload.LogLimiter

	readTimeout time.Duration // a connection is closed if the message of a call takes longer to arrive
}

const (
	callTimeout        = 20 * time.Second // for the message of a call to arrive, and for the steps that wait for the cluster. Generating a key may take longer
	callsPerConnection = 128
	smallMessage       = 32 << 10 // bytes. A larger message counts for the limit on all bodies until its call ends
)

// New returns a Server.
func New(c Config) *Server {
	s := &Server{Config: c, turns: newTurns(), readTimeout: callTimeout, logLimit: overload.LogLimiter{Burst: 100}, grpc: grpc.NewServer(
		grpc.Creds(established{insecure.NewCredentials(), overload.NewBudget(maxUnreadBytes)}),
		grpc.ForceServerCodecV2(codec{encoding.GetCodecV2("proto")}),
		grpc.ConnectionTimeout(10*time.Second),
		grpc.MaxConcurrentStreams(callsPerConnection),
		grpc.MaxHeaderListSize(8<<10),
		grpc.MaxRecvMsgSize(wire.MaxMessageSize),
		grpc.StaticStreamWindowSize(64<<10), // what a call may send before the server reads it
		grpc.StaticConnWindowSize(1<<20),
		grpc.NumStreamWorkers(uint32(16*overload.Processors())), // new goroutines would have to grow their stacks for each call
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second, PermitWithoutStream: true}),
		// The age ends calls whose clients never read the answer. Clients connect again without an
		// error.
		grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: 30 * time.Second, Timeout: 10 * time.Second, MaxConnectionAge: 10 * time.Minute, MaxConnectionAgeGrace: 5 * time.Minute,
		}),
	)}
	for name, methods := range services() {
		service := &grpc.ServiceDesc{ServiceName: name}
		for _, m := range methods { // as a stream, since gRPC reads the message of a unary call before the handler runs
			service.Streams = append(service.Streams, grpc.StreamDesc{StreamName: m.name, Handler: func(_ any, stream grpc.ServerStream) error {
				return s.serve(m, stream)
			}})
		}
		s.grpc.RegisterService(service, nil)
	}
	return s
}

// Serve serves the connections of a listener that has done their TLS handshakes. It returns after
// Close.
func (s *Server) Serve(l *overload.Listener) error { return s.grpc.Serve(l) }

// Close stops the server. It waits until the running calls are done, but not longer than timeout.
func (s *Server) Close(timeout time.Duration) {
	closed := make(chan struct{})
	go func() {
		s.grpc.GracefulStop()
		close(closed)
	}()
	select {
	case <-closed:
	case <-time.After(timeout):
		go s.grpc.Stop() // it would wait for a key that is being generated, and the process ends anyway
	}
}

// method is one call of a service.
type method struct {
	name   string
	action kms.Action // the first one that the caller's roles must allow
	cost   overload.Cost
	// handle reads the message with receive, and returns the answer.
	handle func(r *request, receive func(message any) error) (any, error)
}

func services() map[string][]method {
	return map[string][]method{wire.CryptoService: cryptoMethods(), wire.TokensService: tokenMethods()}
}

// Actions returns the action of each method, by its service and name, such as grep11.Crypto/Sign.
func Actions() map[string]kms.Action {
	all := map[string]kms.Action{}
	for service, methods := range services() {
		for _, m := range methods {
			all[service+"/"+m.name] = m.action
		}
	}
	return all
}

// rpc returns a method whose message has the type In.
func rpc[In, Out any](name string, action kms.Action, do func(*request, *In) (*Out, error)) method {
	return method{name: name, action: action, handle: func(r *request, receive func(any) error) (any, error) {
		in := new(In)
		if err := receive(in); err != nil {
			return nil, err
		}
		return do(r, in)
	}}
}

// heavy returns a method that can compute for long.
func heavy(m method) method {
	m.cost.Heavy = 1
	return m
}

// scan returns a method that can read many records.
func scan(m method) method {
	m.cost.Scan = true
	return m
}

// request is one call.
type request struct {
	*Server
	ctx    context.Context
	caller kms.Caller
	entry  *audit.Call // nil if the call has no entry of its own
	start  time.Time

	generated cryptounit.Generated
	turn      turn
}

// newRequest begins the entry of a call in the audit log. The caller must call end.
func (s *Server) newRequest(ctx context.Context, caller kms.Caller, action kms.Action) *request {
	entry := s.Audit.Begin(string(action), caller.CorrelationID, caller.RemoteAddr)
	return &request{Server: s, ctx: audit.WithCall(ctx, entry), caller: caller, entry: entry, start: time.Now()}
}

func (s *Server) serve(m method, stream grpc.ServerStream) error {
	ctx, cancel := context.WithTimeout(stream.Context(), callTimeout)
	defer cancel()
	from, _ := peer.FromContext(ctx)
	conn := from.AuthInfo.(*connection)
	limits, err := s.Requests.BeginOn(conn.Conn)
	defer limits.End()
	r := s.newRequest(limits.Context(ctx), s.callerOf(ctx, conn.address), m.action)
	var out any
	if reason := s.RejectReason(); err == nil && reason != nil {
		err = reason
	}
	if err == nil {
		err = recovering(func() (err error) {
			out, err = m.handle(r, func(message any) error { return r.receive(m, conn, limits, stream, message) })
			return err
		})
	}
	if err == nil {
		out, err = conn.counted(limits.Caller(), out.(proto.Message))
	}
	limits.EndHeavy() // the rest may have to wait for the client
	if failure := r.end(err); failure != nil {
		if a, counts := out.(*unreadAnswer); counts {
			a.Put(nil)
		}
		return failure.detail().Status(failure.grpc)
	}
	if limits.Caller() == "" { // the call was Authenticate, and the connection now belongs to its caller
		_ = limits.Admit(ctx, r.entry.Caller, overload.Cost{}) // if the caller is busy, its next call marks the connection
	}
	return stream.SendMsg(out)
}

// recovering returns a panic of f as an error, so that odd input to a library cannot stop the node.
func recovering(f func() error) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v\n%s", cause, debug.Stack())
		}
	}()
	return f()
}

// callerOf returns what the metadata of a call says about the caller.
func (s *Server) callerOf(ctx context.Context, address string) kms.Caller {
	c := kms.Caller{Instance: s.Instance, CorrelationID: audit.CorrelationID(header(ctx, "correlation-id")), RemoteAddr: address}
	if instance := header(ctx, "bluemix-instance"); instance != "" {
		c.Instance = instance
	}
	if scheme, token, found := strings.Cut(header(ctx, "authorization"), " "); found && strings.EqualFold(scheme, "Bearer") {
		c.Token = strings.TrimSpace(token)
	}
	return c
}

// header returns a value in the metadata. Several values are joined, which makes none of them
// valid.
func header(ctx context.Context, name string) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, name), " , ")
}

// receive counts the call for the limits of its caller, and reads its message. Package ep11
// authorizes every call. It is also authorized here, before memory is reserved for the message.
// Otherwise a stranger or a deleted API key could use up that memory.
func (r *request) receive(m method, conn *connection, limits *overload.Call, stream grpc.ServerStream, message any) error {
	caller, err := r.KMS.Authorize(r.ctx, r.caller, m.action, "")
	if err != nil {
		return err
	}
	if err := limits.Admit(r.ctx, caller, overload.Cost{Body: wire.MaxMessageSize}); err != nil { // gRPC does not say how large the message is
		return err
	}
	var raw rawMessage
	late := time.AfterFunc(r.readTimeout, func() { _ = conn.Close() }) // gRPC gives a server no other way to end RecvMsg
	err = stream.RecvMsg(&raw)
	late.Stop()
	if err != nil {
		return kms.ErrBadBody.WithDetail("the message cannot be read").WithCause(err)
	}
	defer raw.Free()
	if raw.Len() <= smallMessage {
		limits.EndBody()
	}
	if err := decode(raw.ReadOnlyData(), message.(proto.Message)); err != nil || m.cost == (overload.Cost{}) {
		return err
	}
	if isLookup(message) {
		m.cost = overload.Cost{Heavy: 1}
	}
	return limits.Admit(r.ctx, caller, m.cost)
}

// isLookup reports whether a message asks for objects by label or id. An index answers that, and
// many programs do it before each signature, so it must not wait for lists.
func isLookup(message any) bool {
	find, ok := message.(*wire.FindObjectsRequest)
	return ok && (find.Template[uint64(cryptoki.CKA_LABEL)] != nil || find.Template[uint64(cryptoki.CKA_ID)] != nil)
}

// end writes the result of a call to the audit log. It returns what the client gets instead of the
// answer, or nil.
func (r *request) end(err error) *failure {
	if r.entry == nil { // a batch, whose operations have ended by themselves
		if err != nil {
			return explain(err)
		}
		return nil
	}
	if err == nil {
		err = call.EndEntry(r.entry)
	}
	action, status := kms.Action(r.entry.Action), http.StatusOK
	defer func() { r.OnCall(action, status, time.Since(r.start)) }()
	if err == nil {
		return nil
	}
	f := explain(err)
	if status = f.httpStatus; status >= http.StatusInternalServerError && errors.Is(r.ctx.Err(), context.Canceled) {
		status = statusClientGone
	} else if status >= http.StatusInternalServerError {
		if skipped, allowed := r.logLimit.Allow(); allowed {
			r.Logger.Error("a call of GREP11 failed", "correlation", r.caller.CorrelationID, "action", action, "error", err, "cause", f.cause, "skipped_lines", skipped)
		}
	}
	if r.entry.Caller == "" && r.caller.Token != "" && f.httpStatus != http.StatusUnauthorized {
		r.KMS.IdentifyForAudit(r.ctx, r.caller, action, "", f.httpStatus == http.StatusTooManyRequests)
	}
	_ = r.entry.End(f.outcome, f.code.String()) // the log counts entries that it could not write
	return f
}

// statusClientGone stands for a call that failed after its client had left.
const statusClientGone = 499
