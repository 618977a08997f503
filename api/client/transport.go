package client

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"tumbler/certificate"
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
	lastGood  atomic.Int32  // index of the address that answered last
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
	return &transport{addresses: addresses, timeout: timeout, http: outbound.NewClient(outbound.Config{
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

// call sends a request until a node has answered it, and decodes the answer into result unless that
// is nil.
func (t *transport) call(ctx context.Context, r request, result any) error {
	for try := 1; ; try++ {
		var body []byte
		address, err := t.tryAddresses(ctx, r, func(address string, r request) (sent bool, err error) {
			body, sent, err = t.callAddress(ctx, address, r)
			return sent, err
		})
		if err == nil && result != nil {
			if err := json.Unmarshal(body, result); err != nil {
				return fmt.Errorf("decoding the answer of %s to %s %s: %w: use the same release of Tumbler here and on the node", address, r.method, r.path,
					err)
			}
		}
		if !isBusy(err) || try == maxBusyAttempts {
			return err
		}
		if !retry.Sleep(ctx, busyRetryDelay) {
			return err
		}
	}
}

// stream sends a request that changes nothing, and returns the first answer that is a success. The
// caller must read and close the body.
func (t *transport) stream(ctx context.Context, r request) (answer *http.Response, err error) {
	_, err = t.tryAddresses(ctx, r, func(address string, r request) (sent bool, err error) {
		answer, sent, err = t.send(ctx, address, r)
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
// second time. It returns the address that succeeded. attempt also returns whether the node may
// have received the request.
//
// If there are several addresses, the first attempt at each is impatient. So a node that is frozen
// or cut off neither delays the call, nor answers it from an old state while another node knows
// better. Such nodes get a second attempt at the end.
func (t *transport) tryAddresses(ctx context.Context, r request, attempt func(address string, r request) (sent bool, err error)) (string, error) {
	var attempts []Attempt
	var leaderless, slow []int
	order := t.addressOrder(r.firstOnly)
	first := len(order)
	for n := 0; n < len(order); n++ {
		i := order[n]
		address := t.addresses[i]
		r.impatient = first > 1 && n < first
		sent, err := attempt(address, r)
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
			continue
		}
		if err == nil {
			t.lastGood.Store(int32(i))
			return address, nil
		}
		if ctx.Err() != nil && !isResponseError(err) {
			if sent && r.effect == nonIdempotent {
				return "", fmt.Errorf("%w (%w)", ErrOutcomeUnknown, context.Cause(ctx))
			}
			return "", fmt.Errorf("%s %s at %s: %w", r.method, r.path, address, context.Cause(ctx))
		}
		if sent && r.effect == nonIdempotent && (!isResponseError(err) || HasReason(err, reasonOutcomeUnknown)) {
			t.lastGood.Store(int32((i + 1) % len(t.addresses))) // if the caller repeats the request, it begins at the next address
			return "", fmt.Errorf("%w (%s %s at %s: %w)", ErrOutcomeUnknown, r.method, r.path, address, err)
		}
		if isResponseError(err) && !shouldTryNext(err, r.effect) {
			return "", err
		}
		attempts = append(attempts, Attempt{address, err})
	}
	if err := finalError(attempts); r.firstOnly && len(t.addresses) > 1 && !isResponseError(err) {
		return "", fmt.Errorf("%w. The request is for one particular node, so it went to the first address only", err)
	}
	return "", finalError(attempts)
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

// addressOrder returns the indexes of the addresses in the order in which to try them. The address
// that answered last comes first.
func (t *transport) addressOrder(firstOnly bool) []int {
	if firstOnly {
		return []int{0}
	}
	start := int(t.lastGood.Load())
	order := make([]int, len(t.addresses))
	for i := range order {
		order[i] = (start + i) % len(t.addresses)
	}
	return order
}

// callAddress sends one request to one address and reads the answer. sent is true if the node may
// have received the request.
func (t *transport) callAddress(ctx context.Context, address string, r request) (body []byte, sent bool, err error) {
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
		return nil, sent, err
	}
	defer func() { _ = answer.Body.Close() }()
	if r.answerHeader != nil {
		*r.answerHeader = answer.Header
	}
	body, err = readBody(answer)
	return body, true, err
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
	return nil, true, r.decodeError(answer, body)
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

// responseError is an error that a node has sent as its answer. All other errors are about the
// connection.
type responseError interface {
	// responseStatus returns the HTTP status. didNothing is true if the answer says that the node
	// has changed nothing.
	responseStatus() (status int, didNothing bool)
}

func (e *Error) responseStatus() (int, bool) {
	return e.Status, e.Code == CodeNotReady || e.Code == CodeNoLeader
}

func (e *KMSError) responseStatus() (int, bool) {
	return e.Status, e.Status == http.StatusServiceUnavailable && !HasReason(e, reasonOutcomeUnknown)
}

func isResponseError(err error) bool {
	var a responseError
	return errors.As(err, &a)
}

// shouldTryNext reports whether another node may succeed after one has answered with err, and
// trying it cannot make a change twice.
func shouldTryNext(err error, e effect) bool {
	var a responseError
	if !errors.As(err, &a) {
		return true
	}
	status, didNothing := a.responseStatus()
	if status == http.StatusTooManyRequests || HasReason(err, ReasonRecoveryUnit) {
		return true // nothing was done
	}
	if status != http.StatusServiceUnavailable && status != http.StatusBadGateway && status != http.StatusGatewayTimeout {
		return false
	}
	return e != nonIdempotent || didNothing
}

// ReasonRecoveryUnit is the reason code in the answers of recovery nodes, which do not serve the
// key interface.
const ReasonRecoveryUnit = "RECOVERY_UNIT_ERR"

// reasonOutcomeUnknown is the reason code in the answer of a node that may or may not have made the
// change.
const reasonOutcomeUnknown = "OUTCOME_UNKNOWN_ERR"

// finalError chooses the error to return when all attempts have failed. It prefers the last answer
// of a node that serves the interface. If there is none, it returns an UnreachableError with the
// nodes that did not answer. If all nodes are recovery nodes that do not serve the key interface,
// it returns the first answer.
func finalError(attempts []Attempt) error {
	var unreachable []Attempt
	for _, a := range slices.Backward(attempts) {
		switch {
		case !isResponseError(a.Err):
			unreachable = append(unreachable, a)
		case !HasReason(a.Err, ReasonRecoveryUnit):
			return a.Err
		}
	}
	if len(unreachable) == 0 {
		return attempts[0].Err
	}
	slices.Reverse(unreachable)
	return &UnreachableError{Attempts: unreachable, recoveryAnswered: len(unreachable) < len(attempts)}
}

// explain shortens an error of the HTTP client. To a TLS error it adds what the user can do.
func explain(err error) error {
	var u *url.Error
	if errors.As(err, &u) {
		err = u.Err
	}
	var (
		unknown  x509.UnknownAuthorityError
		hostname x509.HostnameError
		invalid  x509.CertificateInvalidError
		record   tls.RecordHeaderError
		op       *net.OpError
	)
	switch {
	case errors.As(err, &unknown):
		return fmt.Errorf("%w: the node's certificate is not signed by the CA in the given file: give the CA file of this cluster (%w)",
			ErrCertificateRejected, err)
	case errors.As(err, &hostname):
		return fmt.Errorf("%w: the node's certificate is for other addresses: use one of them, or issue a certificate with this address (%w)",
			ErrCertificateRejected, err)
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired && time.Now().After(invalid.Cert.NotAfter):
		what, advice := "the node's certificate", certificate.NodeAdvice
		if invalid.Cert.IsCA {
			what, advice = "the certificate of the CA", certificate.CAAdvice
		}
		return fmt.Errorf("%w: %s expired at %s: %s", ErrCertificateRejected, what, invalid.Cert.NotAfter.UTC().Format(time.RFC3339), advice)
	case errors.As(err, &invalid):
		return fmt.Errorf("%w: the node's certificate is not valid: issue another one (%w)", ErrCertificateRejected, err)
	case errors.As(err, &record), errors.Is(err, http.ErrSchemeMismatch):
		return fmt.Errorf("the server at this address does not speak TLS: check that it is the API port (%w)", err)
	// The node knows the certificate's CA, but does not accept the certificate.
	case errors.As(err, &op) && op.Op == "remote error" && strings.HasSuffix(op.Error(), "bad certificate"):
		return fmt.Errorf("%w: the node does not accept this client's certificate. "+
			"Either it is revoked: get one with a new key (`tumbler pki renew NAME --new-key`). "+
			"Or this is the node's port for other nodes: use its API port (`listen.api`). "+
			"Or it is that of a workload, and no issuer has it (`tumbler kms issuer add --replace`). "+
			"Or the certificate is not for clients: make one with `tumbler pki client` (%w)", ErrCertificateRejected, err)
	case errors.As(err, &op) && op.Op == "remote error":
		return fmt.Errorf("%w: the node does not accept this client's certificate: give one that this cluster's CA signed (`tumbler pki client`) (%w)",
			ErrCertificateRejected, err)
	}
	return err
}
