package client

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// The usual and the longest duration of a Profile.
const (
	DefaultProfileSeconds = 30
	MaxProfileSeconds     = 300
)

// Profile says in which functions a node has spent its processor time.
type Profile struct {
	Node    uint32 `json:"node"`
	Seconds int    `json:"seconds"`
	Data    []byte `json:"data"` // in the format of pprof
}

// Profile takes a profile of the node at the first address, and returns after that many seconds. A
// node takes one profile at a time, and otherwise answers with CodeConflict.
func (c *Client) Profile(ctx context.Context, seconds int) (Profile, error) {
	return call[Profile](ctx, c, request{
		method: http.MethodGet, path: "/cluster/profile", query: url.Values{"seconds": {strconv.Itoa(seconds)}},
		firstOnly: true, timeout: time.Duration(seconds)*time.Second + c.transport.timeout,
	}, nil)
}
