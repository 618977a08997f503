package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"tumbler/overload"
)

const (
	// memoryLimit is Go's soft memory limit in bytes, unless GOMEMLIMIT is set. Near the limit Go
	// collects garbage more often, so a node must use much less.
	memoryLimit = 400 << 20

	// almostOff is the GOGC that a node uses in place of "off". With "off", Go would also skip the
	// garbage collection that it forces every two minutes.
	almostOff = 1_000_000

	// timerSlack is how much later than asked the kernel may end the sleep of a thread. Go's
	// scheduler and its monitor thread sleep for some microseconds at a time while goroutines make
	// system calls. With the kernel's default of 50 µs, they wake thousands of times a second.
	timerSlack = time.Millisecond
)

// tuneRuntime prepares Go's runtime for the work of a node.
func tuneRuntime() {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memoryLimit)
	}
	overload.AddSpareThreads()
	// Without spare threads, the monitor thread must soon replace a thread that waits for the disk.
	if os.Getenv("GOMAXPROCS") == "" {
		// A program that links C cannot make this call, and keeps the slack of its parent.
		_, _, _ = syscall.AllThreadsSyscall(unix.SYS_PRCTL, unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0)
	}
}

// keepCollecting makes Go collect garbage at least every two minutes, even with GOGC=off. Only a
// garbage collection erases the keys that calls have left on the heap.
func keepCollecting() {
	chosen := debug.SetGCPercent(almostOff)
	if chosen >= 0 {
		debug.SetGCPercent(chosen)
	}
	runtime.GC() // Go counts the two minutes only after a first garbage collection
}
