// Package pacing slows down the flushes and compactions of a Pebble store for some time, so that
// they leave the processors to clients. It changes when files are written, and never what they
// contain.
package pacing

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	duration = 5 * time.Second      // how long the pacing lasts after a call of Renew
	work     = time.Millisecond     // a paced flush or compaction works for this long at a time
	pause    = 9 * time.Millisecond // and then pauses for this long
)

// Pacer decides whether flushes and compactions must pause now and then. Its zero value does not
// pace. Its methods are safe for concurrent use.
type Pacer struct {
	renewed atomic.Pointer[time.Time] // nil: there is no pacing
	waiting atomic.Int32              // how many calls wait for a flush or a compaction
}

// Renew makes each flush and compaction use only a tenth of a processor, for the next 5 seconds. If
// isBehind reports true, it ends the pacing instead. While the pacing lasts, Renew calls isBehind
// only once a second.
func (p *Pacer) Renew(isBehind func() bool) {
	switch renewed := p.renewed.Load(); {
	case renewed != nil && time.Since(*renewed) < time.Second:
	case isBehind():
		p.renewed.Store(nil)
	default:
		p.renewed.Store(new(time.Now()))
	}
}

// Suspend suspends the pacing until Resume is called, for a caller that may have to wait for a
// flush or a compaction. Several callers may do so at once.
func (p *Pacer) Suspend() { p.waiting.Add(1) }

// Resume undoes one call of Suspend.
func (p *Pacer) Resume() { p.waiting.Add(-1) }

func (p *Pacer) isPacing() bool {
	renewed := p.renewed.Load()
	return renewed != nil && time.Since(*renewed) < duration && p.waiting.Load() == 0
}

// FS returns the file system for the store. Flushes and compactions pause when they write to it.
// Pebble's own hook for that is not called in version 2.1, and would leave out flushes.
func (p *Pacer) FS(files vfs.FS) vfs.FS { return pacedFS{files, p} }

type pacedFS struct {
	vfs.FS
	pacer *Pacer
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
	pacer   *Pacer
	working time.Time // since when the writer has worked without a pause
}

func (f *pacedFile) Write(data []byte) (int, error) {
	if time.Since(f.working) >= work && f.pacer.isPacing() {
		time.Sleep(pause)
		f.working = time.Now()
	}
	return f.File.Write(data)
}
