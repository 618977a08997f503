package schedule

import (
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// processorShare says that extra backups use at most one part in so many of a processor.
	processorShare = 20
	// smallStore is the number of blobs up to which Config.NewKeysWithin holds whatever it costs. A
	// store of 100,000 keys must be below it, with Tumbler's own keys and with some versions.
	smallStore = 150_000
)

// extraInterval returns the time from the start of a backup to the start of the next extra one.
// cost is the processor time of a backup. The interval is at least half of within: a key that just
// misses a backup waits that long, and the other half is for writing and copying the next one.
func extraInterval(within, cost time.Duration, keys uint64) time.Duration {
	if keys <= smallStore {
		return within / 2
	}
	return max(within/2, processorShare*cost)
}

// processorTime calls work, and estimates its processor time. The time of the process includes that
// of clients, and the time of the thread lacks the goroutines that read, send and collect garbage
// for it. Those need less than the thread itself.
func processorTime(work func()) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	process, thread := readClock(unix.CLOCK_PROCESS_CPUTIME_ID), readClock(unix.CLOCK_THREAD_CPUTIME_ID)
	work()
	return min(readClock(unix.CLOCK_PROCESS_CPUTIME_ID)-process, 2*(readClock(unix.CLOCK_THREAD_CPUTIME_ID)-thread))
}

func readClock(id int32) time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(id, &t) // fails only for an unknown clock
	return time.Duration(t.Nano())
}
