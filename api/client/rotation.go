package client

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"
)

// States of a rotation. A rotation goes through the states from StatePreparing to StateComplete in
// this order, unless it is cancelled or blocked.
const (
	StateNone       = "none"
	StatePreparing  = "preparing"
	StateGenerating = "generating"
	StateLoading    = "loading"
	StateCommitting = "committing"
	StateRewrapping = "rewrapping"
	StateVerifying  = "verifying"
	StateRewrapped  = "rewrapped"
	StateActivating = "activating"
	StateComplete   = "complete"
	StateCancelling = "cancelling"
	StateCancelled  = "cancelled"
	StateBlocked    = "blocked"
)

// Finished reports whether no rotation is open in this state.
func Finished(state string) bool {
	return state == StateNone || state == StateComplete || state == StateCancelled
}

// RotationStatus describes a rotation.
type RotationStatus struct {
	Version    uint64 `json:"version"` // number that grows with each change of a crypto unit or a rotation; see WaitRotation
	State      string `json:"state"`
	Hold       bool   `json:"hold"`                  // the rotation activates the new master key only after the administrators have approved that
	WaitingFor string `json:"waiting_for,omitempty"` // text for the user
	Warning    string `json:"warning,omitempty"`     // text for the user: why this status may be old
	Stall      *Stall `json:"stall,omitempty"`       // nil: the rotation goes on, or has ended

	Order *RotationOrder `json:"order,omitempty"` // nil: there was no rotation yet

	PatternBefore string `json:"pattern_before,omitempty"` // verification pattern of the master key that is replaced
	PatternAfter  string `json:"pattern_after,omitempty"`  // verification pattern of the new master key; empty until that key exists

	Keys       KeyProgress       `json:"keys"`
	Partitions PartitionProgress `json:"partitions"`
	Throttle   *Throttle         `json:"throttle,omitempty"`

	Units             []RotationUnit `json:"units"`  // every unit that the order names
	Fenced            []uint32       `json:"fenced"` // numbers of the units that did not confirm the end of the rotation in time
	SuspectBlobs      []SuspectBlob  `json:"suspect_blobs"`
	Times             []StateTime    `json:"times"`                        // every change of the state, in order
	Seconds           float64        `json:"seconds"`                      // time from the acceptance of the order until now, or until the rotation ended
	BlockedOperations []string       `json:"blocked_operations,omitempty"` // see ServiceStatus

	Retirement *Retirement `json:"retirement,omitempty"` // the steps after the newest cutover; only for the open or last order
}

// Awaits reports whether the rotation cannot go on without a unit: the unit must confirm this step,
// or must still commit the new master key.
func (r RotationStatus) Awaits(u RotationUnit) bool {
	switch r.State {
	case StatePreparing, StateGenerating, StateLoading, StateCommitting:
		if r.Order.Kind != "recover" && u.Registers.New.State != RegisterFullCommitted {
			return true
		}
	}
	return u.AwaitedStatement != ""
}

// Stall says why a rotation stalls.
type Stall struct {
	Cause    string   `json:"cause"`
	Units    []uint32 `json:"units,omitempty"` // the crypto units whose nodes hold it up
	WaitsFor string   `json:"waits_for"`       // text that completes "the rotation waits for"
	Advice   string   `json:"advice"`          // what to do: a sentence without its full stop
}

// Values of Stall.Cause. The cluster stores them in notifications. Later releases may add others.
const (
	StallDisk       = "disk" // a disk is nearly full
	StallUnitDown   = "unit-down"
	StallNoLeader   = "no-leader"
	StallPaused     = "paused"
	StallBlocked    = "blocked" // see StateBlocked
	StallKeyParts   = "key-parts"
	StallSignatures = "signatures"  // of a commit, or of the first master key's activation
	StallActivation = "activation"  // all keys are rewrapped, and an administrator must sign
	StallSecondSite = "second-site" // all keys are rewrapped, and the link to the second site is down
	StallNoProgress = "no-progress" // the cause is unknown
)

