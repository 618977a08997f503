package node

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyABusyNodeWithASmallHeapCollectsLessOften(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		perSecond, live uint64
		want            int
	}{
		{0, 0, 100},
		{10 * mib, 8 * mib, 100},
		{40 * mib, 8 * mib, 500},
		{1000 * mib, 8 * mib, 800},
		{1000 * mib, 0, 1600},
		{1000 * mib, 200 * mib, 100},
	} {
		require.Equal(t, c.want, gcPercent(c.perSecond, c.live), "%+v", c)
	}
}

var garbage []byte

// gcPercentAfter makes garbage, waits for a second, and returns GOGC.
func gcPercentAfter(mebibytes int) uint64 {
	synctest.Wait()
	for range mebibytes {
		garbage = make([]byte, 1<<20)
		garbage[0]++
	}
	runtime.GC() // a collection counts what is allocated while it runs as live
	time.Sleep(time.Second)
	synctest.Wait()
	sample := []metrics.Sample{{Name: "/gc/gogc:percent"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

func TestANodeCollectsAsUsualASecondAfterItsLoad(t *testing.T) {
	t.Setenv("GOGC", "")
	synctest.Test(t, func(t *testing.T) {
		go paceCollections(t.Context())
		require.Greater(t, gcPercentAfter(200), uint64(100))
		require.EqualValues(t, 100, gcPercentAfter(0))
	})
}

func TestGOGCOfTheEnvironmentStays(t *testing.T) {
	t.Setenv("GOGC", "100")
	synctest.Test(t, func(t *testing.T) {
		before := gcPercentAfter(0)
		go paceCollections(t.Context())
		require.Equal(t, before, gcPercentAfter(200))
	})
}

func TestGOGCOffDoesNotStopTheErasureOfKeys(t *testing.T) {
	t.Setenv("GOGC", "off")
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // as Go does at its start
	var before, after debug.GCStats
	debug.ReadGCStats(&before)
	paceCollections(t.Context())
	debug.ReadGCStats(&after)
	require.Positive(t, debug.SetGCPercent(-1))
	require.Greater(t, after.NumGC, before.NumGC, "Go forces no garbage collection before the first one")
}
