package client

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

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

	Role         string   `json:"role,omitempty"`          // operational | recovery; "": its crypto unit has not registered yet
	Version      string   `json:"version,omitempty"`       // release of Tumbler; "": unknown
	FeatureLevel uint32   `json:"feature_level,omitempty"` // the highest one that this release supports; 0: unknown
	Down         *Absence `json:"down,omitempty"`          // nil: the member is alive

	// KeyParts are the parts of a new master key that the member's crypto unit keeps until it has
	// all of them.
	KeyParts []KeyPart `json:"key_parts,omitempty"`

	// StartCommand starts a member that is not alive, on its machine.
	StartCommand string `json:"start_command,omitempty"`

	SelfCheck

	Site string `json:"site,omitempty"` // "": it has none, or its site is not known yet
	// RoundTripSeconds is the round trip from the answering node. It is 0 if it is unknown, or the
	// answering node has no site.
	RoundTripSeconds float64 `json:"round_trip_seconds,omitempty"`
	// TimingProblem says why the leases or timeouts of a node with a site do not fit its round
	// trips.
	TimingProblem string `json:"timing_problem,omitempty"`
}

// StartAdvice returns a sentence without its full stop, which says how and where to start a member.
// It returns "" if the member runs, or the command is unknown.
func (m Member) StartAdvice() string {
	if m.StartCommand == "" || m.LostLog {
		return ""
	}
	host, _, _ := net.SplitHostPort(m.Address) // the address of a member is valid
	return fmt.Sprintf("For node %d, run `%s` on %s", m.Number, m.StartCommand, host)
}

// Absence says since when a member does not answer. It is exact to about ten seconds.
type Absence struct {
	Since    time.Time `json:"since"`
	Seconds  int64     `json:"seconds"`             // from Since until now
	OrLonger bool      `json:"or_longer,omitempty"` // the member was already down when the answering node started
}

// Duration returns text such as "45s", "12m", "3h05m" or "4d".
func (a *Absence) Duration() string {
	const minute, hour, day = 60, 60 * 60, 24 * 60 * 60
	switch s := a.Seconds; {
	case s < minute:
		return fmt.Sprintf("%ds", s)
	case s < hour:
		return fmt.Sprintf("%dm", s/minute)
	case s < 2*day:
		return fmt.Sprintf("%dh%02dm", s/hour, s%hour/minute)
	}
	return fmt.Sprintf("%dd", a.Seconds/day)
}

// KeyPart is one part of a new master key.
type KeyPart struct {
	Number    uint32 `json:"number"`              // 1, 2 or 3
	Custodian string `json:"custodian,omitempty"` // name of the administrator who brought it
}

// Clock compares a machine's clock with the cluster's time, which the clocks of most members
// determine. The cluster only uses its own time, so one wrong clock does no harm. It should still
// be set.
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

// BootstrapResult is a new cluster with its first API key, which has the role Manager. No other
// answer has the secret of that API key.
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

// Join lets the node at the first address join the cluster of member, which is a Raft address.
// token is the secret of a join token. Only ctx limits the time, since the node must receive the
// whole key store. Meanwhile NodeStatus.NotReady says how far it has got.
func (c *Client) Join(ctx context.Context, member, token string) (Result, error) {
	r := request{method: http.MethodPost, path: "/cluster/join", effect: nonIdempotent, firstOnly: true, timeout: noTimeout}
	return call[Result](ctx, c, r, JoinRequest{member, token})
}

// JoinPlan tells a new node where it joins.
type JoinPlan struct {
	Members []string `json:"members"` // Raft addresses, host:port
	Token   string   `json:"token"`   // secret of a join token
}

// PlanJoin is like Join, but returns at once. The node keeps trying, also after a restart. That is
// for a node whose number is free only after an order.
func (c *Client) PlanJoin(ctx context.Context, plan JoinPlan) (Result, error) {
	return call[Result](ctx, c, request{method: http.MethodPost, path: "/cluster/join-plan", effect: idempotent, firstOnly: true}, plan)
}

