//go:build failpoints || plantedkeys

package node

import (
	"cmp"
	"context"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"tumbler/cluster/reads"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// builtFeatureLevel is set by the linker in a build that stands for a newer release.
var builtFeatureLevel string

// supportedFeatureLevel returns builtFeatureLevel or $TUMBLER_FEATURE_LEVEL if one is set, so that
// a test can run a node of a newer release.
func supportedFeatureLevel() uint32 {
	if level, err := strconv.ParseUint(cmp.Or(builtFeatureLevel, os.Getenv("TUMBLER_FEATURE_LEVEL")), 10, 32); err == nil {
		return uint32(level)
	}
	return fsm.FeatureLevel
}

// wallClock returns a time that a test can change for one node.
func wallClock() time.Time { return failpoint.Now().Round(0) }

// leaseClock returns a clock that runs $TUMBLER_CLOCK_RATE times as fast as the machine's, so that
// a test can let the clocks of nodes run apart.
func leaseClock() func() time.Duration {
	rate, err := strconv.ParseFloat(os.Getenv("TUMBLER_CLOCK_RATE"), 64)
	if err != nil {
		return nil
	}
	return func() time.Duration { return time.Duration(rate * float64(reads.BootTime())) }
}

// snapshotBytes returns $TUMBLER_SNAPSHOT_BYTES, so that a short test can have snapshots.
func snapshotBytes() int64 {
	size, _ := strconv.ParseInt(os.Getenv("TUMBLER_SNAPSHOT_BYTES"), 10, 64)
	return size
}

// delayReport waits for $TUMBLER_REPORT_DELAY, so that the other members measure a long round trip.
func delayReport() {
	delay, _ := time.ParseDuration(os.Getenv("TUMBLER_REPORT_DELAY"))
	time.Sleep(delay)
}

// stopOnSignal lets the leak test search the memory of this process. On SIGUSR1 the process frees
// its unused memory and stops until SIGCONT.
func (n *Node) stopOnSignal(ctx context.Context) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGUSR1)
	defer signal.Stop(signals)
	for {
		select {
		case <-ctx.Done():
			return
		case <-signals:
			freeMemory()
			if err := syscall.Kill(os.Getpid(), syscall.SIGSTOP); err != nil {
				n.fail(err)
			}
		}
	}
}

// freeMemory frees all unused memory. The standard library keeps data about each signing key until
// a garbage collection has freed the key. So that data needs another collection.
func freeMemory() {
	for range 2 {
		freed, object := make(chan struct{}), new([64]byte)
		runtime.AddCleanup(object, func(freed chan struct{}) { close(freed) }, freed)
		runtime.GC()
		<-freed
	}
	runtime.GC()
}
