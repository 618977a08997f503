package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"
)

// Status is what one node knows about itself and the cluster.
type Status struct {
	Node    NodeStatus    `json:"node"`    // the node that answered
	Cluster ClusterStatus `json:"cluster"` // the cluster, as far as this node has applied the log
	Members []Member      `json:"members"`

	Service     ServiceStatus    `json:"service"`
	Rotation    *RotationSummary `json:"rotation,omitempty"` // the open order, if there is one
	RetiredKeys []RetiredKey     `json:"retired_keys,omitempty"`
	Warnings    []string         `json:"warnings,omitempty"` // text for the user
	// Advisories are warnings about a supported set-up. Unlike Warnings, they do not degrade the
	// cluster.
	Advisories []string `json:"advisories,omitempty"`

	Margin   *Margin   `json:"margin,omitempty"` // nil: the cluster serves no keys
	Gaps     []Gap     `json:"gaps,omitempty"`
	Settings []Setting `json:"settings,omitempty"` // what the cluster remembers, also of removed nodes

	Certificates []NodeCertificate `json:"certificates,omitempty"`
	Backups      []NodeBackups     `json:"backups,omitempty"` // of the members that have a schedule
	Unsaved      *Unsaved          `json:"unsaved,omitempty"` // nil: no member is known to have a schedule

	Retirement    *Retirement    `json:"retirement,omitempty"`     // the steps after the newest cutover
	StandingOrder *StandingOrder `json:"standing_order,omitempty"` // nil if there never was one
	Proposals     []Proposal     `json:"proposals,omitempty"`      // the open ones, without their messages

	Sites *Sites `json:"sites,omitempty"` // nil: no node has a site, and there is no site policy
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
	Stale        bool      `json:"stale,omitempty"`     // the node is not new, and has not caught up since it started: its state may be old or missing
	AppliedIndex uint64    `json:"applied_index"`       // index of the last log entry that the node has applied
	Reconciled   bool      `json:"reconciled"`          // the crypto unit's registers match the replicated state
	Disk         Disk      `json:"disk"`
	Clock        *Clock    `json:"clock,omitempty"`             // nil: the node does not know the cluster's time yet
	DroppedLines int       `json:"dropped_log_lines,omitempty"` // lines lost since the node started, because nothing read its log fast enough
	ErasesKeys   *bool     `json:"erases_keys,omitempty"`       // its program erases keys from memory after use; nil: release 0.1.0, which does not say

	Fingerprint string `json:"fingerprint,omitempty"` // identity of its crypto unit, in hex
	Instance    string `json:"instance,omitempty"`    // for which it is configured
	Site        string `json:"site,omitempty"`        // in its configuration
}

// ReasonNoLeader is how NodeStatus.NotReady begins if the node only waits for other members to
// start, or for an election.
const ReasonNoLeader = "the cluster has no leader"

// Disk describes the disk of a node's data directory, in bytes.
type Disk struct {
	Free     uint64 `json:"free"`
	MinFree  uint64 `json:"min_free"` // least free space, as the node's configuration sets it
	Low      bool   `json:"low"`      // Free is less than MinFree. Then no node rewraps, and this node rejects new keys. If it is the leader, all nodes do
	Reserved uint64 `json:"reserved"` // size of a file that only reserves space; 0: the node has deleted it to free space, or could not create it
}

// ClusterStatus describes the cluster. Bootstrapped is false on a node that belongs to no cluster
// yet.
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

	MasterKeyAge *MasterKeyAge `json:"master_key_age,omitempty"` // nil: there is no master key
	IndexBuild   *IndexBuild   `json:"index_build,omitempty"`    // nil: no index is missing
}

// IndexBuild says how far a cluster has built its indexes after an upgrade. Until an index is
// complete, the lists that need it are as slow as before the upgrade.
type IndexBuild struct {
	Missing []string `json:"missing"` // names of indexes. The cluster is building the first
	Records uint64   `json:"records"` // how many the first has so far
}