// RotationOrder is the order of a rotation.
type RotationOrder struct {
	Digest     string    `json:"digest"`
	Number     uint64    `json:"number"`
	Kind       string    `json:"kind"`                  // init | rotate | recover
	Policy     string    `json:"policy,omitempty"`      // restricted | online
	Commit     string    `json:"commit"`                // automatic | signed
	Activate   string    `json:"activate"`              // automatic | signed
	RetiredKey string    `json:"retired_key,omitempty"` // keep | destroy | after-break-in
	Generator  uint32    `json:"generator,omitempty"`   // number of the unit that generates the master key; 0 if the key comes from key parts
	KeyParts   int       `json:"key_parts,omitempty"`   // number of key parts that are combined into the master key
	Suite      string    `json:"suite,omitempty"`       // how key parts are encrypted: hpke | rsa-4096-oaep | ecdh-p521-aes-kw
	Source     uint32    `json:"source,omitempty"`      // for recover: number of the unit that gives the master key to the others
	NotAfter   time.Time `json:"not_after"`
	SignedBy   []string  `json:"signed_by"` // names of the administrators

	StandingOrder uint64 `json:"standing_order,omitempty"` // number of the standing order that allowed the rotation
}

// KeyProgress says how many keys are rewrapped. Before the rewrap begins, Highest is 0 and Total is
// the current number of keys.
type KeyProgress struct {
	Highest   uint64 `json:"highest"` // the rotation rewraps blobs 1 to Highest
	Total     uint64 `json:"total"`
	Rewrapped uint64 `json:"rewrapped"`
	Verified  uint64 `json:"verified"` // keys whose old and new copy another unit has decrypted and compared

	Classes ClassProgress `json:"classes"`

	Percent       float64 `json:"percent"` // progress of the rotation: rewrapping counts for one half, verifying for the other
	KeysPerSecond float64 `json:"keys_per_second"`

	Quarantined uint64 `json:"quarantined,omitempty"` // keys that administrators have excluded, since no crypto unit could decrypt them. Total is without them
}

// FormatCount returns a number of keys, or of something else, with a comma before each
// three digits: 1,204,311.
func FormatCount(n uint64) string {
	digits := strconv.FormatUint(n, 10)
	for at := len(digits) - 3; at > 0; at -= 3 {
		digits = digits[:at] + "," + digits[at:]
	}
	return digits
}

// ClassProgress is the progress in each key class.
type ClassProgress struct {
	SystemInternal Progress `json:"system_internal"`
	KMS            Progress `json:"kms"`
	EP11           Progress `json:"ep11"`
}

// Progress counts the keys of one class.
type Progress struct {
	Done     uint64 `json:"done"` // rewrapped
	Verified uint64 `json:"verified"`
	Total    uint64 `json:"total"`
}

// PartitionProgress counts the partitions.
type PartitionProgress struct {
	Total    int         `json:"total"`
	Written  int         `json:"written"`  // partitions whose keys are all rewrapped
	Verified int         `json:"verified"` // partitions whose keys are all verified
	List     []Partition `json:"list"`
}

// Partition is the range of blobs From to To. Its owner rewraps them, and its verifier checks them.
type Partition struct {
	Number   uint32     `json:"number"`
	From     uint64     `json:"from"`
	To       uint64     `json:"to"`                 // inclusive
	Cursor   uint64     `json:"cursor"`             // number of the next blob to rewrap; To + 1 when all are rewrapped
	Owner    uint32     `json:"owner,omitempty"`    // unit number
	Verifier uint32     `json:"verifier,omitempty"` // unit number
	Lease    uint64     `json:"lease"`              // grows when the partition gets another owner
	Pass     uint32     `json:"pass"`               // grows when the partition starts over
	Written  bool       `json:"written"`
	Verified bool       `json:"verified"`
	Counts   *KeyCounts `json:"counts,omitempty"` // number of keys that the verifier has counted; nil before that
}

// RotationUnit is one unit's part in a rotation.
type RotationUnit struct {
	Number           uint32            `json:"number"`
	Role             string            `json:"role"`
	Alive            bool              `json:"alive"`
	Registers        Registers         `json:"registers"` // the unit's registers after its last statement
	Statement        *StatementSummary `json:"statement,omitempty"`
	AwaitedStatement string            `json:"awaited_statement,omitempty"` // kind of the statement that the rotation waits for
	Fenced           bool              `json:"fenced"`
}

// StatementSummary is the last statement of a unit about an order.
type StatementSummary struct {
	Kind       string `json:"kind"` // ready, generated, loaded, committed, verified, activated, cleared, cannot-open
	Generation uint64 `json:"generation"`
}

