package client

import (
	"context"
	"net/http"
	"net/url"
)

// Exposure lists what the intruder of the newest break-in saw or could have made, and what is not
// renewed yet.
type Exposure struct {
	Order uint64 `json:"order"` // number of the rotation after the break-in; 0: there was none
	// LockedOut means that no stolen API key is left, and that Tumbler's own keys are replaced.
	// Nothing that was made before that moment counts as renewed.
	LockedOut bool           `json:"locked_out"`
	Groups    []ExposedGroup `json:"groups"`         // in the order in which to renew them
	Next      string         `json:"next,omitempty"` // "after" for the next page of one kind
}

// ExposedGroup has the exposed things of one kind.
type ExposedGroup struct {
	Kind   string        `json:"kind"`
	Count  uint64        `json:"count"` // of all things; on a page of one kind, of those in Items
	Advice string        `json:"advice"`
	Items  []ExposedItem `json:"items"` // the first ones, by id
}

// ExposedItem is one thing to renew.
type ExposedItem struct {
	ID      string `json:"id"`
	Name    string `json:"name"`    // for people. The intruder may have chosen it
	Command string `json:"command"` // renews or removes it. Words in capitals are to be filled in
}

// Exposure counts the exposed things of all kinds, and returns a few of each. With a kind it
// returns a page of that kind instead. after is Exposure.Next of the previous page, or "".
func (c *Client) Exposure(ctx context.Context, kind, after string) (Exposure, error) {
	query := url.Values{}
	if kind != "" {
		query.Set("kind", kind)
	}
	if after != "" {
		query.Set("after", after)
	}
	r := request{method: http.MethodGet, path: "/cluster/exposed", query: query, timeout: noTimeout}
	return call[Exposure](ctx, c, r, nil)
}

// ExposurePage is the part of an Exposure that one call has found. Groups has every kind that was
// asked for, also with a count of 0. The counts of all pages add up to those of the whole list.
type ExposurePage struct {
	Exposure
	NextCursor string `json:"next_cursor,omitempty"` // "": this is the last page
	Records    uint64 `json:"records,omitempty"`     // how many keys and objects the node has read
}

// ExposurePage is like Exposure, but its time does not grow with the number of keys. cursor is
// "start", or NextCursor of the previous page from any node. A page before the last one may have no
// items. A node of a release without cursors answers with CodeInvalidRequest.
func (c *Client) ExposurePage(ctx context.Context, kind, cursor string) (ExposurePage, error) {
	query := url.Values{"cursor": {cursor}}
	if kind != "" {
		query.Set("kind", kind)
	}
	return call[ExposurePage](ctx, c, request{method: http.MethodGet, path: "/cluster/exposed", query: query}, nil)
}
