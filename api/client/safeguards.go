package client

import "context"

// Margin says how many more failures a cluster can take.
type Margin struct {
	// Failures is how many more nodes can fail, whichever they are, while keys are still served.
	Failures int    `json:"failures"`
	Serving  int    `json:"serving"`  // operational nodes that are ready, and so have the master key
	Recovery int    `json:"recovery"` // recovery nodes that are ready
	Summary  string `json:"summary"`  // text for the user, which begins with Failures
}

// Setting is a part of a node's configuration that a new node needs too. It has no credential, no
// name of a file, and no path or query of a URL. The node may have lied.
type Setting struct {
	Node   uint32   `json:"node"`
	Name   string   `json:"name"`             // backups | bucket | audit-sink:NAME | webhook:HOST
	Values []string `json:"values,omitempty"` // each is KEY=VALUE
}

// NodeSetup says where a node sends backups, its audit log and notifications.
type NodeSetup struct {
	Settings []Setting `json:"settings,omitempty"`
	Stuck    []string  `json:"stuck,omitempty"`    // names of the sinks and webhooks whose receivers do not keep up
	OneDisk  bool      `json:"one_disk,omitempty"` // backup.to and sealing.key_file are on one file system
}

// Gap is a safeguard that has ended or is missing, and that no operator has accepted.
type Gap struct {
	Name string `json:"name"` // standing-order, one-disk, or the name of a Setting
	Text string `json:"text"` // for the user. Status.Advisories has it too
}

// AcceptRequest names gaps that are intended.
type AcceptRequest struct {
	Names []string `json:"names"`
}

// AcceptGaps ends the warnings and alerts about some of Status.Gaps.
func (c *Client) AcceptGaps(ctx context.Context, r AcceptRequest) (Result, error) {
	return post[Result](ctx, c, "/cluster/accept", idempotent, r)
}