// SuspectBlob is a blob that at least one unit could not decrypt. A quarantine order names its
// Number, Class and SHA256.
type SuspectBlob struct {
	Number  uint64   `json:"number"`
	Key     string   `json:"key,omitempty"` // id of its key, if the blob still shows it
	KeyName string   `json:"key_name,omitempty"`
	Purpose string   `json:"purpose,omitempty"` // text for the user, if the key belongs to GREP11 or PKCS #11
	Class   string   `json:"class,omitempty"`   // system internal | KMS | EP11
	SHA256  string   `json:"sha256,omitempty"`  // SHA-256 of the blob, in hex
	Units   []uint32 `json:"units"`             // the units that could not decrypt it
}

// StateTime says when the rotation entered a state.
type StateTime struct {
	State string    `json:"state"`
	At    time.Time `json:"at"`
}

// Rotation returns the open rotation, or the last one if none is open.
func (c *Client) Rotation(ctx context.Context) (RotationStatus, error) {
	return get[RotationStatus](ctx, c, "/rotation")
}

// WaitRotation does what Rotation does, but first waits until the status has a higher version than
// version. It waits no longer than wait, which is at most one minute.
func (c *Client) WaitRotation(ctx context.Context, version uint64, wait time.Duration) (RotationStatus, error) {
	query := url.Values{"version": {strconv.FormatUint(version, 10)}, "wait": {wait.String()}}
	return call[RotationStatus](ctx, c, request{method: http.MethodGet, path: "/rotation", query: query, timeout: wait + c.transport.timeout}, nil)
}

// Throttle is the pause or the rate limit that an operator has set for a rotation.
type Throttle struct {
	Paused        bool      `json:"paused"`
	KeysPerSecond uint64    `json:"keys_per_second"` // limit for all units together; 0: no limit
	By            string    `json:"by"`
	At            time.Time `json:"at"`
}

// SetThrottleRequest changes the throttle of the open rotation. A field that is nil stays as it is.
type SetThrottleRequest struct {
	Paused        *bool   `json:"paused,omitempty"`
	KeysPerSecond *uint64 `json:"keys_per_second,omitempty"`
}

// SetThrottle pauses or resumes the open rotation, or limits its rate.
func (c *Client) SetThrottle(ctx context.Context, r SetThrottleRequest) (RotationStatus, error) {
	return post[RotationStatus](ctx, c, "/rotation/throttle", idempotent, r)
}

// Rotations lists rotations, newest first. It has all that administrators have signed. Of those
// under a standing order it has the newest 50, and each that has replaced a signed order's key.
type Rotations struct {
	Rotations []RotationStatus `json:"rotations"`
	// MoreBefore is 0 if the list is complete. Otherwise RotationsBefore goes on at this number.
	MoreBefore uint64 `json:"more_before,omitempty"`
}

// Rotations lists rotations, newest first.
func (c *Client) Rotations(ctx context.Context) (Rotations, error) {
	return get[Rotations](ctx, c, "/rotations")
}

// RotationsBefore lists the rotations whose orders have a lower number.
func (c *Client) RotationsBefore(ctx context.Context, number uint64) (Rotations, error) {
	list, err := c.queryRotations(ctx, url.Values{"before": {strconv.FormatUint(number, 10)}})
	list.Rotations = slices.DeleteFunc(list.Rotations, func(r RotationStatus) bool {
		return r.Order != nil && r.Order.Number >= number
	})
	return list, err
}

// RotationsWith returns a list with the rotations that word names, however old, and perhaps others.
// word is an order's number, or at least 8 digits of its digest or of the replaced key's pattern.
func (c *Client) RotationsWith(ctx context.Context, word string) (Rotations, error) {
	return c.queryRotations(ctx, url.Values{"find": {word}})
}

// queryRotations sends the query only if the plain list is incomplete: release 0.1.0 rejects it.
func (c *Client) queryRotations(ctx context.Context, query url.Values) (Rotations, error) {
	if list, err := c.Rotations(ctx); err != nil || list.MoreBefore == 0 {
		return list, err
	}
	return call[Rotations](ctx, c, request{method: http.MethodGet, path: "/rotations", query: query}, nil)
}

// Receipt has the evidence of an order. Anybody can verify it offline with a list of administrators
// from a trusted source.
type Receipt struct {
	Digest   string `json:"digest"`
	State    string `json:"state"`
	Evidence []byte `json:"evidence"` // order.Evidence, DER
}

// Receipt returns the receipt of the order with this digest.
func (c *Client) Receipt(ctx context.Context, digest string) (Receipt, error) {
	return get[Receipt](ctx, c, "/rotations/"+url.PathEscape(digest)+"/receipt")
}
