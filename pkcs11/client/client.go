// Package client calls GREP11 on the nodes of a cluster, for the PKCS #11 module. It has one
// connection to each node, and spreads calls over the nearest nodes as soon as one makes them wait.
// If that node dies, does not answer or cannot serve, it sends the call to another one. So every
// call must be safe to repeat.
//
// Every error has a cryptoki.Code. If the node does not know a call, the error also wraps
// errors.ErrUnsupported.
package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/internal/nearest"
	"tumbler/internal/retry"
	"tumbler/internal/textfile"
)

const (
	attemptTimeout    = 5 * time.Second // for one node's answer
	generationTimeout = 5 * time.Minute // the same while it generates keys. A node that stops answering pings is given up earlier
	connectInterval   = 2 * time.Millisecond
	maxPause          = 100 * time.Millisecond // between two attempts
)

// Client is connected to a cluster. It is safe for concurrent use.
type Client struct {
	Anonymous, User, SO *Caller // each has an API key. Anonymous is for calls while nobody is logged in

	nodes     []*node
	choice    *nearest.Nodes // has the same indexes as nodes
	timeout   time.Duration
	hasServed atomic.Bool // some node has answered
	closed    atomic.Bool
}

// node is the connection to one node.
type node struct {
	address string
	conn    *grpc.ClientConn
	running atomic.Int64
	took    atomic.Int64 // nanoseconds of its last call
	avoid   atomic.Int64 // Unix time in nanoseconds until which other nodes are preferred
}

// New returns a Client, and begins to connect. config must name no files.
func New(config Config) (*Client, error) {
	secure, err := newCredentials(config)
	if err != nil {
		return nil, err
	}
	c := &Client{timeout: config.Timeout}
	addresses := slices.Clone(config.Nodes)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] }) // so each process prefers another node
	c.choice = nearest.New(addresses, nearest.Connect)
	for _, address := range addresses {
		conn, err := grpc.NewClient("passthrough:///"+address,
			grpc.WithTransportCredentials(secure),
			grpc.WithNoProxy(),
			grpc.WithIdleTimeout(0),
			grpc.WithStaticStreamWindowSize(1<<20),
			grpc.WithStaticConnWindowSize(4<<20),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: attemptTimeout}),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second}, MinConnectTimeout: 2 * attemptTimeout,
			}))
		if err != nil {
			c.Close()
			return nil, err
		}
		conn.Connect()
		c.nodes = append(c.nodes, &node{address: address, conn: conn})
	}
	c.Anonymous = &Caller{client: c, apiKey: config.APIKey}
	callerFor := func(key APIKey) *Caller {
		if key == (APIKey{}) {
			return c.Anonymous
		}
		return &Caller{client: c, apiKey: key}
	}
	c.User, c.SO = callerFor(config.User), callerFor(config.SO)
	return c, nil
}

// Close closes the connections, and ends the running calls.
func (c *Client) Close() {
	c.closed.Store(true)
	for _, n := range c.nodes {
		_ = n.conn.Close() // it fails only if it is closed already
	}
}

// choose returns the best node for a call. If none is connected, it returns nil while one is still
// connecting, and otherwise one whose error says why.
func (c *Client) choose() (best *node) {
	const farther, avoided, failed = 1 << 20, 1 << 30, 1 << 40
	least, now := int64(math.MaxInt64), time.Now()
	for i, n := range c.nodes {
		candidate, cost := n, n.load()+farther*int64(c.choice.Rank(i, now))
		switch state := n.conn.GetState(); {
		case state == connectivity.Idle || state == connectivity.Connecting:
			n.conn.Connect()
			candidate, cost = nil, failed-1
		case state != connectivity.Ready:
			cost += failed
		case n.avoid.Load() > now.UnixNano():
			cost += avoided
		}
		if cost < least {
			best, least = candidate, cost
		}
	}
	return best
}

// load returns how many calls the node has, or 0 while it has few and answers them quickly. Waking
// a second node would cost more than it saves then.
func (n *node) load() int64 {
	const few, quickly = 8, 5 * time.Millisecond
	if running := n.running.Load(); running >= few || time.Duration(n.took.Load()) > quickly {
		return running
	}
	return 0
}

