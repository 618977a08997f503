package core

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"tumbler/fsm"
)

// useResolution is how old the stored use of an API key must be before a node stores a newer one.
// So a busy API key causes few entries in the log.
const useResolution = 9 * time.Minute

// useRecorder has the time at which this node has last seen each API key. It is safe for concurrent
// use.
type useRecorder struct {
	times  sync.Map   // fsm.ID → *lastUse
	saving sync.Mutex // held by unsaved
}

type lastUse struct {
	atomic.Int64 // an fsm.Time

	// These save unsaved from reading all API keys again and again.
	stored fsm.Time
	stamp  fsm.AccessStamp
}

func (u *useRecorder) note(apiKey fsm.ID, at time.Time) {
	last, ok := u.times.Load(apiKey)
	if !ok {
		last, _ = u.times.LoadOrStore(apiKey, new(lastUse))
	}
	if stored, now := last.(*lastUse), int64(fsm.TimeOf(at)); now-stored.Load() >= int64(time.Second) {
		stored.Store(now)
	}
}

func (u *useRecorder) last(apiKey fsm.ID) fsm.Time {
	if last, ok := u.times.Load(apiKey); ok {
		return fsm.Time(last.(*lastUse).Load())
	}
	return 0
}

// unsaved returns the uses that are clearly later than the stored ones. It forgets deleted API
// keys.
func (u *useRecorder) unsaved(view *fsm.View) (uses []fsm.APIKeyUse) {
	u.saving.Lock()
	defer u.saving.Unlock()
	u.times.Range(func(key, value any) bool {
		id, use := key.(fsm.ID), value.(*lastUse)
		if !view.HasSameAPIKey(use.stamp, id, "") {
			if _, err := view.APIKey(id); IsNotFound(err) {
				u.times.Delete(id)
				return true
			}
			state, err := view.APIKeyState(id)
			if err != nil {
				return true
			}
			use.stored, use.stamp = state.LastUsed, view.AccessStamp()
		}
		if at := fsm.Time(use.Load()); at >= use.stored+fsm.Time(useResolution) {
			uses = append(uses, fsm.APIKeyUse{APIKey: id, At: at})
		}
		return true
	})
	return uses
}

// SaveAPIKeyUses adds to the replicated state when this node has last seen each API key. The node
// calls it regularly. Uses wait for the next call if the feature level is too low, or after an
// error.
func (s *Service) SaveAPIKeyUses(ctx context.Context) error {
	view, err := s.cfg.Reader.LocalView()
	if err != nil {
		return TranslateError(err)
	}
	unsaved, level := s.uses.unsaved(view), view.Cluster().FeatureLevel
	view.Close()
	if level < fsm.AccessLevel {
		return nil
	}
	for uses := range slices.Chunk(unsaved, fsm.MaxAPIKeyUses) {
		if _, err := s.cfg.Proposer.Propose(ctx, &fsm.NoteAPIKeyUses{Uses: uses, At: fsm.TimeOf(s.cfg.Now())}); err != nil {
			return TranslateError(err)
		}
	}
	return nil
}
