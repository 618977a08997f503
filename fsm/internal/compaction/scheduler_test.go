package compaction

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"
)

// waitingCompactions has the compactions of a database that a scheduler has refused.
type waitingCompactions struct {
	pebble.DBForCompaction
	allowed, waiting, questions atomic.Int64
}

func (w *waitingCompactions) GetAllowedWithoutPermission() int {
	w.questions.Add(1)
	return int(w.allowed.Load())
}

func (w *waitingCompactions) Schedule(pebble.CompactionGrantHandle) bool {
	return w.waiting.Load() > 0 && w.waiting.Add(-1) >= 0
}

func TestCompactionsStartAsPebbleAllowsAndAnIdleStoreSleeps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, s := new(waitingCompactions), NewScheduler()
		waitingAfter := func(d time.Duration) int64 {
			time.Sleep(d)
			synctest.Wait()
			return db.waiting.Load()
		}
		db.allowed.Store(1)
		s.Register(2, db)
		started, first := s.TrySchedule()
		require.True(t, started)
		db.waiting.Store(4)
		started, _ = s.TrySchedule()
		require.False(t, started)
		require.EqualValues(t, 4, waitingAfter(time.Second))

		db.allowed.Store(2)
		require.EqualValues(t, 3, waitingAfter(retryInterval), "the limit has risen without notice")
		db.allowed.Store(3)
		s.UpdateGetAllowedWithoutPermission()
		require.EqualValues(t, 2, waitingAfter(0), "the limit has risen with notice")
		first.Done()
		require.EqualValues(t, 1, waitingAfter(0), "a compaction has ended")
		for range 4 {
			s.Done()
			require.Zero(t, waitingAfter(0))
		}

		questions := db.questions.Load()
		waitingAfter(time.Hour)
		require.Equal(t, questions, db.questions.Load(), "the scheduler wakes without work")
		for i := range 4 {
			started, _ = s.TrySchedule()
			require.Equal(t, i < 3, started, "compaction %d", i)
		}
		s.Done()
		s.Unregister()
		started, _ = s.TrySchedule()
		require.False(t, started, "the database is being closed")
	})
}
