// Package compaction decides when Pebble may start a compaction. It changes no record.
package compaction

import (
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// retryInterval is how often a Scheduler checks whether Pebble allows a further
// compaction. Pebble does not announce every change of that number.
const retryInterval = 100 * time.Millisecond

// Scheduler implements pebble.CompactionScheduler for one database. It runs as many
// compactions as the database allows. Pebble's own scheduler polls ten times a second, also on an
// idle node. This one polls only while the limit is reached.
type Scheduler struct {
	db      pebble.DBForCompaction
	wake    chan struct{} // has an element if a compaction may be waiting
	stop    chan struct{} // closed by Unregister
	granter sync.WaitGroup

	mu      sync.Mutex
	running int
	stopped bool
}

// NewScheduler returns a Scheduler for one call of pebble.Open.
func NewScheduler() *Scheduler {
	return &Scheduler{wake: make(chan struct{}, 1), stop: make(chan struct{})}
}

func (s *Scheduler) Register(_ int, db pebble.DBForCompaction) {
	s.db = db
	s.granter.Go(s.run)
}

func (s *Scheduler) Unregister() {
	s.mu.Lock()
	s.stopped = true
	s.mu.Unlock()
	close(s.stop)
	s.granter.Wait()
}

func (s *Scheduler) TrySchedule() (bool, pebble.CompactionGrantHandle) {
	if s.acquire() {
		return true, s
	}
	s.notify() // the database does not ask again: it waits for Schedule
	return false, nil
}

func (s *Scheduler) UpdateGetAllowedWithoutPermission() { s.notify() }

// Done implements pebble.CompactionGrantHandle, like the three methods after it.
func (s *Scheduler) Done() {
	s.release()
	s.notify()
}

func (*Scheduler) Started()                                          {}
func (*Scheduler) MeasureCPU(pebble.CompactionGoroutineKind)         {}
func (*Scheduler) CumulativeStats(pebble.CompactionGrantHandleStats) {}

// run starts the compactions that TrySchedule has refused, until Unregister.
func (s *Scheduler) run() {
	var retry <-chan time.Time
	for {
		select {
		case <-s.wake:
		case <-retry:
		case <-s.stop:
			return
		}
		if retry = nil; !s.startWaiting() {
			retry = time.After(retryInterval)
		}
	}
}

// startWaiting starts the compactions that wait. It returns false if the limit is reached first.
func (s *Scheduler) startWaiting() bool {
	for s.acquire() {
		if !s.db.Schedule(s) {
			s.release()
			return true
		}
	}
	return false
}

// acquire counts one more compaction as running, and returns false if the limit does not allow it.
func (s *Scheduler) acquire() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped || s.running >= s.db.GetAllowedWithoutPermission() {
		return false
	}
	s.running++
	return true
}

func (s *Scheduler) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running--
}

func (s *Scheduler) notify() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}
