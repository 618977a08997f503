package client

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Status is what one node knows about itself and the cluster.
type Status struct {
	Node    NodeStatus    `json:"node"`    // the node that answered
	Cluster ClusterStatus `json:"cluster"` // the cluster, as far as this node has applied the log

	Service     ServiceStatus    `json:"service"`
	Rotation    *RotationSummary `json:"rotation,omitempty"` // the open order, if there is one
	RetiredKeys []RetiredKey     `json:"retired_keys,omitempty"`
	Warnings    []string         `json:"warnings,omitempty"` // text for the user

	Certificates []NodeCertificate `json:"certificates,omitempty"`
	Backups      []NodeBackups     `json:"backups,omitempty"` // of the members that have a schedule
}

// NodeStatus describes one node.
type NodeStatus struct {
	Number       uint32    `json:"number"`
	Role         string    `json:"role"` // operational | recovery
	Location     string    `json:"location,omitempty"`
	Version      string    `json:"version"` // release of Tumbler
	StartedAt    time.Time `json:"started_at"`
	Ready        bool      `json:"ready"`
	NotReady     string    `json:"not_ready,omitempty"` // why the node is not ready
	Joining      bool      `json:"joining,omitempty"`   // the node is becoming a member, and NotReady says how far it has got
	AppliedIndex uint64    `json:"applied_index"`       // index of the last log entry that the node has applied
	Reconciled   bool      `json:"reconciled"`          // the crypto unit's registers match the replicated state
	Disk         Disk      `json:"disk"`
	Clock        *Clock    `json:"clock,omitempty"`             // nil: the node does not know the cluster's time yet
	DroppedLines int       `json:"dropped_log_lines,omitempty"` // lines lost since the node started, because nothing read its log fast enough
}

// Disk describes the disk of a node's data directory, in bytes.
type Disk struct {
	Free     uint64 `json:"free"`
	MinFree  uint64 `json:"min_free"` // least free space, as the node's configuration sets it
	Low      bool   `json:"low"`      // Free is less than MinFree. Then no node rewraps, and this node rejects new keys. If it is the leader, all nodes do
	Reserved uint64 `json:"reserved"` // size of a file that only reserves space; 0: the node has deleted it to free space, or could not create it
}

// ClusterStatus describes the cluster. Bootstrapped is false on a node that belongs to no cluster yet.
type ClusterStatus struct {
	Bootstrapped   bool      `json:"bootstrapped"`
	ID             string    `json:"id,omitempty"`
	Incarnation    uint32    `json:"incarnation"` // number that grows when the cluster is restored from a backup; 0: not bootstrapped
	Instance       string    `json:"instance,omitempty"`
	Leader         uint32    `json:"leader"` // number of the leader; 0: unknown
	Members        int       `json:"members"`
	Alive          int       `json:"alive"`
	FeatureLevel   uint32    `json:"feature_level"`
	Initialized    bool      `json:"initialized"` // there is a master key
	CurrentPattern string    `json:"current_pattern,omitempty"`
	Epoch          uint64    `json:"epoch"`
	Blobs          KeyCounts `json:"blobs"`
}

// ServiceStatus says which operations on keys the cluster rejects now, and why.
type ServiceStatus struct {
	BlockedOperations []string `json:"blocked_operations"` // create, import, wrap…
	Reason            string   `json:"reason,omitempty"`
}

// RotationSummary is a short form of RotationStatus.
type RotationSummary struct {
	Digest     string  `json:"digest"`
	Number     uint64  `json:"number"`
	Kind       string  `json:"kind"`
	State      string  `json:"state"`
	Percent    float64 `json:"percent"`
	WaitingFor string  `json:"waiting_for,omitempty"`
}

// RetiredKey is a replaced master key that recovery units keep, so that old backups can be restored.
type RetiredKey struct {
	Pattern string    `json:"pattern"`
	Since   time.Time `json:"since"`
	Units   []uint32  `json:"units"` // the recovery units that keep the key, according to their last reports
	// DestroyedBy is the number of the order that destroys the key, or 0 if there is none. Units then has the units that have not destroyed the key yet.
	DestroyedBy uint64 `json:"destroyed_by,omitempty"`
}