// isUnreachable reports whether all first attempts to connect have failed. Then the configuration
// is probably wrong, and waiting does not help.
func (c *Client) isUnreachable() bool {
	return !c.hasServed.Load() && !slices.ContainsFunc(c.nodes, func(n *node) bool { return n.conn.GetState() != connectivity.TransientFailure })
}

// invoke sends a call to the cluster. ctx has the metadata.
func (c *Client) invoke(ctx context.Context, method string, in, out any) error {
	return c.try(func(n *node, timeout time.Duration) error {
		keys, _ := in.(*wire.KeysRequest)
		if method == Crypto+"GenerateKey" || method == Crypto+"GenerateKeyPair" || ck.Function(keys.GetFunction())&(ck.Generate|ck.GenerateKeyPair) != 0 {
			timeout = generationTimeout
		}
		return c.invokeAt(ctx, n, method, in, out, timeout)
	})
}

// try calls attempt with one node after the other, until one serves the call or the time is over.
// attempt returns an error of gRPC.
func (c *Client) try(attempt func(n *node, timeout time.Duration) error) error {
	deadline, problem := time.Now().Add(c.timeout), "no connection was established"
	for failures := 0; time.Now().Before(deadline) && !c.closed.Load(); {
		n := c.choose()
		if n == nil {
			time.Sleep(connectInterval)
			continue
		}
		start := time.Now()
		err := attempt(n, min(attemptTimeout, time.Until(deadline)))
		if !isWorthRepeating(status.Code(err)) {
			c.hasServed.Store(true)
			return errorOf(err)
		}
		n.avoid.Store(time.Now().Add(time.Second + 4*time.Since(start)).UnixNano()) // the longer a failure takes, the more the next one would cost
		if problem = n.address + ": " + status.Convert(err).Message(); c.isUnreachable() {
			break
		}
		if failures++; failures >= len(c.nodes) {
			time.Sleep(retry.Backoff{First: 5 * time.Millisecond, Longest: maxPause, Step: 5 * time.Millisecond}.Pause(failures))
		}
	}
	return ck.CKR_DEVICE_ERROR.With("no node has served the call. The last problem was: %s", problem)
}

// quickMethods change nothing, and a sound node answers them within milliseconds.
var quickMethods = []string{
	Tokens + "Batch", Tokens + "Authenticate", Tokens + "ListTokens", Tokens + "ReadObject",
	Crypto + "WrapKey", Crypto + "UnwrapKey", Crypto + "DeriveKey", Crypto + "DigestKey", Crypto + "GenerateRandom",
	Crypto + "GetAttributeValue", Crypto + "GetMechanismList", Crypto + "GetMechanismInfo",
}

// invokeAt sends a call to a node. If that node stops answering, out can come from another one.
func (c *Client) invokeAt(ctx context.Context, n *node, method string, in, out any, timeout time.Duration) error {
	first, kind, result := slices.Index(c.nodes, n), nearest.Long, out.(proto.Message)
	if slices.Contains(quickMethods, method) {
		kind = nearest.Quick
	}
	resultType := result.ProtoReflect().Type()
	answer := nearest.Hedge(ctx, c.choice, first, kind, nearest.Call[proto.Message]{
		Send: func(ctx context.Context, i int) (proto.Message, error) {
			into := result
			if i != first {
				into = resultType.New().Interface()
			}
			return into, c.nodes[i].invoke(ctx, method, in, into, timeout)
		},
		IsFinal:      func(err error) bool { return !isWorthRepeating(status.Code(err)) },
		IsResponse:   isResponse,
		IsLeaderless: func(err error) bool { return isResponse(err) && status.Code(err) == codes.Unavailable },
	})
	if answer.Node != first {
		proto.Reset(result)
		proto.Merge(result, answer.Value)
	}
	return answer.Err
}

