package node

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestGOGCOfTheEnvironmentStays(t *testing.T) {
	t.Setenv("GOGC", "50")
	defer debug.SetGCPercent(debug.SetGCPercent(50))
	keepCollecting()
	require.Equal(t, 50, debug.SetGCPercent(50))
}

func TestGOGCOffDoesNotStopTheErasureOfKeys(t *testing.T) {
	t.Setenv("GOGC", "off")
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // as Go does at its start with GOGC=off
	var before, after debug.GCStats
	debug.ReadGCStats(&before)
	keepCollecting()
	debug.ReadGCStats(&after)
	require.Positive(t, debug.SetGCPercent(-1))
	require.Greater(t, after.NumGC, before.NumGC, "Go forces no garbage collection before the first one")
}