// KeyCounts is the number of blobs in each key class. Each version of a key has one blob.
type KeyCounts struct {
	SystemInternal uint64 `json:"system_internal"`
	KMS            uint64 `json:"kms"`
	EP11           uint64 `json:"ep11"`
}

// Total returns the sum of all classes.
func (c KeyCounts) Total() uint64 { return c.SystemInternal + c.KMS + c.EP11 }

// Status returns the status of the first node that answers.
func (c *Client) Status(ctx context.Context) (Status, error) {
	return get[Status](ctx, c, "/status")
}

// StatusOfFirstAddress returns the status of the node at the first address. Unlike Status, it tries no other address.
func (c *Client) StatusOfFirstAddress(ctx context.Context) (Status, error) {
	return call[Status](ctx, c, request{method: http.MethodGet, path: "/status", firstOnly: true}, nil)
}

// Members lists the members in Raft's configuration.
type Members struct {
	Members []Member `json:"members"`
	Removed []uint32 `json:"removed,omitempty"` // numbers of removed members that the answering node knows
}

// Member is one node of the cluster.
type Member struct {
	Number       uint32 `json:"number"`
	ID           string `json:"id"`      // Raft id: the member's number and the name of its Raft log
	Address      string `json:"address"` // host:port for Raft and for calls between nodes
	APIAddress   string `json:"api_address,omitempty"`
	Voter        bool   `json:"voter"`
	Leader       bool   `json:"leader"`
	Alive        bool   `json:"alive"`
	LostLog      bool   `json:"lost_log,omitempty"`      // the node runs, but without the Raft log that it had as this member
	Ready        bool   `json:"ready"`                   // the node answers, and serves everything that its role includes
	NotReady     string `json:"not_ready,omitempty"`     // why a node that answers is not ready
	AppliedIndex uint64 `json:"applied_index,omitempty"` // 0: unknown
	DiskFree     uint64 `json:"disk_free,omitempty"`     // bytes; 0: unknown
	DiskLow      bool   `json:"disk_low,omitempty"`      // see Disk.Low
	Clock        *Clock `json:"clock,omitempty"`         // nil: unknown

	// KeyParts are the parts of a new master key that the member's crypto unit keeps until it has all of them.
	KeyParts []KeyPart `json:"key_parts,omitempty"`

	Upkeep
}

// KeyPart is one part of a new master key.
type KeyPart struct {
	Number    uint32 `json:"number"`              // 1, 2 or 3
	Custodian string `json:"custodian,omitempty"` // name of the administrator who brought it
}

// Clock compares a machine's clock with the cluster's time, which the clocks of most members determine. The cluster only uses its own time, so one wrong clock
// does no harm. It should still be set.
type Clock struct {
	AheadSeconds float64 `json:"ahead_seconds"` // negative: the clock is behind
	Wrong        bool    `json:"wrong"`         // the clock is more than 5 seconds ahead or behind
}

// String returns text such as "5h0m0s ahead", "3s behind" or "right".
func (c *Clock) String() string {
	apart := time.Duration(c.AheadSeconds * float64(time.Second)).Round(time.Second)
	switch {
	case apart > 0:
		return apart.String() + " ahead"
	case apart < 0:
		return (-apart).String() + " behind"
	}
	return "right"
}

func (c *Client) Members(ctx context.Context) (Members, error) {
	return get[Members](ctx, c, "/members")
}

// BootstrapResult is a new cluster with its first API key, which has the role Manager. No other answer has the secret of that API key.
type BootstrapResult struct {
	Cluster  string        `json:"cluster"`
	Instance string        `json:"instance"`
	APIKey   CreatedAPIKey `json:"api_key"`
}

// Bootstrap makes the node at the first address the only member of a new cluster.
func (c *Client) Bootstrap(ctx context.Context) (BootstrapResult, error) {
	return call[BootstrapResult](ctx, c, request{method: http.MethodPost, path: "/cluster/bootstrap", effect: nonIdempotent, firstOnly: true}, EmptyRequest{})
}

