package client

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"tumbler/internal/nearest"
	"tumbler/internal/outbound"
	"tumbler/internal/retry"
)

// maxResponseSize is the largest size of an answer, in bytes. The largest answers are receipts,
// with a few hundred bytes for each statement.
const maxResponseSize = 64 << 20

// An effect says what happens if a request is sent twice.
type effect int

const (
	readOnly      effect = iota // nothing: the request changes nothing
	idempotent                  // nothing: the cluster recognizes the second request. Examples are orders and approvals
	nonIdempotent               // the second request makes another change
)

// noTimeout is the value of request.timeout for a request that only its context limits.
const noTimeout time.Duration = -1

type request struct {
	method      string
	path        string
	query       url.Values
	header      http.Header
	body        []byte
	effect      effect
	quick       bool          // a sound node answers within milliseconds, however many keys it has
	firstOnly   bool          // use the first address only
	impatient   bool          // give up at once if the node connects slowly, or has no leader. tryAddresses sets it
	timeout     time.Duration // for one attempt; 0: transport.timeout; noTimeout: no limit
	decodeError func(*http.Response, []byte) error

	answerHeader *http.Header // gets the header of an answer that is a success; may be nil
}

// transport sends requests to one node after the other. It is safe for concurrent use.
type transport struct {
	http      *http.Client
	addresses []string      // host:port
	timeout   time.Duration // for one attempt at one address
	nodes     *nearest.Nodes
}

func newTransport(c Config) (*transport, error) {
	addresses, err := c.hostPorts()
	if err != nil {
		return nil, err
	}
	config, err := c.tlsConfig()
	if err != nil {
		return nil, err
	}
	timeout := c.Timeout
	if timeout == 0 {
		timeout = DefaultTimeout
	}
	nodes := nearest.New(addresses, nearest.ConnectUnlessProxied)
	return &transport{addresses: addresses, nodes: nodes, timeout: timeout, http: outbound.NewClient(outbound.Config{
		TLS: config, Proxy: outbound.ProxyFirst(DialTimeout), AnyAddress: true,
		DialTimeout: DialTimeout, HandshakeTimeout: DialTimeout, IdleTimeout: time.Minute, MaxIdlePerHost: 64,
	})}, nil
}

func (t *transport) close() { t.http.CloseIdleConnections() }

// A busy node answers 429 and does nothing. If all nodes are busy, call tries again after a pause.
const (
	maxBusyAttempts = 5           // how often call tries all addresses
	busyRetryDelay  = time.Second // pause between two tries
)

// maxRateWait is how long call waits in all for the rate of a key ring. It must stay short enough
// for the cluster to recognize each of maxRepeats repetitions.
const maxRateWait = 90 * time.Second

// rateError is an answer with ReasonKeyRingRate, and the pause that the node asks for.
type rateError struct {
	error
	wait time.Duration
}

func (e rateError) Unwrap() error { return e.error }

// call sends a request until a node has answered it, and decodes the answer into result unless that
// is nil.
func (t *transport) call(ctx context.Context, r request, result any) error {
	busy, waited := 0, time.Duration(0)
	for {
		var got reply
		err := t.tryAddresses(ctx, r, func(node int, r request) (sent bool, err error) {
			got, err = t.callNode(ctx, node, r)
			return got.sent, err
		})
		if err == nil && r.answerHeader != nil {
			*r.answerHeader = got.header
		}
		if err == nil && result != nil {
			if err := json.Unmarshal(got.body, result); err != nil {
				return fmt.Errorf("decoding the answer of %s to %s %s: %w: use the same release of Tumbler here and on the node", got.address, r.method, r.path,
					err)
			}
		}
		pause := busyRetryDelay
		if limited, ok := errors.AsType[rateError](err); ok {
			pause, waited, err = limited.wait, waited+limited.wait, limited.error
		} else {
			busy++
		}
		if !isBusy(err) || busy == maxBusyAttempts || waited > maxRateWait || !retry.Sleep(ctx, pause) {
			return err
		}
	}
}

