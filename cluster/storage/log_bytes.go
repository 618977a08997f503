package storage

import (
	"sort"
	"sync"
)

// logByteCounter knows roughly how many bytes the log has after an index. It is used to decide when
// to take a snapshot.
type logByteCounter struct {
	mu      sync.Mutex
	total   int64
	samples []byteSample // by index, one for each sampleInterval
}

// byteSample has the number of bytes of all entries up to index, including that entry.
type byteSample struct {
	index uint64
	total int64
}

const sampleInterval = 256 << 10

func (s *logByteCounter) add(index uint64, bytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.total += bytes
	if n := len(s.samples); n == 0 || s.total-s.samples[n-1].total >= sampleInterval {
		s.samples = append(s.samples, byteSample{index, s.total})
	}
}

// remove removes the samples of deleted entries.
func (s *logByteCounter) remove(from, to uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	kept := s.samples[:0]
	areLast := len(s.samples) > 0 && to >= s.samples[len(s.samples)-1].index
	for _, sample := range s.samples {
		if sample.index < from || sample.index > to {
			kept = append(kept, sample)
		}
	}
	s.samples = kept
	if n := len(kept); areLast && n > 0 {
		s.total = kept[n-1].total
	}
}

// BytesAbove returns roughly how many bytes the log has after an index.
func (s *logByteCounter) BytesAbove(index uint64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := sort.Search(len(s.samples), func(i int) bool { return s.samples[i].index > index })
	switch {
	case i > 0:
		return s.total - s.samples[i-1].total
	case len(s.samples) > 0:
		return s.total - s.samples[0].total + sampleInterval
	default:
		return 0
	}
}

// TrailingIndex returns the lowest index after which the log has at most the given number of bytes,
// or 0 if the whole log is smaller.
func (s *logByteCounter) TrailingIndex(bytes int64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := sort.Search(len(s.samples), func(i int) bool { return s.total-s.samples[i].total <= bytes })
	if i == 0 || len(s.samples) == 0 {
		return 0
	}
	return s.samples[min(i, len(s.samples)-1)].index
}
