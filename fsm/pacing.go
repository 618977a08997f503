package fsm

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	pacingTime = 5 * time.Second      // how long one call of PaceBackgroundWork lasts
	pacedWork  = time.Millisecond     // a paced flush or compaction works for this long at a time
	pacedPause = 9 * time.Millisecond // and then pauses for this long

	// maxPacedSublevels is the depth of Pebble's level 0 from which nothing is paced, since each sublevel makes reads slower.
	maxPacedSublevels = 8
)

// PaceBackgroundWork makes each flush and compaction of the store use only a tenth of a processor, for the next 5 seconds. Call it again and again while clients
// wait during a rotation: all nodes then compact at the same time, and for longer than they rewrap. The store keeps its full speed while a command waits for
// this work, and when it has fallen behind.
func (s *Store) PaceBackgroundWork() {
	if asked := s.pacer.asked.Load(); asked != nil && time.Since(*asked) < time.Second { // Pebble's metrics are not cheap
		return
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.db != nil && s.db.Metrics().Levels[0].Sublevels < maxPacedSublevels {
		s.pacer.asked.Store(new(time.Now()))
	} else {
		s.pacer.asked.Store(nil)
	}
}

// pacer says whether background work must pause now and then.
type pacer struct {
	asked   atomic.Pointer[time.Time] // when pacing was last asked for; nil: never
	waiting atomic.Int32              // how many calls wait for a flush or a compaction
}

// hurry suspends the pacing until end is called, for a caller that may have to wait for background work.
func (p *pacer) hurry() (end func()) {
	p.waiting.Add(1)
	return func() { p.waiting.Add(-1) }
}

func (p *pacer) isPacing() bool {
	asked := p.asked.Load()
	return asked != nil && time.Since(*asked) < pacingTime && p.waiting.Load() == 0
}

// pacedFS lets flushes and compactions pause when they write. Pebble's own hook for that is not called in version 2.1, and would leave out flushes.
type pacedFS struct {
	vfs.FS
	pacer *pacer
}

// pacedCategories are the names under which Pebble creates the files of flushes and compactions.
var pacedCategories = []vfs.DiskWriteCategory{"pebble-memtable-flush", "pebble-compaction"}

func (f pacedFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	file, err := f.FS.Create(name, category)
	if err == nil && slices.Contains(pacedCategories, category) {
		file = &pacedFile{File: file, pacer: f.pacer, working: time.Now()}
	}
	return file, err
}

func (f pacedFS) Unwrap() vfs.FS { return f.FS }

type pacedFile struct {
	vfs.File
	pacer   *pacer
	working time.Time // since when the writer has worked without a pause
}

func (f *pacedFile) Write(data []byte) (int, error) {
	if time.Since(f.working) >= pacedWork && f.pacer.isPacing() {
		time.Sleep(pacedPause)
		f.working = time.Now()
	}
	return f.File.Write(data)
}
