//go:build !failpoints && !plantedkeys

package node

import (
	"context"
	"time"

	"tumbler/fsm"
)

// In builds for tests, hooks_testbuild.go has other functions with these names.

// supportedFeatureLevel returns the highest feature level that this node supports.
func supportedFeatureLevel() uint32 { return fsm.FeatureLevel }

// wallClock returns the time that the clock of this machine shows. It may be wrong: use clock.Clock
// for decisions. The result has no monotonic clock reading. With one, a comparison of two times
// would not show that the clock was changed.
func wallClock() time.Time { return time.Now().Round(0) }

// leaseClock returns cluster.Config.LeaseClock. nil is the default.
func leaseClock() func() time.Duration { return nil }

// snapshotBytes returns cluster.Config.SnapshotBytes. 0 is the default.
func snapshotBytes() int64 { return 0 }

// delayReport does nothing.
func delayReport() {}

// stopOnSignal does nothing.
func (*Node) stopOnSignal(context.Context) {}
