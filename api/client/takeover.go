package client

import "context"

// TakeoverStatus is what one node says about a takeover by its site. The node needs no leader.
type TakeoverStatus struct {
	Node   uint32 `json:"node"`
	Site   string `json:"site,omitempty"`
	Leader uint32 `json:"leader,omitempty"` // 0: the node knows none
	Report []byte `json:"report"`           // of its crypto unit: order.SignedStatement, DER

	Draft    *TakeoverDraft  `json:"draft,omitempty"`    // nil: see Problem and Progress
	Accepted []byte          `json:"accepted,omitempty"` // the order that the node is carrying out: order.SignedOrder, DER
	Done     *TakeoverResult `json:"done,omitempty"`     // the last takeover that has created a cluster for this node

	Progress string `json:"progress,omitempty"` // what the node waits for; empty if it is a member and has a leader
	Problem  string `json:"problem,omitempty"`  // why it cannot begin or continue a takeover
}

// TakeoverDraft is the takeover that follows from the state of one node.
type TakeoverDraft struct {
	Order          []byte   `json:"order"`          // order.Order, DER
	Administrators []byte   `json:"administrators"` // order.Administrators, DER
	APIAddresses   []string `json:"api_addresses"`  // of the nodes at the site
}

// TakeoverResult describes the cluster that a takeover has created.
type TakeoverResult struct {
	Order       string `json:"order"` // its digest
	Incarnation uint64 `json:"incarnation"`
	FromNode    uint32 `json:"from_node"` // the node that had the newest state
	Index       uint64 `json:"index"`     // of that state
	Keys        uint64 `json:"keys"`

	// These describe the commands that may have been committed, for people. Each list has at most
	// 1,000 of them.
	Taken    []string `json:"taken,omitempty"`
	NotTaken []string `json:"not_taken,omitempty"`
	Ignored  []string `json:"ignored,omitempty"` // they create no key
	Warnings []string `json:"warnings,omitempty"`
}

// TakeoverRequest gives one node the order for a takeover.
type TakeoverRequest struct {
	Order  []byte `json:"order"`             // order.SignedOrder, DER
	DryRun bool   `json:"dry_run,omitempty"` // only check whether the node would accept it
}

// TakeoverStatus asks a node about a takeover. Use At to choose the node.
func (c *Client) TakeoverStatus(ctx context.Context) (TakeoverStatus, error) {
	return get[TakeoverStatus](ctx, c, "/cluster/takeover")
}

// TakeOver makes a node leave its cluster for good, and create a new one with the other nodes that
// the order names. Each of them must get the order. Use At to choose the node.
func (c *Client) TakeOver(ctx context.Context, r TakeoverRequest) (Result, error) {
	return post[Result](ctx, c, "/cluster/takeover", idempotent, r)
}
