package core

import (
	"context"
	"slices"
	"sync"

	"tumbler/fsm"
)

// encryptionCounter counts the messages that this node has encrypted with AES-GCM directly under a
// root key, until the replicated state has them. It is safe for concurrent use.
type encryptionCounter struct {
	saving sync.Mutex // held by SaveEncryptionCounts

	mu      sync.Mutex
	unsaved map[countedVersion]uint64
}

type countedVersion struct {
	key    fsm.ID
	number uint32
}

func (e *encryptionCounter) count(key fsm.ID, version uint32) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.unsaved == nil {
		e.unsaved = map[countedVersion]uint64{}
	}
	e.unsaved[countedVersion{key, version}]++
}

func (e *encryptionCounter) of(key fsm.ID, version uint32) uint64 {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.unsaved[countedVersion{key, version}]
}

func (e *encryptionCounter) all() (counts []fsm.EncryptionCount) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for v, messages := range e.unsaved {
		counts = append(counts, fsm.EncryptionCount{Key: v.key, Version: v.number, Messages: messages})
	}
	return counts
}

func (e *encryptionCounter) subtract(saved []fsm.EncryptionCount) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, count := range saved {
		v := countedVersion{count.Key, count.Version}
		if e.unsaved[v] -= count.Messages; e.unsaved[v] == 0 {
			delete(e.unsaved, v)
		}
	}
}

// SaveEncryptionCounts adds the encryptions that this node has counted to the replicated state. The
// node calls it regularly. Counts wait for the next call if the feature level is too low, or after
// an error. So an unknown outcome can make a count too high, but not too low.
func (s *Service) SaveEncryptionCounts(ctx context.Context) error {
	s.encryptions.saving.Lock()
	defer s.encryptions.saving.Unlock()
	view, err := s.cfg.Reader.LocalView()
	if err != nil {
		return TranslateError(err)
	}
	level := view.Cluster().FeatureLevel
	view.Close()
	if level < fsm.RetirementLevel {
		return nil
	}
	for counts := range slices.Chunk(s.encryptions.all(), fsm.MaxEncryptionCounts) {
		command := &fsm.CountEncryptions{Counts: counts, At: fsm.TimeOf(s.cfg.Now())}
		if _, err := s.cfg.Proposer.Propose(ctx, command); err != nil {
			return TranslateError(err)
		}
		s.encryptions.subtract(counts)
	}
	return nil
}
