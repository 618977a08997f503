package migration

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
	"tumbler/internal/service/core"
)

// migrationPageSize is the largest number of keys in a MigrationStatus.
const migrationPageSize = 1000

// MigrationStatus says which bridges are on, and how much a page of the copied root keys has needed
// them.
type MigrationStatus struct {
	Bridges  []BridgeStatus
	DataKeys uint64    // of all keys
	Limit    uint64    // of DataKeys
	Restored time.Time // when the cluster was last restored; zero: never
	Keys     []CopiedRootKey
	Next     string // the value of after for the next page; "": there is none
}

// BridgeStatus describes a bridge that is on.
type BridgeStatus struct {
	Instance string
	Endpoint string // "" if this node cannot use the bridge
	Since    fsm.Change
}

// CopiedRootKey is a root key of an old service, with its counts.
type CopiedRootKey struct {
	Key core.Key
	Use fsm.BridgeUse
}

// MigrationStatus returns the page with the keys whose ids are higher than after, which may be "".
// It has all failed calls of this node, and those that the others have saved.
func (s *Service) MigrationStatus(ctx context.Context, caller core.Caller, after string) (out MigrationStatus, err error) {
	c, err := s.begin(ctx, caller, ActionMigrationStatus, "")
	if err != nil {
		return out, err
	}
	defer c.End()
	last, ok := core.ParseID(after)
	if !ok && after != "" {
		return out, core.ErrBadQuery.WithDetail("after: %q is not the id of a key", core.Printable(after))
	}
	out.DataKeys, out.Limit, out.Restored = c.View().Cluster().DataKeys, c.View().DataKeyLimit(), c.View().Loss().At.Time()
	bridges, err := c.View().Bridges()
	uses, usesErr := c.View().BridgeUsesAfter(last, migrationPageSize)
	if err := errors.Join(err, usesErr); err != nil {
		return out, core.TranslateError(err)
	}
	for _, b := range bridges {
		status := BridgeStatus{Instance: core.FormatID(b.Instance), Since: b.Created}
		if connection, err := c.connectionOf(b); err == nil {
			status.Endpoint = connection.endpoint
		}
		out.Bridges = append(out.Bridges, status)
	}
	unsaved := s.bridges.failures.all()
	for _, use := range uses {
		key, err := c.LookupKey(use.Key)
		if errors.Is(err, core.ErrKeyNotFound) { // it is purged
			continue
		} else if err != nil {
			return out, err
		}
		use.Failed = use.Failed.Plus(unsaved[use.Key])
		out.Keys = append(out.Keys, CopiedRootKey{c.Describe(key), use})
	}
	if len(uses) == migrationPageSize {
		out.Next = core.FormatID(uses[len(uses)-1].Key)
	}
	return out, nil
}

// failureCounter counts for each key the calls that its bridge has failed, until the replicated
// state has them. So a failed call writes nothing to the log. It is safe for concurrent use.
type failureCounter struct {
	saving sync.Mutex // held by SaveBridgeFailures

	mu      sync.Mutex
	unsaved map[fsm.ID]fsm.Tally
}

func (f *failureCounter) add(key fsm.ID, calls fsm.Tally) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.unsaved == nil {
		f.unsaved = map[fsm.ID]fsm.Tally{}
	}
	f.unsaved[key] = f.unsaved[key].Plus(calls)
}

func (f *failureCounter) all() map[fsm.ID]fsm.Tally {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.unsaved)
}

func (f *failureCounter) subtract(saved []fsm.BridgeFailures) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range saved {
		left := f.unsaved[s.Key]
		left.Count -= s.Failed.Count
		if f.unsaved[s.Key] = left; left.Count == 0 {
			delete(f.unsaved, s.Key)
		}
	}
}

// SaveBridgeFailures adds the failed calls that this node has counted to the replicated state, and
// forgets the API keys of bridges that are off. The node calls it regularly. After an error the
// counts wait for the next call.
func (s *Service) SaveBridgeFailures(ctx context.Context) error {
	counter := &s.bridges.failures
	counter.saving.Lock()
	defer counter.saving.Unlock()
	view, err := s.reader.LocalView()
	if err != nil {
		return core.TranslateError(err)
	}
	s.closeOldConnections(view)
	view.Close()
	var unsaved []fsm.BridgeFailures
	for key, calls := range counter.all() {
		unsaved = append(unsaved, fsm.BridgeFailures{Key: key, Failed: calls})
	}
	for keys := range slices.Chunk(unsaved, fsm.MaxBridgeFailures) {
		if _, err := s.proposer.Propose(ctx, &fsm.CountBridgeFailures{Keys: keys}); err != nil {
			return core.TranslateError(err)
		}
		counter.subtract(keys)
	}
	return nil
}
