package client

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// OrderContext has what a workstation needs to create an order. A workstation does not trust this
// answer alone: it compares the identities of the units with those that it knows.
type OrderContext struct {
	Cluster     string `json:"cluster"`
	Incarnation uint32 `json:"incarnation"`
	Instance    string `json:"instance"`

	NextNumber     uint64      `json:"next_number"`
	CurrentPattern string      `json:"current_pattern,omitempty"` // verification pattern of the current master key; empty if there is none yet
	Units          []OrderUnit `json:"units"`                     // all units that have registered and were not unenrolled, by number
	Administrators []byte      `json:"administrators,omitempty"`  // order.Administrators, DER; empty before the first order

	HeldBlobs    bool `json:"held_blobs,omitempty"`    // programs may hold blobs of GREP11 or session objects of PKCS #11, which the cluster cannot rewrap
	PKCS11Tokens int  `json:"pkcs11_tokens,omitempty"` // how many tokens there are

	Open *OpenOrder `json:"open,omitempty"` // nil if no order is open. Otherwise the cluster accepts only a `cancel` or `quarantine` order
	Now  time.Time  `json:"now"`            // the cluster's time, from which the workstation computes when the order expires

	StandingOrder *StandingOrder `json:"standing_order,omitempty"` // nil if there never was one

	SignedStandingOrder []byte     `json:"signed_standing_order,omitempty"` // order.SignedOrder of StandingOrder, DER
	TakesProposals      bool       `json:"takes_proposals,omitempty"`       // the feature level allows them
	Proposals           []Proposal `json:"proposals,omitempty"`             // the open ones, without their messages
}

// OrderUnit is a crypto unit as an order names it, with its current state.
type OrderUnit struct {
	Number   uint32 `json:"number"`
	Role     string `json:"role"`     // operational | recovery
	Identity []byte `json:"identity"` // Ed25519 public key, 32 bytes
	Enrolled bool   `json:"enrolled"`
	Alive    bool   `json:"alive"`
	Fenced   bool   `json:"fenced"`
}

// OpenOrder is an order that the cluster has accepted, and that is neither complete nor cancelled
// yet.
type OpenOrder struct {
	Digest  string `json:"digest"`
	Number  uint64 `json:"number"`
	Kind    string `json:"kind"`
	State   string `json:"state"`
	Pattern string `json:"pattern,omitempty"` // verification pattern of the new master key; empty until that key exists
	Order   []byte `json:"order"`             // order.SignedOrder, DER
}

// OrderContext returns what a workstation needs to create an order.
func (c *Client) OrderContext(ctx context.Context) (OrderContext, error) {
	return get[OrderContext](ctx, c, "/orders/context")
}

// SubmitOrderRequest has a signed order of any kind.
type SubmitOrderRequest struct {
	Order []byte `json:"order"` // order.SignedOrder, DER
}

// SubmittedOrder is an order that the cluster has accepted.
type SubmittedOrder struct {
	Digest string `json:"digest"`
	Number uint64 `json:"number"`
	Kind   string `json:"kind"`
	State  string `json:"state"` // state of the rotation after the cluster has accepted the order
}

// SubmitOrder submits a signed order (DER). It is safe to submit the same order again.
func (c *Client) SubmitOrder(ctx context.Context, signedOrder []byte) (SubmittedOrder, error) {
	return post[SubmittedOrder](ctx, c, "/orders", idempotent, SubmitOrderRequest{signedOrder})
}

// ApprovalRequest has an approval: the administrators' signatures for one step of the open order.
// The step is commit, activate or set-immediate.
type ApprovalRequest struct {
	Approval []byte `json:"approval"` // order.SignedApproval, DER
}

// Approve submits an approval (DER) of a step of the open order. It is safe to repeat.
func (c *Client) Approve(ctx context.Context, digest string, approval []byte) (Result, error) {
	return post[Result](ctx, c, "/orders/"+url.PathEscape(digest)+"/approvals", idempotent, ApprovalRequest{approval})
}

// DryRun says whether a rotation would succeed now.
type DryRun struct {
	Ready         bool          `json:"ready"`
	Keys          KeyCounts     `json:"keys"`
	Decrypted     uint64        `json:"decrypted"`              // number of keys that could be decrypted
	Undecryptable []SuspectBlob `json:"undecryptable"`          // at most 10,000; Problems says if there are more
	Problems      []Error       `json:"problems"`               // why the cluster would reject an order for a rotation
	NotEnrolled   []uint32      `json:"not_enrolled,omitempty"` // numbers of the units that would not take part, since they are not enrolled
	Seconds       float64       `json:"seconds"`                // time in which one unit has decrypted all keys
	Estimate      *Estimate     `json:"estimate,omitempty"`
}

// Values of Estimate.Basis.
const (
	EstimateRotation   = "rotation"   // the estimate uses the rate of an earlier rotation of this cluster
	EstimateDecryption = "decryption" // the estimate uses the time in which the dry run has decrypted all keys
)

// Estimate says how long a rotation would take.
type Estimate struct {
	Seconds       float64 `json:"seconds"`
	KeysPerSecond float64 `json:"keys_per_second"`
	Basis         string  `json:"basis"`
	Order         uint64  `json:"order,omitempty"` // number of the earlier rotation
}

// DryRun decrypts every key and checks the preconditions of a rotation, without changing anything.
// This can take minutes: limit it with the context.
func (c *Client) DryRun(ctx context.Context) (DryRun, error) {
	return call[DryRun](ctx, c, request{method: http.MethodPost, path: "/dry-run", effect: idempotent, timeout: noTimeout}, EmptyRequest{})
}
