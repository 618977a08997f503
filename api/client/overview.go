package client

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Overview is a picture of the cluster at one moment, as one node knows it.
type Overview struct {
	Version       uint64             `json:"version"` // as in RotationStatus
	Node          NodeStatus         `json:"node"`    // the node that answered
	Cluster       ClusterStatus      `json:"cluster"`
	Service       ServiceStatus      `json:"service"`
	Keys          uint64             `json:"keys"`  // number of keys that are not deleted
	Units         []OverviewUnit     `json:"units"` // by number
	Signatures    SignatureThreshold `json:"signatures"`
	Rotation      *RotationStatus    `json:"rotation,omitempty"` // the open order, or the last one
	History       []RotationStatus   `json:"history"`            // the last 3 finished orders that made a master key current, newest first, without their partitions
	Notifications []Notification     `json:"notifications"`      // the newest 10 that nobody has dismissed, newest first
	Warnings      []string           `json:"warnings,omitempty"` // text for the user about what the other fields do not show

	StandingOrder *StandingOrder `json:"standing_order,omitempty"` // nil if there never was one
	Proposals     []Proposal     `json:"proposals,omitempty"`      // the open ones
	Unsaved       *Unsaved       `json:"unsaved,omitempty"`        // as in Status
	Margin        *Margin        `json:"margin,omitempty"`         // as in Status

	HeldBlobs    bool `json:"held_blobs,omitempty"`    // programs may hold blobs of GREP11
	PKCS11Tokens int  `json:"pkcs11_tokens,omitempty"` // number of tokens

	KMIPObjects uint64 `json:"kmip_objects,omitempty"` // number of KMIP objects that are not destroyed

	Sites *Sites `json:"sites,omitempty"` // as in Status
}

// MasterKeyAge says how long the master key has been in use.
type MasterKeyAge struct {
	Since      time.Time `json:"since"` // when it first became the current one
	Seconds    int64     `json:"seconds"`
	OrLonger   bool      `json:"or_longer,omitempty"`   // it is older than the cluster's records
	MaxSeconds int64     `json:"max_seconds,omitempty"` // keys.max_master_key_age; 0: no limit
}

// TooOld reports whether the master key is older than the operator allows. a may be nil.
func (a *MasterKeyAge) TooOld() bool { return a != nil && a.MaxSeconds > 0 && a.Seconds > a.MaxSeconds }

// String returns text such as "5 hours" or "at least 90 days".
func (a *MasterKeyAge) String() string {
	n, unit := a.Seconds, "second"
	switch {
	case n >= 48*3600:
		n, unit = n/(24*3600), "day"
	case n >= 2*3600:
		n, unit = n/3600, "hour"
	case n >= 60:
		n, unit = n/60, "minute"
	}
	if n != 1 {
		unit += "s"
	}
	if a.OrLonger {
		return fmt.Sprintf("at least %d %s", n, unit)
	}
	return fmt.Sprintf("%d %s", n, unit)
}

// SignatureThreshold says who the administrators are, and how many of them must sign.
type SignatureThreshold struct {
	Administrators []string `json:"administrators"` // names; empty before the first order
	Sign           int      `json:"sign"`           // how many must sign an order
	Revoke         int      `json:"revoke"`         // how many must sign to remove an administrator
}

// OverviewUnit is a crypto unit that has registered and was not unenrolled.
type OverviewUnit struct {
	Number     uint32 `json:"number"`
	Role       string `json:"role"` // operational | recovery
	Location   string `json:"location,omitempty"`
	APIAddress string `json:"api_address,omitempty"`

	Enrolled bool   `json:"enrolled"`
	Alive    bool   `json:"alive"` // the unit's node answers
	Ready    bool   `json:"ready"` // the node answers, and does everything that its role includes
	Leader   bool   `json:"leader"`
	Fenced   bool   `json:"fenced"`
	NotReady string `json:"not_ready,omitempty"` // why a node that answers is not ready

	StartCommand string `json:"start_command,omitempty"` // see Member.StartCommand

	Registers Registers `json:"registers"` // after the unit's last statement or report
	KeyParts  []KeyPart `json:"key_parts"` // parts of a new master key that the unit keeps until it has all of them
}

// Overview returns the overview of the first node that answers.
func (c *Client) Overview(ctx context.Context) (Overview, error) {
	return get[Overview](ctx, c, "/overview")
}

// WaitOverview does what Overview does, but first waits until the overview has a higher version
// than version. It waits no longer than wait, which is at most one minute.
func (c *Client) WaitOverview(ctx context.Context, version uint64, wait time.Duration) (Overview, error) {
	query := url.Values{"version": {strconv.FormatUint(version, 10)}, "wait": {wait.String()}}
	return call[Overview](ctx, c, request{method: http.MethodGet, path: "/overview", query: query, timeout: wait + c.transport.timeout}, nil)
}
