package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"tumbler/overload"
)

const (
	// memoryLimit is Go's soft memory limit in bytes, unless GOMEMLIMIT is set. Near the limit Go
	// collects garbage more often, so a node must use much less.
	memoryLimit = 400 << 20

	// minHeapGrowth is about how many bytes a node allocates at least between two garbage
	// collections. With a small heap it would collect several times a second while clients call.
	minHeapGrowth = 48 << 20
)

// tuneRuntime adapts Go's runtime to a node, unless the environment has its own settings.
func tuneRuntime() {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(memoryLimit)
	}
	if os.Getenv("GOGC") == "" {
		adjustGCPercent(100)
	}
	overload.AddSpareThreads()
}

// adjustGCPercent keeps to minHeapGrowth, now and after each garbage collection. Go has no setting
// for that. current is the percentage that the collector has now.
func adjustGCPercent(current int) {
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	percent := 100 * int(max(1, minHeapGrowth/max(live[0].Value.Uint64(), 8<<20)))
	if percent != current { // the call stops all goroutines
		debug.SetGCPercent(percent)
	}
	runtime.AddCleanup(new(*byte), adjustGCPercent, percent) // the next collection frees the object
}
