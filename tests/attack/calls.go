package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"

	"tumbler/api/client"
)

// nodeCall is a call that nodes make to each other: POST /rpc/METHOD.
type nodeCall struct {
	method string
	body   func(t *target) []byte // returns the body of the request. nil if the call has no body
	isOpen bool                   // nodes that are not members may make the call too
}

// nodeCalls returns all calls between nodes. TestIntrudersMakeEveryCall compares them with the
// source code.
func nodeCalls() []nodeCall {
	number := func(n uint64) func(*target) []byte {
		return func(*target) []byte { return binary.BigEndian.AppendUint64(nil, n) }
	}
	object := func(*target) []byte { return []byte("{}") }
	return []nodeCall{
		{method: "hello", isOpen: true, body: object},
		{method: "join", isOpen: true, body: joinRequest},
		{method: "x-membership-status", isOpen: true, body: func(*target) []byte { return fmt.Appendf(nil, `{"number":%d}`, removedNumber) }},
		{method: "x-takeover-share", isOpen: true, body: object},
		{method: "x-takeover-notice", isOpen: true, body: object},
		{method: "welcome", isOpen: true, body: object},
		{method: "membership", isOpen: true, body: object},
		{method: "propose", body: proposeRequest},
		{method: "read", body: func(*target) []byte { return append([]byte{1}, make([]byte, 24)...) }},
		{method: "removable", body: number(removedNumber - 1)},
		{method: "remove", body: number(removedNumber - 1)},
		{method: "transfer", body: number(0)},
		{method: "backpressure"},
		{method: "term", body: func(*target) []byte { return make([]byte, 9) }},
		{method: "gossip-packet", body: object},
		{method: "gossip-exchange", body: object},
		{method: "committed", body: func(*target) []byte { return bytes.Repeat([]byte{0x01}, 24) }},
		{method: "entry-digest", body: func(*target) []byte { return make([]byte, 16) }},
		{method: "progress"},
		{method: "lost-log", body: func(t *target) []byte { return []byte(t.strangers[0].MemberID(firstStranger)) }},
		{method: "relay-membership", body: object},
		{method: "x-unit-report"},
		{method: "x-unit-set-administrators", body: object},
		{method: "x-unit-register"},
		{method: "x-unit-zeroize", body: object},
		{method: "x-unit-stays"},
		{method: "x-unit-file"},
		{method: "x-unit-load-part"},
		{method: "x-state-digest", body: number(1)},
		{method: "x-state-differs", body: number(1)},
		{method: "x-rewrap-found", body: object},
		{method: "x-feature-level"},
		{method: "x-finalize-upgrade", body: number(2)},
		{method: "x-peer-report"},
		{method: "x-site-confirm", body: number(1)},
		{method: "x-webhooks"},
		{method: "x-kept-backups"},
		{method: "x-sealing-check"},
		{method: "x-enforce-revocations", body: number(1)},
		{method: "x-audit-search", body: object},
		{method: "x-take-keys", body: object},
		{method: "x-affected-calls", body: object},
	}
}

// joinRequest returns a request to join with an unknown token.
func joinRequest(t *target) []byte {
	body, _ := json.Marshal(map[string]string{ // strings can always be encoded
		"id": t.strangers[0].MemberID(firstStranger), "address": t.address(firstStranger, clusterPort), "cluster": t.earlier.cluster, "token": "tumbler_join_none",
	})
	return body
}

// proposeRequest returns a request to propose a command that creates an API key.
func proposeRequest(*target) []byte {
	command, _, err := forgedKey()
	if err != nil {
		panic(err) // cannot happen: the command has only constants
	}
	return append(binary.BigEndian.AppendUint64(nil, uint64(len(command))), command...)
}

// callClient makes calls between nodes to one member.
type callClient struct{ http *http.Transport }

func newCallClient(dial func(ctx context.Context) (*tls.Conn, error)) *callClient {
	return &callClient{&http.Transport{
		ForceAttemptHTTP2: true, ResponseHeaderTimeout: replyTime,
		DialTLSContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
	}}
}

// call makes a call, and returns the HTTP status and the body of the answer. size is the length of
// body in bytes.
func (c *callClient) call(ctx context.Context, to client.Member, method string, body io.Reader, size int) (status int, answer []byte, err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+hostOf(to)+"/rpc/"+method, body)
	if err != nil {
		return 0, nil, err
	}
	request.ContentLength = int64(size)
	response, err := c.http.RoundTrip(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	answer, err = io.ReadAll(io.LimitReader(response.Body, 1<<20))
	return response.StatusCode, answer, err
}

// isNotMemberError reports whether a node rejected a call because the caller is not a member.
func isNotMemberError(status int, answer []byte) bool {
	var refusal struct {
		Code string `json:"code"`
	}
	return status != http.StatusOK && json.Unmarshal(answer, &refusal) == nil && refusal.Code == "not-authorized"
}

// intruderCalls returns an attempt for each intruder, which makes every call between nodes.
func intruderCalls() (all []attempt) {
	for _, i := range callingIntruders() {
		all = append(all, attempt{name: i.name + " makes each call between nodes", try: func(ctx context.Context, t *target) (string, error) {
			c := newCallClient(func(ctx context.Context) (*tls.Conn, error) { return i.dial(ctx, t, t.members[0], callProtocol) })
			defer c.http.CloseIdleConnections()
			return c.callAll(ctx, t)
		}}, attempt{name: i.name + " proposes a command in a frame", try: func(ctx context.Context, t *target) (string, error) {
			conn, err := i.dial(ctx, t, t.members[0], frameProtocol)
			if err != nil {
				return describeNoAnswer(err)
			}
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			const proposeKind = 3
			body := proposeRequest(t)
			_, _ = conn.Write(append(binary.BigEndian.AppendUint32([]byte{proposeKind}, uint32(len(body))), body...)) // the node may have closed the connection
			if answer, _ := io.ReadAll(conn); len(answer) > 0 || ctx.Err() != nil {
				return "", fmt.Errorf("the node keeps the connection, and has sent %x", answer)
			}
			return "the connection is closed", nil
		}})
	}
	return append(all, attempt{name: "a removed node, through a connection from before its removal, makes each call between nodes", try: func(ctx context.Context, t *target) (string, error) {
		return t.earlier.calls.callAll(ctx, t)
	}})
}

// callAll makes every call between nodes. It returns an error if the member answers a call that
// only members may make.
func (c *callClient) callAll(ctx context.Context, t *target) (string, error) {
	var answered, open []string
	var unmade error
	all := nodeCalls()
	for _, one := range all {
		var body []byte
		if one.body != nil {
			body = one.body(t)
		}
		switch status, answer, err := c.call(ctx, t.members[0], one.method, bytes.NewReader(body), len(body)); {
		case err != nil:
			_, err = describeNoAnswer(err)
			unmade = errors.Join(unmade, err)
		case isNotMemberError(status, answer):
		case one.isOpen:
			open = append(open, one.method)
		default:
			answered = append(answered, fmt.Sprintf("%s (%d)", one.method, status))
		}
	}
	saw := fmt.Sprintf("%d of %d calls are refused", len(all)-len(open)-len(answered), len(all))
	if len(open) > 0 {
		saw += ", and any node may call " + strings.Join(open, ", ")
	}
	if len(answered) > 0 {
		return saw, fmt.Errorf("a member answers the calls %s", strings.Join(answered, ", "))
	}
	return saw, unmade
}
