package node

import (
	"runtime"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyASmallHeapGrowsMoreThanUsual(t *testing.T) {
	isUsual := func() bool {
		runtime.GC()
		percent := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		metrics.Read(percent)
		return percent[0].Value.Uint64() == 100
	}
	adjustGCPercent(100)
	require.False(t, isUsual(), "a small heap")
	large := make([]byte, minHeapGrowth)
	require.Eventually(t, isUsual, time.Minute, time.Millisecond, "a large heap")
	runtime.KeepAlive(large)
	require.Eventually(t, func() bool { return !isUsual() }, time.Minute, time.Millisecond, "a heap that is small again")
}
