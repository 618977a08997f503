// Package client calls the two HTTP interfaces of a Tumbler node. [Client] is for the
// administration interface (/admin/v1) and has a method for each endpoint. [KMS] is for keys
// (/api/v2). The package also has the JSON types of the administration interface, which its server
// (package api/admin) shares. Types and methods are together, in a file for each noun.
//
// Both clients have a list of nodes and try one after the other. They never make a change twice:
// they repeat a request that may have reached a node only if the cluster recognizes the repetition.
// Otherwise they return [ErrOutcomeUnknown]. A request that the cluster rejects returns an [*Error]
// (or a [*KMSError]), and one that no node answers an [*UnreachableError]. Most errors say what the
// user can do next.
//
// This package makes no decision about orders and signatures: it carries orders, approvals and
// statements as DER, which callers create and verify with package cryptounit/order.
//
// In the JSON of the administration interface names are snake_case, identifiers are UUIDs, digests
// and verification patterns are 64 lower-case hex digits, DER is standard base64, and times are RFC
// 3339 in UTC. Servers reject unknown fields in requests.
package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/internal/nearest"
)

// AdminPrefix is the path of the administration interface on a node's API port.
const AdminPrefix = "/admin/v1"

// HeaderInstance is in each answer below /v1. It has the id of the instance, so that a node does
// not seal its unit's file with its own cluster.
const HeaderInstance = "Tumbler-Instance"

// GREP11PortOffset is the distance from a node's API port to its port of GREP11, unless its
// configuration names another one.
const GREP11PortOffset = 2

// Client calls the administration interface. It is safe for concurrent use.
type Client struct {
	transport *transport
}

// New reads the certificates and returns a client. It does not connect yet.
func New(c Config) (*Client, error) {
	if c.CertFile == "" {
		return nil, &ConfigError{"client certificate", errors.New("not given: the administration interface needs one with SAN URI tumbler://operator/<name>: " +
			"make it with `tumbler pki client`")}
	}
	t, err := newTransport(c)
	if err != nil {
		return nil, err
	}
	return &Client{t}, nil
}

// Addresses returns the addresses of the nodes as host:port.
func (c *Client) Addresses() []string { return slices.Clone(c.transport.addresses) }

// At returns a client that uses one address only. It shares the connections of c, and need not be
// closed.
func (c *Client) At(address string) *Client {
	t := *c.transport
	t.addresses = []string{address}
	t.nodes = nearest.New(t.addresses, nearest.ConnectUnlessProxied)
	return &Client{&t}
}

// Close closes idle connections.
func (c *Client) Close() { c.transport.close() }

// EmptyRequest is the body of a request without parameters.
type EmptyRequest struct{}

// Result is the answer of an endpoint that returns no data.
type Result struct {
	Message string `json:"message,omitempty"`

	// Unchanged is true if the request was not necessary, and changed nothing.
	Unchanged bool `json:"unchanged,omitempty"`
}

// get sends a GET request, which changes nothing.
func get[T any](ctx context.Context, c *Client, path string) (T, error) {
	return call[T](ctx, c, request{method: http.MethodGet, path: path}, nil)
}

// post sends a POST request with body as JSON.
func post[T any](ctx context.Context, c *Client, path string, e effect, body any) (T, error) {
	return call[T](ctx, c, request{method: http.MethodPost, path: path, effect: e}, body)
}

// call sends a request to the administration interface, with body as JSON unless it is nil, and
// decodes the answer.
func call[T any](ctx context.Context, c *Client, r request, body any) (T, error) {
	var result T
	if body != nil {
		encoded, err := json.Marshal(body)
		if err != nil {
			return result, err
		}
		r.body, r.header = encoded, http.Header{"Content-Type": {"application/json"}}
	}
	r.path, r.decodeError = AdminPrefix+r.path, decodeAdminError
	err := c.transport.call(ctx, r, &result)
	return result, err
}

// decodeAdminError returns the *Error in an answer that is not a success. If the body is not from
// the administration interface, the *Error has CodeInternal.
func decodeAdminError(answer *http.Response, body []byte) error {
	var wire ErrorBody
	if json.Unmarshal(body, &wire) != nil || wire.Error.Code == "" {
		wire.Error = Error{Code: CodeInternal, Hint: "check that the address is a node's API address"}
	}
	if wire.Error.Message == "" {
		wire.Error.Message = unexplained(answer, body)
	}
	wire.Error.Status, wire.Error.Address = answer.StatusCode, answer.Request.URL.Host
	return &wire.Error
}

// unexplained returns the error text to use when the answer has no message of its own.
func unexplained(answer *http.Response, body []byte) string {
	return fmt.Sprintf("%s answered %s without an explanation: %.200s", answer.Request.URL.Host, answer.Status, strings.TrimSpace(string(body)))
}