// stream sends a request that changes nothing, and returns the first answer that is a success. The
// caller must read and close the body.
func (t *transport) stream(ctx context.Context, r request) (answer *http.Response, err error) {
	err = t.tryAddresses(ctx, r, func(node int, r request) (sent bool, err error) {
		if answer, sent, err = t.send(ctx, t.addresses[node], r); err == nil {
			t.nodes.Answered(node)
		}
		return sent, err
	})
	return answer, err
}

// isBusy reports whether err is the answer of a node that has too many requests.
func isBusy(err error) bool {
	var a responseError
	if !errors.As(err, &a) {
		return false
	}
	status, _ := a.responseStatus()
	return status == http.StatusTooManyRequests
}

// tryAddresses calls attempt with one address after the other. It stops when an attempt succeeds,
// when the other nodes would give the same answer, or when another attempt could make the change a
// second time. attempt gets the index of the address, and also returns whether the node may have
// received the request.
//
// If there are several addresses, the first attempt at each is impatient. So a node that is frozen
// or cut off neither delays the call, nor answers it from an old state while another node knows
// better. Such nodes get a second attempt at the end.
func (t *transport) tryAddresses(ctx context.Context, r request, attempt func(node int, r request) (sent bool, err error)) error {
	var attempts []Attempt
	var leaderless, slow []int
	order := []int{0}
	if !r.firstOnly {
		order = t.nodes.Order(ctx)
	}
	first := len(order)
	for n := 0; n < len(order); n++ {
		i := order[n]
		address := t.addresses[i]
		r.impatient = first > 1 && n < first
		sent, err := attempt(i, r)
		switch {
		case errors.Is(err, errLeaderless):
			leaderless = append(leaderless, i)
		case errors.Is(err, errSlow):
			slow = append(slow, i)
		}
		if n == first-1 {
			order = slices.Concat(order, leaderless, slow)
		}
		if errors.Is(err, errLeaderless) || errors.Is(err, errSlow) {
			t.nodes.Failed(i)
			continue
		}
		if err == nil {
			return nil
		}
		if ctx.Err() != nil && !isResponseError(err) {
			if sent && r.effect == nonIdempotent {
				return fmt.Errorf("%w (%w)", ErrOutcomeUnknown, context.Cause(ctx))
			}
			return fmt.Errorf("%s %s at %s: %w", r.method, r.path, address, context.Cause(ctx))
		}
		if sent && r.effect == nonIdempotent && (!isResponseError(err) || HasReason(err, reasonOutcomeUnknown)) {
			t.nodes.Leave(i) // the caller may repeat the request
			return fmt.Errorf("%w (%s %s at %s: %w)", ErrOutcomeUnknown, r.method, r.path, address, err)
		}
		if isResponseError(err) && !shouldTryNext(err, r.effect) {
			return err
		}
		t.nodes.Failed(i)
		attempts = append(attempts, Attempt{address, err})
	}
	if err := finalError(attempts); r.firstOnly && len(t.addresses) > 1 && !isResponseError(err) {
		return fmt.Errorf("%w. The request is for one particular node, so it went to the first address only", err)
	}
	return finalError(attempts)
}

// HeaderRequireLeader asks a node to answer with status 421 and do nothing, unless it is up to date
// and knows a leader.
const HeaderRequireLeader = "Tumbler-Require-Leader"

// impatientDialTimeout is how long an impatient attempt waits for a connection, with its TLS
// handshake.
const impatientDialTimeout = 500 * time.Millisecond

// An impatient attempt that returns one of these errors had no effect.
var (
	errLeaderless = errors.New("the node has no leader")
	errSlow       = errors.New("no answer in time")
)

// limitDial returns a context that ends if a request has no connection after impatientDialTimeout.
// After the request, gaveUp reports whether that happened. Then nothing was sent.
func limitDial(ctx context.Context) (_ context.Context, gaveUp func() bool) {
	const dialing, connected, late = 0, 1, 2
	var state atomic.Int32
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(impatientDialTimeout, func() {
		if state.CompareAndSwap(dialing, late) {
			cancel(errSlow)
		}
	})
	trace := &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		if state.CompareAndSwap(dialing, connected); state.Load() == late {
			_ = info.Conn.Close() // the timer came first, so the request must not be written
		}
	}}
	return httptrace.WithClientTrace(ctx, trace), func() bool {
		timer.Stop()
		return state.Load() == late
	}
}