func (n *node) invoke(ctx context.Context, method string, in, out any, timeout time.Duration) error {
	if proto.Size(in.(proto.Message)) > wire.MaxMessageSize { // the node's answer would look like that of a busy one
		return (&wire.Grep11Error{Code: uint64(ck.CKR_DEVICE_MEMORY), Detail: fmt.Sprintf("the arguments of the call are too large: the limit is %d bytes", wire.MaxMessageSize)}).Status(codes.InvalidArgument)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	n.running.Add(1)
	defer func(start time.Time) {
		n.took.Store(int64(time.Since(start)))
		n.running.Add(-1)
	}(time.Now())
	return n.conn.Invoke(ctx, method, in, out)
}

// isResponse reports whether an error came from a node, and not from the connection or a timeout.
func isResponse(err error) bool {
	return wire.DetailOf(err) != nil || status.Code(err) == codes.ResourceExhausted
}

func isWorthRepeating(code codes.Code) bool {
	return slices.Contains([]codes.Code{codes.Unavailable, codes.ResourceExhausted, codes.DeadlineExceeded, codes.Canceled}, code)
}

// errorOf returns the error of a call with its return code.
func errorOf(err error) error {
	if err == nil {
		return nil
	}
	if detail := wire.DetailOf(err); detail != nil {
		return detail.Err()
	}
	failure := ck.CKR_DEVICE_ERROR.With("%v. Do the nodes in the configuration have the port of GREP11?", err)
	if status.Code(err) == codes.Unimplemented {
		return fmt.Errorf("%w (%w)", failure, errors.ErrUnsupported)
	}
	return failure
}

// The beginnings of the methods' names.
const (
	Crypto = "/" + wire.CryptoService + "/"
	Tokens = "/" + wire.TokensService + "/"
)

// Caller calls the cluster with one API key.
type Caller struct {
	client *Client
	apiKey APIKey
	queue  queue

	renewing sync.Mutex
	bearer   atomic.Pointer[bearer]
}

// bearer is a bearer token, as the metadata in a context.
type bearer struct {
	ctx     context.Context
	renewAt time.Time
}

// token returns a bearer token that is not the rejected one, which may be nil.
func (c *Caller) token(rejected *bearer) (*bearer, error) {
	isUsable := func(b *bearer) bool { return b != nil && b != rejected && time.Now().Before(b.renewAt) }
	if b := c.bearer.Load(); isUsable(b) {
		return b, nil
	}
	asked := time.Now()
	c.renewing.Lock()
	defer c.renewing.Unlock()
	if b := c.bearer.Load(); isUsable(b) {
		return b, nil
	}
	if time.Since(asked) > c.client.timeout/2 { // or each thread would wait for the timeouts of all before it
		return nil, ck.CKR_DEVICE_ERROR.With("no node has accepted the API key in time")
	}
	var out wire.BearerToken
	ctx, err := c.apiKey.credentials()
	if err == nil {
		err = c.client.invoke(ctx, Tokens+"Authenticate", &wire.Empty{}, &out)
	}
	if ck.CodeOf(err) == ck.CKR_IBM_GREP11_NOT_AUTHENTICATED && c.apiKey.SignInRule == "" {
		err = fmt.Errorf("%w. The module reads its API key only in C_Initialize: after you have replaced it, reload or restart the application", err)
	}
	if err != nil {
		return nil, err
	}
	b := &bearer{withHeaders("authorization", "Bearer "+out.Token), time.Now().Add(time.Duration(out.Seconds) * time.Second * 4 / 5)}
	c.bearer.Store(b)
	return b, nil
}

// credentials returns the metadata with which the module gets a bearer token.
func (k APIKey) credentials() (context.Context, error) {
	if k.SignInRule == "" {
		return withHeaders("apikey", k.Secret), nil
	}
	jwt, err := textfile.ReadSecret(k.TokenFile)
	if err != nil {
		return nil, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED.With("token_file: %v", err)
	}
	return withHeaders("sign-in-rule", k.SignInRule, "jwt", jwt), nil
}

func withHeaders(namesAndValues ...string) context.Context {
	return metadata.NewOutgoingContext(context.Background(), metadata.Pairs(namesAndValues...))
}

// authenticated calls f with a bearer token. If that has become invalid, it calls f once more with
// a new one.
func (c *Caller) authenticated(f func(context.Context) error) error {
	var rejected *bearer
	for {
		b, err := c.token(rejected)
		if err != nil {
			return err
		}
		if err = f(b.ctx); ck.CodeOf(err) != ck.CKR_IBM_GREP11_NOT_AUTHENTICATED || rejected != nil {
			return err
		}
		rejected = b
	}
}

// Call sends a request to a method, such as Crypto+"GenerateKey", and fills in the answer out.
func (c *Caller) Call(method string, in, out any) error {
	return c.authenticated(func(ctx context.Context) error { return c.client.invoke(ctx, method, in, out) })
}