// JoinRequest tells a node which cluster to join.
type JoinRequest struct {
	Address string `json:"address"` // Raft address of any member, host:port
	Token   string `json:"token"`   // secret of a join token
}

// Join lets the node at the first address join the cluster of member, which is a Raft address. token is the secret of a join token. Only ctx limits the time,
// since the node must receive the whole key store. Meanwhile NodeStatus.NotReady says how far it has got.
func (c *Client) Join(ctx context.Context, member, token string) (Result, error) {
	r := request{method: http.MethodPost, path: "/cluster/join", effect: nonIdempotent, firstOnly: true, timeout: noTimeout}
	return call[Result](ctx, c, r, JoinRequest{member, token})
}

// Leave removes the node at the first address from its cluster.
func (c *Client) Leave(ctx context.Context) (Result, error) {
	return call[Result](ctx, c, request{method: http.MethodPost, path: "/cluster/leave", effect: nonIdempotent, firstOnly: true}, EmptyRequest{})
}

// RemoveMemberRequest names the member to remove.
type RemoveMemberRequest struct {
	Number uint32 `json:"number"`
}

// RemoveMember removes a member from the cluster. If the member's crypto unit is enrolled, this works only if the node runs and has lost its Raft log.
// Otherwise the node need not run.
func (c *Client) RemoveMember(ctx context.Context, number uint32) (Result, error) {
	return post[Result](ctx, c, "/cluster/remove", nonIdempotent, RemoveMemberRequest{number})
}

// TransferLeaderRequest names the next leader.
type TransferLeaderRequest struct {
	Number uint32 `json:"number"` // 0: the cluster chooses the member with the most complete log
}

// TransferLeader makes another member the leader. If number is 0, the cluster chooses the member with the most complete log.
func (c *Client) TransferLeader(ctx context.Context, number uint32) (Result, error) {
	return post[Result](ctx, c, "/cluster/transfer-leader", nonIdempotent, TransferLeaderRequest{number})
}

// DigestReport compares the replicated state of all nodes at one index of the log.
type DigestReport struct {
	Index  uint64 `json:"index"`
	Agreed bool   `json:"agreed"` // more than half of the members with a vote have the same digest, and no node has another one
	// Majority is the digest that more than half of the members with a vote have. If it is empty, there is none, and nobody can say which node is wrong.
	Majority string       `json:"majority,omitempty"`
	Nodes    []NodeDigest `json:"nodes"`
}

// NodeDigest is the digest of one node's state.
type NodeDigest struct {
	Number   uint32 `json:"number"`
	Digest   string `json:"digest,omitempty"`
	Error    string `json:"error,omitempty"`    // why there is no digest, or why a node that diverged could not be stopped
	Diverged bool   `json:"diverged,omitempty"` // the digest is not that of the majority
	Stopped  bool   `json:"stopped,omitempty"`  // the node has noticed itself that it diverged, and stops
}

// Digest compares the replicated state of all nodes. A node whose state differs from that of the majority stops.
func (c *Client) Digest(ctx context.Context) (DigestReport, error) {
	return call[DigestReport](ctx, c, request{method: http.MethodPost, path: "/cluster/digest", effect: idempotent, timeout: noTimeout}, EmptyRequest{})
}

// Log is one page of a node's Raft log.
type Log struct {
	First   uint64     `json:"first"` // index of the first entry that the node has
	Last    uint64     `json:"last"`  // index of the last entry that the node has
	Entries []LogEntry `json:"entries"`
	Next    uint64     `json:"next,omitempty"` // index of the first entry of the next page; 0: this is the last page
}

// LogEntry is one entry of the log.
type LogEntry struct {
	Index      uint64          `json:"index"`
	Term       uint64          `json:"term"`
	Time       *time.Time      `json:"time,omitempty"` // when the leader appended it
	Type       string          `json:"type"`           // command | noop | configuration | barrier
	Kind       string          `json:"kind,omitempty"` // name of the command, if the entry has one
	KindNumber uint32          `json:"kind_number,omitempty"`
	RequestID  string          `json:"request_id,omitempty"`
	Command    json.RawMessage `json:"command,omitempty"` // the command's fields
	Table      *LogTable       `json:"table,omitempty"`
	Error      string          `json:"error,omitempty"` // why the entry could not be decoded
}

