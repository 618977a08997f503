package ep11

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
	"tumbler/kms"
)

// maxRecentCalls is how many kinds of calls a node remembers. Each takes about 400 bytes.
const maxRecentCalls = 4096

type kindOfCall struct {
	use    mechanism.Use
	apiKey fsm.ID
}

type seenCalls struct {
	kindOfCall
	name  string // of the API key
	count uint64
	last  time.Time
}

// recentCalls remembers which API key has asked this node for what. Its times are those of the
// monotonic clock, since a node does not know the cluster's time when it starts.
type recentCalls struct {
	askNodes func(context.Context, kms.MechanismChoice) []NodeCalls // for those of all nodes; may be nil

	mu    sync.Mutex
	kinds *simplelru.LRU[kindOfCall, *seenCalls]
	since time.Time // no later call is forgotten
}

func newRecentCalls() *recentCalls {
	r := &recentCalls{since: time.Now()}
	forget := func(_ kindOfCall, oldest *seenCalls) { r.since = oldest.last }
	r.kinds, _ = simplelru.NewLRU(maxRecentCalls, forget) // it fails only for a size below 1
	return r
}

// RecordUse implements cryptounit.UseRecorder.
func (c *call) RecordUse(use mechanism.Use) {
	r, user := c.service.recent, c.User()
	kind := kindOfCall{use, user.APIKey}
	r.mu.Lock()
	defer r.mu.Unlock()
	seen, ok := r.kinds.Get(kind)
	if !ok {
		seen = &seenCalls{kindOfCall: kind, name: user.Name}
		r.kinds.Add(kind, seen)
	}
	seen.count++
	seen.last = time.Now()
}

func (r *recentCalls) all() (all []seenCalls, since time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, seen := range r.kinds.Values() {
		all = append(all, *seen)
	}
	return all, r.since
}

// AffectedCalls are the calls of one kind by one API key that a policy stops or changes.
type AffectedCalls struct {
	APIKey  string    `json:"api_key"` // id
	Name    string    `json:"name"`    // of the API key
	Call    string    `json:"call"`
	Effect  string    `json:"effect"`
	Stopped bool      `json:"stopped"`
	Count   uint64    `json:"count"`
	Last    time.Time `json:"last"`
	New     bool      `json:"new"` // see mechanism.Policy.NewlyAffects
}

// NodeCalls is what one node knows about the calls that a policy affects.
type NodeCalls struct {
	Node  uint32          `json:"-"`
	Err   error           `json:"-"`     // why the node has not answered
	Since time.Time       `json:"since"` // the node knows all its calls since then
	Calls []AffectedCalls `json:"calls"`
}

// OwnCalls returns the recent calls of this node that a policy affects. now is the cluster's time.
// It authorizes nobody: only members of the cluster may get its result.
func (s *Service) OwnCalls(choice kms.MechanismChoice, now time.Time) (NodeCalls, error) {
	policy, err := choice.Policy()
	if err != nil {
		return NodeCalls{}, err
	}
	present, err := s.kms.LocalMechanisms()
	if err != nil {
		return NodeCalls{}, err
	}
	asked := time.Now()
	inClusterTime := func(t time.Time) time.Time { return now.Add(t.Sub(asked)).UTC() }
	all, since := s.recent.all()
	own := NodeCalls{Since: inClusterTime(since)}
	for _, seen := range all {
		if effect, stops := policy.Effect(seen.use); effect != "" {
			own.Calls = append(own.Calls, AffectedCalls{
				kms.FormatID(seen.apiKey), seen.name, seen.use.String(), effect, stops, seen.count, inClusterTime(seen.last),
				policy.NewlyAffects(seen.use, present),
			})
		}
	}
	return own, nil
}