// Leave removes the node at the first address from its cluster.
func (c *Client) Leave(ctx context.Context) (Result, error) {
	return call[Result](ctx, c, request{method: http.MethodPost, path: "/cluster/leave", effect: nonIdempotent, firstOnly: true}, EmptyRequest{})
}

// RemoveMemberRequest names the member to remove.
type RemoveMemberRequest struct {
	Number uint32 `json:"number"`
}

// RemoveMember removes a member from the cluster. If the member's crypto unit is enrolled, this
// works only if the node runs and has lost its Raft log. Otherwise the node need not run.
func (c *Client) RemoveMember(ctx context.Context, number uint32) (Result, error) {
	return post[Result](ctx, c, "/cluster/remove", nonIdempotent, RemoveMemberRequest{number})
}

// TransferLeaderRequest names the next leader.
type TransferLeaderRequest struct {
	Number uint32 `json:"number"` // 0: the cluster chooses the member with the most complete log
}

// TransferLeader makes another member the leader. If number is 0, the cluster chooses the member
// with the most complete log.
func (c *Client) TransferLeader(ctx context.Context, number uint32) (Result, error) {
	return post[Result](ctx, c, "/cluster/transfer-leader", nonIdempotent, TransferLeaderRequest{number})
}

// FinalizeUpgradeRequest names the feature level that the cluster gets.
type FinalizeUpgradeRequest struct {
	Level uint32 `json:"level"`
}

// FinalizeUpgrade raises the cluster's feature level, if every member answers and supports the
// level. Releases that do not support it can never start again.
func (c *Client) FinalizeUpgrade(ctx context.Context, level uint32) (Result, error) {
	return post[Result](ctx, c, "/cluster/upgrade/finalize", idempotent, FinalizeUpgradeRequest{level})
}

// DigestReport compares the replicated state of all nodes at one index of the log.
type DigestReport struct {
	Index  uint64 `json:"index"`
	Agreed bool   `json:"agreed"` // more than half of the members with a vote have the same digest, and no node has another one
	// Majority is the digest that more than half of the members with a vote have. If it is empty,
	// there is none, and nobody can say which node is wrong.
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

// Digest compares the replicated state of all nodes. A node whose state differs from that of the
// majority stops.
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

// Log reads the Raft log of the node at the first address, beginning at index from (0: its first
// entry). It returns at most limit entries (0: 100; at most 1,000).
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

	// SealingProblem says why the sealing key on the unit's node does not open the unit's file in
	// the backup. It is empty if the key does, or if a node of release 0.2.0 takes part.
	SealingProblem string
}

// Backup lets a node make a backup of the cluster's state. If unit is not 0, the backup includes
// the sealed file of this crypto unit. The caller must close the result.
func (c *Client) Backup(ctx context.Context, unit uint32) (*Backup, error) {
	return c.streamBackup(ctx, "/cluster/backup", unit)
}

// Rescue is like Backup, but the node uses only its own files, and needs no leader. The result may
// lack the newest changes. If unit is not 0, the node of that crypto unit must answer.
func (c *Client) Rescue(ctx context.Context, unit uint32) (*Backup, error) {
	return c.streamBackup(ctx, "/cluster/rescue", unit)
}

func (c *Client) streamBackup(ctx context.Context, path string, unit uint32) (*Backup, error) {
	query := url.Values{}
	if unit > 0 {
		query.Set("unit", strconv.FormatUint(uint64(unit), 10))
	}
	answer, err := c.transport.stream(ctx, request{
		method: http.MethodGet, path: AdminPrefix + path, query: query,
		header: http.Header{"Accept": {BackupMediaType}}, decodeError: decodeAdminError,
	})
	if err != nil {
		return nil, err
	}
	return &Backup{ReadCloser: answer.Body, Size: answer.ContentLength, Address: answer.Request.URL.Host,
		SealingProblem: answer.Header.Get(HeaderSealingProblem)}, nil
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