// LogTable describes the file with rewrapped blobs that belongs to a log entry.
type LogTable struct {
	Size   int64  `json:"size"` // bytes
	SHA256 string `json:"sha256"`
}

// Log reads the Raft log of the node at the first address, beginning at index from (0: its first entry). It returns at most limit entries (0: 100; at most
// 1,000).
func (c *Client) Log(ctx context.Context, from uint64, limit int) (Log, error) {
	query := url.Values{}
	if from > 0 {
		query.Set("from", strconv.FormatUint(from, 10))
	}
	if limit > 0 {
		query.Set("limit", strconv.Itoa(limit))
	}
	return call[Log](ctx, c, request{method: http.MethodGet, path: "/cluster/log", query: query, firstOnly: true}, nil)
}

// BackupMediaType is the media type of a backup.
const BackupMediaType = "application/octet-stream"

// Backup is a backup that a node sends.
type Backup struct {
	io.ReadCloser        // returns an error if the connection ends before Size bytes have arrived
	Size          int64  // bytes
	Address       string // API address of the node that sends the backup
}

// Backup lets a node make a backup of the cluster's state. If unit is not 0, the backup includes the sealed file of this crypto unit. The caller
// must close the result.
func (c *Client) Backup(ctx context.Context, unit uint32) (*Backup, error) {
	query := url.Values{}
	if unit > 0 {
		query.Set("unit", strconv.FormatUint(uint64(unit), 10))
	}
	answer, err := c.transport.stream(ctx, request{
		method: http.MethodGet, path: AdminPrefix + "/cluster/backup", query: query,
		header: http.Header{"Accept": {BackupMediaType}}, decodeError: decodeAdminError,
	})
	if err != nil {
		return nil, err
	}
	return &Backup{ReadCloser: answer.Body, Size: answer.ContentLength, Address: answer.Request.URL.Host}, nil
}

// Tokens lists join tokens.
type Tokens struct {
	Tokens []Token `json:"tokens"`
}

// Token lets one node join the cluster. It gives no access to keys.
type Token struct {
	ID        string     `json:"id"`
	Unit      uint32     `json:"unit,omitempty"` // number of the only node that may use it; 0: any node
	State     string     `json:"state"`          // unused | used | expired
	CreatedAt time.Time  `json:"created_at"`
	ExpiresAt time.Time  `json:"expires_at"`
	CreatedBy string     `json:"created_by,omitempty"`
	UsedBy    uint32     `json:"used_by,omitempty"` // node number
	UsedAt    *time.Time `json:"used_at,omitempty"`
}

// CreateTokenRequest describes a new join token.
type CreateTokenRequest struct {
	Unit       uint32 `json:"unit,omitempty"`        // number of the only node that may use it; 0: any node
	TTLSeconds int64  `json:"ttl_seconds,omitempty"` // 0: one hour; at most 30 days
}

// CreatedToken is a new join token with its secret. No other answer has the secret.
type CreatedToken struct {
	Token
	Secret string `json:"secret"`
}

// Tokens lists join tokens, without their secrets.
func (c *Client) Tokens(ctx context.Context) (Tokens, error) {
	return get[Tokens](ctx, c, "/cluster/tokens")
}

// CreateToken creates a join token.
func (c *Client) CreateToken(ctx context.Context, r CreateTokenRequest) (CreatedToken, error) {
	return post[CreatedToken](ctx, c, "/cluster/tokens", nonIdempotent, r)
}

// RevokeToken deletes a join token.
func (c *Client) RevokeToken(ctx context.Context, id string) (Result, error) {
	return call[Result](ctx, c, request{method: http.MethodDelete, path: "/cluster/tokens/" + url.PathEscape(id), effect: nonIdempotent}, nil)
}