// reply is the result of one attempt.
type reply struct {
	address string
	sent    bool // the node may have received the request
	header  http.Header
	body    []byte
}

// callNode is callAddress for the node with an index. If that node stops answering and the request
// is safe to repeat, the reply can come from another node.
func (t *transport) callNode(ctx context.Context, first int, r request) (reply, error) {
	kind := nearest.Long
	if r.effect == nonIdempotent || r.firstOnly {
		kind = nearest.Once
	} else if r.quick {
		kind = nearest.Quick
	}
	answer := nearest.Hedge(ctx, t.nodes, first, kind, nearest.Call[reply]{
		Send: func(ctx context.Context, node int) (reply, error) {
			attempt := r
			attempt.impatient = r.impatient || node != first
			return t.callAddress(ctx, t.addresses[node], attempt)
		},
		IsFinal:      func(err error) bool { return !shouldTryNext(err, r.effect) },
		IsResponse:   isResponseError,
		IsLeaderless: func(err error) bool { return errors.Is(err, errLeaderless) },
	})
	if answer.Node != first || errors.Is(answer.Err, nearest.ErrUnreachable) {
		go func() {
			if t.nodes.IsUnreachable(first) {
				t.close() // a change that is sent on another dead connection would have an unknown outcome
			}
		}()
	}
	return answer.Value, answer.Err
}

// callAddress sends one request to one address and reads the answer.
func (t *transport) callAddress(ctx context.Context, address string, r request) (reply, error) {
	timeout := r.timeout
	if timeout == 0 {
		timeout = t.timeout
	}
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	answer, sent, err := t.send(ctx, address, r)
	if err != nil {
		return reply{sent: sent}, err
	}
	defer func() { _ = answer.Body.Close() }()
	body, err := readBody(answer)
	return reply{address, true, answer.Header, body}, err
}

// send sends one request to one address. An answer that is not a success is an error.
func (t *transport) send(ctx context.Context, address string, r request) (_ *http.Response, sent bool, _ error) {
	var wrote atomic.Bool
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{WroteHeaders: func() { wrote.Store(true) }})
	gaveUp := func() bool { return false }
	if r.impatient {
		traced, gaveUp = limitDial(traced)
	}
	target := "https://" + address + r.path
	if len(r.query) > 0 {
		target += "?" + r.query.Encode()
	}
	req, err := http.NewRequestWithContext(traced, r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return nil, false, err
	}
	for name, values := range r.header {
		req.Header[name] = values
	}
	if req.Header.Get("Accept") == "" {
		req.Header.Set("Accept", "application/json")
	}
	if r.impatient {
		req.Header.Set(HeaderRequireLeader, "true")
	}
	answer, err := t.http.Do(req)
	if gaveUp() && err != nil {
		return nil, false, errSlow
	}
	if err != nil {
		err = explain(err)
		// A node that rejects this client's certificate has not read the request, even if this
		// client has already sent it.
		return nil, wrote.Load() && !errors.Is(err, ErrCertificateRejected), err
	}
	if answer.StatusCode >= 200 && answer.StatusCode < 300 {
		return answer, true, nil
	}
	defer func() { _ = answer.Body.Close() }()
	if r.impatient && answer.StatusCode == http.StatusMisdirectedRequest {
		return nil, false, errLeaderless
	}
	body, err := readBody(answer)
	if err != nil {
		return nil, true, err
	}
	if err = r.decodeError(answer, body); HasReason(err, ReasonKeyRingRate) {
		seconds, _ := strconv.ParseUint(answer.Header.Get("Retry-After"), 10, 16)
		err = rateError{err, max(busyRetryDelay, time.Duration(seconds)*time.Second)}
	}
	return nil, true, err
}

func readBody(answer *http.Response) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(answer.Body, maxResponseSize+1))
	if err != nil {
		return nil, fmt.Errorf("reading the answer: %w", explain(err))
	}
	if len(body) > maxResponseSize {
		return nil, fmt.Errorf("the answer is longer than %d bytes", maxResponseSize)
	}
	return body, nil
}