// ServiceStatus says which operations on keys the cluster rejects now, and why.
type ServiceStatus struct {
	BlockedOperations []string `json:"blocked_operations"` // create, import, wrap…; grep11 and pkcs11 stand for all their uses of keys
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
	Stall      *Stall  `json:"stall,omitempty"`
}

// RetiredKey is a replaced master key that recovery units keep, so that old backups can be
// restored.
type RetiredKey struct {
	Pattern string    `json:"pattern"`
	Since   time.Time `json:"since"`
	Units   []uint32  `json:"units"` // the recovery units that keep the key, according to their last reports
	// DestroyedBy is the number of the order that destroys the key, or 0 if there is none. Units
	// then has the units that have not destroyed the key yet.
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

// Status returns the status of the first node that answers. It prefers nodes that have a leader.
func (c *Client) Status(ctx context.Context) (Status, error) {
	return get[Status](ctx, c, "/status")
}

// StatusOfFirstAddress returns the status of the node at the first address. Unlike Status, it tries
// no other address.
func (c *Client) StatusOfFirstAddress(ctx context.Context) (Status, error) {
	return call[Status](ctx, c, request{method: http.MethodGet, path: "/status", firstOnly: true}, nil)
}

// A Survey has the answers of all addresses.
type Survey struct {
	Best    Status         // the answer of the node that knows most about the cluster
	Answers []StatusAnswer // in the order of the addresses
}

// StatusAnswer is the status of the node at an address, or the reason why there is none.
type StatusAnswer struct {
	Address string
	Status  Status
	Err     error
}

const (
	surveyTimeout = 10 * time.Second // for all answers
	surveyGrace   = time.Second      // for the other answers, after that of a member
)

// Survey asks all addresses for their status at the same time. It returns an error only if no node
// answers.
func (c *Client) Survey(ctx context.Context) (Survey, error) {
	asking, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	answers := make([]StatusAnswer, len(c.transport.addresses))
	var calls sync.WaitGroup
	for i, address := range c.transport.addresses {
		calls.Go(func() {
			status, err := c.At(address).Status(asking)
			var unreachable *UnreachableError
			switch {
			case errors.As(err, &unreachable):
				err = unreachable.Attempts[0].Err
			case err != nil && !isResponseError(err) && asking.Err() != nil:
				err = errSlow
			case err == nil && len(status.Members) > 0:
				time.AfterFunc(surveyGrace, cancel)
			}
			answers[i] = StatusAnswer{address, status, err}
		})
	}
	calls.Wait()
	if ctx.Err() != nil {
		return Survey{}, fmt.Errorf("asking the nodes for their status: %w", context.Cause(ctx))
	}
	var answered []Status
	var attempts []Attempt
	for _, a := range answers {
		if a.Err == nil {
			answered = append(answered, a.Status)
		}
		attempts = append(attempts, Attempt{a.Address, a.Err})
	}
	if len(answered) == 0 {
		return Survey{}, finalError(attempts)
	}
	return Survey{slices.MaxFunc(answered, func(a, b Status) int { return slices.Compare(a.rank(), b.rank()) }), answers}, nil
}

// rank orders answers by how much their nodes know. Between nodes that follow a leader it makes no
// difference, so that the first address decides.
func (s Status) rank() []int {
	if s.Cluster.Initialized { // if the nodes belong to two clusters, the one without a master key was created by mistake
		return append([]int{1}, s.rankInCluster()...)
	}
	return append([]int{0}, s.rankInCluster()...)
}

func (s Status) rankInCluster() []int {
	switch {
	case s.Cluster.Leader != 0 && !s.Node.Stale:
		return []int{4}
	case s.Cluster.Leader != 0:
		return []int{3}
	case len(s.Members) > 0:
		return []int{2, int(s.Cluster.Incarnation), s.Cluster.Alive}
	case s.Node.Stale:
		return []int{1}
	}
	return nil
}
