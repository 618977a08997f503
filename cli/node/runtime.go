package node

import (
	"os"
	"runtime"
	"runtime/debug"

	"tumbler/overload"
)

const (
	// memoryLimit is Go's soft memory limit in bytes, unless GOMEMLIMIT is set. Near the limit Go
	// collects garbage more often, so a node must use much less.
	memoryLimit = 400 << 20

	// almostOff is the GOGC that a node uses in place of "off". With "off", Go would also skip the
	// garbage collection that it forces every two minutes.
	almostOff = 1_000_000
)

// tuneRuntime prepares Go's runtime for the work of a node.
func tuneRuntime() {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memoryLimit)
	}
	overload.AddSpareThreads()
}

// keepCollecting makes Go collect garbage at least every two minutes, even with GOGC=off. Only a
// garbage collection erases the keys that calls have left on the heap.
func keepCollecting() {
	if os.Getenv("GOGC") != "" {
		if chosen := debug.SetGCPercent(almostOff); chosen >= 0 {
			debug.SetGCPercent(chosen)
		}
	}
	runtime.GC() // Go counts the two minutes only after a first garbage collection
}
