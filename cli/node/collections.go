package node

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	defaultGCPercent = 100
	minHeap          = 4 << 20 // bytes. Go treats a smaller heap like one of this size
	// maxGarbage is about how many bytes of garbage a busy node with a small heap may leave between
	// two garbage collections. With Go's default, it would have more than twenty a second.
	maxGarbage = 64 << 20
	// almostOff is the GOGC that a node uses in place of "off". With "off", Go would also skip the
	// garbage collection that it forces every two minutes.
	almostOff = 1_000_000
)

// paceCollections sets Go's GOGC every second until ctx ends, unless the environment sets it. It
// never leaves the garbage collector off.
//
// A fixed larger value would also make a quiet node collect garbage less often, and only a garbage
// collection erases the keys that calls have left on the heap.
func paceCollections(ctx context.Context) {
	if os.Getenv("GOGC") != "" {
		chosen := debug.SetGCPercent(almostOff)
		if chosen >= 0 {
			debug.SetGCPercent(chosen)
		}
		runtime.GC() // Go counts the two minutes only after a first garbage collection
		return
	}
	defer debug.SetGCPercent(defaultGCPercent)
	allocated, _ := readHeap()
	for percent := defaultGCPercent; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Second):
		}
		total, live := readHeap()
		if next := gcPercent(total-allocated, live); next != percent { // a change stops all goroutines
			percent = next
			debug.SetGCPercent(percent)
		}
		allocated = total
	}
}

// readHeap returns how many bytes the program has allocated since its start, and how many were in
// use at the last garbage collection. Like GOGC, live includes stacks and global variables.
func readHeap() (allocated, live uint64) {
	samples := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"},
	}
	metrics.Read(samples)
	for _, part := range samples[1:] {
		live += part.Value.Uint64()
	}
	return samples[0].Value.Uint64(), live
}

// gcPercent returns GOGC for a node that allocates perSecond bytes a second, and keeps live bytes.
// It is above the default only if the node then still collects garbage at least once a second.
func gcPercent(perSecond, live uint64) int {
	return defaultGCPercent * int(max(1, min(perSecond, maxGarbage)/max(live, minHeap)))
}
